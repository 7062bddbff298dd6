//! Forms a new cluster after `restore --cluster` has rebuilt one data directory from the object
//! storage bucket. The other nodes start with empty directories.
//!
//! The restored directory has a [`ClusterPlan`] with the topics' replication factors, and
//! [`restored_state`] turns it into the cluster's first metadata. The restored node starts as the
//! only voter, because an empty node that won the first election would create empty metadata. The
//! others join as observers, and [`Quorum::add_restored_voters`] then gives them all their votes in
//! one change.

use std::path::Path;

use tailwater_metadata::MetadataState;
use tailwater_shards::{random_uuid, sleep};
use tailwater_storage::ClusterPlan;
use uuid::Uuid;

use super::{MEMBERSHIP_INTERVAL, Quorum, discovery, membership};
use crate::{ClusterError, NodeParams};

/// Returns the first state of a restored cluster. `alone` is the metadata of a cluster that has
/// only the restored node, to which this adds replicas on the other voters.
pub(crate) async fn restored_state(
    params: &NodeParams,
    plan: &ClusterPlan,
    alone: MetadataState,
) -> Result<MetadataState, ClusterError> {
    let voters = &params.config.voters;
    let node_id = params.node_id;
    let ids = voters.iter().map(|voter| voter.node_id);
    let others: Vec<i32> = ids.filter(|id| *id != node_id).collect();
    if others.len() == voters.len() {
        return Err(ClusterError::Conversion(format!(
            "the restored node, {node_id}, must be in --voters"
        )));
    }

    // The other nodes must be empty, or two clusters would claim the same bucket.
    if let Some(peer) = discovery::find_running_quorum(&params.peers, voters, node_id, None).await {
        return Err(ClusterError::Conversion(format!(
            "voter {} already belongs to a running cluster; restore on one node only, and start \
             the others with empty data directories",
            peer.member.node_id
        )));
    }

    let factors = &plan.replication_factors;
    if let Some(&replication_factor) = factors.values().max()
        && usize::from(replication_factor) > voters.len()
    {
        tracing::warn!(
            replication_factor,
            voters = voters.len(),
            "restored topics get at most one replica per voter; add brokers, and run `tailwater \
             cluster rebalance --replication-factor`"
        );
    }

    let state = alone.into_restored_cluster(&others, factors, Uuid::from_bytes(random_uuid()));
    state.map_err(|error| ClusterError::Conversion(error.to_string()))
}

impl Quorum {
    /// Returns whether this node was restored and its broker is not active yet. Until it is, no
    /// other broker may register, because an unclean election could choose an empty replica.
    pub(super) fn is_restored_node_starting(&self) -> bool {
        let is_active = || {
            let state = self.metadata.state()?;
            let own = state.image().cluster()?.broker(self.raft.id().node_id)?;
            Some(own.is_active())
        };
        self.has_cluster_plan.get() && is_active() != Some(true)
    }

    /// Gives the configured voters their votes once all have caught up, and then removes the
    /// directory's [`ClusterPlan`]. Does nothing if there is no plan.
    pub(crate) async fn add_restored_voters(&self, data_dir: &Path) -> Result<(), ClusterError> {
        if !self.has_cluster_plan.get() {
            return Ok(());
        }
        while !self.try_add_configured_voters().await {
            sleep(MEMBERSHIP_INTERVAL).await;
        }
        self.has_cluster_plan.set(false);
        let removed = ClusterPlan::remove(data_dir).await;
        removed.map_err(|error| ClusterError::io(data_dir, error))
    }

    /// Returns whether the voters have been added: now, before a restart, or by the operator.
    async fn try_add_configured_voters(&self) -> bool {
        let _permit = self.membership_lock.acquire(1).await;
        let status = self.raft.status();
        if membership::voters(&status).len() > 1 {
            return true;
        }

        let mut voters = Vec::new();
        for voter in self.configured_voters.iter() {
            let mut ids = status.members.iter().map(|known| known.member.id);
            let caught_up = ids
                .find(|id| id.node_id == voter.node_id && membership::is_caught_up(&status, *id));
            let Some(id) = caught_up else {
                return false;
            };
            voters.push(id);
        }
        membership::set_voters(&self.raft, voters).await.is_ok()
    }
}
