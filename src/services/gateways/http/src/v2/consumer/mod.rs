//! The routes under `/consumers` of Confluent's REST Proxy v2.
//!
//! A client creates an *instance*, which is a Kafka consumer that it operates through HTTP
//! requests. It subscribes the instance to topics or assigns it partitions, and then polls its
//! `/records`. The instances live in this process, in the `table`, and only the credentials
//! (*login*) that created an instance can find it. Each handler parses its request, locks the
//! [`Target`] instance, and calls one of the methods of [`Instance`].

mod config;
mod instance;
mod records;
mod subscription;
mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, RawQuery, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post};
use axum::{Extension, Router};
use ring::rand::{SecureRandom, SystemRandom};
use serde::Deserialize;
use serde_json::{Value, json};
use tailwater_client::{Committed, OffsetQuery, TopicPartition};
use tailwater_feed::api::error::ApiError;
use tailwater_service::{Caller, Quota, WorkerPool, with_permit};
use tokio::time::Instant;

use self::config::{CreateRequest, InstanceConfig, check_name};
use self::instance::{Instance, SeekTarget};
use self::records::{Decoder, ReadLimits};
use self::subscription::TopicSelector;
use self::table::{InstanceKey, InstanceTable, SharedInstance};
use super::error::ProxyError;
use super::json_response;
use super::request::{List, PathParams, RequestBody};
use crate::state::HttpState;

const READ_TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);
const READ_TIMEOUT_MAX: Duration = Duration::from_secs(30);
const READS_MAX: usize = 512;

struct ConsumerState {
    http: Arc<HttpState>,
    instances: InstanceTable,
    /// The quota of reads, which are requests for `/records`. A read counts until its response has
    /// been sent.
    reads: Quota,
    is_tls: bool,
}

type SharedState = Arc<ConsumerState>;

pub(super) fn router(http: Arc<HttpState>, is_tls: bool) -> Router {
    let path = |suffix: &str| format!("/consumers/{{group}}/instances/{{name}}{suffix}");
    let subscription = get(subscription).post(subscribe).delete(unsubscribe);
    Router::new()
        .route("/consumers/{group}", post(create))
        .route(&path(""), delete(delete_instance))
        .route(&path("/subscription"), subscription)
        .route(&path("/assignments"), get(assignments).post(assign))
        .route(&path("/positions"), post(seek))
        .route(&path("/positions/beginning"), post(seek_to_beginning))
        .route(&path("/positions/end"), post(seek_to_end))
        .route(&path("/offsets"), get(committed).post(commit))
        // A HEAD request would otherwise consume records and discard them.
        .route(
            &path("/records"),
            get(read).head(|| async { ProxyError::MethodNotAllowed }),
        )
        .with_state(Arc::new(ConsumerState {
            http,
            instances: InstanceTable::new(),
            reads: Quota::new(READS_MAX),
            is_tls,
        }))
}

impl FromRequestParts<SharedState> for InstanceKey {
    type Rejection = ProxyError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &SharedState,
    ) -> Result<Self, ProxyError> {
        let PathParams((group, name)) = PathParams::from_request_parts(parts, state).await?;
        let login = parts.extensions.get().map(Caller::login_id);
        let login = login.ok_or(ProxyError::Internal("the request is not authenticated"))?;
        Ok(Self { login, group, name })
    }
}

/// The caller's instance that the path names.
struct Target(Arc<SharedInstance>);

impl FromRequestParts<SharedState> for Target {
    type Rejection = ProxyError;

    async fn from_request_parts(
        parts: &mut Parts,
        state: &SharedState,
    ) -> Result<Self, ProxyError> {
        let key = InstanceKey::from_request_parts(parts, state).await?;
        state.instances.get(&key).map(Self)
    }
}

/// Creates an instance, and responds with its name and URL.
async fn create(
    State(state): State<SharedState>,
    Extension(caller): Extension<Caller>,
    PathParams(group): PathParams<String>,
    uri: Uri,
    headers: HeaderMap,
    body: RequestBody,
) -> Result<Response, ProxyError> {
    let request: CreateRequest = match body.optional() {
        Err(ProxyError::Invalid(reason)) => return Err(ProxyError::InvalidConsumerConfig(reason)),
        parsed => parsed?.unwrap_or_default(),
    };
    let config = InstanceConfig::new(group.clone(), &request)?;
    let decoder = Decoder::new(config.format, state.http.registry(&caller))?;
    let name = match request.id.or(request.name) {
        Some(name) => name,
        None => random_name()?,
    };
    check_name("name", &name)?;

    let origin = origin(state.is_tls, &uri, &headers)?;
    let base_uri = format!(
        "{origin}/consumers/{}/instances/{}",
        escape(&group),
        escape(&name)
    );
    let response = json_response(&json!({ "instance_id": name, "base_uri": base_uri }));

    let login = caller.login_id();
    let instance = Instance::new(config, caller.clone(), decoder);
    let key = InstanceKey { login, group, name };
    state.instances.insert(key, instance, caller)?;
    Ok(response)
}

fn random_name() -> Result<String, ProxyError> {
    let mut random = [0; 16];
    let filled = SystemRandom::new().fill(&mut random);
    filled.map_err(|_| ProxyError::Internal("no random numbers are available"))?;
    Ok(format!(
        "rest-consumer-{:032x}",
        u128::from_be_bytes(random)
    ))
}

/// Returns the scheme and host by which the client has reached this service, possibly through a TLS
/// proxy.
fn origin(is_tls: bool, uri: &Uri, headers: &HeaderMap) -> Result<String, ProxyError> {
    let is_behind_tls = headers
        .get("x-forwarded-proto")
        .is_some_and(|scheme| scheme == "https");
    let scheme = if is_tls || is_behind_tls {
        "https"
    } else {
        "http"
    };

    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    let host = host.or(uri.authority().map(|authority| authority.as_str()));
    let host =
        host.ok_or_else(|| ProxyError::Malformed("the Host header is missing".to_owned()))?;
    Ok(format!("{scheme}://{host}"))
}

/// Percent-encodes a path segment.
fn escape(segment: &str) -> String {
    let encoded: String = form_urlencoded::byte_serialize(segment.as_bytes()).collect();
    encoded.replace('+', "%20")
}

async fn delete_instance(
    State(state): State<SharedState>,
    key: InstanceKey,
) -> Result<StatusCode, ProxyError> {
    state.instances.delete(&key).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SubscribeRequest {
    topics: Option<List<Arc<str>>>,
    topic_pattern: Option<String>,
}

async fn subscribe(
    Extension(caller): Extension<Caller>,
    Target(target): Target,
    body: RequestBody,
) -> Result<StatusCode, ProxyError> {
    let request: SubscribeRequest = body.required()?;
    let selector = match (request.topics, request.topic_pattern) {
        (Some(List(names)), None) if names.is_empty() => return unsubscribe(Target(target)).await,
        (Some(List(names)), None) => TopicSelector::names(names)?,
        (None, Some(pattern)) => {
            let compile = move |_: &_| TopicSelector::pattern(&pattern);
            WorkerPool::Compute
                .run(&caller.principal(), compile)
                .await??
        }
        (Some(_), Some(_)) => {
            let reason = "topics and topic_pattern are mutually exclusive";
            return Err(ProxyError::IllegalState(reason.to_owned()));
        }
        (None, None) => {
            let reason = "topics or topic_pattern is required";
            return Err(ProxyError::Invalid(reason.to_owned()));
        }
    };

    Box::pin(target.lock().await?.subscribe(selector)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn subscription(Target(target): Target) -> Result<Response, ProxyError> {
    let topics = target.lock().await?.subscribed_topics();
    Ok(json_response(&json!({ "topics": topics })))
}

async fn unsubscribe(Target(target): Target) -> Result<StatusCode, ProxyError> {
    Box::pin(target.lock().await?.unsubscribe()).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct PartitionsRequest {
    partitions: List<RequestPartition>,
}

#[derive(Deserialize)]
struct RequestPartition {
    topic: Arc<str>,
    partition: i32,
}

/// Returns the distinct partitions that a body lists.
fn partitions(body: &RequestBody) -> Result<Vec<TopicPartition>, ProxyError> {
    let listed = body.required::<PartitionsRequest>()?.partitions.0;
    let distinct: BTreeSet<_> = listed
        .into_iter()
        .map(|listed| TopicPartition::new(listed.topic, listed.partition))
        .collect();
    Ok(distinct.into_iter().collect())
}

async fn assign(Target(target): Target, body: RequestBody) -> Result<StatusCode, ProxyError> {
    let partitions = partitions(&body)?;
    Box::pin(target.lock().await?.assign(partitions)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn assignments(Target(target): Target) -> Result<Response, ProxyError> {
    let partitions = target.lock().await?.positions().await?.into_keys();
    let partitions =
        partitions.map(|name| json!({ "topic": name.topic, "partition": name.partition }));
    Ok(json_response(
        &json!({ "partitions": partitions.collect::<Value>() }),
    ))
}

#[derive(Deserialize)]
struct RequestOffset {
    topic: Arc<str>,
    partition: i32,
    offset: i64,
    metadata: Option<String>,
}

impl RequestOffset {
    /// Returns the partition, and the offset plus `increment`.
    fn into_entry(self, increment: i64) -> Result<(TopicPartition, i64), ProxyError> {
        if self.metadata.is_some_and(|metadata| !metadata.is_empty()) {
            return Err(ProxyError::Invalid(
                "offset metadata is not supported".to_owned(),
            ));
        }
        match self.offset.checked_add(increment) {
            Some(offset @ 0..) => Ok((TopicPartition::new(self.topic, self.partition), offset)),
            _ => Err(ProxyError::Invalid(format!(
                "offset {} is out of range",
                self.offset
            ))),
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SeekRequest {
    #[serde(default)]
    offsets: List<RequestOffset>,
    #[serde(default)]
    timestamps: List<RequestTimestamp>,
}

#[derive(Deserialize)]
struct RequestTimestamp {
    topic: Arc<str>,
    partition: i32,
    /// A time in the format of RFC 3339.
    timestamp: String,
}

/// Moves the positions of partitions to offsets or to times.
async fn seek(Target(target): Target, body: RequestBody) -> Result<StatusCode, ProxyError> {
    let request: SeekRequest = body.required()?;
    let mut targets = BTreeMap::new();
    for requested in request.offsets.0 {
        let (partition, offset) = requested.into_entry(0)?;
        targets.insert(partition, SeekTarget::Offset(offset));
    }
    for requested in request.timestamps.0 {
        let time = requested.timestamp.parse::<jiff::Timestamp>();
        let time = time.map_err(|error| ProxyError::Invalid(format!("timestamp: {error}")))?;
        let query = SeekTarget::Query(OffsetQuery::At(time.as_millisecond()));
        targets.insert(
            TopicPartition::new(requested.topic, requested.partition),
            query,
        );
    }

    Box::pin(target.lock().await?.seek(targets)).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn seek_to_beginning(target: Target, body: RequestBody) -> Result<StatusCode, ProxyError> {
    seek_all(target, &body, OffsetQuery::Earliest).await
}

async fn seek_to_end(target: Target, body: RequestBody) -> Result<StatusCode, ProxyError> {
    seek_all(target, &body, OffsetQuery::Latest).await
}

/// Moves the listed partitions to `query`, or all assigned partitions if the list is empty.
async fn seek_all(
    Target(target): Target,
    body: &RequestBody,
    query: OffsetQuery,
) -> Result<StatusCode, ProxyError> {
    let mut partitions = partitions(body)?;
    let mut instance = target.lock().await?;
    if partitions.is_empty() {
        partitions.extend(instance.positions().await?.into_keys());
    }

    let targets = partitions
        .into_iter()
        .map(|partition| (partition, SeekTarget::Query(query)));
    Box::pin(instance.seek(targets.collect())).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CommitRequest {
    offsets: Option<List<RequestOffset>>,
}

/// Commits offsets. The request names the last record that was processed, and Kafka stores the next
/// offset.
async fn commit(Target(target): Target, body: RequestBody) -> Result<Response, ProxyError> {
    let offsets = body
        .optional::<CommitRequest>()?
        .and_then(|request| request.offsets);
    let next = |List(offsets): List<RequestOffset>| -> Result<Committed, ProxyError> {
        offsets
            .into_iter()
            .map(|offset| offset.into_entry(1))
            .collect()
    };
    let offsets = offsets.map(next).transpose()?;
    Box::pin(target.lock().await?.commit(offsets)).await?;
    Ok(json_response(&json!([])))
}

/// Responds with the group's committed offsets for the listed partitions.
async fn committed(
    _exists: Target,
    key: InstanceKey,
    Extension(caller): Extension<Caller>,
    body: RequestBody,
) -> Result<Response, ProxyError> {
    let partitions = partitions(&body)?;
    let commits = caller.client().await?.commits(&key.group).await?;

    let offsets = partitions.iter().filter_map(|partition| {
        let commit = commits.get(partition)?;
        Some(json!({
            "topic": partition.topic,
            "partition": partition.partition,
            "offset": commit.offset,
            "metadata": commit.metadata.as_deref().unwrap_or_default(),
        }))
    });
    Ok(json_response(
        &json!({ "offsets": offsets.collect::<Value>() }),
    ))
}

/// The query parameters of a read, with their defaults and limits applied.
struct ReadParams {
    timeout: Duration,
    max_bytes: usize,
}

/// Parses a read's parameters. As in Confluent's proxy, a parameter below 1 counts as absent.
fn read_params(query: &str, configured: Option<Duration>) -> Result<ReadParams, ProxyError> {
    let positive = |name: &str| {
        let found = form_urlencoded::parse(query.as_bytes()).find(|(key, _)| key == name);
        match found.map(|(_, value)| value.parse::<i64>()).transpose() {
            Ok(value) => Ok(value.filter(|value| *value > 0).map(i64::unsigned_abs)),
            Err(_) => Err(ProxyError::Malformed(format!("{name} must be an integer"))),
        }
    };

    // The instance's configured timeout is both the default and the maximum.
    let requested = positive("timeout")?.map(Duration::from_millis);
    let timeout = match (requested, configured) {
        (Some(requested), Some(configured)) => requested.min(configured),
        (Some(timeout), None) | (None, Some(timeout)) => timeout,
        (None, None) => READ_TIMEOUT_DEFAULT,
    };
    let max_bytes = positive("max_bytes")?.and_then(|bytes| usize::try_from(bytes).ok());
    Ok(ReadParams {
        timeout: timeout.min(READ_TIMEOUT_MAX),
        max_bytes: max_bytes.unwrap_or(usize::MAX),
    })
}

/// Waits for records, and responds with a JSON array of them.
async fn read(
    State(state): State<SharedState>,
    Extension(caller): Extension<Caller>,
    Target(target): Target,
    RawQuery(query): RawQuery,
    headers: HeaderMap,
) -> Result<Response, ProxyError> {
    let started = Instant::now();
    let permit = state.reads.try_acquire(caller.principal());
    let permit = permit.ok_or_else(|| ApiError::limit("reads in progress"))?;

    let mut instance = target.lock().await?;
    let config = &instance.config;
    let format = config.format;
    if !format.is_accepted(&headers) {
        return Err(ProxyError::FormatMismatch(format));
    }

    let ReadParams { timeout, max_bytes } =
        read_params(&query.unwrap_or_default(), config.request_timeout)?;
    let limits = ReadLimits {
        deadline: started + timeout,
        min_bytes: config.min_bytes,
        max_bytes,
    };

    // Deleting the instance ends the read, which would otherwise keep the instance locked.
    let json = tokio::select! {
        json = Box::pin(instance.read(limits)) => json?,
        () = target.closed() => return Err(ProxyError::InstanceNotFound),
    };
    let body = with_permit(json.into_bytes(), permit);
    Ok(([(header::CONTENT_TYPE, format.media_type())], body).into_response())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_timeout_is_the_shortest_that_is_given() {
        let ms = Duration::from_millis;
        let timeout = |query, configured| read_params(query, configured).unwrap().timeout;
        assert_eq!(timeout("timeout=-1", None), READ_TIMEOUT_DEFAULT);
        assert_eq!(timeout("timeout=5000", None), ms(5000));
        assert_eq!(timeout("timeout=5000", Some(ms(70))), ms(70));
        assert_eq!(
            timeout("timeout=9223372036854775807", None),
            READ_TIMEOUT_MAX
        );
        assert!(read_params("max_bytes=many", None).is_err());
    }

    #[test]
    fn origin_has_the_scheme_and_host_of_the_request() {
        let mut headers = HeaderMap::from_iter([(header::HOST, "a:1".parse().unwrap())]);
        let uri = Uri::from_static("/");
        assert_eq!(origin(false, &uri, &headers).unwrap(), "http://a:1");
        assert_eq!(origin(true, &uri, &headers).unwrap(), "https://a:1");
        headers.insert("x-forwarded-proto", "https".parse().unwrap());
        assert_eq!(origin(false, &uri, &headers).unwrap(), "https://a:1");
    }
}
