//! Members of share groups, and the properties of their deliveries:
//!
//! - A record is delivered until a member accepts it or it reaches the dead-letter topic.
//! - Within a leader epoch, one member holds it at a time.
//! - After a successful accept or reject, no new fetch returns it, not even from a deposed leader.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use tailwater_client::AcknowledgeType::{Accept, Fail, Reject, Release};
use tailwater_metadata::config::ResourceKind;
use tailwater_shards::{Instant, now, sleep};

use super::{Context, Outcome, Spawner, Workload};
use crate::cluster::history::ledger::{Decision, RecordId};
use crate::cluster::history::topics::{DEAD_LETTERS, PLAIN, TRANSACTIONAL, Tp};
use crate::cluster::{
    CoordinatorKey, Isolation, Leader, RequestError, ResponseError, ShareSession, SimCluster,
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
    /// The time of the first successful accept or reject.
    finished: Option<Instant>,
}

struct ShareMember {
    tp: Tp,
    isolation: Isolation,
    /// Whether it waives the delivery limit and reports failures instead, as a gateway does.
    is_gateway: bool,
    deliveries: Rc<RefCell<BTreeMap<i64, Deliveries>>>,
    /// `None` after an error.
    session: Option<ShareSession>,
}

pub(super) fn configure(cluster: &mut SimCluster) {
    for (tp, _, isolation) in GROUPS {
        let configs = [
            ("share.auto.offset.reset", "earliest"),
            ("share.isolation.level", isolation),
            ("share.record.lock.duration.ms", "15000"),
            ("share.delivery.count.limit", "3"),
            ("errors.deadletterqueue.topic.name", DEAD_LETTERS.0),
            ("errors.deadletterqueue.copy.record.enable", "true"),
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
        for is_gateway in [false, true] {
            let member = ShareMember {
                tp,
                isolation,
                is_gateway,
                deliveries: Rc::clone(&deliveries),
                session: None,
            };
            clients.spawn(&format!("share consumer of {tp:?}"), member);
        }
    }
}

impl ShareMember {
    /// Fails unless the node leads in this epoch, which share requests do not state.
    async fn confirm(&self, context: &mut Context, leader: Leader) -> Outcome {
        context
            .client
            .list_offset(leader, self.tp, -2, self.isolation)
            .await
            .map(drop)
    }

    /// Returns the acquired offsets.
    async fn fetch(
        &self,
        context: &mut Context,
        session: &mut ShareSession,
        node: i32,
    ) -> Outcome<Vec<i64>> {
        session.request.max_bytes = context.rng.pick(&[1, 1 << 20, 1 << 20]);
        session.request.max_records = context.rng.pick(&[1, 7, 500]);
        session.request.share_acquire_mode = context.rng.pick(&[0, 1]);
        session.request.waive_delivery_limit = self.is_gateway.then_some(true);
        let began = now();
        let records = session.fetch(&mut context.client, node).await?;
        for record in &records {
            context.ledger().show(self.tp, self.isolation, record);
            if let Some(seen) = self.deliveries.borrow().get(&record.offset)
                && seen.finished.is_some_and(|at| at < began)
            {
                context.ledger().violate(format!(
                    "share groups: node {node} returned the finished offset {} of {:?}: {seen:?}",
                    record.offset, self.tp
                ));
            }
        }
        Ok(records.iter().map(|record| record.offset).collect())
    }

    async fn process(&self, context: &mut Context, session: &mut ShareSession) -> Outcome {
        let leader = context.leader(self.tp).await?;
        if session.request.share_session_epoch == 0 {
            self.confirm(context, leader).await?;
        }
        let began = now();
        let offsets = self.fetch(context, session, leader.node).await?;
        let received = now();
        if offsets.is_empty() {
            return Ok(());
        }
        self.confirm(context, leader).await?;
        let mut outcomes = Vec::new();
        for offset in offsets {
            let mut all = self.deliveries.borrow_mut();
            let seen = all.entry(offset).or_default();
            let failure = if self.is_gateway { Fail } else { Release };
            let outcome = context
                .rng
                .pick(&[Accept, Accept, Accept, Accept, Release, failure, Reject]);
            seen.fetches.push((leader.epoch, began, received));
            seen.may_be_accepted |= outcome == Accept;
            outcomes.push((offset, outcome));
        }
        sleep(Duration::from_millis(context.rng.pick(&[0, 0, 100]))).await;
        let held_until = now();
        session
            .acknowledge(&mut context.client, leader.node, &outcomes)
            .await?;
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
            if matches!(outcome, Accept | Reject) {
                seen.finished.get_or_insert(now());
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
        let ledger = context.ledger();
        let deliveries = self.deliveries.borrow();
        for (offset, id) in ledger.confirmed.get(&self.tp).into_iter().flatten() {
            let is_committed = ledger
                .transaction_of
                .get(id)
                .is_none_or(|at| ledger.transactions[*at].decision == Decision::Committed);
            if is_committed
                && !dead_letters.contains(id)
                && !deliveries
                    .get(offset)
                    .is_some_and(|delivery| delivery.may_be_accepted)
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
        let mut session = match self.session.take() {
            Some(session) => session,
            None => {
                let node = context
                    .coordinator(CoordinatorKey::Group(self.tp.0))
                    .await?;
                let member = format!("member-{}", context.next_record.writer);
                ShareSession::join(&mut context.client, node, self.tp, &member).await?
            }
        };
        self.process(context, &mut session).await?;
        if context.ledger().is_ending {
            self.check_all_finished(context).await?;
        }
        self.session = Some(session);
        Ok(())
    }
}
