//! Handles AlterConfigs, which replaces all overrides of a resource, and IncrementalAlterConfigs,
//! which changes individual overrides.
//!
//! Both requests are converted to [`ConfigChange`]s and go through `alter`. That function
//! authorizes each change, applies log levels to this process, and passes all other changes to the
//! broker, which stores them in the metadata.

use tailwater_broker::BrokerError;
use tailwater_broker::code_of;
use tailwater_broker::share::encode_owner;
use tailwater_metadata::MetadataError;
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigResource, DEAD_LETTER_COPY_CONFIG,
    DEAD_LETTER_OWNER_CONFIG, DEAD_LETTER_TOPIC_CONFIG, DELETE, ResourceKind, SET,
    releases_user_state,
};
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator, yield_now};
use tailwater_wire::Response;
use tailwater_wire::messages::{
    AlterConfigsRequest, AlterConfigsResponse, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse, alter_configs_response, incremental_alter_configs_response,
};

use super::broker_loggers;
use super::common::{authorize_config, config_resource, message, text};
use crate::request::RequestContext;
use crate::security::refresh;
use crate::shard::Shard;

/// Handles AlterConfigs.
pub(crate) async fn replace(
    shard: &Shard,
    context: &RequestContext,
    request: AlterConfigsRequest,
) -> Response {
    let changes = request.resources.into_iter().map(|requested| {
        let configs = requested.configs.into_iter();
        let entries = configs.map(|config| {
            (
                config.name.to_string(),
                config.value.map(|value| value.to_string()),
            )
        });
        ConfigChange {
            resource: config_resource(requested.resource_type, &requested.resource_name),
            alteration: Alteration::Replace(entries.collect()),
        }
    });

    let outcomes = alter(shard, context, changes, request.validate_only).await;
    let responses = outcomes.map(|(resource, result)| {
        alter_configs_response::AlterConfigsResourceResponse::default()
            .with_error_code(code_of(&result))
            .with_error_message(message(&result))
            .with_resource_type(resource.kind.number())
            .with_resource_name(text(resource.name))
    });
    Response::AlterConfigs(
        AlterConfigsResponse::default().with_responses(responses.collect_yielding().await),
    )
}

/// Handles IncrementalAlterConfigs.
pub(crate) async fn change(
    shard: &Shard,
    context: &RequestContext,
    request: IncrementalAlterConfigsRequest,
) -> Response {
    let changes = request.resources.into_iter().map(|requested| {
        let operations = requested.configs.into_iter().map(|config| {
            let value = config.value.map(|value| value.to_string());
            ConfigOperation {
                name: config.name.to_string(),
                operation: config.config_operation,
                value,
            }
        });
        ConfigChange {
            resource: config_resource(requested.resource_type, &requested.resource_name),
            alteration: Alteration::Operations(operations.collect()),
        }
    });

    let outcomes = alter(shard, context, changes, request.validate_only).await;
    let responses = outcomes.map(|(resource, result)| {
        incremental_alter_configs_response::AlterConfigsResourceResponse::default()
            .with_error_code(code_of(&result))
            .with_error_message(message(&result))
            .with_resource_type(resource.kind.number())
            .with_resource_name(text(resource.name))
    });
    let response = IncrementalAlterConfigsResponse::default();
    Response::IncrementalAlterConfigs(response.with_responses(responses.collect_yielding().await))
}

/// Applies the authorized changes, rejecting any that names an invalid keystore.
async fn alter(
    shard: &Shard,
    context: &RequestContext,
    changes: impl Iterator<Item = ConfigChange>,
    validate_only: bool,
) -> impl Iterator<Item = (ConfigResource, Result<(), BrokerError>)> {
    let authorizer = context.authorizer(shard);

    // Sort the changes into those that go to the broker's metadata and those whose outcome is
    // decided here.
    let mut allowed = Vec::new();
    let mut decided = Vec::new();
    let mut work = YieldBudget::default();
    for mut change in changes {
        work.spend(1 + change.alteration.values().len()).await;

        // Check the permission first. A group's change may then need further permissions for its
        // dead-letter topic. Any other change may name a TLS keystore, which must be loadable.
        let ConfigResource { kind, name } = &change.resource;
        let is_release = *kind == ResourceKind::Topic
            && releases_user_state(name, &change.alteration)
            && authorizer.authorize_topic(Operation::Delete, name);
        let rejection = if is_release {
            None
        } else if let Some(denied) =
            authorize_config(&authorizer, Operation::AlterConfigs, &change.resource)
        {
            Some(denied)
        } else if change.resource.kind == ResourceKind::GROUP {
            Box::pin(authorize_dead_letters(shard, context, &mut change))
                .await
                .err()
        } else {
            refresh::check(shard, change.alteration.values())
                .await
                .err()
        };

        match rejection {
            Some(error) => decided.push((change.resource, Err(error))),
            None if change.resource.kind == ResourceKind::BROKER_LOGGER => {
                let result = broker_loggers::alter(shard, &change, validate_only);
                decided.push((change.resource, result));
                // A new level is applied to every logging statement, which takes a while.
                yield_now().await;
            }
            None => allowed.push(change),
        }
    }

    // Skip the call if it has nothing to do, because log levels must also be changeable while there
    // is no controller.
    let outcomes = if allowed.is_empty() {
        Vec::new()
    } else {
        shard
            .broker
            .alter_configs(authorizer.requester(), allowed, validate_only)
            .await
    };

    // Load a changed keystore now instead of at the next periodic check.
    refresh::renew_certificates(&shard.broker, &shard.security.listener_securities).await;
    outcomes.into_iter().chain(decided)
}

/// Authorizes a change of a share group's dead-letter settings. The *dead-letter topic* receives
/// the records that the group could not process.
///
/// The client must be allowed to write the dead-letter topic and to read the group's topics. The
/// client is then added to `change` as the *owner*: the broker later writes the dead letters with
/// the owner's permissions.
async fn authorize_dead_letters(
    shard: &Shard,
    context: &RequestContext,
    change: &mut ConfigChange,
) -> Result<(), BrokerError> {
    let authorizer = context.authorizer(shard);
    let access = &context.session.access;
    let values = change.alteration.values();
    let value_of = |key| {
        let (_, value) = values.iter().find(|(name, _)| *name == key)?;
        Some(value.as_deref().unwrap_or_default().trim())
    };
    if value_of(DEAD_LETTER_OWNER_CONFIG).is_some() {
        return Err(MetadataError::InvalidConfig(format!(
            "{DEAD_LETTER_OWNER_CONFIG} is set by the broker."
        ))
        .into());
    }

    // Find the dead-letter topic that the change affects. A change may set the topic itself. A
    // change of only the copy setting affects the topic that is already stored. Any other change
    // needs no further check.
    let stored: Option<String> = authorizer.image().resource_value(
        change.resource.kind,
        &change.resource.name,
        DEAD_LETTER_TOPIC_CONFIG,
    );
    let unchanged = value_of(DEAD_LETTER_COPY_CONFIG).and(stored.as_deref());
    let Some(target) = value_of(DEAD_LETTER_TOPIC_CONFIG).or(unchanged) else {
        return Ok(());
    };

    if !target.is_empty() && authorizer.has_rules() {
        // Ask the group's coordinator for the topics that the group reads. If the coordinator is
        // unavailable, skip their check: each dead letter is authorized again when it is written.
        let sources = shard
            .broker
            .share_group_topics(&change.resource.name)
            .await
            .unwrap_or_default();
        let mut sources = sources
            .iter()
            .filter_map(|id| authorizer.image().topic_by_id(*id));
        if !authorizer.authorize_topic(Operation::Write, target)
            || !sources.all(|topic| authorizer.authorize_topic(Operation::Read, &topic.name))
        {
            return Err(BrokerError::DeadLetterTopicDenied(target.to_owned()));
        }
    }

    // Record the owner. An empty topic name turns dead letters off, and removes the owner.
    let key = DEAD_LETTER_OWNER_CONFIG.to_owned();
    let owner = (!target.is_empty()).then(|| encode_owner(&access.principal(), access.host()));
    match &mut change.alteration {
        Alteration::Replace(entries) => {
            if owner.is_some() {
                entries.push((key, owner));
            }
        }
        Alteration::Operations(operations) => {
            let operation = if owner.is_some() { SET } else { DELETE };
            operations.push(ConfigOperation {
                name: key,
                operation,
                value: owner,
            });
        }
    }
    Ok(())
}
