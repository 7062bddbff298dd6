//! A test harness for the group coordinator, with a simulated clock, log and topics. After every
//! step the invariants must hold, and replaying the log must produce the same snapshot.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_coordinator::{
    Charges, CoordinatorShard, MemoryBudget, Owner, Record, ReplyTo, StepContext, TopicInfo, Topics,
};
use uuid::Uuid;

use crate::reply::JoinRejection;
use crate::{
    AssignmentJob, CommitOffsets, CoordinatorResult, FetchOffsets, GroupConfig,
    GroupCoordinatorShard, GroupError, Heartbeat, Identity, JoinGroup, LeaveGroup, LeavingMember,
    Matcher, OffsetSelection, OffsetToCommit, RegexMatches, Reply, Request, SnapshotCursor,
    SyncGroup, TopicRef,
};

/// Topics by name.
#[derive(Debug, Default, Clone)]
pub(crate) struct KnownTopics(pub(crate) BTreeMap<String, TopicInfo>);

impl Topics for KnownTopics {
    fn by_name(&self, name: &str) -> Option<TopicInfo> {
        self.0.get(name).copied()
    }

    fn name_of(&self, id: Uuid) -> Option<&str> {
        let mut topics = self.0.iter();
        topics
            .find(|(_, info)| info.id == id)
            .map(|(name, _)| &**name)
    }

    fn version(&self) -> u64 {
        self.0.len() as u64
    }

    fn group_text(&self, _group: &str, key: &str) -> Option<String> {
        let value = match key {
            "share.heartbeat.interval.ms" => "5000",
            "share.max.size" => "1000",
            "share.session.timeout.ms" => "45000",
            "streams.heartbeat.interval.ms" => "5000",
            "streams.initial.rebalance.delay.ms" => "3000",
            "streams.max.size" => "3",
            "streams.num.standby.replicas" => "1",
            "streams.session.timeout.ms" => "45000",
            "streams.task.offset.interval.ms" => "60000",
            _ => return None,
        };
        Some(value.to_owned())
    }
}

/// Matches a regular expression against all topics.
pub(crate) fn resolve(
    regex: Arc<str>,
    topics: &BTreeMap<String, TopicInfo>,
    metadata_version: u64,
) -> Result<RegexMatches, GroupError> {
    let mut matcher = Matcher::compile(&regex)?;
    let matched = topics.keys().filter(|name| matcher.matches(name));
    Ok(RegexMatches {
        topics: matched.map(|name| Arc::from(&**name)).collect(),
        regex,
        metadata_version,
    })
}

/// Returns step inputs with an unlimited memory budget.
pub(crate) fn inputs_at(now: Duration, new_id: impl Into<u128>) -> StepContext {
    StepContext {
        log_end: 0,
        leader_epoch: 0,
        now,
        wall_ms: 0,
        is_clock_trusted: true,
        new_id: Uuid::from_u128(new_id.into()),
        payer: None,
        memory_budget: MemoryBudget::UNBOUNDED,
        is_disk_full: false,
    }
}

/// A coordinator with its simulated environment. Tests send requests and read `replies` and `log`.
pub(crate) struct Harness {
    pub(crate) coordinator: GroupCoordinatorShard,
    pub(crate) topics: KnownTopics,
    pub(crate) log: Vec<Record>,
    pub(crate) now: Duration,
    pub(crate) jobs: Vec<AssignmentJob>,
    pub(crate) replies: BTreeMap<ReplyTo, Reply>,
    config: Arc<GroupConfig>,
    /// The coordinator's total memory budget.
    pub(crate) budget: u64,
    /// The sender of the following requests.
    pub(crate) requester: Option<Owner>,
    /// What each principal holds.
    pub(crate) charges: Charges,
    /// Whether to simulate a full disk.
    pub(crate) is_disk_full: bool,
    request_count: u64,
    steps: u128,
    snapshot: PartialSnapshot,
}

/// A snapshot in progress, built a few records at a time between steps.
#[derive(Debug, Default)]
struct PartialSnapshot {
    /// The log length when the snapshot started.
    from: usize,
    after: Option<SnapshotCursor>,
    records: Vec<Record>,
}

pub(crate) const WALL_MS: i64 = 1_700_000_000_000;

impl Harness {
    pub(crate) fn new(config: GroupConfig) -> Harness {
        let config = Arc::new(config);
        let mut topics = KnownTopics::default();
        for (at, name) in ["alpha", "beta"].iter().enumerate() {
            let id = Uuid::from_u128(at as u128 + 1);
            topics
                .0
                .insert((*name).into(), TopicInfo { id, partitions: 4 });
        }
        let mut harness = Harness {
            coordinator: GroupCoordinatorShard::new(config.clone()),
            topics,
            log: Vec::new(),
            now: Duration::ZERO,
            jobs: Vec::new(),
            replies: BTreeMap::new(),
            config,
            budget: 256 << 20,
            requester: None,
            charges: Charges::default(),
            is_disk_full: false,
            request_count: 0,
            steps: 0,
            snapshot: PartialSnapshot::default(),
        };

        let inputs = harness.inputs();
        let outcome = harness.coordinator.loaded(&inputs, &harness.topics);
        harness.take(outcome);
        harness
    }

    /// Creates a harness without an initial rebalance delay.
    pub(crate) fn without_initial_delay() -> Harness {
        Harness::new(GroupConfig {
            initial_rebalance_delay_ms: 0,
            ..GroupConfig::default()
        })
    }

    pub(crate) fn wall_ms(&self) -> i64 {
        WALL_MS + self.now.as_millis() as i64
    }

    pub(crate) fn inputs(&mut self) -> StepContext {
        self.steps += 1;
        StepContext {
            log_end: 0,
            leader_epoch: 0,
            now: self.now,
            wall_ms: self.wall_ms(),
            is_clock_trusted: true,
            new_id: Uuid::from_u128(self.steps),
            payer: None,
            memory_budget: MemoryBudget::remaining(self.coordinator.bytes(), self.budget),
            is_disk_full: self.is_disk_full,
        }
    }

    /// Returns the inputs for a request of `self.requester`.
    pub(crate) fn inputs_for(&mut self, request: &Request) -> StepContext {
        let inputs = self.inputs();
        let payer = self.coordinator.payer(request, self.requester.clone());
        let mut memory_budget = inputs
            .memory_budget
            .for_owner(payer.as_ref(), &self.charges);
        if let Some(payer) = &payer
            && let Some(account) = self.coordinator.shared_account(request, payer)
        {
            memory_budget.count_as_owned(self.charges.held_by(&account));
        }
        StepContext {
            memory_budget,
            payer,
            ..inputs
        }
    }

    /// Stores the result of a step, and checks the invariants and all three ways to rebuild the
    /// state.
    pub(crate) fn take(&mut self, outcome: CoordinatorResult) {
        for (principal, bytes) in self.coordinator.take_charges().amounts() {
            self.charges.add(principal, bytes);
        }
        self.log.extend(outcome.non_transactional_records);
        self.log.extend(outcome.records);
        self.jobs.extend(outcome.work);
        for (to, reply) in outcome.replies {
            assert!(
                self.replies.insert(to, reply).is_none(),
                "duplicate reply to one request"
            );
        }

        self.coordinator.check_invariants();
        assert_eq!(
            self.rebuilt(self.log.len()).snapshot(),
            self.coordinator.snapshot()
        );
        assert_eq!(self.compacted().snapshot(), self.coordinator.snapshot());
        self.take_snapshot();
    }

    /// Adds the next chunk to the snapshot. Once it is complete, asserts that it rebuilds the
    /// current state.
    fn take_snapshot(&mut self) {
        let after = self.snapshot.after.take();

        // Vary the chunk size: one record, a few records, or all that remain.
        let bytes = [1, 300, 1 << 20][usize::try_from(self.steps % 3).unwrap()];
        let (records, next) = self.coordinator.snapshot_after(after.as_ref(), bytes);
        self.snapshot.records.extend(records);
        self.snapshot.after = next;
        if self.snapshot.after.is_some() {
            return;
        }

        let snapshot = std::mem::take(&mut self.snapshot);
        self.snapshot.from = self.log.len();
        let mut coordinator = GroupCoordinatorShard::new(self.config.clone());
        for record in snapshot.records.iter().chain(&self.log[snapshot.from..]) {
            coordinator.replay(record, None).unwrap();
        }
        coordinator.check_invariants();
        assert_eq!(coordinator.snapshot(), self.coordinator.snapshot());
    }

    /// Rebuilds a coordinator from the first `records` records of the log.
    pub(crate) fn rebuilt(&self, records: usize) -> GroupCoordinatorShard {
        let mut coordinator = GroupCoordinatorShard::new(self.config.clone());
        for record in &self.log[..records] {
            coordinator.replay(record, None).unwrap();
        }
        coordinator
    }

    /// Rebuilds a coordinator from the compacted log: the latest record of each key, without
    /// tombstones.
    fn compacted(&self) -> GroupCoordinatorShard {
        let indexed = self.log.iter().enumerate();
        let newest: BTreeMap<&Bytes, usize> =
            indexed.map(|(at, record)| (&record.key, at)).collect();
        let mut coordinator = GroupCoordinatorShard::new(self.config.clone());
        for (at, record) in self.log.iter().enumerate() {
            if newest[&record.key] == at && record.value.is_some() {
                coordinator.replay(record, None).unwrap();
            }
        }
        coordinator
    }

    /// Simulates a restart in which only the first `records` records survive. Waiting requests get
    /// no reply.
    pub(crate) fn restart(&mut self, records: usize) {
        self.coordinator = self.rebuilt(records);
        self.log.truncate(records);
        self.jobs.clear();
        self.charges = Charges::default();
        self.snapshot = PartialSnapshot {
            from: records,
            ..PartialSnapshot::default()
        };
        let inputs = self.inputs();
        let outcome = self.coordinator.loaded(&inputs, &self.topics);
        self.take(outcome);
    }

    pub(crate) fn send(&mut self, request: Request) -> ReplyTo {
        self.request_count += 1;
        let to = ReplyTo(self.request_count);
        let inputs = self.inputs_for(&request);
        let outcome = self.coordinator.handle(&inputs, &self.topics, to, request);
        self.take(outcome);
        to
    }

    /// Sends a request and returns its immediate reply. Resolves regular expressions as the server
    /// does.
    pub(crate) fn call(&mut self, request: Request) -> Reply {
        let to = self.send(request.clone());
        let reply = self
            .replies
            .remove(&to)
            .expect("expected an immediate reply");
        match (reply, request) {
            (
                Reply::ConsumerHeartbeat(Err(GroupError::UnresolvedRegex(regex))),
                Request::ConsumerHeartbeat(mut heartbeat),
            ) => match resolve(regex, &self.topics.0, self.topics.version()) {
                Ok(matches) => {
                    heartbeat.regex_matches = Some(matches);
                    self.call(Request::ConsumerHeartbeat(heartbeat))
                }
                Err(error) => Reply::ConsumerHeartbeat(Err(error)),
            },
            (reply, _) => reply,
        }
    }

    /// Advances the clock and fires the timers that expire.
    pub(crate) fn advance(&mut self, ms: u64) {
        let until = self.now + Duration::from_millis(ms);
        while let Some(next) = self
            .coordinator
            .next_deadline()
            .filter(|next| *next <= until)
        {
            self.now = self.now.max(next);
            let inputs = self.inputs();
            let outcome = self.coordinator.tick(&inputs, &self.topics);
            self.take(outcome);
        }
        self.now = until;
    }

    pub(crate) fn topics_changed(&mut self) {
        let inputs = self.inputs();
        let outcome = self.coordinator.topics_deleted(&inputs, &self.topics);
        self.take(outcome);
    }

    pub(crate) fn joined(&mut self, to: ReplyTo) -> crate::Joined {
        match self.replies.remove(&to) {
            Some(Reply::Joined(Ok(joined))) => joined,
            other => panic!("expected a successful JoinGroup reply, got {other:?}"),
        }
    }

    pub(crate) fn rejected_join(&mut self, join: JoinGroup) -> JoinRejection {
        match self.call(Request::Join(join)) {
            Reply::Joined(Err(error)) => error,
            other => panic!("expected an error reply, got {other:?}"),
        }
    }

    /// Obtains a member ID for a new dynamic member.
    pub(crate) fn member_id(&mut self, group: &str) -> Arc<str> {
        let JoinRejection { error, member: id } = self.rejected_join(join(group, ""));
        assert_eq!(error, GroupError::MemberIdRequired);
        id
    }

    /// Creates a stable group of dynamic members. Returns their IDs, with the leader first, and the
    /// generation.
    pub(crate) fn stable(&mut self, group: &str, count: usize) -> (Vec<Arc<str>>, i32) {
        let ids: Vec<Arc<str>> = (0..count).map(|_| self.member_id(group)).collect();
        let pending_joins: Vec<ReplyTo> = ids
            .iter()
            .map(|id| self.send(Request::Join(join(group, id))))
            .collect();
        self.advance(0);
        let mut joined: Vec<_> = pending_joins
            .into_iter()
            .map(|to| self.joined(to))
            .collect();
        joined.sort_by_key(|joined| joined.leader != joined.member);
        let generation = joined[0].generation;
        let ids: Vec<Arc<str>> = joined.into_iter().map(|joined| joined.member).collect();

        // The followers sync first, and wait for the leader's assignment.
        let mut waiting = Vec::new();
        for id in ids[1..].iter() {
            waiting.push(self.send(Request::Sync(sync(group, generation, id, &[]))));
        }
        let assignments: Vec<&str> = ids.iter().map(|id| &**id).collect();
        waiting.push(self.send(Request::Sync(sync(
            group,
            generation,
            &ids[0],
            &assignments,
        ))));
        for to in waiting {
            assert!(matches!(
                self.replies.remove(&to),
                Some(Reply::Synced(Ok(_)))
            ));
        }
        (ids, generation)
    }

    pub(crate) fn classic_heartbeat(
        &mut self,
        group: &str,
        generation: i32,
        member: &str,
    ) -> Result<(), GroupError> {
        match self.call(Request::Heartbeat(heartbeat(group, generation, member))) {
            Reply::Heartbeat(result) => result,
            other => panic!("unexpected reply to a heartbeat: {other:?}"),
        }
    }

    pub(crate) fn state(&mut self, group: &str) -> &'static str {
        match self.call(Request::Describe(group.into())) {
            Reply::Described(Ok(description)) => description.state,
            Reply::Described(Err(GroupError::GroupIdNotFound(_))) => "Dead",
            other => panic!("expected a group description, got {other:?}"),
        }
    }

    pub(crate) fn commit(&mut self, commit: CommitOffsets) -> Vec<Result<(), GroupError>> {
        match self.call(Request::Commit(commit)) {
            Reply::Committed(results) => results,
            other => panic!("expected an OffsetCommit reply, got {other:?}"),
        }
    }

    /// Returns the committed offset, or -1.
    pub(crate) fn offset(&mut self, group: &str, topic: &str, partition: i32) -> i64 {
        let fetch = FetchOffsets {
            group: group.into(),
            member: None,
            member_epoch: -1,
            wanted: OffsetSelection::Of(vec![(TopicRef::Name(topic.into()), vec![partition])]),
            require_stable: true,
        };
        match self.call(Request::Fetch(fetch)) {
            Reply::Fetched(Ok(fetched)) => fetched.topics[0].1[0].offset,
            other => panic!("expected a successful OffsetFetch reply, got {other:?}"),
        }
    }

    /// Returns the number of keys whose latest record is not a tombstone.
    pub(crate) fn live(&self) -> usize {
        let mut live = BTreeSet::new();
        for record in &self.log {
            match record.value {
                Some(_) => live.insert(record.key.clone()),
                None => live.remove(&record.key),
            };
        }
        live.len()
    }
}

/// Encodes a consumer subscription to `topics`.
pub(crate) fn subscription(topics: &[&str]) -> Bytes {
    // The subscription consists of version 1, the array of topics, and null user data.
    let mut bytes = vec![0, 1];
    bytes.extend_from_slice(&(topics.len() as i32).to_be_bytes());
    for topic in topics {
        bytes.extend_from_slice(&(topic.len() as i16).to_be_bytes());
        bytes.extend_from_slice(topic.as_bytes());
    }
    bytes.extend_from_slice(&(-1i32).to_be_bytes());
    Bytes::from(bytes)
}

pub(crate) fn join(group: &str, member: &str) -> JoinGroup {
    JoinGroup {
        group: group.into(),
        identity: Identity {
            client_id: "client".into(),
            client_host: "/127.0.0.1".into(),
        },
        member: member.into(),
        instance: None,
        protocol_type: "consumer".into(),
        protocols: vec![("range".into(), subscription(&["alpha"]))],
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 30_000,
        requires_known_member_id: true,
        can_skip_assignment: true,
        reason: None,
        has_denied_topics: false,
    }
}

/// Builds a first JoinGroup from before KIP-394, which joins without obtaining a member ID first.
pub(crate) fn old_join(group: &str) -> JoinGroup {
    JoinGroup {
        requires_known_member_id: false,
        ..join(group, "")
    }
}

pub(crate) fn static_join(group: &str, member: &str, instance: &str) -> JoinGroup {
    JoinGroup {
        instance: Some(instance.into()),
        ..join(group, member)
    }
}

/// Builds a SyncGroup in which each member in `assignments` gets its own ID as the assignment.
pub(crate) fn sync(group: &str, generation: i32, member: &str, assignments: &[&str]) -> SyncGroup {
    let assignments = assignments.iter();
    SyncGroup {
        group: group.into(),
        generation,
        member: member.into(),
        instance: None,
        protocol_type: Some("consumer".into()),
        protocol_name: Some("range".into()),
        assignments: assignments
            .map(|id| ((*id).into(), Bytes::copy_from_slice(id.as_bytes())))
            .collect(),
    }
}

pub(crate) fn heartbeat(group: &str, generation: i32, member: &str) -> Heartbeat {
    Heartbeat {
        group: group.into(),
        generation,
        member: member.into(),
        instance: None,
    }
}

pub(crate) fn leave(group: &str, member: &str, instance: Option<&str>) -> LeaveGroup {
    LeaveGroup {
        group: group.into(),
        members: vec![LeavingMember {
            member: member.into(),
            instance: instance.map(Arc::from),
            reason: None,
        }],
    }
}

pub(crate) fn to_commit(topic: &str, partition: i32, offset: i64) -> OffsetToCommit {
    OffsetToCommit {
        topic: TopicRef::Name(topic.into()),
        partition,
        offset,
        leader_epoch: -1,
        metadata: None,
    }
}

/// Builds an offset commit from a non-member.
pub(crate) fn simple_commit(group: &str, offsets: Vec<OffsetToCommit>) -> CommitOffsets {
    CommitOffsets {
        group: group.into(),
        generation_or_epoch: -1,
        member: "".into(),
        instance: None,
        retention_ms: None,
        supports_member_epochs: true,
        transaction: None,
        offsets,
    }
}
