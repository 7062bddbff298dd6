//! The task that reports the status of an edge *site* (this broker) to the central *upstream*
//! cluster.
//!
//! Once in each heartbeat interval, [`run`] measures the forwarding lag, checks the *downloads*
//! (the broker's links from other clusters), and writes the result and the other tasks' errors to
//! the site's status topic.
//!
//! The offsets of those records also reveal *clones*. A clone is another process with the same
//! site's credentials, such as a copy of the site's disk.

use std::sync::Arc;

use tailwater_client::{Client, Codec, Compression, Lag, Producer, ProducerConfig, Record, Tokio};
use tailwater_fleet::{EdgeSettings, SiteStatus};
use tailwater_security::Operation;
use tokio::time::timeout;

use crate::downloads;
use crate::error::Result;
use crate::limits::UpstreamClock;
use crate::site::{Activity, Site, connect};
use crate::source::TopicBounds;

const ERRORS_MAX: usize = 16;
/// The number of consecutive heartbeats after which no other process is assumed to run.
const QUIET_HEARTBEATS: u32 = 4;
const NOT_ISOLATED: &str = "the upstream cluster does not enforce its ACLs";
const CONFLICT: &str = "another process uses this site's credentials, so forwarding is paused; \
                        stop it, or enroll it under its own name";

/// Detects clones by the offsets of this process's statuses. If one status gets offset 7 and the
/// next gets 9, another process has written offset 8. This needs no identity, which a clone would
/// share, and no clock.
#[derive(Default)]
pub(crate) struct CloneDetector {
    /// The highest offset that the next status can get without another writer.
    expected_max: Option<i64>,
    /// The number of consecutive statuses without a gap before them.
    quiet_heartbeats: u32,
    has_seen_clone: bool,
}

impl CloneDetector {
    /// Records the offset of a status, or `None` if it may or may not have been written.
    fn record(&mut self, offset: Option<i64>) {
        if let Some(offset) = offset
            && let Some(expected_max) = self.expected_max
        {
            if offset > expected_max {
                self.quiet_heartbeats = 0;
                self.has_seen_clone = true;
            } else {
                self.quiet_heartbeats = self.quiet_heartbeats.saturating_add(1);
            }
        }

        // A status whose fate is unknown may have taken the expected offset.
        let last_max = offset.or(self.expected_max);
        self.expected_max = last_max.map(|last_max| last_max.saturating_add(1));
    }

    /// Returns whether several heartbeats have passed without a sign of a clone. This is false
    /// right after a start.
    pub(crate) fn is_alone(&self) -> bool {
        self.quiet_heartbeats >= QUIET_HEARTBEATS
    }

    /// Returns whether a clone has written a status recently.
    pub(crate) fn has_conflict(&self) -> bool {
        self.has_seen_clone && !self.is_alone()
    }
}

struct Reporter {
    site: Arc<Site>,
    local: Option<Client<Tokio>>,
    upstream: Option<Producer<Tokio>>,
}

/// Reports for ever, and at once when the settings change.
pub(crate) async fn run(site: Arc<Site>) {
    let mut changes = site.settings.subscribe();
    let mut reporter = Reporter {
        site: Arc::clone(&site),
        local: None,
        upstream: None,
    };

    loop {
        let settings = Arc::clone(&changes.borrow_and_update());
        let status = Box::pin(reporter.status(&settings)).await;
        site.metrics.update(&status);

        // Log only the first failure after a success. `set` returns the gauge's previous value.
        let sent = Box::pin(reporter.send(&status)).await;
        let was_connected = site.metrics.connected.set(sent.is_ok().into()) == 1;
        if was_connected && let Err(error) = &sent {
            tracing::warn!(%error, "edge site cannot report to its upstream cluster");
        }

        _ = timeout(settings.heartbeat, changes.changed()).await;
    }
}

impl Reporter {
    /// Checks the lag, the downloads and the site's identity, and returns the resulting status.
    async fn status(&mut self, settings: &EdgeSettings) -> SiteStatus {
        // Read the revision first, so that the lag is not that of an earlier revision's topics.
        let revision = self.site.progress().revision;
        let lag = self.measure_lag(settings).await;
        let lag = self.site.report(Activity::Measure, lag).flatten();

        let checked = self.check_downloads().await;
        self.site.report(Activity::Download, checked);

        let has_conflict = self.site.progress().clones.has_conflict();
        self.site.report(
            Activity::Identity,
            if has_conflict { Err(CONFLICT) } else { Ok(()) },
        );

        let progress = self.site.progress();
        SiteStatus {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            heartbeat_ms: settings
                .heartbeat
                .as_millis()
                .try_into()
                .unwrap_or(u32::MAX),
            revision,
            has_conflict,
            lag,
            incidents: progress
                .checkpoint
                .as_ref()
                .map(|checkpoint| checkpoint.incidents.clone()),
            errors: progress.errors.values().take(ERRORS_MAX).cloned().collect(),
        }
    }

    async fn check_downloads(&mut self) -> Result<()> {
        let links = self.site.progress().links.clone();
        downloads::check_running(self.local_client().await?, links).await
    }

    async fn local_client(&mut self) -> Result<&mut Client<Tokio>> {
        Ok(match &mut self.local {
            Some(client) => client,
            unconnected => unconnected.insert(connect(&self.site.local).await?),
        })
    }

    /// Measures the lag independently of the forwarder, so that the lag also grows while the
    /// forwarder is stuck.
    async fn measure_lag(&mut self, settings: &EdgeSettings) -> Result<Option<u64>> {
        let Some(checkpoint) = self.site.progress().checkpoint.clone() else {
            return Ok(None);
        };

        let client = self.local_client().await?;
        let mut lag = 0;
        for name in settings.forward.keys() {
            let topic = TopicBounds::load(client, name).await?;
            for (&partition, log) in &topic.bounds {
                // A position in a log that was replaced or rolled back counts as the log start.
                let next = match checkpoint.position(name, partition) {
                    Some(position)
                        if position.topic_id == topic.id && position.offset <= log.end =>
                    {
                        position.offset
                    }
                    _ => log.start,
                };
                lag += Lag::new(next, log.clone()).offsets().unsigned_abs();
            }
        }
        Ok(Some(lag))
    }

    /// Writes a status upstream, and checks that the upstream cluster enforces its ACLs.
    async fn send(&mut self, status: &SiteStatus) -> Result<()> {
        let upstream = &self.site.upstream;
        let config = ProducerConfig {
            compression: Compression::of(Codec::Lz4),
            ..ProducerConfig::default()
        };
        let mut producer = match self.upstream.take() {
            Some(producer) => producer,
            None => Producer::new(connect(&upstream.config).await?, config),
        };

        let record =
            Record::new(serde_json::to_vec(status).expect("it has no maps")).with_key("status");
        producer
            .send(&upstream.site.status_topic().into(), Some(0), &record)
            .await?;
        let delivered = producer.flush().await;

        // Show the status's offset to the clone detector, even if the delivery has failed.
        let offset = delivered
            .iter()
            .flatten()
            .map(|delivery| delivery.base_offset)
            .find(|offset| *offset >= 0);
        self.site.progress().clones.record(offset);

        // The status topic has `LogAppendTime`, so the response has the upstream cluster's time.
        if let Some(time_ms) = delivered?
            .iter()
            .find_map(|delivery| delivery.append_time_ms)
        {
            self.site.progress().upstream_clock = Some(UpstreamClock::new(time_ms));
        }

        // No ACL allows a site to write its own config topic. If the broker says that the site may,
        // the ACLs are not enforced.
        let topic = upstream.site.config_topic();
        let allowed = Box::pin(producer.client().topic_operations(&[&topic])).await?;
        let is_open = allowed[&topic].contains(&Operation::Write);
        self.site.report(
            Activity::Isolation,
            if is_open { Err(NOT_ISOLATED) } else { Ok(()) },
        );
        self.upstream = Some(producer);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gaps_that_failed_writes_do_not_explain_are_clones() {
        let mut detector = CloneDetector::default();
        for offset in [Some(7), None, Some(9), None, Some(10)] {
            detector.record(offset);
            assert!(!detector.has_conflict() && !detector.is_alone());
        }
        for offset in 12..16 {
            detector.record(Some(offset));
            assert!(detector.has_conflict());
        }
        detector.record(Some(16));
        assert!(!detector.has_conflict() && detector.is_alone());
    }
}
