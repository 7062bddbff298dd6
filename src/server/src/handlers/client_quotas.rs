//! DescribeClientQuotas and AlterClientQuotas (KIP-546, KIP-612).
//!
//! A quota belongs to an entity, which has up to three parts: a user, a client ID and an IP
//! address. Each part is either a name or the default for that type.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_broker::BrokerError;
use tailwater_metadata::QuotaAlteration;
use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, INVALID_REQUEST, NONE, UNSUPPORTED_VERSION,
};
use tailwater_security::{Entity, EntityName, Operation};
use tailwater_shards::YieldingIterator;
use tailwater_wire::messages::alter_client_quotas_request::EntityData as AlteredPart;
use tailwater_wire::messages::alter_client_quotas_response::{
    EntityData as ResponseEntity, EntryData as AlteredEntry,
};
use tailwater_wire::messages::describe_client_quotas_request::ComponentData;
use tailwater_wire::messages::describe_client_quotas_response::{
    EntityData as DescribedPart, EntryData as DescribedEntry, ValueData,
};
use tailwater_wire::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse,
};
use tailwater_wire::{Response, StrBytes};

use super::common::{CLUSTER_DENIED, text};
use crate::request::RequestContext;
use crate::shard::Shard;

/// Kafka's quota entity types.
const PARTS: [&str; 3] = ["user", "client-id", "ip"];

/// An error code and its message.
struct Rejection {
    code: i16,
    message: String,
}

impl Rejection {
    fn invalid(message: impl Into<String>) -> Self {
        Self {
            code: INVALID_REQUEST,
            message: message.into(),
        }
    }

    fn denied() -> Self {
        Self {
            code: CLUSTER_AUTHORIZATION_FAILED,
            message: CLUSTER_DENIED.to_owned(),
        }
    }

    fn from_error(error: &BrokerError) -> Self {
        Self {
            code: error.code(),
            message: error.to_string(),
        }
    }
}

/// Returns the type and name of each part that `entity` has.
fn parts(entity: &Entity) -> impl Iterator<Item = (&'static str, &EntityName)> {
    let all = [&entity.user, &entity.client, &entity.ip];
    PARTS
        .into_iter()
        .zip(all)
        .filter_map(|(name, part)| Some((name, part.as_ref()?)))
}

/// Converts an entity name for a response. `None` denotes the default entity.
fn to_wire(name: &EntityName) -> Option<StrBytes> {
    match name {
        EntityName::Default => None,
        EntityName::One(name) => Some(text(&**name)),
    }
}

/// Handles DescribeClientQuotas: returns the quotas of the entities that match the filter.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeClientQuotasRequest,
) -> Response {
    let rejected = |Rejection { code, message }| {
        let response = DescribeClientQuotasResponse::default()
            .with_entries(None)
            .with_error_code(code)
            .with_error_message(Some(text(message)));
        Response::DescribeClientQuotas(response)
    };
    if !context
        .authorizer(shard)
        .authorize_cluster(Operation::DescribeConfigs)
    {
        return rejected(Rejection::denied());
    }
    if let Err(rejection) = check_filter(&request.components) {
        return rejected(rejection);
    }

    let image = shard.broker.image();
    let matching = image
        .security()
        .quotas
        .iter()
        .filter_yielding(|(entity, _)| matches_filter(&request, entity))
        .await;

    let entries = matching.into_iter().map(|(entity, quotas)| {
        let parts = parts(entity).map(|(kind, name)| {
            DescribedPart::default()
                .with_entity_type(text(kind))
                .with_entity_name(to_wire(name))
        });
        let values = quotas.iter().map(|(key, value)| {
            ValueData::default()
                .with_key(text(key.name()))
                .with_value(*value)
        });
        DescribedEntry::default()
            .with_entity(parts.collect())
            .with_values(values.collect())
    });
    let response = DescribeClientQuotasResponse::default();
    Response::DescribeClientQuotas(response.with_entries(Some(entries.collect_yielding().await)))
}

/// Kafka's match types for filter components.
const EXACT: i8 = 0;
const DEFAULT: i8 = 1;
const ANY: i8 = 2;

/// Validates the components of a DescribeClientQuotas filter.
fn check_filter(components: &[ComponentData]) -> Result<(), Rejection> {
    let invalid = |error_message: &str| Err(Rejection::invalid(error_message));
    let mut seen = BTreeSet::new();
    for component in components {
        let kind = &*component.entity_type;
        if kind.is_empty() {
            return invalid("Unexpected empty filter component entity type");
        }
        if !seen.insert(kind) {
            return invalid(&format!("Duplicate {kind} filter component entity type"));
        }
        if !PARTS.contains(&kind) {
            return Err(Rejection {
                code: UNSUPPORTED_VERSION,
                message: format!("Custom entity type '{kind}' not supported"),
            });
        }

        match (component.match_type, &component._match) {
            (EXACT, None) => {
                return invalid("Request specified MATCH_TYPE_EXACT, but set match string to null");
            }
            (DEFAULT, Some(_)) => {
                return invalid(
                    "Request specified MATCH_TYPE_DEFAULT, but also specified a match string",
                );
            }
            (ANY, Some(_)) => {
                return invalid(
                    "Request specified MATCH_TYPE_SPECIFIED, but also specified a match string",
                );
            }
            (EXACT..=ANY, _) => {}
            (other, _) => return invalid(&format!("Unknown match type {other}")),
        }
    }

    if seen.contains("ip") && seen.len() > 1 {
        return invalid(
            "Invalid entity filter component combination, IP filter component should not be used \
             with user or clientId filter component.",
        );
    }
    Ok(())
}

/// Returns whether `entity` matches every component of the filter. With a strict filter, the entity
/// must also have no other parts.
fn matches_filter(request: &DescribeClientQuotasRequest, entity: &Entity) -> bool {
    if request.strict && parts(entity).count() != request.components.len() {
        return false;
    }

    request.components.iter().all(|component| {
        let Some((_, name)) = parts(entity).find(|(kind, _)| **kind == *component.entity_type)
        else {
            return false;
        };
        match (component.match_type, name) {
            (EXACT, EntityName::One(name)) => component
                ._match
                .as_ref()
                .is_some_and(|expected| **expected == **name),
            (DEFAULT, EntityName::Default) | (ANY, _) => true,
            _ => false,
        }
    })
}

/// Handles AlterClientQuotas. Each entry succeeds or fails on its own.
pub(crate) async fn alter(
    shard: &Shard,
    context: &RequestContext,
    request: AlterClientQuotasRequest,
) -> Response {
    let is_allowed = context
        .authorizer(shard)
        .authorize_cluster(Operation::AlterConfigs);

    // Validate each entry, and collect the valid entries as alterations.
    let mut alterations = Vec::new();
    let mut seen_entities = BTreeSet::new();
    let validations = request.entries.iter().map(|entry| {
        if !is_allowed {
            return Err(Rejection::denied());
        }

        let entity =
            read_entity(&entry.entity).map_err(|error| Rejection::invalid(error.to_string()))?;
        let mut seen_keys = BTreeSet::new();
        if let Some(duplicate) = entry.ops.iter().find(|op| !seen_keys.insert(&*op.key)) {
            return Err(Rejection::invalid(format!(
                "Duplicate quota key {}",
                &*duplicate.key
            )));
        }
        if !seen_entities.insert(entity.clone()) {
            return Err(Rejection::invalid("Ignoring duplicate entity"));
        }

        let ops = entry.ops.iter().map(|op| {
            let new_value = if op.remove { None } else { Some(op.value) };
            (op.key.to_string(), new_value)
        });
        alterations.push(QuotaAlteration {
            entity,
            quotas: ops.collect(),
        });
        Ok(())
    });
    let validations: Vec<Result<(), Rejection>> = validations.collect_yielding().await;

    let altered = if alterations.is_empty() {
        Ok(Vec::new())
    } else {
        let requester = context.authorizer(shard).requester();
        shard
            .broker
            .alter_quotas(requester, alterations, request.validate_only)
            .await
    };

    // The broker returned either one outcome for each valid entry, in order, or one error for all.
    let mut altered = altered.map(Vec::into_iter);
    let mut next_outcome = || match &mut altered {
        Ok(outcomes) => {
            let outcome = outcomes.next().expect("each alteration has an outcome");
            outcome.map_err(|error| Rejection {
                code: error.code(),
                message: error.to_string(),
            })
        }
        Err(error) => Err(Rejection::from_error(error)),
    };
    let entries = request
        .entries
        .into_iter()
        .zip(validations)
        .map(|(entry, validation)| {
            let (code, error_message) = match validation.and_then(|()| next_outcome()) {
                Ok(()) => (NONE, None),
                Err(rejection) => (rejection.code, Some(text(rejection.message))),
            };
            let entity = entry.entity.into_iter().map(|part| {
                ResponseEntity::default()
                    .with_entity_type(part.entity_type)
                    .with_entity_name(part.entity_name)
            });
            AlteredEntry::default()
                .with_error_code(code)
                .with_error_message(error_message)
                .with_entity(entity.collect())
        });
    let response = AlterClientQuotasResponse::default();
    Response::AlterClientQuotas(response.with_entries(entries.collect_yielding().await))
}

/// Why a quota entity is invalid, with Kafka's message.
#[derive(Debug, thiserror::Error)]
enum InvalidEntity {
    #[error("Invalid empty client quota entity")]
    Empty,
    #[error("Unhandled client quota entity type: {0}")]
    UnknownType(String),
    #[error("Empty {0} not supported")]
    EmptyName(String),
    #[error("Invalid client quota entity, duplicate entity entry {0}")]
    DuplicateType(String),
    // Kafka's message lacks the space in "shouldnot" too.
    #[error(
        "Invalid quota entity combination, IP entity shouldnot be combined with User or ClientId"
    )]
    IpCombined,
    #[error("{0} is not a valid IP or resolvable host.")]
    InvalidIp(Arc<str>),
}

/// Validates an entity with Kafka's checks, in the same order.
fn read_entity(parts: &[AlteredPart]) -> Result<Entity, InvalidEntity> {
    if parts.is_empty() {
        return Err(InvalidEntity::Empty);
    }

    let mut entity = Entity::default();
    for part in parts {
        let kind = &*part.entity_type;
        let slot = match kind {
            "user" => &mut entity.user,
            "client-id" => &mut entity.client,
            "ip" => &mut entity.ip,
            _ => return Err(InvalidEntity::UnknownType(kind.to_owned())),
        };
        let name = match &part.entity_name {
            None => EntityName::Default,
            Some(name) if name.is_empty() => return Err(InvalidEntity::EmptyName(kind.to_owned())),
            Some(name) => EntityName::One(Arc::from(&**name)),
        };
        if slot.replace(name).is_some() {
            return Err(InvalidEntity::DuplicateType(kind.to_owned()));
        }
    }

    if let Some(ip) = &entity.ip {
        if entity.user.is_some() || entity.client.is_some() {
            return Err(InvalidEntity::IpCombined);
        }
        if let EntityName::One(ip) = ip
            && ip.parse::<std::net::IpAddr>().is_err()
        {
            return Err(InvalidEntity::InvalidIp(Arc::clone(ip)));
        }
    }
    Ok(entity)
}
