//! Offline access to a member's log, to form a new quorum after the majority is lost.
//!
//! The recovery opens a surviving member's files with [`StoppedMember::open`], rebuilds the state
//! with [`StoppedMember::replay`], and writes it back as the snapshot of a one-member quorum with
//! [`StoppedMember::become_only_voter`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use openraft::storage::RaftLogStorage;
use openraft::{EntryPayload, LogIdOptionExt, RaftLogReader};

use crate::storage::{self, LogStore, SnapshotStore};
use crate::types::{Membership, Snapshot, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::{RaftError, StateMachine};

/// The distance by which a new quorum's term exceeds the last one that its member has seen.
const TERM_GAP: u64 = 10_000;

/// The files of a member that is not running. Must be [closed](Self::close).
pub struct StoppedMember {
    dir: PathBuf,
    log: LogStore,
    snapshots: SnapshotStore,
}

impl StoppedMember {
    /// Opens the log in `dir`.
    ///
    /// # Errors
    /// As [`RaftNode::open`](crate::RaftNode::open).
    pub async fn open(dir: &Path, node_id: i32) -> Result<Self, RaftError> {
        let opened = Box::pin(storage::open(dir, node_id)).await;
        let (log, snapshots) = opened.map_err(|error| storage::to_raft_error(dir, &error))?;
        Ok(Self {
            dir: dir.to_owned(),
            log,
            snapshots,
        })
    }

    /// Applies the snapshot and all later entries to `state`. Any of them may have been committed.
    ///
    /// # Errors
    /// [`RaftError::Storage`] if the snapshot cannot be restored.
    pub async fn replay(&mut self, state: &dyn StateMachine) -> Result<(), RaftError> {
        let mut next = 0;
        if let Some(snapshot) = self.snapshots.latest() {
            next = snapshot.meta.last_log_id.next_index();
            state
                .restore(snapshot.snapshot)
                .await
                .map_err(|error| RaftError::Storage(error.to_string()))?;
        }

        let entries = self.log.try_get_log_entries(next..).await;
        for entry in entries.map_err(|error| storage::to_raft_error(&self.dir, &error))? {
            if let EntryPayload::Normal(data) = entry.payload {
                state.apply(data.0);
            }
        }
        Ok(())
    }

    /// Atomically replaces the log by `snapshot`, with this member, at `address`, as the only
    /// voter.
    ///
    /// # Errors
    /// [`RaftError::Storage`] if the files cannot be written.
    pub async fn become_only_voter(
        &mut self,
        address: String,
        snapshot: Bytes,
    ) -> Result<(), RaftError> {
        let log = &mut self.log;
        let snapshots = &self.snapshots;
        let write = async {
            let id = log.id();

            // Place the snapshot after the end of the log, in a term far above any that the lost
            // quorum may have reached.
            let last_term = log.read_vote().await?.map_or(0, |vote| vote.leader_id.term);
            let term = last_term + TERM_GAP;
            let index = log.get_log_state().await?.last_log_id.next_index();
            let last_log_id = Some(log_id(term, index));
            let membership =
                Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, address)]))
                    .map_err(io::Error::other)?;
            let meta = SnapshotMeta {
                last_log_id,
                last_membership: StoredMembership::new(last_log_id, membership),
            };

            // Save the vote first, because a snapshot from a later term than the vote counts as
            // corruption.
            log.save_vote(&Vote::new(term, id)).await?;
            // The next startup drops the entries, because they do not lead up to this snapshot.
            snapshots.save(&Snapshot { meta, snapshot }).await
        };
        write
            .await
            .map_err(|error| storage::to_raft_error(&self.dir, &error))
    }

    /// Closes the files.
    pub async fn close(self) {
        self.log.close().await;
    }
}
