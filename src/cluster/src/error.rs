//! The errors that stop a node, and [`Failure`], through which the background tasks of the control
//! plane report such an error to the server.

use std::cell::OnceCell;
use std::path::PathBuf;

use tailwater_metadata::MetadataError;
use tailwater_raft::RaftError;
use tailwater_shards::sync::Notify;
use uuid::Uuid;

use crate::StorageSettings;
use crate::cluster_id::kafka_format;

/// The reason why a node cannot start or continue.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The data directory and the voters belong to different clusters.
    #[error(
        "this data directory belongs to cluster {}, but the voters belong to cluster {}; correct --voters, or use an \
         empty data directory",
        kafka_format(*local),
        kafka_format(*remote)
    )]
    WrongCluster {
        /// The data directory's cluster ID.
        local: Uuid,
        /// The voters' cluster ID.
        remote: Uuid,
    },
    /// This node's bucket or encryption setting conflicts with that of most voters.
    #[error("this node has {local}, but most voters have {remote}; start it with their settings")]
    StorageMismatch {
        /// This node's settings.
        local: StorageSettings,
        /// The voters' settings.
        remote: StorageSettings,
    },
    /// The controller rejected this node's registration.
    #[error("the controller rejected the registration of node {node_id}: {reason}")]
    RegistrationRejected {
        /// This node's ID.
        node_id: i32,
        /// The controller's response.
        reason: MetadataError,
    },
    /// This node's registration was removed or replaced.
    #[error(
        "node {node_id} is no longer registered; if it was decommissioned, disable its service, \
         and otherwise check whether another process has the same --node-id"
    )]
    RegistrationLost {
        /// This node's ID.
        node_id: i32,
    },
    /// A restored node cannot rejoin, because no other voter has a leader.
    #[error(
        "--restored-from-backup needs the rest of the cluster to be running, but no other voter \
         has a controller; omit the flag after the first start, and when you restore all nodes"
    )]
    RestoredWithoutQuorum,
    /// Another node has formed a new quorum without this one.
    #[error(
        "the cluster was recovered without this node, according to node {0}; start it with an \
         empty data directory, or once with --restored-from-backup if it has the only copy of a \
         partition"
    )]
    QuorumReplaced(i32),
    /// A quorum cannot be recovered from the data directory; the message says why.
    #[error("cannot recover the cluster: {0}")]
    Recovery(String),
    /// A standalone data directory cannot be converted; the message says why.
    #[error("cannot convert the data directory to a cluster: {0}")]
    Conversion(String),
    /// Committed metadata cannot be applied.
    #[error("{0}; if other nodes run a newer version of Tailwater, upgrade this one")]
    UnreadableMetadata(MetadataError),
    /// The metadata log failed.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// A file in the data directory cannot be read or written.
    #[error("cannot update {}: {reason}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The I/O error.
        reason: String,
    },
}

impl ClusterError {
    pub(crate) fn io(path: impl Into<PathBuf>, error: impl ToString) -> Self {
        Self::Io {
            path: path.into(),
            reason: error.to_string(),
        }
    }
}

/// The first error that any task of the control plane has reported.
#[derive(Default)]
pub(crate) struct Failure {
    error: OnceCell<ClusterError>,
    reported: Notify,
}

impl Failure {
    pub(crate) fn report(&self, error: ClusterError) {
        self.error.get_or_init(|| error);
        self.reported.notify_all();
    }

    pub(crate) fn is_reported(&self) -> bool {
        self.error.get().is_some()
    }

    pub(crate) async fn wait(&self) -> ClusterError {
        loop {
            if let Some(error) = self.error.get() {
                return error.clone();
            }
            self.reported.notified().await;
        }
    }
}
