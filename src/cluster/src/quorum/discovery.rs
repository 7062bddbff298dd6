//! Contacts the voters in `--voters` at startup: forms a new cluster with them, or notices that
//! they belong to another one.
//!
//! [`discover`] *probes* each voter, by asking for its identity, until this node has registered. A
//! voter is *empty* if it has never been part of a cluster. If all voters are empty and agree on
//! who the voters are, the voter with the lowest node ID initializes the Raft membership.
//!
//! When an operator *recovers* a cluster that has lost most voters, its quorum gets a new ID. A
//! node that still has the former ID was left out, and must stop.

use std::time::Duration;

use futures_util::future::join_all;
use tailwater_client::Error as ClientError;
use tailwater_raft::Member;
use tailwater_shards::{ShardId, now, sleep};
use uuid::Uuid;

use super::Quorum;
use crate::rpc::{self, PeerIdentity};
use crate::{ClusterError, PeerConnector, PeerError, Voter};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval between warnings about the voters that this node is waiting for.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// A configured voter's identity, or the reason why it is unknown.
type Probe = Result<PeerIdentity, ProbeError>;

/// The reason why a voter's identity is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    /// Something other than a cluster listener responds at the voter's address.
    #[error(
        "not a cluster listener; --voters needs the cluster port, not the client port, and all \
         nodes must agree on TLS"
    )]
    NotClusterListener,
    /// The connection or the request failed.
    #[error(transparent)]
    Peer(PeerError),
}

/// Probes the configured voters at least once, and then until `is_registered` returns true.
pub(crate) async fn discover(
    quorum: &Quorum,
    peers: &PeerConnector,
    is_registered: impl Fn() -> bool,
) -> Result<(), ClusterError> {
    let voters = &quorum.configured_voters;
    let mut next_warning = now() + WARNING_INTERVAL;
    loop {
        let probes = check_voters(quorum, peers).await?;
        if is_registered() {
            return Ok(());
        }

        // Only the first voter forms the cluster, so that all agree on its first membership.
        let is_first = voters
            .first()
            .is_some_and(|first| first.node_id == quorum.raft.id().node_id);
        if is_first && let Some(members) = founding_members(voters, &probes) {
            quorum.raft.initialize(members).await?;
            tracing::info!(voters = voters.len(), "forming a new cluster");
        }

        if now() >= next_warning {
            next_warning = now() + WARNING_INTERVAL;
            warn_about(voters, &probes);
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Probes the configured voters once, and fails if this node does not belong with them.
pub(crate) async fn check_voters(
    quorum: &Quorum,
    peers: &PeerConnector,
) -> Result<Vec<Probe>, ClusterError> {
    let voters = quorum.configured_voters.iter();
    let probes = join_all(voters.map(|voter| probe(quorum, peers, voter))).await;
    check_cluster_id(quorum, &probes)?;

    // Fail if this node's storage settings conflict with those of a majority.
    let local = &quorum.storage;
    let is_new = quorum.cluster_id.get().is_none();
    let settings = probes.iter().flatten().map(|peer| peer.storage.clone());
    let conflicting: Vec<_> = settings
        .filter(|remote| local.conflicts_with(remote, is_new))
        .collect();

    // An element at this index exists only if more than half of the voters conflict.
    if let Some(remote) = conflicting.get(probes.len() / 2).cloned() {
        return Err(ClusterError::StorageMismatch {
            local: local.clone(),
            remote,
        });
    }
    Ok(probes)
}

async fn probe(quorum: &Quorum, peers: &PeerConnector, voter: &Voter) -> Probe {
    if voter.node_id == quorum.raft.id().node_id {
        return Ok(quorum.identity());
    }
    identify(peers, voter).await
}

async fn identify(peers: &PeerConnector, voter: &Voter) -> Probe {
    let identify =
        async { rpc::identify(&mut peers.connect(&voter.address, ShardId(0)).await?).await };
    Box::pin(identify).await.map_err(|error| match error {
        PeerError::Connection(ClientError::NotKafka { .. }) => ProbeError::NotClusterListener,
        error => ProbeError::Peer(error),
    })
}

/// Asks `voter` whether it belongs to a cluster. If it does, no new cluster can form with it.
///
/// # Errors
/// Fails if the voter does not respond.
pub async fn has_joined_cluster(peers: &PeerConnector, voter: &Voter) -> Result<bool, ProbeError> {
    Ok(!identify(peers, voter).await?.is_empty)
}

/// Returns the identity of a voter, other than `node_id`, that knows a Raft leader. If `cluster_id`
/// is given, the voter must belong to that cluster, or to the quorum that has replaced it in a
/// recovery.
pub(super) async fn find_running_quorum(
    peers: &PeerConnector,
    voters: &[Voter],
    node_id: i32,
    cluster_id: Option<Uuid>,
) -> Option<PeerIdentity> {
    let others = voters.iter().filter(|voter| voter.node_id != node_id);
    let probes = join_all(others.map(|voter| identify(peers, voter))).await;
    let mut peers = probes.into_iter().flatten();
    peers.find(|peer| {
        peer.has_leader
            && cluster_id
                .is_none_or(|id| peer.cluster_id == Some(id) || peer.has_replaced(cluster_id))
    })
}

/// Fails if a majority of the configured voters belongs to another cluster. A minority may itself
/// be misconfigured.
fn check_cluster_id(quorum: &Quorum, probes: &[Probe]) -> Result<(), ClusterError> {
    let Some(local) = quorum.cluster_id.get() else {
        return Ok(());
    };

    // A single voter is enough to show that the quorum was recovered without this node.
    if let Some(peer) = probes
        .iter()
        .flatten()
        .find(|peer| peer.has_replaced(Some(local)))
    {
        return Err(ClusterError::QuorumReplaced(peer.member.node_id));
    }

    let former_ids = quorum.former_ids();
    let ids = probes.iter().flatten().filter_map(|peer| peer.cluster_id);
    let foreign: Vec<_> = ids
        .filter(|id| *id != local && !former_ids.contains(id))
        .collect();
    match foreign.first() {
        Some(&remote) if foreign.len() > probes.len() / 2 => {
            Err(ClusterError::WrongCluster { local, remote })
        }
        _ => Ok(()),
    }
}

/// Returns the members of a new cluster, if every voter is empty and has the same list of voters.
fn founding_members(voters: &[Voter], probes: &[Probe]) -> Option<Vec<Member>> {
    let member = |(voter, probe): (&Voter, &Probe)| {
        let peer = probe.as_ref().ok()?;
        (peer.is_empty && mismatch(voters, voter, peer).is_none()).then(|| Member {
            id: peer.member,
            address: voter.address.to_string(),
        })
    };
    voters.iter().zip(probes).map(member).collect()
}

/// Returns why no cluster can be formed with `peer`, the node at `voter`'s address, or `None` if
/// its configuration fits.
fn mismatch(voters: &[Voter], voter: &Voter, peer: &PeerIdentity) -> Option<String> {
    let node_ids = voters.iter().map(|voter| &voter.node_id);
    if peer.member.node_id != voter.node_id {
        Some(format!(
            "the node at this address has ID {}",
            peer.member.node_id
        ))
    } else if peer.is_empty && !node_ids.eq(&peer.configured_voters) {
        Some("its --voters lists other node IDs".to_owned())
    } else {
        None
    }
}

/// Logs why this node has not registered yet.
fn warn_about(voters: &[Voter], probes: &[Probe]) {
    let mut has_warned = false;
    for (voter, probe) in voters.iter().zip(probes) {
        let reason = match probe {
            Ok(peer) => mismatch(voters, voter, peer),
            Err(error) => Some(error.to_string()),
        };
        if let Some(reason) = reason {
            tracing::warn!(
                voter = voter.node_id,
                address = %voter.address,
                reason,
                "waiting for a voter"
            );
            has_warned = true;
        }
    }

    if !has_warned {
        tracing::warn!(
            "waiting to register; a majority of the voters must have their metadata log, and no \
             other process this node ID"
        );
    }
}

#[cfg(test)]
mod tests {
    use tailwater_raft::MemberId;

    use super::*;

    #[test]
    fn cluster_forms_only_if_all_voters_are_empty_and_agree() {
        let voter = |node_id| Voter {
            node_id,
            address: "localhost:9093".parse().unwrap(),
        };
        let voters = [voter(1), voter(2)];
        let empty = |node_id| PeerIdentity {
            storage: crate::StorageSettings::new(None, false),
            former_ids: Vec::new(),
            clock_ms: 0,
            member: MemberId {
                node_id,
                directory: Uuid::nil(),
            },
            cluster_id: None,
            is_empty: true,
            has_leader: false,
            configured_voters: vec![1, 2],
        };
        let forms = |second: Probe| founding_members(&voters, &[Ok(empty(1)), second]).is_some();
        assert!(forms(Ok(empty(2))));
        assert!(!forms(Err(ProbeError::NotClusterListener)));
        assert!(!forms(Ok(empty(3))));
        assert!(!forms(Ok(PeerIdentity {
            is_empty: false,
            ..empty(2)
        })));
        assert!(!forms(Ok(PeerIdentity {
            configured_voters: vec![1, 2, 3],
            ..empty(2)
        })));
    }
}
