//! Requests to a cluster's brokers. They block.

use std::collections::BTreeSet;

use anyhow::Context as _;
use tailwater_cli::{FeatureLevels, Snapshot, is_cordoned};
use tailwater_client::{Client, QuorumMember, Thread, block_on};

use super::observed::{Brokers, PartitionState};

/// The most entries of the metadata log that a voter may lack and count as caught up. Under a
/// steady flow of changes, a healthy voter always lacks a few.
const VOTER_LAG_MAX: i64 = 100;

/// Reads the state of the brokers, and whether those in `decommissioned` are cordoned. Fails if
/// there is no controller, because the brokers' metadata may then be stale.
pub fn observe(
    client: &mut Client<Thread>,
    decommissioned: &BTreeSet<i32>,
) -> anyhow::Result<Brokers> {
    let quorum = block_on(client.quorum())?;
    let snapshot = Snapshot::read(client)?;

    let mut brokers = Brokers {
        controller: quorum.leader,
        fenced: snapshot.fenced.keys().copied().collect(),
        partitions: partitions(&snapshot),
        ..Brokers::default()
    };
    let listed = BTreeSet::from_iter(snapshot.cluster.brokers.keys().copied());
    brokers.running = &listed - &brokers.fenced;

    for voter in quorum.members.iter().filter(|member| member.is_voter) {
        // A node that has lost its log is also listed as an observer, until it has its vote back.
        let entries = quorum.members.iter().filter(|member| member.id == voter.id);
        let has_log = entries.count() == 1 && voter.lag.is_some_and(|lag| lag <= VOTER_LAG_MAX);
        brokers.voters.insert(voter.id);
        if has_log && brokers.running.contains(&voter.id) {
            brokers.active_voters.insert(voter.id);
        }
    }

    for &id in decommissioned.intersection(&brokers.running) {
        if is_cordoned(client, id)? {
            brokers.cordoned.insert(id);
        }
    }

    let levels = FeatureLevels::read(client)?;
    brokers.feature_level = levels.current;
    brokers.feature_level_max = levels.highest;
    Ok(brokers)
}

fn partitions(snapshot: &Snapshot) -> Vec<PartitionState> {
    let mut all = Vec::new();
    for (name, partition) in snapshot.partitions() {
        let mut state = PartitionState {
            name: name.to_string(),
            replicas: partition.replicas.clone(),
            adding: Vec::new(),
            replication_factor: partition.replicas.len(),
            isr: partition.isr.clone(),
            has_leader: partition.leader.is_some(),
        };
        if let Some(ongoing) = snapshot.reassignments.get(&name) {
            state.replicas.retain(|id| !ongoing.adding.contains(id));
            state.adding.clone_from(&ongoing.adding);
            state.replication_factor = ongoing
                .replicas
                .len()
                .saturating_sub(ongoing.removing.len());
        }
        all.push(state);
    }
    all
}

pub fn quorum_member(client: &mut Client<Thread>, id: i32) -> anyhow::Result<QuorumMember> {
    let quorum = block_on(client.quorum())?;
    let member = quorum.member(id).copied();
    member.with_context(|| format!("broker {id} does not replicate the metadata log yet"))
}
