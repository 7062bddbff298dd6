//! Tracks the Fetch responses that a follower has appended but not yet synced, so that it can fetch
//! again meanwhile. See `docs/decisions/replication.md`.
//!
//! An ordinary fetch is sent only when all earlier records are *stored* (durable), so the disk and
//! the network would alternate. A *pipelined* fetch asks for the records after those already
//! returned, while its fetch offsets still acknowledge only stored ones. The fetcher calls
//! [`Pipeline::push`] after it has appended a response, and [`Pipeline::next_stored`] returns the
//! positions that it may then acknowledge.
//!
//! Invariant: the fetches in flight and the responses that wait for the disk are at most
//! [`DEPTH_MAX`] together.

use std::collections::VecDeque;
use std::future::pending;
use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture};

use super::error::FetchError;
use super::replica::Replica;
use super::session::Position;

/// The most responses that are in flight or wait for the disk.
pub(super) const DEPTH_MAX: usize = 4;

/// The size above which a response ends a pipeline. Larger writes use the disk better than more
/// frequent ones.
pub(super) const RESPONSE_BYTES_MAX: u64 = 256 << 10;

/// The positions that replicas have reached by appending one response.
pub(super) type Positions = Vec<(Rc<Replica>, Position)>;

/// The fetches that follow an ordinary one, until everything that they returned is stored.
#[derive(Default)]
pub(super) struct Pipeline {
    /// The waits for the disk, oldest first.
    unstored: VecDeque<LocalBoxFuture<'static, Result<Positions, FetchError>>>,
    /// Whether no further fetch may be sent.
    pub(super) is_draining: bool,
}

impl Pipeline {
    /// Returns the number of responses that wait for the disk.
    pub(super) fn unstored(&self) -> usize {
        self.unstored.len()
    }

    /// Begins to wait until the current logs of `replicas` are stored.
    pub(super) fn push(&mut self, replicas: Vec<Rc<Replica>>) {
        // Request all syncs now, so that they can share one fsync. A replica whose leader has
        // changed ends the pipeline.
        let mut waits = Vec::with_capacity(replicas.len());
        for replica in replicas {
            match replica.check_current() {
                Ok(()) => waits.push((
                    replica.partition.wait_stored(),
                    replica.end_position(),
                    replica,
                )),
                Err(_) => self.is_draining = true,
            }
        }
        if waits.is_empty() {
            return;
        }

        let stored = async move {
            let mut positions = Vec::with_capacity(waits.len());
            for (wait, position, replica) in waits {
                wait.await?;
                positions.push((replica, position));
            }
            Ok(positions)
        };
        self.unstored.push_back(stored.boxed_local());
        assert!(self.unstored.len() <= DEPTH_MAX);
    }

    /// Waits until the oldest response is stored, or forever if there is none. Cancellation safe.
    pub(super) async fn next_stored(&mut self) -> Result<Positions, FetchError> {
        let Some(oldest) = self.unstored.front_mut() else {
            return pending().await;
        };
        let stored = oldest.await;
        self.unstored.pop_front();
        stored
    }
}
