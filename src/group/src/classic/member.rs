//! A member of a classic group: its metadata, its waiting requests and its session.
//!
//! A [`Member`] comes from a JoinGroup request, from the group's record during loading, or from a
//! consumer-protocol group that is downgraded. Each heartbeat extends the session through
//! [`Member::touch`], and [`Member::is_expired`] decides whether the session has ended when its
//! timer fires. The functions that end in `bytes` estimate sizes for the coordinator's memory
//! limit.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_coordinator::{ReplyTo, TimerId};

use crate::consumer::ClassicStateMember;
use crate::error::GroupError;
use crate::records::MemberValue;
use crate::reply::{JoinRejection, Reply};
use crate::request::JoinGroup;
use crate::step::Step;
use crate::timers::Timer;

/// The encoded size of a member's length prefixes and timeouts in the group's `__consumer_offsets`
/// record.
const MEMBER_RECORD_BYTES: u64 = 24;

/// Extra bytes reserved for a member's rejoin after a reload. Only the selected protocol is
/// persisted, and the name and metadata of the member's other protocol may be this much larger.
const REJOIN_SLACK_BYTES: usize = 64;

/// The estimated memory overhead of a member's strings.
const TEXT_OVERHEAD_BYTES: usize = 64;

/// The estimated memory overhead of one of a member's protocols.
const PROTOCOL_OVERHEAD_BYTES: usize = 32;

/// A classic group member, with the metadata from its last join.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) instance: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    pub(crate) rebalance_timeout_ms: i32,
    pub(crate) session_timeout_ms: i32,
    /// The supported protocols in order of preference, without duplicates.
    pub(crate) protocols: Vec<(Arc<str>, Bytes)>,
    pub(crate) assignment: Bytes,
    /// The value of [`JoinGroup::has_denied_topics`] in the member's last JoinGroup request. Not
    /// persisted.
    pub(super) has_denied_topics: bool,
    /// The member's JoinGroup request, while it waits for the other members.
    pub(super) join: Option<ReplyTo>,
    /// The member's SyncGroup request, while it waits for the leader's assignment.
    pub(super) sync: Option<ReplyTo>,
    /// Whether the member's first JoinGroup has not completed yet.
    pub(super) is_new: bool,
    /// When the session expires. The timer may fire earlier, and is then rescheduled.
    deadline: Duration,
    timer: Option<TimerId>,
}

/// Deduplicates protocols by name and copies their metadata, so that it does not keep the whole
/// request frame alive.
pub(crate) fn copy_protocols(protocols: &[(Arc<str>, Bytes)]) -> Vec<(Arc<str>, Bytes)> {
    let mut copies: Vec<(Arc<str>, Bytes)> = Vec::with_capacity(protocols.len());
    for (name, metadata) in protocols {
        if copies.iter().all(|(other, _)| other != name) {
            copies.push((name.clone(), Bytes::copy_from_slice(metadata)));
        }
    }
    copies
}

impl Member {
    /// Creates a member from its first JoinGroup request.
    pub(super) fn joining(join: &JoinGroup) -> Member {
        Member {
            instance: join.instance.clone(),
            client_id: join.identity.client_id.clone(),
            client_host: join.identity.client_host.clone(),
            rebalance_timeout_ms: join.rebalance_timeout_ms,
            session_timeout_ms: join.session_timeout_ms,
            protocols: copy_protocols(&join.protocols),
            assignment: Bytes::new(),
            has_denied_topics: join.has_denied_topics,
            join: None,
            sync: None,
            is_new: true,
            deadline: Duration::ZERO,
            timer: None,
        }
    }

    /// Creates a member during a downgrade from the consumer protocol.
    pub(super) fn from_migration_state(state: ClassicStateMember) -> Member {
        Member {
            instance: state.instance,
            client_id: state.client_id,
            client_host: state.client_host,
            rebalance_timeout_ms: state.rebalance_timeout_ms,
            session_timeout_ms: state.session_timeout_ms,
            protocols: state.protocols,
            assignment: state.assignment,
            has_denied_topics: false,
            join: None,
            sync: None,
            is_new: false,
            deadline: Duration::ZERO,
            timer: None,
        }
    }

    /// Creates a member from a group record.
    pub(super) fn recorded(value: MemberValue, protocol: Option<Arc<str>>) -> Member {
        // Records of version 0 have no rebalance timeout, which is decoded as -1.
        let rebalance_timeout_ms = match value.rebalance_timeout_ms {
            -1 => value.session_timeout_ms,
            timeout => timeout,
        };
        Member {
            instance: value.instance,
            client_id: value.client_id,
            client_host: value.client_host,
            rebalance_timeout_ms,
            session_timeout_ms: value.session_timeout_ms,
            protocols: protocol
                .map(|name| (name, value.subscription))
                .into_iter()
                .collect(),
            assignment: value.assignment,
            has_denied_topics: false,
            join: None,
            sync: None,
            is_new: false,
            deadline: Duration::ZERO,
            timer: None,
        }
    }

    /// Converts the member to its entry in the group record.
    pub(crate) fn to_record(&self, id: &Arc<str>, protocol: Option<&str>) -> MemberValue {
        MemberValue {
            member: id.clone(),
            instance: self.instance.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            rebalance_timeout_ms: self.rebalance_timeout_ms,
            session_timeout_ms: self.session_timeout_ms,
            subscription: self.metadata(protocol),
            assignment: self.assignment.clone(),
        }
    }

    /// Returns the member's metadata for a protocol.
    pub(crate) fn metadata(&self, protocol: Option<&str>) -> Bytes {
        self.protocols
            .iter()
            .find(|(name, _)| Some(&**name) == protocol)
            .map(|(_, metadata)| metadata.clone())
            .unwrap_or_default()
    }

    /// Returns whether a JoinGroup request has the same protocols and metadata as the previous one.
    pub(super) fn matches(&self, join: &JoinGroup) -> bool {
        self.protocols == copy_protocols(&join.protocols)
    }

    /// Returns whether the member is waiting in JoinGroup or SyncGroup, and so needs no heartbeats.
    /// A new member does not count, so that its first JoinGroup can time out.
    fn is_waiting(&self) -> bool {
        !self.is_new && (self.join.is_some() || self.sync.is_some())
    }

    /// Returns the estimated size of the member's data in bytes.
    pub(super) fn bytes(&self, id: &str) -> u64 {
        let instance = self.instance.as_ref().map_or(0, |instance| instance.len());
        let texts = id.len()
            + instance
            + self.client_id.len()
            + self.client_host.len()
            + TEXT_OVERHEAD_BYTES;
        let protocols = self.protocols.iter().map(protocol_bytes).sum::<usize>();
        (texts + protocols + self.assignment.len()) as u64
    }

    /// Returns the member's size in the group record, excluding its assignment.
    pub(super) fn record_bytes(&self, id: &str, protocol: Option<&str>) -> u64 {
        let instance = self.instance.as_ref().map_or(0, |instance| instance.len());
        let texts = id.len() + instance + self.client_id.len() + self.client_host.len();
        (texts + self.metadata(protocol).len()) as u64 + MEMBER_RECORD_BYTES
    }

    /// Returns the extra memory that a member loaded from the log may need when it rejoins. The
    /// estimate allows for one more protocol with similar metadata, counted twice: once in the
    /// member and once in the group's record.
    pub(super) fn rejoin_reserve_bytes(&self) -> u64 {
        let protocols = self.protocols.iter().map(protocol_bytes).sum::<usize>();
        2 * (protocols + REJOIN_SLACK_BYTES) as u64
    }

    /// Extends the session to `timeout_ms` from now.
    pub(super) fn touch(
        &mut self,
        step: &mut Step<'_>,
        group: &Arc<str>,
        id: &Arc<str>,
        timeout_ms: i32,
    ) {
        self.deadline = step.after_ms(timeout_ms);

        // Keep a timer that fires early. Rescheduling it then is cheaper than moving it with every
        // heartbeat.
        if let Some(timer) = self.timer {
            if timer.at() <= self.deadline {
                return;
            }
            step.timers.cancel(timer);
        }
        self.set_timer(step, group, id);
    }

    fn set_timer(&mut self, step: &mut Step<'_>, group: &Arc<str>, id: &Arc<str>) {
        let timer = Timer::Session(group.clone(), id.clone());
        self.timer = Some(step.timers.set(self.deadline, timer));
    }

    /// Handles a session timer and returns whether the session has expired. Reschedules the timer
    /// if the session was extended.
    pub(super) fn is_expired(
        &mut self,
        step: &mut Step<'_>,
        group: &Arc<str>,
        id: &Arc<str>,
        due: TimerId,
    ) -> bool {
        // Ignore a timer that has since been replaced.
        if self.timer != Some(due) {
            return false;
        }
        self.timer = None;

        // A heartbeat has moved the deadline since the timer was set.
        if self.deadline > step.inputs.now {
            self.set_timer(step, group, id);
            return false;
        }

        // A waiting member stays. Its session restarts when its request is completed.
        !self.is_waiting()
    }

    /// Cancels the session timer.
    pub(super) fn cancel_timer(&mut self, step: &mut Step<'_>) {
        if let Some(timer) = self.timer.take() {
            step.timers.cancel(timer);
        }
    }

    /// Fails the member's waiting JoinGroup request, if any.
    pub(super) fn reject_join(&mut self, step: &mut Step<'_>, error: GroupError, id: &Arc<str>) {
        if let Some(to) = self.join.take() {
            step.complete_parked(
                to,
                Reply::Joined(Err(JoinRejection {
                    error,
                    member: id.clone(),
                })),
            );
        }
    }

    /// Fails the member's waiting SyncGroup request, if any.
    pub(super) fn reject_sync(&mut self, step: &mut Step<'_>, error: GroupError) {
        if let Some(to) = self.sync.take() {
            step.complete_parked(to, Reply::Synced(Err(error)));
        }
    }

    /// Returns the session timer, for invariant checks.
    pub(super) fn timer(&self) -> Option<TimerId> {
        self.timer
    }
}

/// Returns the estimated size of a protocol's name and metadata.
fn protocol_bytes((name, metadata): &(Arc<str>, Bytes)) -> usize {
    name.len() + metadata.len() + PROTOCOL_OVERHEAD_BYTES
}

/// Like [`Member::bytes`], for a joining member without an assignment.
pub(super) fn joining_bytes(join: &JoinGroup) -> u64 {
    let identity = &join.identity;
    let instance = join.instance.as_ref().map_or(0, |instance| instance.len());
    let names = join.member.len() + instance;
    let texts = names + identity.client_id.len() + identity.client_host.len() + TEXT_OVERHEAD_BYTES;
    let protocols = join.protocols.iter().map(protocol_bytes).sum::<usize>();
    (texts + protocols) as u64
}
