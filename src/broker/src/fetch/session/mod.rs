//! Fetch sessions (KIP-227), with which a client lists its partitions once and afterwards sends
//! only changes.
//!
//! [`FetchScope::open`] resolves the partitions of a fetch: either the partitions in the request (a
//! full fetch), or the partitions of its session (an incremental fetch). [`FetchScope::close`] then
//! keeps or creates the session. Full fetches of a client that asks for no session share an
//! [`implicit`] one.
//!
//! A *watch* asks the shard that owns a partition to signal the fetch when the partition changes. A
//! session's watches stay registered between its requests, under one *watch set* ID, so this module
//! also removes them when a partition is forgotten or the session ends.

mod cache;
mod implicit;
mod partitions;

use super::{FetchRequest, FetchedPartition};
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use cache::{SessionGuard, SessionKind};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use tailwater_shards::{ShardId, now, random_u64, spawn};
use tailwater_storage::TopicPartition;

pub(crate) use cache::SessionCache;
pub(super) use cache::{FINAL_EPOCH, INITIAL_EPOCH, next_epoch};
pub use implicit::ImplicitSession;
pub(super) use partitions::{FetchPartitions, Slot, SlotIndexes};

/// The partitions that one fetch covers.
#[allow(
    clippy::large_enum_variant,
    reason = "only one exists per fetch, inside its future"
)]
pub(super) enum FetchScope {
    /// The partitions of the request.
    Full {
        partitions: RefCell<FetchPartitions>,
        wants_session: bool,
    },
    /// The partitions of a session, updated with the request's changes.
    Incremental(SessionGuard),
    /// The partitions of the request, in the slots of the connection's implicit session.
    Implicit {
        session: SessionGuard,
        /// Each partition's position in the request, in slot order.
        positions: Vec<usize>,
    },
}

impl FetchScope {
    /// Resolves the scope of `request`, taking its partitions. `implicit` is present if the request
    /// may use an implicit session.
    ///
    /// # Errors
    /// Fails if the session is unknown, in use, at another epoch, or has outgrown the session
    /// cache's memory.
    pub(super) async fn open(
        broker: &Rc<BrokerShard>,
        implicit: Option<&ImplicitSession>,
        request: &mut FetchRequest,
    ) -> Result<Self, BrokerError> {
        // Reuse the slots of the connection's previous full fetch, if possible.
        if let Some(implicit) = implicit
            && let Some((session, replaced)) = implicit.resume(broker, &mut request.partitions)
        {
            if !replaced.unwatched.is_empty() {
                let set = session.partitions.borrow().id;
                Box::pin(unwatch(Rc::clone(broker), set, replaced.unwatched)).await;
            }
            let positions = replaced.positions;
            return Ok(Self::Implicit { session, positions });
        }

        let id = request.session_id;
        let epoch = request.session_epoch;
        let sessions = &broker.fetches.sessions;

        // Epoch 0 asks for a new session, and -1 for none. Any other epoch continues a session.
        if epoch != INITIAL_EPOCH && epoch != FINAL_EPOCH {
            let session = sessions
                .borrow_mut()
                .resume(id, epoch, request.uses_topic_ids, now())?;
            let before = session.partitions.borrow().size();
            update(broker, &session, request).await;
            let after = session.partitions.borrow().size();

            // End a session that has grown beyond the cache's memory limit.
            if after > before && !sessions.borrow().has_capacity_for(0) {
                end_session(broker, id);
                return Err(BrokerError::FetchSessionIdNotFound { id });
            }

            // A session without partitions is closed below.
            if session.partitions.borrow().len() > 0 {
                return Ok(Self::Incremental(session));
            }
        }

        // A full fetch replaces the session that it names, if there is one.
        end_session(broker, id);
        let requested = std::mem::take(&mut request.partitions);
        Ok(Self::Full {
            wants_session: epoch == INITIAL_EPOCH && !requested.is_empty(),
            partitions: RefCell::new(FetchPartitions::new(
                broker.fetches.next_watch_set(),
                requested,
            )),
        })
    }

    pub(super) fn partitions(&self) -> &RefCell<FetchPartitions> {
        match self {
            Self::Full { partitions, .. } => partitions,
            Self::Incremental(session) | Self::Implicit { session, .. } => &session.partitions,
        }
    }

    /// Returns whether the fetch has a session, in which case its partition watches stay registered
    /// after the response.
    pub(super) fn is_in_session(&self) -> bool {
        match self {
            Self::Full { wants_session, .. } => *wants_session,
            Self::Incremental(_) | Self::Implicit { .. } => true,
        }
    }

    /// Finishes the fetch. Returns the ID of the explicit session that continues, or 0. A new
    /// session belongs to `owner`. `response` is in slot order, and is put in request order if that
    /// differs.
    pub(super) fn close(
        self,
        broker: &Rc<BrokerShard>,
        implicit: Option<&ImplicitSession>,
        owner: Option<&Arc<str>>,
        uses_topic_ids: bool,
        response: &mut [FetchedPartition],
    ) -> i32 {
        match self {
            Self::Incremental(session) => {
                session.finish();
                session.id
            }

            Self::Full {
                partitions,
                wants_session: true,
            } => {
                let mut sessions = broker.fetches.sessions.borrow_mut();
                let created = sessions.create(
                    partitions.into_inner(),
                    owner,
                    SessionKind::Explicit { uses_topic_ids },
                    now(),
                    random_u64,
                );
                match created {
                    Ok(session) => session.id,
                    // The cache is full, so the client continues without a session.
                    Err(partitions) => {
                        abandon(broker, &partitions);
                        0
                    }
                }
            }

            // The client wants no session, but its next fetch may reuse the slots.
            Self::Full { partitions, .. } => {
                if let Some(implicit) = implicit {
                    implicit.create(broker, partitions.into_inner(), owner);
                }
                0
            }

            Self::Implicit { session, positions } => {
                session.finish();
                move_to_positions(response, positions);
                0
            }
        }
    }
}

/// Moves each partition of `response` to the position that `positions` has at the same index.
fn move_to_positions(response: &mut [FetchedPartition], mut positions: Vec<usize>) {
    assert_eq!(
        response.len(),
        positions.len(),
        "a full response has every partition"
    );

    // Each swap puts one partition in its final position.
    for index in 0..response.len() {
        while positions[index] != index {
            let position = positions[index];
            response.swap(index, position);
            positions.swap(index, position);
        }
    }
}

/// Removes session `id` from the cache, if it exists, and unregisters its watches.
fn end_session(broker: &Rc<BrokerShard>, id: i32) {
    if let Some(session) = broker.fetches.sessions.borrow_mut().remove(id) {
        abandon(broker, &session.partitions.borrow());
    }
}

/// Unregisters a session's partition watches in a background task. Otherwise they would stay on
/// each partition until a later fetch registers a watch there and sweeps the stale ones.
fn abandon(broker: &Rc<BrokerShard>, partitions: &FetchPartitions) {
    spawn(
        "unwatch",
        unwatch(Rc::clone(broker), partitions.id, partitions.watched()),
    )
    .detach();
}

/// Applies the request's changes to the session. Forgotten partitions are unwatched before any
/// further read is sent, because a later request may watch them again.
async fn update(broker: &Rc<BrokerShard>, session: &SessionGuard, request: &FetchRequest) {
    let (set, watched) = {
        let mut partitions = session.partitions.borrow_mut();
        for requested in &request.partitions {
            partitions.put(requested.clone());
        }
        let mut watched = Vec::new();
        for (topic, partition) in &request.forgotten {
            watched.extend(partitions.forget(topic, *partition));
        }
        (partitions.id, watched)
    };

    if !watched.is_empty() {
        Box::pin(unwatch(Rc::clone(broker), set, watched)).await;
    }
}

/// Unregisters a session's watches on the owning shards. The removal is ordered before any message
/// sent after this function returns. Otherwise a new watch of the same session could arrive first
/// and be removed too.
pub(super) async fn unwatch(broker: Rc<BrokerShard>, set: u64, watched: Vec<TopicPartition>) {
    let mut by_shard: BTreeMap<ShardId, Vec<TopicPartition>> = BTreeMap::new();
    for tp in watched {
        by_shard.entry(broker.owner(tp)).or_default().push(tp);
    }

    for (owner, tps) in by_shard {
        if owner == broker.shard {
            broker.unwatch(set, &tps);
        } else {
            let unwatch = async move |broker: &Rc<BrokerShard>| broker.unwatch(set, &tps);
            // Wait only until the call is queued, and not for its reply.
            let reply = broker.submit_to(owner, CallKind::Internal, unwatch).await;
            drop(reply);
        }
    }
}
