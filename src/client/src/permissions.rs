//! Queries for the operations that the authenticated user may perform, without attempting them.
//!
//! For topics and the cluster, the broker reports the authorized operations as a bit field
//! (KIP-430). For a group, the client sends a harmless request and looks at the error code.

use std::collections::BTreeMap;

use kafka_protocol::messages::{DescribeClusterRequest, GroupId, HeartbeatRequest};
use tailwater_security::{Numbered, Operation};
use tailwater_wire::access_changes::{AccessChanges, Identity, changes_request, identity_request};
use tailwater_wire::forwarding::FORWARDING_VERSION;

use crate::client::{metadata_request, text};
use crate::retry::retry;
use crate::{Client, Error, ErrorCode, Runtime};

/// The value of a bit field that the broker has not filled in.
const OMITTED: i32 = i32::MIN;

/// Decodes a bit field in which each operation's code is the index of its bit.
fn operations(bits: i32) -> Vec<Operation> {
    let codes = (0..31).filter(|code| bits & (1 << code) != 0);
    codes.filter_map(Operation::from_code).collect()
}

impl<R: Runtime> Client<R> {
    /// Returns the operations that the user may perform on each topic, whether or not it exists. A
    /// topic that the user may not describe has none.
    ///
    /// # Errors
    /// Fails if no broker responds, or the broker does not report the operations, as before Kafka
    /// 2.3.
    pub async fn topic_operations(
        &mut self,
        topics: &[&str],
    ) -> Result<BTreeMap<String, Vec<Operation>>, Error> {
        let request = |version| {
            metadata_request(Some(topics), false, version)
                .with_include_topic_authorized_operations(version >= 8)
        };
        let response = retry!(self, |client| client.request_any(12, request).await).await?;

        let mut all = BTreeMap::new();
        for topic in response.topics {
            let name = topic.name.map_or(String::new(), |name| name.0.to_string());
            let bits = topic.topic_authorized_operations;

            // A broker may omit the operations of a topic that the user may not describe. Any other
            // omission is an error.
            if bits == OMITTED && topic.error_code != ErrorCode::TopicAuthorizationFailed.code() {
                Error::check(topic.error_code, None, || format!("topic {name}"))?;
                return Err(self.missing_from_response("the authorized operations"));
            }
            all.insert(name, operations(bits));
        }

        match topics.iter().find(|name| !all.contains_key(**name)) {
            Some(name) => Err(self.missing_from_response(name)),
            None => Ok(all),
        }
    }

    /// Returns whether the user may join a group, whether or not it exists. Sends the heartbeat of
    /// a non-member, which needs the same permission and changes nothing.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn may_read_group(&mut self, group: &str) -> Result<bool, Error> {
        let request = |_| HeartbeatRequest::default().with_group_id(GroupId(text(group)));
        let sent = retry!(self, |client| {
            let response = client.request_coordinator(group, 3, request).await?;
            Error::check(response.error_code, None, || format!("group {group}"))
        })
        .await;

        // The broker authorizes before it looks up the group or the member, so their absence means
        // that access is allowed.
        match sent.as_ref().err().and_then(Error::error_code) {
            Some(ErrorCode::GroupAuthorizationFailed) => Ok(false),
            Some(ErrorCode::UnknownMemberId | ErrorCode::GroupIdNotFound) => Ok(true),
            _ => sent.map(|()| true),
        }
    }

    /// Requests [`Client::identity`], for a client without
    /// [`Config::forwarded_for`](crate::Config::forwarded_for). Does not retry.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn load_identity(&mut self) -> Result<(), Error> {
        let response = self
            .request_any(FORWARDING_VERSION, |_| identity_request())
            .await?;
        if let Some(connection) = &mut self.bootstrap {
            connection.identity = Identity::from_response(&response).map(Box::new);
        }
        Ok(())
    }

    /// Returns whose credentials or ACLs have changed after the metadata version with the number
    /// `after`. Does not retry.
    ///
    /// # Errors
    /// Fails if no broker responds, or the broker is not Tailwater.
    pub async fn access_changes(&mut self, after: u64) -> Result<AccessChanges, Error> {
        let response = self
            .request_any(FORWARDING_VERSION, |_| changes_request(after))
            .await?;
        AccessChanges::from_response(&response)
            .ok_or_else(|| self.missing_from_response("the changes of credentials and ACLs"))
    }

    /// Returns the operations that the user may perform on the cluster. A user who may not describe
    /// it has none.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn cluster_operations(&mut self) -> Result<Vec<Operation>, Error> {
        let request =
            |_| DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
        let response = retry!(self, |client| client.request_any(1, request).await).await?;
        let message = response.error_message.as_deref();
        Error::check(response.error_code, message, || {
            "describing the cluster".to_owned()
        })?;
        Ok(operations(response.cluster_authorized_operations))
    }
}
