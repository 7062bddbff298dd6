//! The settings and the identity of a consumer group member.
//!
//! [`GroupMetadata`] holds the member ID and generation that a join has produced. It also sends
//! Heartbeat and LeaveGroup, so that a background task can do so with only a copy of the identity.

use std::time::Duration;

use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::{GroupId, HeartbeatRequest, LeaveGroupRequest};

use crate::client::text;
use crate::{Client, Error, OffsetQuery, Runtime, Start};

/// The settings of a consumer group member.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct GroupConfig {
    /// The group ID.
    pub group: String,
    /// The start of a partition without a committed offset. The default is the log start.
    pub start: Start,
    /// The position to continue from when an offset is out of range, or `None` for an error. The
    /// default is the log start.
    pub reset: Option<Start>,
    /// Whether polls commit the positions that earlier polls reached: with each heartbeat and
    /// before a rebalance. The default is `true`. Disable it to commit offsets in transactions.
    pub auto_commit: bool,
    /// The time without a heartbeat after which the member is removed (`session.timeout.ms`). The
    /// default is 45 s.
    pub session_timeout: Duration,
    /// The interval between heartbeats (`heartbeat.interval.ms`). The default is 3 s.
    pub heartbeat_interval: Duration,
    /// The longest time between polls, and so the time that a rebalance waits for this member
    /// (`max.poll.interval.ms`). The default is 5 minutes.
    pub max_poll_interval: Duration,
}

impl GroupConfig {
    /// Creates a configuration with default settings.
    #[must_use]
    pub fn new(group: impl Into<String>) -> Self {
        Self {
            group: group.into(),
            start: OffsetQuery::Earliest,
            reset: Some(OffsetQuery::Earliest),
            auto_commit: true,
            session_timeout: Duration::from_secs(45),
            heartbeat_interval: Duration::from_secs(3),
            max_poll_interval: Duration::from_secs(300),
        }
    }

    /// Checks that heartbeats are sent more often than the session times out.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        let interval = self.heartbeat_interval;
        let timeout = self.session_timeout;
        if !interval.is_zero() && interval < timeout {
            Ok(())
        } else {
            Err(Error::Usage(format!(
                "heartbeat_interval ({interval:?}) must be above zero and below session_timeout \
                 ({timeout:?})"
            )))
        }
    }
}

/// A member's identity in one generation of its group. The coordinator rejects offset commits from
/// earlier generations.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMetadata {
    /// The group ID.
    pub group: String,
    /// The member ID, or an empty string for a non-member.
    pub member_id: String,
    /// The generation, or -1 for a non-member.
    pub generation: i32,
}

impl GroupMetadata {
    /// Creates the identity of a consumer that assigns its own partitions and uses the group only
    /// for its offsets.
    #[must_use]
    pub fn non_member(group: impl Into<String>) -> Self {
        Self {
            group: group.into(),
            member_id: String::new(),
            generation: -1,
        }
    }

    /// Sends one heartbeat.
    pub(crate) async fn heartbeat<R: Runtime>(&self, client: &mut Client<R>) -> Result<(), Error> {
        let request = |_| {
            HeartbeatRequest::default()
                .with_group_id(GroupId(text(&self.group)))
                .with_generation_id(self.generation)
                .with_member_id(text(&self.member_id))
        };
        let response = client.request_coordinator(&self.group, 3, request).await?;
        Error::check(response.error_code, None, || {
            format!("sending a heartbeat to group {}", self.group)
        })
    }

    /// Sends LeaveGroup. An error code is ignored, because the session expires in any case.
    pub(crate) async fn leave<R: Runtime>(&self, client: &mut Client<R>) -> Result<(), Error> {
        let request = |version| {
            let request = LeaveGroupRequest::default().with_group_id(GroupId(text(&self.group)));
            let id = text(&self.member_id);

            // From version 3 on, the request has a list of members instead of one member ID.
            if version < 3 {
                request.with_member_id(id)
            } else {
                request.with_members(vec![MemberIdentity::default().with_member_id(id)])
            }
        };
        let left = client.request_coordinator(&self.group, 4, request).await;
        left.map(drop)
    }
}
