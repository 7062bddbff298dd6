//! The adapter through which openraft applies committed entries to the caller's [`StateMachine`],
//! and takes and installs its snapshots.
//!
//! The state can be ahead of what openraft believes it has applied:
//!
//! 1. A snapshot up to entry 100 arrives from the leader. It is restored before openraft sees it,
//!    because openraft stops for good if an installation fails.
//! 2. The term changes, so openraft rejects the snapshot, and still counts only up to entry 80 as
//!    applied.
//! 3. openraft later applies entries 81 to 100, which the state already includes.
//!
//! That is harmless, because a snapshot holds only committed entries. [`Machine`] counts the
//! entries that the state *reflects*, and skips them in step 3.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, LogIdOptionExt, RaftSnapshotBuilder};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::yield_now;

use crate::storage::SnapshotStore;
use crate::types::{LogId, Snapshot, SnapshotMeta, StoredMembership, Types};
use crate::{BoxError, StateMachine};

struct Shared {
    state: Rc<dyn StateMachine>,
    snapshots: SnapshotStore,
    /// The last entry and the membership that openraft has applied.
    applied: RefCell<SnapshotMeta>,
    /// The number of entries that `state` reflects.
    reflected: Cell<u64>,
    /// Held while `state` is used, because restoring it takes several polls.
    lock: Semaphore,
}

/// A handle to the state machine and its snapshot.
#[derive(Clone)]
pub(crate) struct Machine(Rc<Shared>);

impl Machine {
    /// Restores the latest snapshot into `state`.
    pub(crate) async fn open(
        state: Rc<dyn StateMachine>,
        snapshots: SnapshotStore,
    ) -> Result<Self, BoxError> {
        let latest = snapshots.latest();
        let machine = Machine(Rc::new(Shared {
            state,
            snapshots,
            applied: RefCell::default(),
            reflected: Cell::new(0),
            lock: Semaphore::new(1),
        }));
        if let Some(snapshot) = latest {
            machine.restore(&snapshot).await?;
            machine.0.applied.replace(snapshot.meta);
        }
        Ok(machine)
    }

    /// Returns the number of entries that the state reflects.
    pub(crate) fn applied(&self) -> u64 {
        self.0.reflected.get()
    }

    /// Replaces the state with `snapshot`, unless it already reflects those entries.
    pub(crate) async fn restore(&self, snapshot: &Snapshot) -> Result<(), BoxError> {
        let _lock = self.0.lock.acquire(1).await;
        let entries = snapshot.meta.last_log_id.next_index();
        if entries > self.applied() {
            self.0.state.restore(snapshot.snapshot.clone()).await?;
            self.0.reflected.set(entries);
        }
        Ok(())
    }

    pub(crate) async fn close(&self) {
        self.0.snapshots.close().await;
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.0.applied.borrow();
        Ok((applied.last_log_id, applied.last_membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        let _lock = self.0.lock.acquire(1).await;
        while let Some((entry, responder)) = entries.try_next().await? {
            // Skip the data of an entry that a restored snapshot already includes.
            let id = entry.log_id;
            let is_new = id.index >= self.applied();
            if is_new {
                self.0.reflected.set(id.index + 1);
            }
            match entry.payload {
                EntryPayload::Normal(data) if is_new => self.0.state.apply(data.0),
                EntryPayload::Normal(_) | EntryPayload::Blank => {}
                EntryPayload::Membership(membership) => {
                    let membership = StoredMembership::new(Some(id), membership);
                    self.0.applied.borrow_mut().last_membership = membership;
                }
            }

            self.0.applied.borrow_mut().last_log_id = Some(id);
            if let Some(responder) = responder {
                responder.send(());
            }
            yield_now().await;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, _force: bool) -> Option<SnapshotBuilder> {
        let _lock = self.0.lock.acquire(1).await;

        // A state that is ahead of openraft would be saved under the wrong log position.
        let is_ahead = self.applied() > self.0.applied.borrow().last_log_id.next_index();
        if is_ahead {
            return None;
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            machine: self.clone(),
            meta: self.0.applied.borrow().clone(),
            encoded: self.0.state.snapshot(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Bytes) -> io::Result<()> {
        let meta = meta.clone();
        let snapshot = Snapshot { meta, snapshot };
        self.restore(&snapshot).await.map_err(io::Error::other)?;
        self.0.snapshots.save(&snapshot).await?;
        self.0.applied.replace(snapshot.meta);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.0.snapshots.latest())
    }
}

/// A captured state that is yet to be encoded and saved.
pub(crate) struct SnapshotBuilder {
    machine: Machine,
    meta: SnapshotMeta,
    encoded: LocalBoxFuture<'static, Bytes>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = Snapshot {
            meta: self.meta.clone(),
            snapshot: self.encoded.as_mut().await,
        };
        self.machine.0.snapshots.save(&snapshot).await?;
        Ok(snapshot)
    }
}
