//! Runs the syncs that operators' commands request. A *sync* is one round of a link's metadata sync
//! and one of its offset sync.
//!
//! A sync may take longer than the request that waits for it. The link therefore remembers its
//! latest syncs, and a repeated request waits for the same rounds instead of starting over.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::link::SyncRequest;

use crate::error::LinkError;
use crate::shard::ShardLink;

/// The number of syncs that are remembered. A switchover whose sync is forgotten before its round
/// has ended gets an error, and requests another.
const SYNCS_MAX: usize = 8;

/// The latest syncs of a link, oldest first.
#[derive(Default)]
pub(crate) struct RequestedSyncs(RefCell<VecDeque<Rc<RequestedSync>>>);

struct RequestedSync {
    request: Arc<SyncRequest>,
    metadata_round: u64,
    /// The round of the offset sync, once it has been requested.
    offset_round: Cell<Option<u64>>,
    /// The result of that round.
    outcome: RefCell<Result<(), LinkError>>,
}

/// Starts the sync for `request` unless it has started, and waits for its end. Fails if the offsets
/// in the switching topics are not committed.
pub(crate) async fn run(link: &ShardLink, request: &Arc<SyncRequest>) -> Result<(), LinkError> {
    let sync = link.requested_syncs.find_or_add(request, link);

    // Sync the topics first, so that new mirrors get their offsets. A switchover has its mirrors
    // already, and its producers are waiting, so it runs both rounds at once.
    let is_switchover = !request.switching.is_empty();
    if !is_switchover {
        link.metadata_rounds.wait_for(sync.metadata_round).await;
    }
    let offset_round = sync.offset_round.get();
    let offset_round = offset_round.unwrap_or_else(|| link.offset_rounds.request());
    sync.offset_round.set(Some(offset_round));

    link.metadata_rounds.wait_for(sync.metadata_round).await;
    link.offset_rounds.wait_for(offset_round).await;
    if is_switchover {
        sync.outcome.borrow().clone()
    } else {
        Ok(())
    }
}

impl RequestedSyncs {
    fn find_or_add(&self, request: &Arc<SyncRequest>, link: &ShardLink) -> Rc<RequestedSync> {
        let mut syncs = self.0.borrow_mut();
        if let Some(known) = syncs.iter().find(|sync| sync.request == *request) {
            return Rc::clone(known);
        }

        if syncs.len() == SYNCS_MAX {
            syncs.pop_front();
        }
        let sync = Rc::new(RequestedSync {
            request: Arc::clone(request),
            metadata_round: link.metadata_rounds.request(),
            offset_round: Cell::new(None),
            outcome: RefCell::new(Err(LinkError::TooManySyncs)),
        });
        syncs.push_back(Rc::clone(&sync));
        sync
    }

    /// Returns the names of the mirrors whose switchovers wait for a round of the offset sync.
    pub(crate) fn switching_in(&self, offset_round: u64) -> Vec<String> {
        let mut names = Vec::new();
        for sync in self.0.borrow().iter() {
            if sync.offset_round.get() == Some(offset_round) {
                names.extend_from_slice(&sync.request.switching);
            }
        }
        names
    }

    /// Gives the result of a round of the offset sync to the syncs that wait for it.
    pub(crate) fn record_outcome(&self, offset_round: u64, outcome: &Result<(), LinkError>) {
        for sync in self.0.borrow().iter() {
            if sync.offset_round.get() == Some(offset_round) {
                sync.outcome.borrow_mut().clone_from(outcome);
            }
        }
    }
}
