//! Requests to a cluster's brokers. They block.

use std::collections::BTreeSet;

use anyhow::Context as _;
use tailwater_cli::{Snapshot, is_cordoned};
use tailwater_client::kafka_protocol::messages::update_features_request::FeatureUpdateKey;
use tailwater_client::kafka_protocol::messages::{ApiVersionsRequest, UpdateFeaturesRequest};
use tailwater_client::kafka_protocol::protocol::StrBytes;
use tailwater_client::{Client, Error, QuorumMember, Thread, block_on};
use tailwater_metadata::METADATA_FORMAT_FEATURE;

use super::observed::{Brokers, PartitionState};
use crate::context::OPERATOR_NAME;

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

    read_feature_levels(client, &mut brokers)?;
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

/// Reads the current and the highest level of the metadata format (KIP-584).
fn read_feature_levels(client: &mut Client<Thread>, brokers: &mut Brokers) -> Result<(), Error> {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(StrBytes::from_static_str(OPERATOR_NAME))
        .with_client_software_version(StrBytes::from_static_str(env!("CARGO_PKG_VERSION")));
    let response = block_on(client.custom_request(None, 4, &request))?;

    let mut finalized = response.finalized_features.iter();
    let mut supported = response.supported_features.iter();
    if let Some(current) = finalized.find(|feature| *feature.name == *METADATA_FORMAT_FEATURE)
        && let Some(range) = supported.find(|feature| *feature.name == *METADATA_FORMAT_FEATURE)
    {
        brokers.feature_level = current.max_version_level;
        brokers.feature_level_max = range.max_version;
    }
    Ok(())
}

/// Raises the level of the metadata format. The controller rejects that if a broker lacks support.
pub fn raise_feature_level(client: &mut Client<Thread>, level: i16) -> anyhow::Result<()> {
    let update = FeatureUpdateKey::default()
        .with_feature(StrBytes::from_static_str(METADATA_FORMAT_FEATURE))
        .with_max_version_level(level);
    let request = UpdateFeaturesRequest::default().with_feature_updates(vec![update]);
    let response = block_on(client.custom_request(None, 2, &request))?;

    let message = response.error_message.as_deref().unwrap_or_default();
    anyhow::ensure!(
        response.error_code == 0,
        "error {}: {message}",
        response.error_code
    );
    Ok(())
}

pub fn quorum_member(client: &mut Client<Thread>, id: i32) -> anyhow::Result<QuorumMember> {
    let quorum = block_on(client.quorum())?;
    let member = quorum.member(id).copied();
    member.with_context(|| format!("broker {id} does not replicate the metadata log yet"))
}
