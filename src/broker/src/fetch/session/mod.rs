//! Resolves the partitions of a fetch: those in the request, or those of its fetch session (KIP-227).

mod cache;
mod partitions;

use super::FetchRequest;
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use cache::{FINAL_EPOCH, INITIAL_EPOCH, SessionGuard};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tailwater_shards::{ShardId, now, random_u64, spawn};
use tailwater_storage::TopicPartition;

pub(crate) use cache::SessionCache;
pub(super) use partitions::{FetchPartitions, Slot, SlotIndexes};

#[allow(
    clippy::large_enum_variant,
    reason = "only one exists per fetch, inside its future"
)]
pub(super) enum FetchScope {
    /// The partitions of the request.
    Full {
        interest: RefCell<FetchPartitions>,
        wants_session: bool,
    },
    /// The partitions of a session, updated with the request's changes.
    Incremental(SessionGuard),
}

impl FetchScope {
    /// Resolves the scope of `request`, taking its partitions.
    ///
    /// # Errors
    /// Fails if the session is unknown, in use, at another epoch, or has outgrown the session cache's memory.
    pub(super) async fn open(
        broker: &Rc<BrokerShard>,
        request: &mut FetchRequest,
    ) -> Result<Self, BrokerError> {
        let (id, epoch) = (request.session_id, request.session_epoch);
        let sessions = &broker.fetches.sessions;
        if epoch != INITIAL_EPOCH && epoch != FINAL_EPOCH {
            let session = sessions
                .borrow_mut()
                .resume(id, epoch, request.uses_topic_ids, now())?;
            let before = session.interest.borrow().len();
            update(broker, &session, request).await;
            let after = session.interest.borrow().len();
            if after > before && !sessions.borrow().has_capacity_for(0) {
                end_session(broker, id);
                return Err(BrokerError::FetchSessionIdNotFound { id });
            }
            // A session without partitions is closed.
            if after > 0 {
                return Ok(Self::Incremental(session));
            }
        }
        end_session(broker, id);
        let partitions = std::mem::take(&mut request.partitions);
        Ok(Self::Full {
            wants_session: epoch == INITIAL_EPOCH && !partitions.is_empty(),
            interest: RefCell::new(FetchPartitions::new(
                broker.fetches.next_watch_set(),
                partitions,
            )),
        })
    }

    pub(super) fn interest(&self) -> &RefCell<FetchPartitions> {
        match self {
            Self::Full { interest, .. } => interest,
            Self::Incremental(session) => &session.interest,
        }
    }

    /// Returns whether the fetch has a session, in which case its partition watches stay registered after the response.
    pub(super) fn is_in_session(&self) -> bool {
        match self {
            Self::Full { wants_session, .. } => *wants_session,
            Self::Incremental(_) => true,
        }
    }

    /// Finishes the fetch. Returns the ID of the session that continues, or 0.
    pub(super) fn close(self, broker: &Rc<BrokerShard>, uses_topic_ids: bool) -> i32 {
        match self {
            Self::Incremental(session) => {
                session.finish();
                session.id
            }
            Self::Full {
                interest,
                wants_session: true,
            } => {
                let mut sessions = broker.fetches.sessions.borrow_mut();
                let made =
                    sessions.create(interest.into_inner(), uses_topic_ids, now(), random_u64);
                made.inspect_err(|given_back| abandon(broker, given_back))
                    .map_or(0, |session| session.id)
            }
            Self::Full { .. } => 0,
        }
    }
}

fn end_session(broker: &Rc<BrokerShard>, id: i32) {
    if let Some(session) = broker.fetches.sessions.borrow_mut().remove(id) {
        abandon(broker, &session.interest.borrow());
    }
}

/// Unregisters a session's partition watches in a background task. Otherwise they would stay on each partition until a
/// later fetch registers a watch there and sweeps the stale ones.
fn abandon(broker: &Rc<BrokerShard>, interest: &FetchPartitions) {
    spawn(
        "unwatch",
        unwatch(Rc::clone(broker), interest.id, interest.watched()),
    )
    .detach();
}

/// Applies the request's changes to the session. Forgotten partitions are unwatched before any further read is sent,
/// because a later request may watch them again.
async fn update(broker: &Rc<BrokerShard>, session: &SessionGuard, request: &FetchRequest) {
    let (set, watched) = {
        let mut interest = session.interest.borrow_mut();
        for wanted in &request.partitions {
            interest.put(wanted.clone());
        }
        let mut watched = Vec::new();
        for (topic, partition) in &request.forgotten {
            watched.extend(interest.forget(topic, *partition));
        }
        (interest.id, watched)
    };
    if !watched.is_empty() {
        Box::pin(unwatch(Rc::clone(broker), set, watched)).await;
    }
}

/// Unregisters a session's watches on the owning shards. The removal is ordered before any message sent after this
/// function returns. Otherwise a new watch of the same session could arrive first and be removed too.
async fn unwatch(broker: Rc<BrokerShard>, set: u64, watched: Vec<TopicPartition>) {
    let mut by_shard: BTreeMap<ShardId, Vec<TopicPartition>> = BTreeMap::new();
    for tp in watched {
        by_shard.entry(broker.owner(tp)).or_default().push(tp);
    }
    for (owner, tps) in by_shard {
        if owner == broker.shard {
            broker.unwatch(set, &tps);
        } else {
            let unwatch = async move |broker: &Rc<BrokerShard>| broker.unwatch(set, &tps);
            drop(broker.submit_to(owner, CallKind::Internal, unwatch).await);
        }
    }
}
