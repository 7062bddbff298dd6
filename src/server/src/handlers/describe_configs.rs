//! Handles DescribeConfigs.
//!
//! Most resources are described by the broker from its metadata. A few read-only *status keys*
//! instead report the live state of this node or of a *link* (a connection that mirrors topics from
//! another Kafka cluster). A status key is returned only to a query that names that key alone; see
//! `status_entries`.
//!
//! A request can repeat a resource many times, so a `ResponseBudget` limits the size of the
//! response. The resources that no longer fit get POLICY_VIOLATION.

use std::sync::Arc;

use tailwater_broker::{BrokerError, CompletedMove, ResponseBudget};
use tailwater_client::{
    AdminListener, BrokerRuntime, DeletedTopicsPage, ShardMove, TopicShards, split_config_value,
};
use tailwater_metadata::balancer::BalancerStatus;
use tailwater_metadata::config::{
    BrokerProblem, ConfigEntry, ConfigQuery, ConfigResource, ConfigSource, ConfigType,
    OPTIMIZED_CONFIG, ResourceKind,
};
use tailwater_metadata::link::STATUS_CONFIG;
use tailwater_metadata::{BudgetStatus, Item, MetadataError, OwnedItems, error_code};
use tailwater_security::Operation;
use tailwater_shards::YieldBudget;
use tailwater_wire::messages::describe_configs_request::DescribeConfigsResource;
use tailwater_wire::messages::describe_configs_response::{
    DescribeConfigsResourceResult, DescribeConfigsResult, DescribeConfigsSynonym,
};
use tailwater_wire::messages::{DescribeConfigsRequest, DescribeConfigsResponse};
use tailwater_wire::{Response, StrBytes};

use super::common::{authorize_config, config_resource, text};
use super::{broker_loggers, deleted_topics, shard_status};
use crate::request::RequestContext;
use crate::security::Authorizer;
use crate::shard::Shard;

/// The work of selecting the requested keys of one resource, in units of a [`YieldBudget`].
const KEYS_PER_RESOURCE: usize = 8;

/// A read-only topic config that says whether this node encrypts at rest. It is returned only if it
/// is requested alone, so that tools which copy a topic's configs never see it.
const ENCRYPTED_CONFIG: &str = "encrypted.at.rest";

/// The status entries that all shards contribute to. They are kept for the rest of a request, so
/// that repeating the resource costs no further round trip to the shards.
#[derive(Default)]
struct StatusCache {
    problems: Option<ConfigEntry>,
    budgets: Option<Result<Vec<ConfigEntry>, BrokerError>>,
    moves: Option<Vec<Arc<CompletedMove>>>,
}

impl StatusCache {
    async fn moves(&mut self, shard: &Shard) -> Result<&[Arc<CompletedMove>], BrokerError> {
        if self.moves.is_none() {
            self.moves = Some(shard.broker.recent_moves().await?);
        }
        Ok(self.moves.as_deref().unwrap_or_default())
    }
}

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeConfigsRequest,
) -> Response {
    let synonyms = request.include_synonyms;
    let documentation = request.include_documentation;
    let authorizer = context.authorizer(shard);
    let budget = shard.large_responses.budget(context);
    let mut work = YieldBudget::default();
    let mut results = Vec::with_capacity(request.resources.len());
    let mut cache = StatusCache::default();
    for resource in request.resources {
        if budget.is_exceeded() {
            results.push(too_large(resource.resource_type, resource.resource_name));
            work.spend(1).await;
            continue;
        }

        let query = translate(resource);
        let denied = authorize_config(&authorizer, required_operation(&query), &query.resource);
        let outcomes = if let Some(error) = denied {
            vec![(query.resource, Err(error))]
        } else if let Some(entries) = status_entries(shard, &authorizer, &query, &mut cache).await {
            vec![(query.resource, entries)]
        } else if query.resource.kind == ResourceKind::BROKER_LOGGER {
            let entries = broker_loggers::describe(shard, &query);
            vec![(query.resource, entries)]
        } else {
            shard
                .broker
                .describe_configs(vec![query], synonyms, documentation)
        };

        for (resource, outcome) in outcomes {
            let result = response(resource, outcome);
            let bytes = weight(&result);
            work.spend(KEYS_PER_RESOURCE + bytes / size_of::<DescribeConfigsResourceResult>())
                .await;
            results.push(if budget.try_charge(bytes) {
                result
            } else {
                too_large(result.resource_type, result.resource_name)
            });
        }
    }
    Response::DescribeConfigs(DescribeConfigsResponse::default().with_results(results))
}

/// Returns the entries for a query that requests one of the status keys, or `None` for any other
/// query.
async fn status_entries(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    query: &ConfigQuery,
    cache: &mut StatusCache,
) -> Option<Result<Vec<ConfigEntry>, BrokerError>> {
    if requests_only(query, ResourceKind::LINK, STATUS_CONFIG) {
        return Some(Box::pin(link_status(shard, &query.resource.name)).await);
    }
    if requests_only(query, ResourceKind::OWNERS, OwnedItems::CONFIG) {
        return Some(owned_items(shard, &query.resource.name));
    }
    let deleted = ResourceKind::from(DeletedTopicsPage::RESOURCE_TYPE);
    if requests_only(query, deleted, DeletedTopicsPage::CONFIG) {
        let page = deleted_topics::list(shard, authorizer, &query.resource.name);
        let json = Box::pin(page).await;
        return Some(json.map(|json| vec![read_only(DeletedTopicsPage::CONFIG, json)]));
    }
    if requests_only(query, ResourceKind::Broker, BudgetStatus::CONFIG) {
        if cache.budgets.is_none() {
            cache.budgets = Some(Box::pin(budget_status(shard)).await);
        }
        return cache.budgets.clone();
    }
    if requests_only(query, ResourceKind::Topic, TopicShards::CONFIG) {
        return Some(Box::pin(topic_shards(shard, &query.resource.name, cache)).await);
    }
    if requests_only(query, ResourceKind::Broker, ShardMove::CONFIG) {
        return Some(Box::pin(shard_moves(shard, authorizer, cache)).await);
    }

    let entries = if requests_only(query, ResourceKind::Broker, BalancerStatus::CONFIG) {
        Box::pin(balancer_status(shard)).await
    } else if requests_only(query, ResourceKind::Topic, ENCRYPTED_CONFIG) {
        vec![read_only(ENCRYPTED_CONFIG, shard.is_encrypted.to_string())]
    } else if requests_only(query, ResourceKind::Broker, OPTIMIZED_CONFIG) {
        let is_optimized = !cfg!(debug_assertions);
        vec![read_only(OPTIMIZED_CONFIG, is_optimized.to_string())]
    } else if requests_only(query, ResourceKind::Broker, BrokerProblem::CONFIG) {
        if cache.problems.is_none() {
            cache.problems = Some(Box::pin(broker_problems(shard)).await);
        }
        Vec::from_iter(cache.problems.clone())
    } else if requests_only(query, ResourceKind::Broker, AdminListener::CONFIG) {
        let admin = shard.process.admin.as_ref();
        Vec::from_iter(admin.map(|listener| read_only(AdminListener::CONFIG, listener.to_string())))
    } else if requests_only(query, ResourceKind::Broker, BrokerRuntime::CONFIG) {
        Vec::from_iter(broker_runtime(shard))
    } else {
        return None;
    };
    Some(Ok(entries))
}

/// Returns whether `query` is for a resource of this `kind` and requests no key but `name`.
fn requests_only(query: &ConfigQuery, kind: ResourceKind, name: &str) -> bool {
    query.resource.kind == kind
        && query
            .names
            .as_ref()
            .is_some_and(|names| names.iter().eq([name]))
}

/// Returns the permission that a query needs.
///
/// The `link.` keys of a mirrored topic say where the topic's offsets come from. Any consumer may
/// learn that, so a query for only those keys needs just `Describe`. So does a query for the
/// shards of a topic's partitions, like Metadata for their brokers.
fn required_operation(query: &ConfigQuery) -> Operation {
    let is_about_origin = query
        .names
        .as_ref()
        .is_some_and(|names| names.iter().all(|name| name.starts_with("link.")));
    let is_about_shards = requests_only(query, ResourceKind::Topic, TopicShards::CONFIG);
    match query.resource.kind {
        ResourceKind::Topic if is_about_origin || is_about_shards => Operation::Describe,
        _ => Operation::DescribeConfigs,
    }
}

/// Returns the status of a link as a config entry, so that reading it needs no separate port or
/// permission.
async fn link_status(shard: &Shard, link: &str) -> Result<Vec<ConfigEntry>, BrokerError> {
    let status = shard.broker.link_status(link).await?;
    let json = serde_json::to_string(&status).expect("the status is plain data");
    Ok(vec![read_only(STATUS_CONFIG, json)])
}

/// Returns one page of the metadata that is charged to users. `position` is the JSON of the page's
/// first item.
fn owned_items(shard: &Shard, position: &str) -> Result<Vec<ConfigEntry>, BrokerError> {
    let first: Option<Item> = serde_json::from_str(position).map_err(|_| {
        let message = "The resource name must be `null`, or `next` of the previous page of owners.";
        MetadataError::InvalidRequest(message.to_owned())
    })?;
    let page = shard.broker.image().owned_items(first.as_ref());
    let json = serde_json::to_string(&page).expect("the page is plain data");
    Ok(vec![read_only(OwnedItems::CONFIG, json)])
}

/// Returns how full the budgets are that users share on this broker.
async fn budget_status(shard: &Shard) -> Result<Vec<ConfigEntry>, BrokerError> {
    let status = shard.broker.budget_status().await?;
    let json = serde_json::to_string(&status).expect("the status is plain data");
    Ok(vec![read_only(BudgetStatus::CONFIG, json)])
}

/// Returns the shards of a topic's partitions on this broker, and the topic's latest moves.
async fn topic_shards(
    shard: &Shard,
    topic: &str,
    cache: &mut StatusCache,
) -> Result<Vec<ConfigEntry>, BrokerError> {
    let moves = cache.moves(shard).await?;
    let json = shard_status::topic_shards(shard, topic, moves)?;
    Ok(vec![read_only(TopicShards::CONFIG, json)])
}

/// Returns this broker's latest moves between shards.
async fn shard_moves(
    shard: &Shard,
    authorizer: &Authorizer<'_>,
    cache: &mut StatusCache,
) -> Result<Vec<ConfigEntry>, BrokerError> {
    let moves = cache.moves(shard).await?;
    let json = shard_status::visible_moves(shard, authorizer, moves).await;
    Ok(vec![read_only(ShardMove::CONFIG, json)])
}

/// Returns the status of the balancer, which moves replicas between brokers automatically. Only the
/// active controller runs the balancer, so any other node returns no entry.
async fn balancer_status(shard: &Shard) -> Vec<ConfigEntry> {
    let status = shard.broker.balancer_status().await;
    let json =
        status.map(|status| serde_json::to_string(&*status).expect("the status is plain data"));
    Vec::from_iter(json.map(|json| read_only(BalancerStatus::CONFIG, json)))
}

/// Returns the broker's *problems* as a comma-separated config entry. A problem is a condition that
/// an operator must know of and that the metadata does not show.
async fn broker_problems(shard: &Shard) -> ConfigEntry {
    let problems = shard.broker.problems().await;
    let names = Vec::from_iter(problems.into_iter().map(BrokerProblem::name));
    read_only(BrokerProblem::CONFIG, names.join(","))
}

/// Returns the present engine, shards, CPUs and poll mode.
fn broker_runtime(shard: &Shard) -> Option<ConfigEntry> {
    let runtime = shard.process.runtime.current()?;
    let json = serde_json::to_string(&runtime).expect("the description is plain data");
    Some(read_only(BrokerRuntime::CONFIG, json))
}

fn read_only(name: &str, value: String) -> ConfigEntry {
    ConfigEntry {
        name: name.to_owned(),
        value: Some(value),
        read_only: true,
        source: ConfigSource::Default,
        sensitive: false,
        synonyms: Vec::new(),
        kind: ConfigType::String,
        documentation: None,
    }
}

/// Returns the error for a resource whose entries no longer fit in the response.
fn too_large(resource_type: i8, name: StrBytes) -> DescribeConfigsResult {
    DescribeConfigsResult::default()
        .with_resource_type(resource_type)
        .with_resource_name(name)
        .with_error_code(error_code::POLICY_VIOLATION)
        .with_error_message(Some(StrBytes::from_static_str(ResponseBudget::EXCEEDED)))
}

/// Returns the bytes that the entries of a result take in memory.
fn weight(result: &DescribeConfigsResult) -> usize {
    let text_bytes = |text: &Option<StrBytes>| text.as_ref().map_or(0, |text| text.len());
    let configs = result.configs.iter().map(|config| {
        let synonyms = config
            .synonyms
            .iter()
            .map(|synonym| size_of_val(synonym) + synonym.name.len() + text_bytes(&synonym.value));
        size_of_val(config)
            + config.name.len()
            + text_bytes(&config.value)
            + text_bytes(&config.documentation)
            + synonyms.sum::<usize>()
    });
    configs.sum()
}

fn translate(resource: DescribeConfigsResource) -> ConfigQuery {
    // An empty list selects all keys, like a null one.
    let keys = resource.configuration_keys.filter(|keys| !keys.is_empty());
    ConfigQuery {
        resource: config_resource(resource.resource_type, &resource.resource_name),
        names: keys.map(|keys| keys.iter().map(StrBytes::to_string).collect()),
    }
}

fn response(
    resource: ConfigResource,
    outcome: Result<Vec<ConfigEntry>, BrokerError>,
) -> DescribeConfigsResult {
    let result = DescribeConfigsResult::default()
        .with_resource_type(resource.kind.number())
        .with_resource_name(text(resource.name));
    match outcome {
        Ok(entries) => result
            .with_error_code(error_code::NONE)
            .with_configs(entries.into_iter().flat_map(split).map(entry).collect()),
        // Kafka sends no error message for an unknown topic.
        Err(error @ BrokerError::Metadata(MetadataError::UnknownTopicOrPartition)) => {
            result.with_error_code(error.code())
        }
        Err(error) => result
            .with_error_code(error.code())
            .with_error_message(Some(text(error.to_string()))),
    }
}

/// Returns one entry, or several entries with the same name if the value exceeds the protocol's
/// limit of 32,767 bytes per string.
fn split(mut entry: ConfigEntry) -> Vec<ConfigEntry> {
    let Some(value) = entry.value.take_if(|value| value.len() > i16::MAX as usize) else {
        return vec![entry];
    };
    let with_part = |part: &str| ConfigEntry {
        value: Some(part.to_owned()),
        ..entry.clone()
    };
    split_config_value(&value)
        .into_iter()
        .map(with_part)
        .collect()
}

fn entry(entry: ConfigEntry) -> DescribeConfigsResourceResult {
    let synonyms = entry.synonyms.into_iter().map(|synonym| {
        DescribeConfigsSynonym::default()
            .with_name(text(synonym.name))
            .with_value(synonym.value.map(text))
            .with_source(synonym.source as i8)
    });
    DescribeConfigsResourceResult::default()
        .with_name(text(entry.name))
        .with_value(entry.value.map(text))
        .with_read_only(entry.read_only)
        .with_config_source(entry.source as i8)
        .with_is_sensitive(entry.sensitive)
        .with_synonyms(synonyms.collect())
        .with_config_type(entry.kind as i8)
        .with_documentation(entry.documentation.map(text))
}
