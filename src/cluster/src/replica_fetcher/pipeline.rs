//! Tracks the Fetch responses that a follower has appended but not yet synced, so that it can
//! receive further ones meanwhile. See `docs/internals/replication.md`.
//!
//! The fetcher calls [`Pipeline::push`] after it has appended a response.
//! [`Pipeline::next_stored`] returns the positions that it may acknowledge, because the records are
//! *stored* (durable). Each acknowledgement also moves the end of the *window*, up to which the
//! leader may send.
//!
//! ```text
//!   0                stored_bytes                                        window_end
//!   |---- stored ----|---- unstored ----|---- in flight or not yet sent ----|
//! ```
//!
//! Invariant: a response is received only while the unstored responses do not fill the window.
//!
//! A follower that fetched, synced and only then fetched again would make a record wait for half of
//! that cycle on average.

use std::collections::VecDeque;
use std::future::pending;
use std::rc::Rc;

use futures_util::future::{FutureExt, LocalBoxFuture};

use super::error::FetchError;
use super::replica::Replica;
use super::session::Position;

/// The positions that replicas have reached by appending responses, oldest first.
pub(super) type Positions = Vec<(Rc<Replica>, Position)>;

/// A response that waits for the disk.
struct Unstored {
    stored: LocalBoxFuture<'static, Result<Positions, FetchError>>,
    /// The bytes of the window that it uses.
    window_bytes: i64,
}

/// The responses of one round.
pub(super) struct Pipeline {
    /// The size of the window.
    window_bytes: i64,
    /// The window bytes of all responses that are stored.
    stored_bytes: i64,
    /// The window bytes of `unstored`.
    unstored_bytes: i64,
    /// The responses that wait for the disk, oldest first.
    unstored: VecDeque<Unstored>,
    /// Whether no further fetch may be sent.
    pub(super) is_draining: bool,
}

impl Pipeline {
    pub(super) fn new(window_bytes: i64) -> Self {
        Self {
            // Even the smallest window lets one batch pass at a time.
            window_bytes: window_bytes.max(1),
            stored_bytes: 0,
            unstored_bytes: 0,
            unstored: VecDeque::new(),
            is_draining: false,
        }
    }

    /// Returns whether all responses are stored.
    pub(super) fn is_empty(&self) -> bool {
        self.unstored.is_empty()
    }

    /// Returns whether the responses that wait for the disk fill the window.
    pub(super) fn is_full(&self) -> bool {
        self.unstored_bytes >= self.window_bytes
    }

    /// Returns the window bytes of the responses that wait for the disk.
    pub(super) fn unstored_bytes(&self) -> usize {
        self.unstored_bytes as usize
    }

    /// Returns the total bytes that the leader's responses may reach.
    pub(super) fn window_end(&self) -> i64 {
        self.stored_bytes + self.window_bytes
    }

    /// Begins to wait until the current logs of `replicas` are stored, which a response of
    /// `window_bytes` has changed.
    pub(super) fn push(&mut self, replicas: Vec<Rc<Replica>>, window_bytes: i64) {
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

        let stored = async move {
            let mut positions = Vec::with_capacity(waits.len());
            for (wait, position, replica) in waits {
                wait.await?;
                positions.push((replica, position));
            }
            Ok(positions)
        };
        self.unstored_bytes += window_bytes;
        self.unstored.push_back(Unstored {
            stored: stored.boxed_local(),
            window_bytes,
        });
    }

    /// Waits until the oldest response is stored, or forever if there is none. Includes the later
    /// responses that are stored too, so that one fsync causes one acknowledgement. Cancellation
    /// safe.
    pub(super) async fn next_stored(&mut self) -> Result<Positions, FetchError> {
        let mut positions = self.pop_when_stored().await?;
        while let Some(later) = self.pop_when_stored().now_or_never() {
            positions.extend(later?);
        }
        Ok(positions)
    }

    async fn pop_when_stored(&mut self) -> Result<Positions, FetchError> {
        let Some(oldest) = self.unstored.front_mut() else {
            return pending().await;
        };
        let stored = (&mut oldest.stored).await;

        self.unstored_bytes -= oldest.window_bytes;
        self.stored_bytes += oldest.window_bytes;
        self.unstored.pop_front();
        stored
    }
}
