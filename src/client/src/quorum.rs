//! Admin operations for the members of a cluster: registered brokers and the KRaft metadata quorum.
//!
//! The requests go to any broker. A change is retried, so an attempt whose response was lost may
//! already have made it. The error code for "already done", such as DUPLICATE_VOTER, therefore
//! counts as a success.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_quorum_request::{PartitionData, TopicData};
use kafka_protocol::messages::describe_quorum_response::ReplicaState;
use kafka_protocol::messages::{
    AddRaftVoterRequest, DescribeClusterRequest, DescribeQuorumRequest, RemoveRaftVoterRequest,
    UnregisterBrokerRequest,
};
use uuid::Uuid;

use crate::client::topic_name;
use crate::retry::retry;
use crate::{Address, Broker, Client, Error, Runtime};

const BROKER_ID_NOT_REGISTERED: i16 = 102;
const DUPLICATE_VOTER: i16 = 126;
const VOTER_NOT_FOUND: i16 = 127;

/// The state of the metadata quorum, according to its leader.
#[derive(Debug, Clone)]
pub struct Quorum {
    /// The node ID of the leader, which is the active controller.
    pub leader: i32,
    /// The leader's epoch, or Raft term.
    pub epoch: i32,
    /// The voters, followed by the observers.
    pub members: Vec<QuorumMember>,
}

/// A node that replicates the metadata log.
#[derive(Debug, Clone, Copy)]
pub struct QuorumMember {
    /// The node ID.
    pub id: i32,
    /// The ID of the node's copy of the log (KIP-853), or nil if it is not reported.
    pub directory: Uuid,
    /// Whether the node votes.
    pub is_voter: bool,
    /// The number of committed log entries that the node lacks, or `None` if the leader has not
    /// heard from it.
    pub lag: Option<i64>,
}

impl Quorum {
    /// Returns the member with this node ID. A node that has lost its log and is replacing it
    /// appears twice, as a voter and as an observer. This method then returns the voter.
    #[must_use]
    pub fn member(&self, id: i32) -> Option<&QuorumMember> {
        self.members.iter().find(|member| member.id == id)
    }

    /// Returns the number of voters.
    #[must_use]
    pub fn voter_count(&self) -> usize {
        self.members.iter().filter(|member| member.is_voter).count()
    }
}

/// Like [`Error::check`], but treats the code `already_done` as a success. A retry gets that code
/// if an earlier attempt has already made the change.
fn check_change(
    code: i16,
    message: Option<&str>,
    already_done: i16,
    what: impl FnOnce() -> String,
) -> Result<(), Error> {
    if code == already_done {
        return Ok(());
    }
    Error::check(code, message, what)
}

impl<R: Runtime> Client<R> {
    /// Returns the registered brokers that are fenced, which Metadata omits. Kafka reports none
    /// before version 4.0.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn fenced_brokers(&mut self) -> Result<BTreeMap<i32, Broker>, Error> {
        let request =
            |version| DescribeClusterRequest::default().with_include_fenced_brokers(version >= 2);
        let response = retry!(self, |client| client.request_any(2, request).await);
        let response = match response.await {
            Err(Error::Unsupported { .. }) => return Ok(BTreeMap::new()),
            response => response?,
        };
        Error::check(
            response.error_code,
            response.error_message.as_deref(),
            || "describing the cluster".to_owned(),
        )?;

        let fenced = response
            .brokers
            .into_iter()
            .filter(|broker| broker.is_fenced);
        let fenced = fenced.map(|broker| {
            let addr = Address::advertised(&broker.host, broker.port);
            let rack = broker.rack.map(|rack| rack.to_string());
            (broker.broker_id.0, Broker { addr, rack })
        });
        Ok(fenced.collect())
    }

    /// Describes the metadata quorum. Does not retry.
    ///
    /// # Errors
    /// Fails if there is no active controller, or the user is not authorized.
    pub async fn quorum(&mut self) -> Result<Quorum, Error> {
        let log = TopicData::default()
            .with_topic_name(topic_name("__cluster_metadata"))
            .with_partitions(vec![PartitionData::default()]);
        let request = |_| DescribeQuorumRequest::default().with_topics(vec![log.clone()]);
        let response = self.request_any(2, request).await?;

        let what = || "describing the metadata quorum".to_owned();
        Error::check(response.error_code, response.error_message.as_deref(), what)?;
        let log = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .next();
        let log = log.ok_or_else(|| self.missing_from_response("the metadata log"))?;
        Error::check(log.error_code, log.error_message.as_deref(), what)?;

        let member = |replica: &ReplicaState, is_voter| QuorumMember {
            id: replica.replica_id.0,
            directory: replica.replica_directory_id,
            is_voter,
            lag: (replica.log_end_offset >= 0).then(|| {
                let lag = log.high_watermark.saturating_sub(replica.log_end_offset);
                lag.max(0)
            }),
        };
        let voters = log
            .current_voters
            .iter()
            .map(|replica| member(replica, true));
        let observers = log.observers.iter().map(|replica| member(replica, false));
        Ok(Quorum {
            leader: log.leader_id.0,
            epoch: log.leader_epoch,
            members: voters.chain(observers).collect(),
        })
    }

    /// Makes an observer a voter. Succeeds if the node is already a voter. The request has no
    /// listeners, although Apache Kafka requires them.
    ///
    /// # Errors
    /// Fails if the node does not catch up with the metadata log.
    pub async fn add_voter(&mut self, member: &QuorumMember) -> Result<(), Error> {
        let request = AddRaftVoterRequest::default()
            .with_cluster_id(None)
            .with_timeout_ms(self.timeout_ms())
            .with_voter_id(member.id)
            .with_voter_directory_id(member.directory);
        retry!(self, |client| {
            let response = client.request_any(0, |_| request.clone()).await?;
            let message = response.error_message.as_deref();
            check_change(response.error_code, message, DUPLICATE_VOTER, || {
                format!("adding voter {}", member.id)
            })
        })
        .await
    }

    /// Makes a voter an observer. Succeeds if it is not a voter.
    ///
    /// # Errors
    /// Fails if the other voters would have no majority.
    pub async fn remove_voter(&mut self, member: &QuorumMember) -> Result<(), Error> {
        let request = RemoveRaftVoterRequest::default()
            .with_cluster_id(None)
            .with_voter_id(member.id)
            .with_voter_directory_id(member.directory);
        retry!(self, |client| {
            let response = client.request_any(0, |_| request.clone()).await?;
            let message = response.error_message.as_deref();
            check_change(response.error_code, message, VOTER_NOT_FOUND, || {
                format!("removing voter {}", member.id)
            })
        })
        .await
    }

    /// Removes a broker's registration. Succeeds if it has none.
    ///
    /// # Errors
    /// Fails if there is no active controller, or the user is not authorized.
    pub async fn unregister_broker(&mut self, id: i32) -> Result<(), Error> {
        let request = |_| UnregisterBrokerRequest::default().with_broker_id(id.into());
        retry!(self, |client| {
            let response = client.request_any(0, request).await?;
            let message = response.error_message.as_deref();
            check_change(
                response.error_code,
                message,
                BROKER_ID_NOT_REGISTERED,
                || format!("unregistering broker {id}"),
            )
        })
        .await
    }
}
