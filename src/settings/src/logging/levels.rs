//! Log levels that can be changed at run time.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError, RwLock, RwLockReadGuard};

use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

use super::{COUNTERS_TARGET, STATE_TARGET};

/// The logger whose level applies to all targets that have none of their own, named as in Kafka.
const ROOT: &str = "root";

/// The Raft library's log target, which is off unless `log-level` names it. It would log every
/// failed heartbeat, 20 times a second for each stopped broker. Its fatal errors are reported by
/// the broker.
const RAFT_TARGET: &str = "openraft";

/// The loggers, besides the targets in `log-level`. `kafka-configs` changes only those that the
/// broker lists.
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
    at_startup: Targets,
    current: RwLock<Current>,
    /// Held while `tracing` caches new levels, so that it cannot end up with older ones.
    changing: Mutex<()>,
}

#[derive(Debug)]
struct Current {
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
        // The console runs in the services process, whose levels cannot be changed.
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

    /// Sets the level of one of the [listed](Self::list) loggers until the process ends. `None`
    /// undoes that.
    pub fn set(&self, logger: &str, level: Option<LevelFilter>) {
        let _changing = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut current = self.current.write().unwrap_or_else(PoisonError::into_inner);
        let mut overrides = std::mem::take(&mut current.overrides);
        match level {
            Some(level) => overrides.insert(logger.to_owned(), level),
            None => overrides.remove(logger),
        };
        *current = Current::new(&self.at_startup, overrides);

        // Release the lock first, because rebuilding the cache reads the levels.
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
