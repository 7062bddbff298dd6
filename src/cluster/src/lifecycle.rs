//! The broker's registration, heartbeats and controlled shutdown (KIP-631).
//!
//! [`BrokerLifecycle::run`] registers the broker with the controller, which gives it a broker
//! epoch, and then keeps its session alive with heartbeats. Meanwhile the *publisher* hands
//! committed metadata to this node's shards (its per-core threads).
//!
//! Heartbeats go out over this node's own connections, but metadata arrives through Raft. A broker
//! can therefore get heartbeat responses and yet no metadata, for example behind a firewall that
//! blocks incoming connections. Such a broker is *stuck*. It stops sending heartbeats on purpose,
//! so that the controller fences it and moves its leaderships.
//!
//! A heartbeat's response renews the broker's [`Lease`], and can request
//! [reports](tailwater_metadata::replica_report) for elections, which the next heartbeat carries.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{select, try_join};
use tailwater_broker::Broker;
use tailwater_metadata::cluster_request::{
    ADAPTED_SESSION_MAX, BrokerHeartbeatRequest, BrokerHeartbeatResponse, DISK_STALL_MIN,
};
use tailwater_metadata::replica_report::{ReplicaReport, ReportRequest};
use tailwater_metadata::{BrokerIdentity, MetadataError};
use tailwater_partition::Lease;
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, now, sleep, sleep_until, timeout};

use crate::controller_client::{ControllerClient, NoResponse, Versioned};
use crate::publisher::MetadataPublisher;
use crate::quorum::Quorum;
use crate::rpc::millis;
use crate::{ClusterConfig, ClusterError};

/// The timeout of one registration attempt.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(2);
/// A registration that is rejected as a duplicate is retried for this many session timeouts, in
/// case the other process has died.
const DUPLICATE_RETRY_SESSIONS: u32 = 5;
/// A stuck broker sends only one heartbeat in this many session timeouts.
const STUCK_HEARTBEAT_SESSIONS: u32 = 10;
/// A broker reports that it is not ready after this many session timeouts without a controller.
const DISCONNECTED_SESSIONS: u32 = 3;
/// The heartbeat interval during a controlled shutdown, and while an election waits for reports.
const SHORT_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(5);
/// The longest that a controlled shutdown takes.
const CONTROLLED_SHUTDOWN_MAX: Duration = Duration::from_secs(3);
/// The interval between warnings while the broker has no controller or does not receive metadata.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Unregistered,
    Running,
    /// The broker asks the controller to move its leaderships.
    ShuttingDown,
    /// The controller has moved the leaderships. The broker may stop once it has applied this
    /// metadata version.
    MayStop(u64),
}

/// The broker's side of its session with the controller.
pub(crate) struct BrokerLifecycle {
    identity: BrokerIdentity,
    heartbeat_interval: Duration,
    election_timeout: Duration,
    lease: Lease,
    /// The longest lease that this broker takes.
    lease_max: Duration,
    quorum: Rc<Quorum>,
    broker: Broker,
    client: Rc<ControllerClient>,
    publisher: Rc<MetadataPublisher>,
    phase: Cell<Phase>,
    phase_changed: Notify,
    /// When the controller last responded.
    last_response: Cell<Instant>,
    /// The Raft term at the last response to a heartbeat.
    last_response_term: Cell<Option<u64>>,
    /// Whether that response asked this broker to test its access to the object storage bucket.
    should_probe_bucket: Cell<bool>,
    /// When this broker last had a responding controller while it was not stuck.
    informed_at: Cell<Instant>,
}

impl BrokerLifecycle {
    pub(crate) fn new(
        identity: BrokerIdentity,
        config: &ClusterConfig,
        quorum: Rc<Quorum>,
        broker: Broker,
        client: Rc<ControllerClient>,
        publisher: Rc<MetadataPublisher>,
    ) -> Self {
        Self {
            identity,
            heartbeat_interval: config.heartbeat_interval,
            election_timeout: config.election_timeout,
            lease: Lease::default(),
            lease_max: config.lease(),
            quorum,
            broker,
            client,
            publisher,
            phase: Cell::new(Phase::Unregistered),
            phase_changed: Notify::new(),
            last_response: Cell::new(now()),
            last_response_term: Cell::new(None),
            should_probe_bucket: Cell::new(false),
            informed_at: Cell::new(now()),
        }
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.phase.get() != Phase::Unregistered
    }

    fn has_controller(&self) -> bool {
        self.is_registered() && now() - self.last_response.get() < self.quorum.session_timeout()
    }

    /// Returns whether the broker has a controller, or has lacked one for no longer than an
    /// election may take.
    pub(crate) fn is_connected(&self) -> bool {
        let is_quorum_lost =
            self.quorum.peer_status.borrow().is_quorum_lost && !self.has_controller();
        !is_quorum_lost
            && self.informed_at.get().elapsed()
                < self.quorum.session_timeout() * DISCONNECTED_SESSIONS
    }

    fn set_phase(&self, phase: Phase) {
        self.phase.set(phase);
        self.phase_changed.notify_all();
    }

    /// Registers the broker, and then sends heartbeats and publishes metadata. Returns only with an
    /// error.
    pub(crate) async fn run(&self) -> Result<(), ClusterError> {
        self.broker.require_lease(self.lease.clone()).await;
        let broker_epoch = self.register().await?;
        self.last_response.set(now());
        self.set_phase(Phase::Running);

        // The registration has told the controller which records this node may have lost in a
        // crash, so the node can forget that.
        let publish = async {
            self.publisher.clear_reported_losses().await?;
            self.publisher.run(&self.identity, broker_epoch).await
        };
        try_join(publish, self.send_heartbeats(broker_epoch))
            .await
            .map(drop)
    }

    /// Registers the broker, and returns its broker epoch.
    async fn register(&self) -> Result<i64, ClusterError> {
        let request = self.publisher.registration(self.identity.clone());
        let mut give_up_at = None;
        loop {
            let reason = match self
                .client
                .call_typed(
                    request.clone(),
                    REGISTRATION_TIMEOUT.max(self.quorum.session_timeout()),
                )
                .await
            {
                Ok(Versioned {
                    response: Ok(broker_epoch),
                    ..
                }) => return Ok(broker_epoch),
                Ok(Versioned {
                    response: Err(reason),
                    ..
                }) => reason,
                Err(NoResponse) => {
                    // The controller may have changed. A new controller gives this node's previous
                    // process a fresh session, so restart the wait for that session to expire.
                    give_up_at = None;
                    continue;
                }
            };

            // A duplicate may be this node's previous process, whose session has yet to expire.
            // Retry that for a while, and fail on any other error.
            let give_up_at = *give_up_at
                .get_or_insert(now() + self.quorum.session_timeout() * DUPLICATE_RETRY_SESSIONS);
            if !matches!(reason, MetadataError::DuplicateBrokerRegistration(_))
                || now() >= give_up_at
            {
                let node_id = self.identity.id;
                return Err(ClusterError::RegistrationRejected { node_id, reason });
            }
            sleep(self.heartbeat_interval).await;
        }
    }

    async fn send_heartbeats(&self, broker_epoch: i64) -> Result<(), ClusterError> {
        let mut progress = MetadataProgress::new(now());
        let mut next_warning = now();
        let mut is_stuck = false;
        let mut was_degraded = false;
        let mut report_requests: Option<Vec<ReportRequest>> = None;
        loop {
            let began = now();
            let phase = self.phase.get();

            // A stuck broker cannot know that it still leads its partitions, even if the controller
            // responds to its heartbeats.
            let is_informed = self.has_controller() && !is_stuck;
            if is_informed {
                self.informed_at.set(now());
            }
            // The health check returns only while every shard makes progress, so a stalled shard
            // gets the broker fenced.
            let health = self.broker.check_health(is_informed).await;
            let delays = &self.quorum.delays;
            delays.record_pause(began.elapsed());

            let stall = delays.measure_stall(health.wal_stall, self.heartbeat_interval);
            let is_degraded = health.is_disk_full || stall >= DISK_STALL_MIN;
            if is_degraded && !was_degraded {
                tracing::warn!(
                    "the disk is full or stalled; leaderships may move to other brokers"
                );
            }
            was_degraded = is_degraded;

            // The broker is stuck if it is behind the controller and applies nothing, or if the
            // controller responds to heartbeats without ever contacting this node through Raft. A
            // large change can keep the shards busy for longer than a session.
            let metadata_version = self.publisher.version();
            let session_timeout = self.quorum.session_timeout();
            let mut stuck_max = session_timeout;
            if self.publisher.is_applying() {
                stuck_max = stuck_max.max(ADAPTED_SESSION_MAX);
            }
            is_stuck = progress.stuck_for(metadata_version, now()) > stuck_max
                || progress.leader_silence(self.quorum.last_leader_contact())
                    > session_timeout.max(2 * self.election_timeout);

            let request = BrokerHeartbeatRequest {
                broker_id: self.identity.id,
                broker_epoch,
                metadata_version,
                is_ready: metadata_version > 0 && !is_stuck,
                wants_shutdown: phase != Phase::Running,
                is_degraded,
                stall_ms: (is_degraded && !health.is_disk_full).then(|| millis(stall)),
                disk_latency_ms: millis(delays.disk_latency()),
                session_timeout_ms: millis(session_timeout),
                reports: self.collect_reports(report_requests.take()).await,
                bucket: self
                    .broker
                    .probe_bucket(health.has_bucket_errors || self.should_probe_bucket.get()),
                awaits_bucket: self.broker.awaits_bucket(),
                vouched_generation: self
                    .broker
                    .generation_to_vouch_for()
                    .filter(|_| self.quorum.is_voter(self.identity.id)),
            };

            // A stuck broker would not act on elections, so it lets its session expire. While its
            // own metadata still shows it as unfenced, it sends only an occasional heartbeat, to
            // learn whether another process has replaced it.
            let is_overdue = now() - self.last_response.get()
                > self.quorum.session_timeout() * STUCK_HEARTBEAT_SESSIONS;
            if !is_stuck || !self.publisher.is_unfenced() || is_overdue {
                report_requests = self.send_heartbeat(request, &mut progress).await?;
            }

            if (is_stuck || !self.has_controller()) && now() >= next_warning {
                next_warning = now() + WARNING_INTERVAL;
                warn_disconnected(
                    is_stuck,
                    self.quorum.raft.has_lost_entries(),
                    &self.identity,
                );
            }

            let interval = if phase == Phase::ShuttingDown || report_requests.is_some() {
                SHORT_HEARTBEAT_INTERVAL
            } else {
                self.heartbeat_interval
            };
            self.wait_for_next_heartbeat(began + interval, phase, metadata_version)
                .await;
        }
    }

    async fn collect_reports(&self, requests: Option<Vec<ReportRequest>>) -> Vec<ReplicaReport> {
        match requests {
            Some(requests) if !requests.is_empty() => self.broker.report_replicas(requests).await,
            _ => Vec::new(),
        }
    }

    /// Sends one heartbeat. Returns the controller's requests for reports.
    async fn send_heartbeat(
        &self,
        request: BrokerHeartbeatRequest,
        progress: &mut MetadataProgress,
    ) -> Result<Option<Vec<ReportRequest>>, ClusterError> {
        let sent_at = now();
        match self
            .client
            .call_typed(request, self.quorum.session_timeout() / 2)
            .await
        {
            Ok(Versioned {
                response: Ok(response),
                metadata_version: committed_version,
            }) => {
                if !self.has_controller() {
                    tracing::info!("the controller is responding again");
                }
                self.record_response();
                self.update_lease(sent_at, &response);
                self.should_probe_bucket.set(response.should_probe_bucket);
                self.broker
                    .set_vouched_generation(response.vouched_generation);
                progress.observe_response(committed_version, now());
                if response.should_shut_down && self.phase.get() == Phase::ShuttingDown {
                    self.set_phase(Phase::MayStop(committed_version));
                }
                return Ok(response.report_requests);
            }
            Ok(Versioned {
                response: Err(MetadataError::StaleBrokerEpoch),
                ..
            }) => {
                let node_id = self.identity.id;
                return Err(ClusterError::RegistrationLost { node_id });
            }
            Ok(Versioned {
                response: Err(error),
                ..
            }) => tracing::debug!(%error, "heartbeat rejected"),
            Err(NoResponse) => self.broker.set_vouched_generation(None),
        }
        Ok(None)
    }

    /// Notes that the controller has responded. A gap is a delay to allow for, unless an election
    /// explains it.
    fn record_response(&self) {
        let gap = self.last_response.replace(now()).elapsed();
        let term = self.quorum.raft.status().term;
        if self.last_response_term.replace(Some(term)) == Some(term) {
            let delay = gap.saturating_sub(self.heartbeat_interval);
            self.quorum.delays.record_late_heartbeat(delay);
        }
    }

    /// Applies the response to a heartbeat that was sent at `sent_at` to the lease.
    fn update_lease(&self, sent_at: Instant, response: &BrokerHeartbeatResponse) {
        if response.is_fenced || self.phase.get() != Phase::Running {
            return self.lease.give_up();
        }

        // A controller of release 0.1.0 grants no lease, but also waits for a session timeout.
        let granted = response.lease_ms.map(|ms| Duration::from_millis(ms.into()));
        let lease = granted.map_or(self.lease_max, |granted| granted.min(self.lease_max));
        self.lease.renew(sent_at + lease);
    }

    /// Waits until the next heartbeat is `due`. Returns early if the phase is no longer `phase`, if
    /// the last heartbeat reported `version` 0 and the first metadata image has arrived since, or if
    /// the controller may have changed.
    async fn wait_for_next_heartbeat(&self, due: Instant, phase: Phase, version: u64) {
        let needs_early_heartbeat = async {
            // Report the first image at once, because the controller can then unfence the broker.
            while self.phase.get() == phase && (version > 0 || self.publisher.version() == 0) {
                select(
                    pin!(self.phase_changed.notified()),
                    pin!(self.publisher.published()),
                )
                .await;
            }
        };
        let needs_early_heartbeat = pin!(needs_early_heartbeat);
        let elected = pin!(self.quorum.raft.changed());
        select(
            pin!(sleep_until(due)),
            select(needs_early_heartbeat, elected),
        )
        .await;
    }

    /// Asks the controller to move this broker's leaderships, and waits until it has. Gives up
    /// without a controller.
    pub(crate) async fn controlled_shutdown(&self) {
        // The broker exits even if no follower catches up in time.
        self.lease.give_up();
        if !self.has_controller() {
            return;
        }

        // The heartbeats ask for the shutdown, and carry the leaders' resignations. The controller's
        // last response names the metadata version in which the leaderships have moved.
        let handover = async {
            self.set_phase(Phase::ShuttingDown);
            while self.has_controller() {
                if let Phase::MayStop(version) = self.phase.get() {
                    self.publisher.wait_for(version).await;
                    return true;
                }
                let _ = timeout(self.heartbeat_interval, self.phase_changed.notified()).await;
            }
            false
        };
        let is_confirmed = timeout(CONTROLLED_SHUTDOWN_MAX, Box::pin(handover)).await;
        if !is_confirmed.unwrap_or(false) {
            tracing::warn!(
                "stopping without a controlled shutdown; the controller did not confirm it in time"
            );
        }
    }
}

fn warn_disconnected(is_stuck: bool, has_lost_entries: bool, identity: &BrokerIdentity) {
    if has_lost_entries {
        tracing::error!(
            "this node cannot join, because its metadata log lacks entries that it has \
             acknowledged; if its disk was restored, start it once with --restored-from-backup"
        );
    } else if is_stuck {
        let endpoint = &identity.cluster_endpoint;
        tracing::warn!(
            host = %endpoint.host,
            port = endpoint.port,
            "this node is not receiving metadata; check its disk, and that the other nodes can \
             reach its cluster address"
        );
    } else {
        tracing::warn!(
            "no controller is responding; no partition can fail over, and those that have lost \
             their other replicas accept no writes"
        );
    }
}

/// Detects the two ways in which a broker gets stuck: its metadata is behind the controller's and
/// no longer advances, or the controller cannot connect to this node to send any.
struct MetadataProgress {
    applied_version: u64,
    committed_version: u64,
    /// When the broker last was up to date or applied something.
    progressed_at: Instant,
    /// When the Raft leader last contacted this node.
    leader_contact: Option<Instant>,
    /// The times of the controller's first and last heartbeat responses since `leader_contact`.
    responses: Option<(Instant, Instant)>,
}

impl MetadataProgress {
    fn new(now: Instant) -> Self {
        Self {
            applied_version: 0,
            committed_version: 0,
            progressed_at: now,
            leader_contact: None,
            responses: None,
        }
    }

    fn observe_response(&mut self, committed_version: u64, now: Instant) {
        self.committed_version = committed_version;
        self.responses = Some((self.responses.map_or(now, |(first, _)| first), now));
    }

    /// Returns for how long the controller has responded to heartbeats without contacting this node
    /// through Raft.
    fn leader_silence(&mut self, leader_contact: Option<Instant>) -> Duration {
        if leader_contact.is_none() || leader_contact != self.leader_contact {
            self.leader_contact = leader_contact;
            self.responses = None;
        }
        self.responses
            .map_or(Duration::ZERO, |(first, last)| last - first)
    }

    /// Returns how long the broker has been behind without applying anything.
    fn stuck_for(&mut self, applied_version: u64, now: Instant) -> Duration {
        if applied_version > self.applied_version || applied_version >= self.committed_version {
            self.applied_version = applied_version;
            self.progressed_at = now;
        }
        now - self.progressed_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_is_stuck_only_while_behind_and_not_advancing() {
        let at = |seconds: u64| Instant::from_nanos(seconds * 1_000_000_000);
        let mut progress = MetadataProgress::new(at(0));
        progress.observe_response(5, at(0));
        assert_eq!(progress.stuck_for(5, at(1)), Duration::ZERO);
        assert_eq!(progress.stuck_for(5, at(9)), Duration::ZERO);
        progress.observe_response(8, at(9));
        assert_eq!(progress.stuck_for(5, at(11)), Duration::from_secs(2));
        assert_eq!(progress.stuck_for(6, at(12)), Duration::ZERO);
        assert_eq!(progress.stuck_for(6, at(13)), Duration::from_secs(1));
    }
}
