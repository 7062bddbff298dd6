//! Broker sessions, like Kafka's `BrokerHeartbeatManager`.
//!
//! Each heartbeat renews a broker's session. The controller's tick asks for
//! [`Sessions::oldest_expired`], and fences that broker. A session also keeps what the last
//! heartbeat reported, such as the broker's access to the *bucket* (the object store). Sessions
//! exist only in the active controller's memory.

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_group::TopicIdPartition;

use crate::cluster_request::{
    ADAPTED_SESSION_MAX, BrokerHeartbeatRequest, BucketAccess, DISK_STALL_MIN,
};

/// The shortest gap between two calls that counts as a pause of the controller.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// A broker is flapping if it fails again within this time.
const FLAPPING_WINDOW: Duration = Duration::from_secs(60);
/// The time for which a broker stays fenced after its second failure. It doubles with each further
/// one.
const FENCE_TIME_MIN: Duration = Duration::from_millis(500);
const FENCE_TIME_MAX: Duration = Duration::from_secs(16);
/// A stall does not count unless it is this many times the recent latency of the other disks.
const STALL_OVER_PEERS_MIN: u32 = 2;
/// How often the limit for a stall doubles, once for each recent stall.
const STALL_DOUBLINGS_MAX: u32 = 3;
/// The longest that a controlled shutdown waits for the brokers to apply its leader changes.
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(2);

/// What the controller knows about one incarnation of a broker.
#[derive(Clone, Debug, Default)]
pub(super) struct Session {
    /// The time of the last heartbeat, or `None` once the session has ended.
    last_contact: Option<Duration>,
    /// The metadata version in the last heartbeat.
    pub(super) metadata_version: u64,
    /// The session timeout that the last heartbeat asked for.
    timeout: Duration,
    /// The version at which the broker was last fenced, or a later one.
    fenced_version: u64,
    /// Whether the broker's disk is full or stalled.
    is_degraded: bool,
    /// The latency of the disk in the last heartbeat.
    disk_latency: Duration,
    /// When the last stall of the disk ended, and the number of stalls up to then that were each
    /// within [`FLAPPING_WINDOW`] of the next.
    stalls: Option<(Duration, u32)>,
    /// The last partition for which a report was requested.
    pub(super) last_requested: Option<TopicIdPartition>,
    /// The access to the bucket that the last heartbeat reported.
    pub(super) bucket: Option<BucketAccess>,
    /// Whether the last heartbeat reported that the broker may not write to the bucket yet.
    pub(super) awaits_bucket: bool,
    /// The generation of the bucket for which the last heartbeat vouched. It must never be stored
    /// in the metadata, because a copy of the disks would then have it too.
    pub(super) vouched_generation: Option<u64>,
    /// What the broker's controlled shutdown waits for, once it has begun.
    shutdown: Option<ShutdownWait>,
    /// The time of the last failure, and how long the broker stays fenced after it.
    failure: Option<(Duration, Duration)>,
}

/// The wait of a controlled shutdown for the other brokers to learn its leader changes.
#[derive(Clone, Copy, Debug)]
struct ShutdownWait {
    /// The metadata version that includes the leader changes.
    version: u64,
    deadline: Duration,
}

/// The sessions of the registered brokers, and the controller's clock.
#[derive(Clone, Debug)]
pub(super) struct Sessions {
    pub(super) timeout: Duration,
    now: Duration,
    by_broker: BTreeMap<i32, Session>,
}

impl Sessions {
    pub(super) fn new(timeout: Duration, now: Duration) -> Self {
        Self {
            timeout,
            now,
            by_broker: BTreeMap::new(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.now
    }

    /// Advances the clock. A pause does not count against the sessions, because no heartbeat could
    /// be handled.
    pub(super) fn set_time(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.now);
        self.now += elapsed;
        if elapsed > PAUSE_MIN.max(self.timeout / 2) {
            for session in self.by_broker.values_mut() {
                session.last_contact = session.last_contact.map(|time| time + elapsed);
            }
        }
    }

    /// Starts or extends a broker's session.
    pub(super) fn renew(&mut self, id: i32) -> &mut Session {
        let session = self.by_broker.entry(id).or_default();
        session.last_contact = Some(self.now);
        session
    }

    /// Renews a session with the delays that its heartbeat reports, and decides whether the broker
    /// is degraded. A degraded broker stays so while it `is_handing_over`, because a slow disk is
    /// not stalled at every heartbeat.
    pub(super) fn record_delays(
        &mut self,
        heartbeat: &BrokerHeartbeatRequest,
        is_handing_over: bool,
    ) {
        let id = heartbeat.broker_id;
        let millis = |ms: u32| Duration::from_millis(ms.into());
        let is_excused = heartbeat
            .stall_ms
            .is_some_and(|stall_ms| millis(stall_ms) < self.stall_limit(id));
        let recent_stalls = self.recent_stalls(id);

        let now = self.now;
        let session = self.renew(id);
        session.timeout = millis(heartbeat.session_timeout_ms).min(ADAPTED_SESSION_MAX);
        session.disk_latency = millis(heartbeat.disk_latency_ms);

        let was_degraded = session.is_degraded;
        session.is_degraded =
            (heartbeat.is_degraded && !is_excused) || (was_degraded && is_handing_over);
        if was_degraded && !session.is_degraded {
            session.stalls = Some((now, recent_stalls + 1));
        }
    }

    /// Returns the stall at which a broker is degraded. Moving its leaderships does not help if the
    /// other disks are as slow, or if they would only keep moving back and forth.
    fn stall_limit(&self, id: i32) -> Duration {
        let others = self.by_broker.iter();
        let others = others.filter(|(other, _)| **other != id && self.is_live(**other));
        let mut latencies: Vec<Duration> = others.map(|(_, other)| other.disk_latency).collect();
        latencies.sort_unstable();
        let median = latencies.get(latencies.len().saturating_sub(1) / 2);

        let backoff = DISK_STALL_MIN * (1 << self.recent_stalls(id).min(STALL_DOUBLINGS_MAX));
        backoff.max(median.copied().unwrap_or_default() * STALL_OVER_PEERS_MIN)
    }

    fn recent_stalls(&self, id: i32) -> u32 {
        let stalls = self.by_broker.get(&id).and_then(|session| session.stalls);
        let recent = stalls.filter(|(ended_at, _)| self.now - *ended_at < FLAPPING_WINDOW);
        recent.map_or(0, |(_, count)| count)
    }

    /// Records that a broker has been fenced, and has lost its leaderships, by metadata `version`.
    pub(super) fn record_fencing(&mut self, id: i32, version: u64) {
        self.by_broker.entry(id).or_default().fenced_version = version;
    }

    /// Returns whether the broker has applied its last fencing, by its last heartbeat.
    pub(super) fn knows_of_fencing(&self, id: i32) -> bool {
        let session = self.by_broker.get(&id);
        session.is_some_and(|session| session.metadata_version >= session.fenced_version)
    }

    /// Moves a live session's last contact back to `last_contact`, if that is earlier.
    pub(super) fn backdate(&mut self, id: i32, last_contact: Duration) {
        if let Some(session) = self.by_broker.get_mut(&id) {
            session.last_contact = session.last_contact.map(|time| time.min(last_contact));
        }
    }

    pub(super) fn end(&mut self, id: i32) {
        if let Some(session) = self.by_broker.get_mut(&id) {
            session.last_contact = None;
        }
    }

    /// Forgets an incarnation, including its failures.
    pub(super) fn remove(&mut self, id: i32) {
        self.by_broker.remove(&id);
    }

    /// Returns whether a broker has sent a heartbeat within the controller's own session timeout.
    pub(super) fn is_live(&self, id: i32) -> bool {
        let last_contact = self
            .by_broker
            .get(&id)
            .and_then(|session| session.last_contact);
        last_contact.is_some_and(|time| self.now.saturating_sub(time) <= self.timeout)
    }

    /// Returns the broker whose session expired first. Sessions that have already been ended are
    /// skipped.
    pub(super) fn oldest_expired(&self) -> Option<i32> {
        let expiry =
            |session: &Session| Some(session.last_contact? + session.timeout.max(self.timeout));
        let sessions = self.by_broker.iter();
        let expiries = sessions.filter_map(|(id, session)| Some((expiry(session)?, *id)));
        let (expires_at, id) = expiries.min()?;
        (expires_at < self.now).then_some(id)
    }

    /// Returns the brokers whose heartbeats this controller has received. Any other broker may have
    /// died before this controller was activated.
    pub(super) fn confirmed(&self) -> Vec<i32> {
        let confirmed = self
            .by_broker
            .iter()
            .filter(|(_, session)| session.metadata_version > 0);
        confirmed.map(|(id, _)| *id).collect()
    }

    /// Returns a broker's session if this controller has received one of its heartbeats.
    pub(super) fn reported(&self, id: i32) -> Option<&Session> {
        let session = self.by_broker.get(&id);
        session.filter(|session| session.metadata_version > 0)
    }

    /// Returns the brokers that may not write to the bucket yet.
    pub(super) fn starting(&self) -> Vec<i32> {
        let sessions = self.by_broker.iter();
        let starting = sessions.filter(|(_, session)| session.awaits_bucket);
        starting.map(|(id, _)| *id).collect()
    }

    /// Returns the highest generation of the bucket for which a live broker vouches.
    pub(super) fn vouched_generation(&self) -> Option<u64> {
        let live = self.by_broker.iter().filter(|(id, _)| self.is_live(**id));
        live.filter_map(|(_, session)| session.vouched_generation)
            .max()
    }

    pub(super) fn is_degraded(&self, id: i32) -> bool {
        self.by_broker
            .get(&id)
            .is_some_and(|session| session.is_degraded)
    }

    /// Returns the live brokers whose last heartbeat reported `access`.
    pub(super) fn with_bucket(&self, access: BucketAccess) -> Vec<i32> {
        let sessions = self.by_broker.iter();
        let found =
            sessions.filter(|(id, session)| session.bucket == Some(access) && self.is_live(**id));
        found.map(|(id, _)| *id).collect()
    }

    /// Returns whether any live broker cannot reach the bucket.
    pub(super) fn has_bucket_outage(&self) -> bool {
        !self.with_bucket(BucketAccess::Failing).is_empty()
    }

    /// Records that a broker is being fenced without having asked for it.
    pub(super) fn count_failure(&mut self, id: i32) {
        let session = self.by_broker.entry(id).or_default();
        let recent = session
            .failure
            .filter(|(time, _)| self.now - *time < FLAPPING_WINDOW);
        let fence_time = recent.map_or(Duration::ZERO, |(_, previous)| {
            (previous * 2).clamp(FENCE_TIME_MIN, FENCE_TIME_MAX)
        });
        session.failure = Some((self.now, fence_time));
    }

    /// Returns whether the broker should stay fenced because it has failed repeatedly.
    pub(super) fn is_flapping(&self, id: i32) -> bool {
        let failure = self.by_broker.get(&id).and_then(|session| session.failure);
        failure.is_some_and(|(time, fence_time)| self.now < time + fence_time)
    }

    /// Returns whether broker `id` may exit: all `observers` have applied the version that was
    /// current at the first call, or the wait for that has timed out.
    pub(super) fn is_shutdown_complete(
        &mut self,
        id: i32,
        version: u64,
        observers: &[i32],
    ) -> bool {
        let shutdown = &mut self.by_broker.entry(id).or_default().shutdown;
        let wait = *shutdown.get_or_insert(ShutdownWait {
            version,
            deadline: self.now + SHUTDOWN_WAIT_MAX,
        });

        let has_applied = |id| {
            let session = self.by_broker.get(id);
            session.is_some_and(|session| session.metadata_version >= wait.version)
        };
        self.now >= wait.deadline || observers.iter().all(has_applied)
    }
}
