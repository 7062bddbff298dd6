//! Live streams.
//!
//! `tailwater_feed` provides the events. This module admits and ends streams, and `sse` and `websocket` frame the events.

pub(crate) mod sse;
pub(crate) mod websocket;

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::stream::{self, Stream, StreamExt};
use serde::Deserialize;
use tailwater_client::OffsetQuery;
use tailwater_feed::{Event, FeedError, Feeds, RETRY_PAUSE, Start, Subscriber, Subscription};
use tailwater_service::{Caller, GaugeGuard, Quota, QuotaPermit};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use utoipa::{IntoParams, ToSchema};

use crate::error::{ApiError, UNAUTHENTICATED};
use crate::metrics::Metrics;
use crate::render::{Renderer, RequestedEncoding};
use crate::request::{Audit, check_range};
use crate::state::HttpState;

const SUBSCRIBERS_MAX: usize = 10_000;
const USER_SUBSCRIBERS_MAX: usize = 8_000;
const WEBSOCKET_BYTES_MAX: usize = 512 << 20;
/// The time for which a request waits for the brokers before its response starts, after which errors are events.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The feeds of an instance, and the limits that all streams share.
pub(crate) struct Streams {
    feeds: Arc<Feeds>,
    subscribers: Quota<String>,
    websocket_memory: Quota<String>,
    is_stopping: watch::Sender<bool>,
    metrics: Metrics,
}

impl Streams {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self {
            feeds: Feeds::new(
                metrics.shared_fetches.clone(),
                metrics.fallback_fetches.clone(),
            ),
            subscribers: Quota::new(SUBSCRIBERS_MAX, USER_SUBSCRIBERS_MAX),
            websocket_memory: Quota::new(WEBSOCKET_BYTES_MAX, WEBSOCKET_BYTES_MAX / 2),
            is_stopping: watch::Sender::new(false),
            metrics,
        }
    }

    /// Ends all streams without an error, so that their clients resume elsewhere.
    pub(crate) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }
}

/// The starting point of a stream without a position or a timestamp.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
enum Edge {
    Earliest,
    Latest,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct StreamParams {
    /// Resumes at a position that a stream of this topic has sent.
    #[param(pattern = "^[0-9a-fA-F]{32}(\\.[0-9]{1,19}){1,1024}$")]
    position: Option<String>,
    /// Starts at this time, in Unix milliseconds, unless there is a position.
    #[param(minimum = 0)]
    timestamp: Option<i64>,
    /// The default is `latest`.
    #[param(inline)]
    from: Option<Edge>,
    #[param(inline)]
    key_encoding: Option<RequestedEncoding>,
    #[param(inline)]
    value_encoding: Option<RequestedEncoding>,
}

impl StreamParams {
    fn start(&self, headers: &HeaderMap) -> Result<Start, ApiError> {
        check_range("timestamp", self.timestamp, 0..=i64::MAX)?;
        let mut position = self.position.as_deref().map(str::parse).transpose()?;
        // `EventSource` reconnects with its original URL, so the header takes precedence.
        if let Some(id) = headers.get("last-event-id").filter(|id| !id.is_empty()) {
            position = Some(String::from_utf8_lossy(id.as_bytes()).parse()?);
        }
        Ok(match (position, self.timestamp, self.from) {
            (Some(position), _, _) => Start::Resume(position),
            (None, Some(time_ms), _) => Start::Query(OffsetQuery::At(time_ms)),
            (None, None, Some(Edge::Earliest)) => Start::Query(OffsetQuery::Earliest),
            (None, None, _) => Start::Query(OffsetQuery::Latest),
        })
    }
}

/// An admitted request for a stream.
struct AdmittedStream {
    streams: Arc<Streams>,
    subscription: Subscription,
    _permit: QuotaPermit<String>,
    _gauge: GaugeGuard,
}

/// A stream's events in batches. An error is its last item.
type Events = std::pin::Pin<Box<dyn Stream<Item = Result<Vec<Event>, ApiError>> + Send>>;

/// Opens a stream.
///
/// # Errors
/// Fails only if the request is at fault or the instance is full, because `EventSource` never retries an error status.
async fn open(
    state: &HttpState,
    caller: Caller,
    topic: Arc<str>,
    params: &StreamParams,
    headers: &HeaderMap,
) -> Result<Events, ApiError> {
    let permit = state.streams.subscribers.try_acquire(caller.principal());
    let subscription = Subscription {
        feeds: Arc::clone(&state.streams.feeds),
        renderer: Arc::new(Renderer {
            principal: caller.principal(),
            registry: state.registry(&caller),
            keys: params.key_encoding.unwrap_or_default(),
            values: params.value_encoding.unwrap_or_default(),
        }),
        caller,
        topic,
        start: params.start(headers)?,
    };
    let admitted = AdmittedStream {
        streams: Arc::clone(&state.streams),
        subscription,
        _permit: permit.ok_or_else(|| ApiError::limit("subscribers"))?,
        _gauge: GaugeGuard::new(&state.metrics.subscribers),
    };
    let subscriber = match timeout(OPEN_TIMEOUT, admitted.subscription.locate()).await {
        Ok(Ok(position)) => Some(admitted.subscription.subscribe(position)?),
        Ok(Err(error @ FeedError::TopicRecreated(_))) => {
            return Ok(Box::pin(stream::iter([Err(error.into())])));
        }
        Ok(Err(error)) if !error.is_transient() => return admitted.audit().access(Err(error)),
        _ => None,
    };
    Ok(admitted.into_events(subscriber))
}

impl AdmittedStream {
    fn audit(&self) -> Audit<'_> {
        Audit::topic(&self.subscription.caller, "Read", &self.subscription.topic)
    }

    /// Returns the subscriber, after waiting for the brokers if there is none yet, and its first event.
    async fn begin(
        &self,
        subscriber: Option<Subscriber>,
    ) -> Result<(Subscriber, Event), FeedError> {
        let subscriber = match subscriber {
            Some(subscriber) => subscriber,
            None => loop {
                sleep(RETRY_PAUSE).await;
                match self.subscription.locate().await {
                    Err(error) if error.is_transient() => {}
                    position => break self.subscription.subscribe(position?)?,
                }
            },
        };
        let event = Event {
            position: subscriber.position().to_string(),
            record: None,
        };
        Ok((subscriber, event))
    }

    fn into_events(self, subscriber: Option<Subscriber>) -> Events {
        let (caller, mut is_stopping) = (
            self.subscription.caller.clone(),
            self.streams.is_stopping.subscribe(),
        );
        // Completes with the stream's last item, if it has one.
        let interrupted = Box::pin(async move {
            tokio::select! {
                () = caller.revoked() => Some(ApiError::new(UNAUTHENTICATED, "the credentials are no longer valid")),
                _ = is_stopping.wait_for(|it| *it) => None,
            }
        });
        let state = Some((self, subscriber, false, interrupted));
        let events = stream::unfold(state, |state| async move {
            let (this, subscriber, has_begun, mut interrupted) = state?;
            let next = async {
                match subscriber {
                    Some(mut it) if has_begun => {
                        it.next(&this.subscription).await.map(|events| (it, events))
                    }
                    it => this.begin(it).await.map(|(it, event)| (it, vec![event])),
                }
            };
            let next = tokio::select! {
                biased;
                error = &mut interrupted => Err(error?),
                next = next => this.audit().access(next),
            };
            Some(match next {
                Ok((subscriber, events)) => {
                    let records = events.iter().filter(|it| it.record.is_some()).count();
                    this.streams.metrics.streamed_records.inc_by(records as u64);
                    (
                        Ok(events),
                        Some((this, Some(subscriber), true, interrupted)),
                    )
                }
                Err(error) => (Err(error), None),
            })
        });
        Box::pin(events.fuse())
    }
}
