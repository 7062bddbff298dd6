//! The GraphQL resolvers for topics.
//!
//! A [`Topic`] holds only what the list of topics says about it. Its other fields call [`describe`]
//! when they are selected, which asks the brokers once per operation. The `spend` calls charge the
//! returned data to the operation's memory budget, and fail once that is exceeded.

use std::sync::Arc;

use juniper::{DefaultScalarValue, GraphQLObject, graphql_object};
use tailwater_feed::api::topics::{self, TopicDescription};

use super::Long;
use crate::context::Context;
use crate::error::Resolved;

/// The approximate number of values for a topic's fields that are not in its summary, and for the
/// futures that load them.
const DETAIL_VALUES: usize = 8;

pub(super) struct Topic {
    name: String,
    partition_count: usize,
    is_internal: bool,
}

/// Loads a topic's details, once per operation.
async fn describe(context: &Context, name: &str) -> Resolved<Arc<TopicDescription>> {
    let key = format!("topic {name}");
    let loaded = context.load(key, || Box::pin(topics::describe(context.caller(), name)));
    Ok(loaded.await?)
}

impl Topic {
    pub(super) async fn list(context: &Context) -> Resolved<Vec<Self>> {
        let listed = context
            .load("topics".into(), || Box::pin(topics::list(context.caller())))
            .await?;
        context.spend_on(&*listed)?;
        context.spend_on_output(listed.len() * DETAIL_VALUES, 0)?;

        Ok(Vec::from_iter(listed.iter().map(|summary| Self {
            name: summary.name.clone(),
            partition_count: summary.partitions,
            is_internal: summary.internal,
        })))
    }

    pub(super) async fn find(context: &Context, name: String) -> Resolved<Self> {
        let found = describe(context, &name).await?;
        Ok(Self {
            name,
            partition_count: found.partitions.len(),
            is_internal: found.internal,
        })
    }
}

/// A topic.
#[graphql_object(context = Context, scalar = DefaultScalarValue)]
impl Topic {
    fn name(&self) -> &str {
        &self.name
    }

    fn partition_count(&self) -> i32 {
        self.partition_count as i32
    }

    /// Whether the brokers manage the topic.
    fn internal(&self) -> bool {
        self.is_internal
    }

    /// The ID, which changes when the topic is recreated.
    async fn id(&self, context: &Context) -> Resolved<Option<String>> {
        Ok(Some(describe(context, &self.name).await?.id.clone()))
    }

    async fn partitions(&self, context: &Context) -> Resolved<Option<Vec<Partition>>> {
        let topic = describe(context, &self.name).await?;
        context.spend_on(&topic.partitions)?;

        let partitions = topic.partitions.iter().map(|partition| Partition {
            partition: partition.partition,
            leader: partition.leader,
            replicas: partition.replicas.clone(),
            isr: partition.isr.clone(),
            start_offset: partition.start_offset.map(Long),
            end_offset: partition.end_offset.map(Long),
        });
        Ok(Some(partitions.collect()))
    }

    /// The effective values without sensitive ones, or null without the DescribeConfigs permission.
    async fn configs(&self, context: &Context) -> Resolved<Option<Vec<Config>>> {
        let topic = describe(context, &self.name).await?;
        let pairs = topic.configs.as_ref().map(Vec::from_iter);
        context.spend_on(&pairs)?;

        let to_config = |(name, value): (&String, &String)| Config {
            name: name.clone(),
            value: value.clone(),
        };
        Ok(pairs.map(|pairs| pairs.into_iter().map(to_config).collect()))
    }
}

/// A partition. Its leader and offsets are null while it has no leader.
#[derive(GraphQLObject)]
struct Partition {
    partition: i32,
    leader: Option<i32>,
    replicas: Vec<i32>,
    isr: Vec<i32>,
    start_offset: Option<Long>,
    /// The end of the committed records.
    end_offset: Option<Long>,
}

/// A setting of a topic.
#[derive(GraphQLObject)]
struct Config {
    name: String,
    value: String,
}
