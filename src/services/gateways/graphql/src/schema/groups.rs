//! The GraphQL resolvers for consumer groups.
//!
//! A [`Group`] holds only its ID and state. Its other fields call [`describe`] when they are
//! selected, which asks the brokers once per operation. The `spend` calls charge the returned data
//! to the operation's memory budget, and fail once that is exceeded.

use std::sync::Arc;

use juniper::{DefaultScalarValue, GraphQLObject, graphql_object};
use tailwater_feed::api::groups::{self, GroupDescription};

use super::Long;
use crate::context::Context;
use crate::error::Resolved;

/// The memory that each listed group is charged beyond its summary, as a number of GraphQL values.
/// It is an estimate for the group's other fields, and for the futures that load them.
const DETAIL_VALUES: usize = 10;

pub(super) struct Group {
    id: String,
    state: String,
}

/// Loads a group's details, once per operation.
async fn describe(context: &Context, id: &str) -> Resolved<Arc<GroupDescription>> {
    let key = format!("group {id}");
    let loaded = context.load(key, || Box::pin(groups::describe(context.caller(), id)));
    Ok(loaded.await?)
}

impl Group {
    pub(super) async fn list(context: &Context) -> Resolved<Vec<Self>> {
        let listed = context
            .load("groups".into(), || Box::pin(groups::list(context.caller())))
            .await?;
        context.spend_on(&*listed)?;
        let text_bytes = 0;
        context.spend_on_output(listed.len() * DETAIL_VALUES, text_bytes)?;

        Ok(Vec::from_iter(listed.iter().map(|summary| Self {
            id: summary.group.clone(),
            state: summary.state.clone(),
        })))
    }

    pub(super) async fn find(context: &Context, id: String) -> Resolved<Self> {
        let state = describe(context, &id).await?.state.clone();
        context.spend_on(&id)?;
        Ok(Self { id, state })
    }
}

/// A consumer group.
#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl Group {
    fn id(&self) -> &str {
        &self.id
    }

    /// The state, such as `Stable` or `Empty`.
    fn state(&self) -> &str {
        &self.state
    }

    async fn assignor(&self, context: &Context) -> Resolved<Option<String>> {
        let group = describe(context, &self.id).await?;
        context.spend_on(&group.assignor)?;
        Ok(Some(group.assignor.clone()))
    }

    /// The sum over all partitions.
    async fn lag(&self, context: &Context) -> Resolved<Option<Long>> {
        Ok(Some(Long(describe(context, &self.id).await?.lag)))
    }

    async fn members(&self, context: &Context) -> Resolved<Option<Vec<Member>>> {
        let group = describe(context, &self.id).await?;
        context.spend_on(&group.members)?;

        let members = group.members.iter().map(|member| {
            let assignment = member.assignment.iter().map(|assigned| TopicPartition {
                topic: assigned.topic.clone(),
                partition: assigned.partition,
            });
            Member {
                id: member.id.clone(),
                client_id: member.client_id.clone(),
                host: member.host.clone(),
                assignment: assignment.collect(),
            }
        });
        Ok(Some(members.collect()))
    }

    async fn offsets(&self, context: &Context) -> Resolved<Option<Vec<CommittedOffset>>> {
        let group = describe(context, &self.id).await?;
        context.spend_on(&group.offsets)?;

        let offsets = group.offsets.iter().map(|committed| CommittedOffset {
            topic: committed.topic.clone(),
            partition: committed.partition,
            offset: Long(committed.offset),
            end_offset: Long(committed.end_offset),
            lag: Long(committed.lag),
            skipped: Long(committed.skipped),
        });
        Ok(Some(offsets.collect()))
    }
}

/// A member of a group.
#[derive(GraphQLObject)]
struct Member {
    id: String,
    client_id: String,
    host: String,
    assignment: Vec<TopicPartition>,
}

/// A partition of a member.
#[derive(GraphQLObject)]
struct TopicPartition {
    topic: String,
    partition: i32,
}

/// A group's progress in one partition.
#[derive(GraphQLObject)]
struct CommittedOffset {
    topic: String,
    partition: i32,
    /// The next offset to consume.
    offset: Long,
    end_offset: Long,
    lag: Long,
    /// The number of offsets that were deleted before the group consumed them.
    skipped: Long,
}
