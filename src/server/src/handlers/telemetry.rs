//! GetTelemetrySubscriptions and PushTelemetry (KIP-714).
//!
//! A subscription's ID is a hash of its contents, so any broker can check it without remembering the client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::config::{CLIENT_SELECTORS, ConfigResource, Overrides, ResourceKind};
use tailwater_metadata::error_code::{
    INVALID_RECORD, INVALID_REQUEST, NONE, THROTTLING_QUOTA_EXCEEDED, UNSUPPORTED_COMPRESSION_TYPE,
};
use tailwater_shards::{Instant, now, offload, random_uuid};
use tailwater_wire::Response;
use tailwater_wire::messages::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse, PushTelemetryRequest,
    PushTelemetryResponse,
};
use uuid::Uuid;

use super::common::{milliseconds, text};
use crate::config::advertised_brokers::kafka_uuid;
use crate::observability::client_metrics::{ClientReport, decode};
use crate::request::RequestContext;
use crate::shard::Shard;

const UNKNOWN_SUBSCRIPTION_ID: i16 = 117;
const TELEMETRY_TOO_LARGE: i16 = 118;
/// How often a client without a subscription asks again.
const INTERVAL_MS_DEFAULT: i32 = 300_000;

/// A connection's telemetry state.
#[derive(Default)]
pub(crate) struct TelemetrySession {
    /// The client's software name and version, from ApiVersions.
    pub(super) software: RefCell<[String; 2]>,
    last_push: Cell<Option<Instant>>,
}

/// The union of the subscriptions that select a client.
struct Subscription {
    id: i32,
    interval_ms: i32,
    prefixes: BTreeSet<String>,
}

async fn is_selected(
    shard: &Shard,
    context: &RequestContext,
    instance: Uuid,
    conditions: &str,
) -> bool {
    let (session, [name, version]) = (
        &context.session,
        context.session.telemetry.software.borrow().clone(),
    );
    let client_id = context.client_id.as_deref().unwrap_or_default();
    let port = session.peer().map_or(0, |it| it.port());
    let values = [
        kafka_uuid(instance),
        client_id.to_owned(),
        name,
        version,
        session.access.host().to_string(),
        port.to_string(),
    ];
    for (selector, pattern) in conditions.split(',').filter_map(|it| it.split_once('=')) {
        let value = CLIENT_SELECTORS
            .iter()
            .zip(&values)
            .find(|it| *it.0 == selector)
            .map(|it| it.1);
        let Ok(mut regex) = shard
            .regex_queue
            .compile(&session.access.principal(), pattern)
            .await
        else {
            return false;
        };
        if regex
            .filter(value, |it| it, |_| true)
            .await
            .unwrap_or_default()
            .is_empty()
        {
            return false;
        }
    }
    true
}

pub(super) fn subscriptions(
    image: &MetadataImage,
) -> impl Iterator<Item = (&ConfigResource, &Overrides)> {
    image
        .configured_resources()
        .take_while(|it| it.0.kind == ResourceKind::CLIENT_METRICS)
}

async fn subscription(shard: &Shard, context: &RequestContext, instance: Uuid) -> Subscription {
    let image = shard.broker.image();
    let mut prefixes = BTreeSet::new();
    let mut intervals = Vec::new();
    for (resource, values) in subscriptions(&image) {
        let value = |key| values.get(key).map_or("", String::as_str);
        if Box::pin(is_selected(shard, context, instance, value("match"))).await {
            prefixes.extend(value("metrics").split_terminator(',').map(str::to_owned));
            intervals.extend(image.resource_value::<i32>(
                resource.kind,
                &resource.name,
                "interval.ms",
            ));
        }
    }
    if prefixes.contains("*") {
        prefixes.retain(|it| it == "*");
    }
    let interval_ms = intervals.into_iter().min().unwrap_or(INTERVAL_MS_DEFAULT);
    Subscription {
        id: tailwater_record::crc32c(format!("{instance}{interval_ms}{prefixes:?}").as_bytes())
            .cast_signed(),
        interval_ms,
        prefixes,
    }
}

fn bytes_max(shard: &Shard) -> i32 {
    shard
        .broker
        .image()
        .settings()
        .number("telemetry.max.bytes")
}

/// Asks for cumulative values without compression.
pub(crate) async fn subscribe(
    shard: &Shard,
    context: &RequestContext,
    request: GetTelemetrySubscriptionsRequest,
) -> Response {
    let instance = Some(request.client_instance_id)
        .filter(|it| !it.is_nil())
        .unwrap_or_else(|| Uuid::from_bytes(random_uuid()));
    let found = subscription(shard, context, instance).await;
    context.session.telemetry.last_push.take();
    Response::GetTelemetrySubscriptions(
        GetTelemetrySubscriptionsResponse::default()
            .with_client_instance_id(instance)
            .with_subscription_id(found.id)
            .with_push_interval_ms(found.interval_ms)
            .with_telemetry_max_bytes(bytes_max(shard))
            .with_requested_metrics(found.prefixes.into_iter().map(text).collect()),
    )
}

pub(crate) async fn push(
    shard: &Shard,
    context: &RequestContext,
    request: PushTelemetryRequest,
) -> Response {
    let error_code = try_push(shard, context, request)
        .await
        .err()
        .unwrap_or(NONE);
    Response::PushTelemetry(PushTelemetryResponse::default().with_error_code(error_code))
}

async fn try_push(
    shard: &Shard,
    context: &RequestContext,
    request: PushTelemetryRequest,
) -> Result<(), i16> {
    let instance = request.client_instance_id;
    let last_push = &context.session.telemetry.last_push;
    let found = subscription(shard, context, instance).await;
    let interval = milliseconds(found.interval_ms);
    let checks = [
        (instance.is_nil(), INVALID_REQUEST),
        (request.subscription_id != found.id, UNKNOWN_SUBSCRIPTION_ID),
        (
            !request.terminating
                && last_push
                    .get()
                    .is_some_and(|it| it.elapsed() < interval / 2),
            THROTTLING_QUOTA_EXCEEDED,
        ),
        (request.compression_type != 0, UNSUPPORTED_COMPRESSION_TYPE),
        (
            request.metrics.len() > bytes_max(shard) as usize,
            TELEMETRY_TOO_LARGE,
        ),
    ];
    checks
        .iter()
        .find(|it| it.0)
        .map_or(Ok(()), |it| Err(it.1))?;
    last_push.set(Some(now()));
    let is_wanted = move |name: &str| {
        found
            .prefixes
            .iter()
            .any(|it| it == "*" || name.starts_with(it))
    };
    let (series, omitted) = offload(move || decode(&request.metrics, &is_wanted))
        .await
        .ok_or(INVALID_RECORD)?;
    let client_id = context.client_id.as_deref().unwrap_or_default();
    shard.client_metrics.insert(ClientReport {
        instance: kafka_uuid(instance),
        client_id: client_id[..client_id.floor_char_boundary(128)].to_owned(),
        principal: context.session.access.principal().full().clone(),
        series,
        omitted,
        // Long enough for one scrape.
        expires: now() + (2 * interval).max(Duration::from_secs(60)),
    });
    Ok(())
}
