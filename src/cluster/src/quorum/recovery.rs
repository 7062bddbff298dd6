//! Forms a new metadata quorum from the data directory of one stopped node, after most voters are
//! lost for good. An operator starts this from the command line.
//!
//! [`recover_quorum`] replays the node's metadata log. The result becomes the first snapshot of a
//! quorum with a new ID, in which that node is the only voter. The new ID keeps the old nodes out
//! if they return.
//!
//! The lost replicas are recorded as being added, and so do not count toward `min.insync.replicas`.
//! The survivor can therefore commit alone, without a change to that setting that someone would
//! have to undo.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tailwater_metadata::MetadataImage;
use tailwater_raft::StoppedMember;
use tailwater_shards::{dir, random_uuid};
use tailwater_storage::{CLUSTER_DIR_NAME, StoppedNode, StorageConfig, open_stopped_node};
use uuid::Uuid;

use super::LOG_DIR_NAME;
use super::metadata_log::CommittedMetadata;
use crate::ClusterError;
use crate::cluster_id::StoredClusterId;
use crate::error::Failure;
use crate::rpc::cluster_address;

/// The node from which a quorum is recovered.
pub struct Survivor {
    /// The node ID.
    pub node_id: i32,
    /// The last metadata that the node received from the lost quorum.
    pub image: MetadataImage,
}

/// Makes the node of a data directory the only voter and broker of its cluster, unless this is a
/// dry run. Run it on a shard that serves no clients. After an error or a crash, it can be
/// repeated.
///
/// # Errors
/// Fails if the directory is in use, has no intact metadata log, or cannot be written.
pub fn recover_quorum(
    config: StorageConfig,
    is_dry_run: bool,
) -> LocalBoxFuture<'static, Result<Survivor, ClusterError>> {
    Box::pin(async move {
        let opened = open_stopped_node(&config).await;
        let StoppedNode { node_id, lock } =
            opened.map_err(|error| ClusterError::Recovery(error.to_string()))?;

        let cluster_dir = config.data_dir.join(CLUSTER_DIR_NAME);
        let log_dir = cluster_dir.join(LOG_DIR_NAME);
        if !dir::exists(&log_dir)
            .await
            .map_err(|error| ClusterError::io(&log_dir, error))?
        {
            return Err(never_joined());
        }

        let stored_id = StoredClusterId::load(&cluster_dir).await?;
        let mut member = StoppedMember::open(&log_dir, node_id).await?;
        let image = recover(&mut member, &stored_id, node_id, is_dry_run).await;
        member.close().await;
        lock.close().await;
        Ok(Survivor {
            node_id,
            image: image?,
        })
    })
}

/// Replays the member's log, and returns the metadata that it held. Unless this is a dry run, also
/// makes the member the only voter of a new quorum.
async fn recover(
    member: &mut StoppedMember,
    stored_id: &StoredClusterId,
    node_id: i32,
    is_dry_run: bool,
) -> Result<MetadataImage, ClusterError> {
    let failure = Rc::new(Failure::default());
    let metadata = CommittedMetadata::new(Arc::default(), Rc::clone(&failure));
    member.replay(&metadata).await?;
    if failure.is_reported() {
        return Err(failure.wait().await);
    }

    let state = metadata.state().ok_or_else(never_joined)?;
    let image = state.image().clone();
    let registration = image.cluster().and_then(|cluster| cluster.broker(node_id));
    let address = cluster_address(registration.ok_or_else(never_joined)?);

    if !is_dry_run {
        let quorum_id = Uuid::from_bytes(random_uuid());
        let state = state
            .into_recovered(node_id, quorum_id)
            .map_err(ClusterError::UnreadableMetadata)?;
        // Store the new ID before the Raft state. After a crash in between, the old nodes then
        // reject this node's messages, and never see its new term.
        stored_id.replace(quorum_id).await?;
        member
            .become_only_voter(address.to_string(), state.snapshot())
            .await?;
    }
    Ok(image)
}

fn never_joined() -> ClusterError {
    ClusterError::Recovery(
        "the data directory has no metadata of a cluster in which its node is registered"
            .to_owned(),
    )
}
