//! Holds the log levels, and lets an operator change them while the broker runs (KIP-412), as in
//! `kafka-configs.sh --entity-type broker-loggers --alter --add-config root=DEBUG`.
//!
//! A *logger* is Kafka's name for something that has a level. Here it is a prefix of `tracing`
//! targets, such as `tailwater_storage`, or else `root`. The broker calls [`Levels::list`] and
//! [`Levels::set`] to serve those requests, and the log's filter calls [`Levels::enables`]. The
//! levels from the `log-level` setting are kept apart from later overrides, so that an override can
//! be undone.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

use super::{COUNTERS_TARGET, STATE_TARGET};

/// The logger whose level applies to all targets that have none of their own, named as in Kafka.
const ROOT: &str = "root";

/// The Raft library's log target, which is off unless `log-level` names it. The library would log
/// every failed heartbeat, 20 times a second for each stopped broker. The broker itself reports the
/// library's fatal errors.
const RAFT_TARGET: &str = "openraft";

/// The loggers that [`Levels::list`] always reports, in addition to those that `log-level` names.
///
/// `kafka-configs` refuses to change a logger that the broker does not list. A crate must therefore
/// be named here for its level to be adjustable without a restart.
const LOGGERS: [&str; 14] = [
    ROOT,
    COUNTERS_TARGET,
    STATE_TARGET,
    "tailwater_admin",
    "tailwater_broker",
    "tailwater_cluster",
    "tailwater_link",
    "tailwater_node",
    "tailwater_partition",
    "tailwater_raft",
    "tailwater_server",
    "tailwater_shards",
    "tailwater_storage",
    "tailwater_tiered",
];

/// The level of each logger. A logger is `root`, or a prefix of log targets.
#[derive(Debug)]
pub struct Levels {
    /// The levels from the `log-level` setting.
    at_startup: Targets,
    current: RwLock<Current>,
    /// Serializes the calls of `set`. Otherwise a slow call could fill `tracing`'s cache with
    /// levels that a later call has already replaced.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct Current {
    /// The levels that were set at run time, by logger.
    overrides: BTreeMap<String, LevelFilter>,
    /// The levels at startup with `overrides` applied.
    targets: Targets,
}

impl Levels {
    pub(super) fn new(at_startup: Targets) -> Self {
        let current = RwLock::new(Current::new(&at_startup, BTreeMap::new()));
        Self {
            at_startup,
            current,
            changing: Mutex::default(),
        }
    }

    /// Returns the effective level of every logger.
    pub fn list(&self) -> BTreeMap<String, LevelFilter> {
        let configured = self.at_startup.iter().map(|(target, _)| target);
        // Leave out the web console, although the default `log-level` names it. The console runs in
        // a separate process, so a change here would not reach it.
        let loggers = configured
            .filter(|target| *target != "tailwater_console")
            .chain(LOGGERS);

        // A logger's level is the most verbose one that is enabled for it.
        let level_of = |logger| {
            let levels = [
                Level::TRACE,
                Level::DEBUG,
                Level::INFO,
                Level::WARN,
                Level::ERROR,
            ];
            LevelFilter::from(
                levels
                    .into_iter()
                    .find(|level| self.enables(logger, *level)),
            )
        };
        loggers
            .map(|logger| (logger.to_owned(), level_of(logger)))
            .collect()
    }

    /// Overrides the level of one of the [listed](Self::list) loggers until the process ends.
    /// `None` removes the override.
    pub fn set(&self, logger: &str, level: Option<LevelFilter>) {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let mut overrides = std::mem::take(&mut current.overrides);
        match level {
            Some(level) => overrides.insert(logger.to_owned(), level),
            None => overrides.remove(logger),
        };
        *current = Current::new(&self.at_startup, overrides);

        // `tracing` caches for each call site whether it is enabled, so rebuild that cache. Release
        // the write lock first, because the rebuild reads the levels.
        drop(current);
        tracing::callsite::rebuild_interest_cache();
    }

    pub(super) fn enables(&self, target: &str, level: Level) -> bool {
        self.current().targets.would_enable(target, &level)
    }

    pub(super) fn most_verbose(&self) -> LevelFilter {
        let targets = &self.current().targets;
        let root = targets.default_level().unwrap_or(LevelFilter::OFF);
        targets.iter().map(|(_, level)| level).fold(root, Ord::max)
    }

    fn current(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Current {
    fn new(at_startup: &Targets, overrides: BTreeMap<String, LevelFilter>) -> Self {
        let root = overrides.get(ROOT).copied().or(at_startup.default_level());
        // A later level replaces an earlier one for the same target.
        let targets = Targets::new()
            .with_default(root.unwrap_or(LevelFilter::OFF))
            .with_target(RAFT_TARGET, LevelFilter::OFF)
            .with_targets(at_startup)
            .with_targets(overrides.clone());
        Self { overrides, targets }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn override_applies_until_it_is_removed() {
        let levels = Levels::new("warn,tailwater_cluster=info".parse().unwrap());
        let at_startup = levels.list();
        levels.set(ROOT, Some(LevelFilter::DEBUG));
        levels.set("tailwater_cluster", Some(LevelFilter::OFF));
        assert!(levels.enables("tailwater_storage::wal", Level::DEBUG));
        assert!(!levels.enables("tailwater_cluster::node", Level::ERROR));
        assert!(!levels.enables(RAFT_TARGET, Level::ERROR));
        assert_eq!(levels.most_verbose(), LevelFilter::DEBUG);
        levels.set(ROOT, None);
        levels.set("tailwater_cluster", None);
        assert_eq!(levels.list(), at_startup);
    }
}
