//! DescribeClientQuotas and AlterClientQuotas (KIP-546, KIP-612).

use std::collections::BTreeSet;
use std::sync::Arc;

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

use super::common::text;
use crate::request::RequestContext;
use crate::shard::Shard;

/// Kafka's quota entity types.
const PARTS: [&str; 3] = ["user", "client-id", "ip"];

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

pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeClientQuotasRequest,
) -> Response {
    let rejected = |code, error_message: String| {
        let response = DescribeClientQuotasResponse::default().with_entries(None);
        let response = response.with_error_code(code);
        Response::DescribeClientQuotas(response.with_error_message(Some(text(error_message))))
    };
    if !context
        .authorizer(shard)
        .authorize_cluster(Operation::DescribeConfigs)
    {
        let error_message = "Cluster authorization failed.".to_owned();
        return rejected(CLUSTER_AUTHORIZATION_FAILED, error_message);
    }
    if let Err((code, error_message)) = check(&request.components) {
        return rejected(code, error_message);
    }
    let image = shard.broker.image();
    let all = image.security().quotas.iter();
    let picked = all
        .filter_yielding(|(entity, _)| picks(&request, entity))
        .await
        .into_iter();
    let entries = picked.map(|(entity, quotas)| {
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

fn check(components: &[ComponentData]) -> Result<(), (i16, String)> {
    let invalid = |error_message: &str| Err((INVALID_REQUEST, error_message.to_owned()));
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
            let error_message = format!("Custom entity type '{kind}' not supported");
            return Err((UNSUPPORTED_VERSION, error_message));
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
            "Invalid entity filter component combination, IP filter component should not be used with user or clientId filter component.",
        );
    }
    Ok(())
}

fn picks(request: &DescribeClientQuotasRequest, entity: &Entity) -> bool {
    let holds = |component: &ComponentData| {
        let part = parts(entity).find(|(kind, _)| **kind == *component.entity_type);
        match (component.match_type, part) {
            (_, None) => false,
            (EXACT, Some((_, EntityName::One(name)))) => component
                ._match
                .as_ref()
                .is_some_and(|expected| **expected == **name),
            (DEFAULT, Some((_, name))) => *name == EntityName::Default,
            (ANY, Some(_)) => true,
            _ => false,
        }
    };
    let is_strict_enough = !request.strict || parts(entity).count() == request.components.len();
    is_strict_enough && request.components.iter().all(holds)
}

pub(crate) async fn alter(
    shard: &Shard,
    context: &RequestContext,
    request: AlterClientQuotasRequest,
) -> Response {
    let is_allowed = context
        .authorizer(shard)
        .authorize_cluster(Operation::AlterConfigs);
    let mut alterations = Vec::new();
    let mut seen = BTreeSet::new();
    let read: Vec<Result<(), (i16, String)>> = request
        .entries
        .iter()
        .map(|entry| {
            let invalid = |error_message| (INVALID_REQUEST, error_message);
            if !is_allowed {
                let error_message = "Cluster authorization failed.".to_owned();
                return Err((CLUSTER_AUTHORIZATION_FAILED, error_message));
            }
            let entity = read_entity(&entry.entity).map_err(invalid)?;
            let mut keys = BTreeSet::new();
            if let Some(twice) = entry.ops.iter().find(|op| !keys.insert(&*op.key)) {
                let error_message = format!("Duplicate quota key {}", &*twice.key);
                return Err(invalid(error_message));
            }
            if !seen.insert(entity.clone()) {
                return Err(invalid("Ignoring duplicate entity".to_owned()));
            }
            let ops = entry.ops.iter();
            let ops = ops.map(|op| (op.key.to_string(), (!op.remove).then_some(op.value)));
            alterations.push((entity, ops.collect()));
            Ok(())
        })
        .collect_yielding()
        .await;
    let validate_only = request.validate_only;
    let altered = if alterations.is_empty() {
        Ok(Vec::new())
    } else {
        shard.broker.alter_quotas(alterations, validate_only).await
    };
    let mut altered = altered.map(Vec::into_iter);
    let entries = request.entries.into_iter().zip(read).map(|(entry, read)| {
        let outcome = read.and_then(|()| match &mut altered {
            Ok(altered) => {
                let outcome = altered.next().expect("each alteration has an outcome");
                outcome.map_err(|error| (error.code(), error.to_string()))
            }
            Err(error) => Err((error.code(), error.to_string())),
        });
        let (code, error_message) = match outcome {
            Ok(()) => (NONE, None),
            Err((code, error_message)) => (code, Some(text(error_message))),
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

/// Validates an entity with Kafka's checks, in the same order and with the same messages.
fn read_entity(parts: &[AlteredPart]) -> Result<Entity, String> {
    if parts.is_empty() {
        return Err("Invalid empty client quota entity".to_owned());
    }
    let mut entity = Entity::default();
    for part in parts {
        let kind = &*part.entity_type;
        let slot = match kind {
            "user" => &mut entity.user,
            "client-id" => &mut entity.client,
            "ip" => &mut entity.ip,
            _ => return Err(format!("Unhandled client quota entity type: {kind}")),
        };
        let name = match &part.entity_name {
            None => EntityName::Default,
            Some(name) if name.is_empty() => return Err(format!("Empty {kind} not supported")),
            Some(name) => EntityName::One(Arc::from(&**name)),
        };
        if slot.replace(name).is_some() {
            return Err(format!(
                "Invalid client quota entity, duplicate entity entry {kind}"
            ));
        }
    }
    if let Some(ip) = &entity.ip {
        if entity.user.is_some() || entity.client.is_some() {
            return Err("Invalid quota entity combination, IP entity shouldnot be combined with User or ClientId".to_owned());
        }
        if let EntityName::One(ip) = ip
            && ip.parse::<std::net::IpAddr>().is_err()
        {
            return Err(format!("{ip} is not a valid IP or resolvable host."));
        }
    }
    Ok(entity)
}
