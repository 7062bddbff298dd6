//! Members of share groups, and the properties of their deliveries:
//!
//! - A record is delivered until a member accepts it or it reaches the dead-letter topic.
//! - Within a leader epoch, one member holds it at a time.
//! - After a successful accept or reject, neither that leader nor a later one delivers it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tailwater_client::AcknowledgeType::{self, Accept, Reject, Release};
use tailwater_codec::messages as m;
use tailwater_metadata::config::ResourceKind;
use tailwater_shards::{Instant, now, sleep};
use tailwater_wire::Flexible;
use uuid::Uuid;

use super::{Context, Outcome, Spawner, Workload};
use crate::cluster::history::ledger::{Decision, RecordId};
use crate::cluster::history::topics::{DEAD_LETTERS, PLAIN, TRANSACTIONAL, Tp};
use crate::cluster::{
    Batch, CoordinatorKey, Isolation, Leader, RequestError, ResponseError, SimCluster,
};

/// Each group has the name of its topic.
const GROUPS: [(Tp, Isolation, &str); 2] = [
    (PLAIN, Isolation::ReadUncommitted, "read_uncommitted"),
    (TRANSACTIONAL[0], Isolation::ReadCommitted, "read_committed"),
];

/// What the members of a group have seen of one record.
#[derive(Debug, Default)]
struct Deliveries {
    /// The leader epoch of each fetch that returned it, and when the fetch began and ended.
    fetches: Vec<(i32, Instant, Instant)>,
    may_be_accepted: bool,
    /// The leader epoch and time of a successful accept or reject.
    finished: Option<(i32, Instant)>,
}

struct ShareMember {
    tp: Tp,
    isolation: Isolation,
    deliveries: Rc<RefCell<BTreeMap<i64, Deliveries>>>,
    topic_id: Option<Uuid>,
    session_epoch: i32,
}

pub(super) fn configure(cluster: &mut SimCluster) {
    for (tp, _, isolation) in GROUPS {
        let configs = [
            ("share.auto.offset.reset", "earliest"),
            ("share.isolation.level", isolation),
            ("share.record.lock.duration.ms", "15000"),
            ("share.delivery.count.limit", "3"),
            ("errors.deadletterqueue.topic.name", DEAD_LETTERS.0),
        ];
        cluster.retry("configure a share group", async move |client| {
            let node = client.any_node();
            client
                .alter_configs(node, (ResourceKind::GROUP, tp.0), &configs)
                .await
        });
    }
    // Until all nodes have the configurations.
    cluster.run_for(Duration::from_millis(200));
}

pub(super) fn spawn(clients: &mut Spawner<'_>) {
    for (tp, isolation, _) in GROUPS {
        let deliveries = Rc::default();
        for _ in 0..2 {
            let member = ShareMember {
                tp,
                isolation,
                deliveries: Rc::clone(&deliveries),
                topic_id: None,
                session_epoch: 0,
            };
            clients.spawn(&format!("share consumer of {tp:?}"), member);
        }
    }
}

fn member_id(context: &Context) -> std::sync::Arc<str> {
    format!("member-{}", context.next_record.writer).into()
}

impl ShareMember {
    fn topics(
        &self,
        acknowledgement_batches: Vec<m::AcknowledgementBatch>,
    ) -> Vec<m::AcknowledgeTopic> {
        vec![m::AcknowledgeTopic {
            topic_id: self.topic_id.unwrap_or_default(),
            partitions: vec![m::AcknowledgePartition {
                partition_index: self.tp.1,
                acknowledgement_batches,
            }],
        }]
    }

    async fn join(&mut self, context: &mut Context) -> Outcome {
        let node = context
            .coordinator(CoordinatorKey::Group(self.tp.0))
            .await?;
        let request = Flexible(m::ShareGroupHeartbeatRequest {
            group_id: self.tp.0.into(),
            member_id: member_id(context),
            subscribed_topic_names: Some(vec![self.tp.0.into()]),
            ..Default::default()
        });
        let response = context.client.call(node, 1, &request).await?.0;
        RequestError::check(response.error_code)?;
        self.topic_id = response
            .assignment
            .and_then(|mut it| it.topic_partitions.pop())
            .map(|it| it.topic_id);
        Ok(())
    }

    /// Fails unless the node leads in this epoch, which share requests do not state.
    async fn confirm(&self, context: &mut Context, leader: Leader) -> Outcome {
        context
            .client
            .list_offset(leader, self.tp, -2, self.isolation)
            .await
            .map(drop)
    }

    /// Returns the acquired offsets.
    async fn fetch(&mut self, context: &mut Context, leader: Leader) -> Outcome<BTreeSet<i64>> {
        let request = Flexible(m::ShareFetchRequest {
            group_id: Some(self.tp.0.into()),
            member_id: Some(member_id(context)),
            share_session_epoch: self.session_epoch,
            max_wait_ms: 100,
            min_bytes: 1,
            max_bytes: context.rng.pick(&[1, 1 << 20, 1 << 20]),
            max_records: context.rng.pick(&[1, 7, 500]),
            batch_size: 500,
            share_acquire_mode: context.rng.pick(&[0, 1]),
            topics: self.topics(Vec::new()),
            ..Default::default()
        });
        let response = context.client.call(leader.node, 2, &request).await?.0;
        RequestError::check(response.error_code)?;
        self.session_epoch += 1;
        let mut offsets = BTreeSet::new();
        for found in response.responses.iter().flat_map(|it| &it.partitions) {
            RequestError::check(found.error_code)?;
            offsets.extend(
                found
                    .acquired_records
                    .iter()
                    .flat_map(|it| it.first_offset..=it.last_offset),
            );
            let batches =
                Batch::parse_all(&found.records.0.concat().into()).expect("the batches are valid");
            let records = batches
                .iter()
                .flat_map(|it| &it.records)
                .filter(|it| offsets.contains(&it.offset));
            if records
                .inspect(|it| context.ledger().show(self.tp, self.isolation, it))
                .count()
                != offsets.len()
            {
                context.ledger().violate(format!(
                    "share groups: not all of {offsets:?} in {:?} came with a record",
                    self.tp
                ));
            }
        }
        Ok(offsets)
    }

    async fn acknowledge(
        &mut self,
        context: &mut Context,
        leader: Leader,
        outcomes: &[(i64, AcknowledgeType)],
    ) -> Outcome {
        let batches = outcomes
            .iter()
            .map(|&(offset, outcome)| m::AcknowledgementBatch {
                first_offset: offset,
                last_offset: offset,
                acknowledge_types: vec![outcome as i8],
            });
        let request = Flexible(m::ShareAcknowledgeRequest {
            group_id: Some(self.tp.0.into()),
            member_id: Some(member_id(context)),
            share_session_epoch: self.session_epoch,
            is_renew_ack: false,
            topics: self.topics(batches.collect()),
        });
        let response = context.client.call(leader.node, 2, &request).await?.0;
        RequestError::check(response.error_code)?;
        self.session_epoch += 1;
        RequestError::check(response.responses[0].partitions[0].error_code)
    }

    async fn process(&mut self, context: &mut Context) -> Outcome {
        let leader = context.leader(self.tp).await?;
        if self.topic_id.is_none() {
            self.join(context).await?;
        }
        if self.session_epoch == 0 {
            self.confirm(context, leader).await?;
        }
        let began = now();
        let (offsets, received) = (self.fetch(context, leader).await?, now());
        if offsets.is_empty() {
            return Ok(());
        }
        self.confirm(context, leader).await?;
        let mut outcomes = Vec::new();
        for offset in offsets {
            let mut all = self.deliveries.borrow_mut();
            let (seen, outcome) = (
                all.entry(offset).or_default(),
                context
                    .rng
                    .pick(&[Accept, Accept, Accept, Accept, Release, Release, Reject]),
            );
            if seen
                .finished
                .is_some_and(|(epoch, at)| epoch <= leader.epoch && at < began)
            {
                context.ledger().violate(format!("share groups: {leader:?} returned the finished offset {offset} of {:?}: {seen:?}", self.tp));
            }
            seen.fetches.push((leader.epoch, began, received));
            seen.may_be_accepted |= outcome == Accept;
            outcomes.push((offset, outcome));
        }
        sleep(Duration::from_millis(context.rng.pick(&[0, 0, 100]))).await;
        let held_until = now();
        self.acknowledge(context, leader, &outcomes).await?;
        for (offset, outcome) in outcomes {
            let mut all = self.deliveries.borrow_mut();
            let seen = all.entry(offset).or_default();
            if seen.fetches.iter().any(|&(epoch, from, to)| {
                epoch == leader.epoch && received < from && to < held_until
            }) {
                context.ledger().violate(format!(
                    "share groups: two members held offset {offset} of {:?}: {seen:?}",
                    self.tp
                ));
            }
            if outcome != Release {
                seen.finished = Some((leader.epoch, now()));
            }
        }
        Ok(())
    }

    /// Fails while a committed record is neither accepted nor a dead letter.
    async fn check_all_finished(&self, context: &mut Context) -> Outcome {
        let dead_letters = context
            .client
            .read_partition(DEAD_LETTERS, Isolation::ReadUncommitted)
            .await?;
        let dead_letters: BTreeSet<_> = dead_letters.iter().map(RecordId::of).collect();
        let (ledger, deliveries) = (context.ledger(), self.deliveries.borrow());
        for (offset, id) in ledger.confirmed.get(&self.tp).into_iter().flatten() {
            let is_committed = ledger
                .transaction_of
                .get(id)
                .is_none_or(|at| ledger.transactions[*at].decision == Decision::Committed);
            if is_committed
                && !dead_letters.contains(id)
                && !deliveries.get(offset).is_some_and(|it| it.may_be_accepted)
            {
                tracing::debug!(partition = ?self.tp, offset, "the share group has not finished a record");
                return Err(RequestError::Code(ResponseError::OffsetNotAvailable));
            }
        }
        Ok(())
    }
}

impl Workload for ShareMember {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        self.process(context)
            .await
            .inspect_err(|_| self.session_epoch = 0)?;
        if context.ledger().is_ending {
            self.check_all_finished(context)
                .await
                .inspect_err(|_| self.session_epoch = 0)?;
        }
        Ok(())
    }
}
