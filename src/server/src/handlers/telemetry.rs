//! Handles GetTelemetrySubscriptions and PushTelemetry (KIP-714), with which clients send their own
//! metrics to the broker.
//!
//! An operator defines subscriptions as config resources, each with conditions that select clients.
//! A client asks which metrics it should send and how often ([`subscribe`]), and gets the union of
//! the subscriptions that select it. The client then sends the metrics periodically ([`push`]), and
//! the broker keeps the latest push for `/metrics`.
//!
//! The subscription ID is a hash of the union's contents, so any broker can check the ID without
//! remembering the client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::config::{
    CLIENT_SELECTORS, ConfigResource, Overrides, PlainPattern, ResourceKind,
};
use tailwater_metadata::error_code::{
    INVALID_RECORD, INVALID_REQUEST, NONE, THROTTLING_QUOTA_EXCEEDED, UNSUPPORTED_COMPRESSION_TYPE,
};
use tailwater_shards::{Instant, now, offload, random_uuid, yield_if_due};
use tailwater_wire::Response;
use tailwater_wire::messages::{
    GetTelemetrySubscriptionsRequest, GetTelemetrySubscriptionsResponse, PushTelemetryRequest,
    PushTelemetryResponse,
};
use uuid::Uuid;

use super::common::{milliseconds, text};
use crate::config::advertised_brokers::kafka_uuid;
use crate::observability::client_metrics::{ClientReport, DecodedMetrics, decode};
use crate::request::RequestContext;
use crate::shard::Shard;

/// Kafka error codes that only these APIs use.
const UNKNOWN_SUBSCRIPTION_ID: i16 = 117;
const TELEMETRY_TOO_LARGE: i16 = 118;
/// How often a client without a subscription asks again.
const INTERVAL_MS_DEFAULT: i32 = 300_000;
/// The bytes of a client ID that a report keeps.
const CLIENT_ID_BYTES_MAX: usize = 128;
/// The shortest time for which a report is kept. It is long enough for one scrape of `/metrics`.
const REPORT_LIFETIME_MIN: Duration = Duration::from_secs(60);

/// A connection's telemetry state.
#[derive(Default)]
pub(crate) struct TelemetrySession {
    /// The client's software name and version, from ApiVersions.
    pub(super) software: RefCell<[String; 2]>,
    /// The time of the last accepted push since the client asked for its subscription.
    last_push: Cell<Option<Instant>>,
}

/// The union of the subscriptions that select a client.
struct Subscription {
    id: i32,
    interval_ms: i32,
    /// The prefixes of the requested metric names. `*` requests all metrics.
    prefixes: BTreeSet<String>,
}

/// Returns the client's value for each selector, in the order of [`CLIENT_SELECTORS`].
fn selector_values(context: &RequestContext, instance: Uuid) -> [String; CLIENT_SELECTORS.len()] {
    let session = &context.session;
    let [name, version] = session.telemetry.software.borrow().clone();
    let client_id = context.client_id.as_deref().unwrap_or_default();
    let port = session.peer().map_or(0, |peer| peer.port());
    [
        kafka_uuid(instance),
        client_id.to_owned(),
        name,
        version,
        session.access.host().to_string(),
        port.to_string(),
    ]
}

/// Returns whether a client with these [`selector_values`] meets all of a subscription's
/// `conditions`, which have the form `SELECTOR=REGEX,SELECTOR=REGEX`.
async fn is_selected(
    shard: &Shard,
    context: &RequestContext,
    values: &[String],
    conditions: &str,
) -> bool {
    for condition in conditions.split(',') {
        let Some((selector, pattern)) = condition.split_once('=') else {
            continue;
        };
        let position = CLIENT_SELECTORS.iter().position(|known| *known == selector);
        let value = position.and_then(|position| values.get(position));

        // An unknown selector or an invalid pattern selects no client.
        if let Some(plain) = PlainPattern::parse(pattern) {
            if !value.is_some_and(|value| plain.matches(value)) {
                return false;
            }
            continue;
        }
        let Ok(mut regex) = shard
            .regex_queue
            .compile(&context.session.access.principal(), pattern)
            .await
        else {
            return false;
        };
        let matched = regex.filter(value, |value| value, |_| true).await;
        if matched.unwrap_or_default().is_empty() {
            return false;
        }
    }
    true
}

/// Returns the configured subscriptions. The metadata sorts them before all other configured
/// resources, so the search can stop at the first resource of another kind.
pub(super) fn subscriptions(
    image: &MetadataImage,
) -> impl Iterator<Item = (&ConfigResource, &Overrides)> {
    image
        .configured_resources()
        .take_while(|(resource, _)| resource.kind == ResourceKind::CLIENT_METRICS)
}

/// Merges the subscriptions that select the client: all of their metrics, at the shortest of their
/// intervals.
async fn subscription(shard: &Shard, context: &RequestContext, instance: Uuid) -> Subscription {
    let image = shard.broker.image();
    let client = selector_values(context, instance);
    let mut prefixes = BTreeSet::new();
    let mut intervals = Vec::new();
    for (resource, values) in subscriptions(&image) {
        yield_if_due().await;
        let value = |key| values.get(key).map_or("", String::as_str);
        if Box::pin(is_selected(shard, context, &client, value("match"))).await {
            prefixes.extend(value("metrics").split_terminator(',').map(str::to_owned));
            intervals.extend(image.resource_value::<i32>(
                resource.kind,
                &resource.name,
                "interval.ms",
            ));
        }
    }

    // `*` requests all metrics, which makes the other prefixes redundant.
    if prefixes.contains("*") {
        prefixes.retain(|prefix| prefix == "*");
    }
    let interval_ms = intervals.into_iter().min().unwrap_or(INTERVAL_MS_DEFAULT);
    let contents = format!("{instance}{interval_ms}{prefixes:?}");
    Subscription {
        id: tailwater_record::crc32c(contents.as_bytes()).cast_signed(),
        interval_ms,
        prefixes,
    }
}

/// Returns the size limit for the metrics of one push.
fn bytes_max(shard: &Shard) -> i32 {
    shard
        .broker
        .image()
        .settings()
        .number("telemetry.max.bytes")
}

/// Handles GetTelemetrySubscriptions. The response asks for cumulative values without compression.
pub(crate) async fn subscribe(
    shard: &Shard,
    context: &RequestContext,
    request: GetTelemetrySubscriptionsRequest,
) -> Response {
    // A client without an instance ID is assigned one.
    let instance = if request.client_instance_id.is_nil() {
        Uuid::from_bytes(random_uuid())
    } else {
        request.client_instance_id
    };
    let found = subscription(shard, context, instance).await;
    context.session.telemetry.last_push.set(None);

    Response::GetTelemetrySubscriptions(
        GetTelemetrySubscriptionsResponse::default()
            .with_client_instance_id(instance)
            .with_subscription_id(found.id)
            .with_push_interval_ms(found.interval_ms)
            .with_telemetry_max_bytes(bytes_max(shard))
            .with_requested_metrics(found.prefixes.into_iter().map(text).collect()),
    )
}

/// Handles PushTelemetry.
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

/// Validates a push and stores its metrics for `/metrics`. The error is a Kafka error code.
async fn try_push(
    shard: &Shard,
    context: &RequestContext,
    request: PushTelemetryRequest,
) -> Result<(), i16> {
    let instance = request.client_instance_id;
    let last_push = &context.session.telemetry.last_push;
    let found = subscription(shard, context, instance).await;
    let interval = milliseconds(found.interval_ms);

    if instance.is_nil() {
        return Err(INVALID_REQUEST);
    }
    if request.subscription_id != found.id {
        return Err(UNKNOWN_SUBSCRIPTION_ID);
    }
    // Reject a push that comes within half the interval, unless it is the final push of a client
    // that is shutting down.
    let is_early = last_push
        .get()
        .is_some_and(|at| at.elapsed() < interval / 2);
    if is_early && !request.terminating {
        return Err(THROTTLING_QUOTA_EXCEEDED);
    }
    if request.compression_type != 0 {
        return Err(UNSUPPORTED_COMPRESSION_TYPE);
    }
    if request.metrics.len() > bytes_max(shard) as usize {
        return Err(TELEMETRY_TOO_LARGE);
    }
    last_push.set(Some(now()));

    // Decode on a worker thread, keeping only the subscribed metrics.
    let is_wanted = move |name: &str| {
        found
            .prefixes
            .iter()
            .any(|prefix| prefix == "*" || name.starts_with(prefix))
    };
    let DecodedMetrics { series, omitted } = offload(move || decode(&request.metrics, &is_wanted))
        .await
        .ok_or(INVALID_RECORD)?;

    let client_id = context.client_id.as_deref().unwrap_or_default();
    shard.client_metrics.insert(ClientReport {
        instance: kafka_uuid(instance),
        client_id: client_id[..client_id.floor_char_boundary(CLIENT_ID_BYTES_MAX)].to_owned(),
        principal: context.session.access.principal().full().clone(),
        series,
        omitted,
        expires: now() + (2 * interval).max(REPORT_LIFETIME_MIN),
    });
    Ok(())
}
