//! Live streams.
//!
//! A [`Feed`] fetches a topic for one login into a bounded ring. Each [`Subscriber`] is only a position: it reads the
//! ring when its connection can take more, and makes fallback fetches while it is behind the ring. `sse` and
//! `websocket` frame the events.

mod feed;
mod position;
mod ring;
pub(crate) mod sse;
mod subscriber;
pub(crate) mod websocket;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::http::HeaderMap;
use futures_util::stream::{self, Stream, StreamExt};
use serde::Deserialize;
use tailwater_client::{OffsetQuery, Topic};
use tailwater_security::Operation;
use tailwater_service::{Caller, Quota, QuotaPermit, lock};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use utoipa::{IntoParams, ToSchema};

use self::feed::{Feed, FeedKey};
use self::position::{PARTITIONS_MAX, Position};
use self::subscriber::{Event, Subscriber};
use crate::error::{ApiError, DENIED, REJECTED, TOPIC_RECREATED, UNAUTHENTICATED};
use crate::limits::Budget;
use crate::metadata::describe;
use crate::metrics::{GaugeGuard, Metrics};
use crate::render::{Renderer, RequestedEncoding};
use crate::request::{Audit, check_range};
use crate::state::HttpState;

const SUBSCRIBERS_MAX: usize = 10_000;
const USER_SUBSCRIBERS_MAX: usize = 8_000;
const FEEDS_MAX: usize = 256;
const USER_FEEDS_MAX: usize = 64;
const FALLBACKS_MAX: usize = 64;
const RING_BYTES_MAX: usize = 4 << 20;
/// The memory for the chunks of feeds, and again for those of fallback fetches. Fetches wait while it is used up. Rings
/// take at most a quarter, and the rest is for evicted chunks that are still being sent.
const CHUNKS_BYTES_MAX: usize = 256 << 20;
const WEBSOCKET_BYTES_MAX: usize = 512 << 20;
/// The time for which a request waits for the brokers before its response starts, after which errors are events.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);

/// The feeds of an instance, and the limits that all streams share.
pub(crate) struct Streams {
    feeds: Mutex<BTreeMap<FeedKey, Arc<Feed>>>,
    feed_quota: Quota<String>,
    subscribers: Quota<String>,
    fallbacks: Budget,
    shared_memory: Budget,
    fallback_memory: Budget,
    websocket_memory: Quota<String>,
    is_stopping: watch::Sender<bool>,
    metrics: Metrics,
}

impl Streams {
    pub(crate) fn new(metrics: Metrics) -> Self {
        Self {
            feeds: Mutex::default(),
            feed_quota: Quota::new(FEEDS_MAX, USER_FEEDS_MAX),
            subscribers: Quota::new(SUBSCRIBERS_MAX, USER_SUBSCRIBERS_MAX),
            fallbacks: Budget::new(FALLBACKS_MAX),
            shared_memory: Budget::new(CHUNKS_BYTES_MAX),
            fallback_memory: Budget::new(CHUNKS_BYTES_MAX),
            websocket_memory: Quota::new(WEBSOCKET_BYTES_MAX, WEBSOCKET_BYTES_MAX / 2),
            is_stopping: watch::Sender::new(false),
            metrics,
        }
    }

    /// Ends all streams without an error, so that their clients resume elsewhere.
    pub(crate) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    fn ring_bytes_max(&self) -> usize {
        RING_BYTES_MAX.min(CHUNKS_BYTES_MAX / 4 / lock(&self.feeds).len().max(1))
    }

    fn remove(&self, key: &FeedKey) {
        lock(&self.feeds).remove(key);
    }

    /// Removes a feed without subscribers. They join under the same lock, so none is left with a removed feed.
    fn remove_if_unused(&self, feed: &Feed) -> bool {
        let mut feeds = lock(&self.feeds);
        feed.changes.receiver_count() == 0 && feeds.remove(&feed.key).is_some()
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

enum Start {
    Resume(Position),
    Query(OffsetQuery),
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

/// Checks that a topic is the one with this ID, and can be streamed.
fn check_topic(topic: &Topic, id: u128) -> Result<(), ApiError> {
    let name = &topic.name;
    if topic.id.as_u128() != id {
        let message = format!("the position is from another topic, or {name} has been recreated");
        return Err(ApiError::new(TOPIC_RECREATED, message));
    }
    if topic.partitions.len() > PARTITIONS_MAX {
        let message = format!("topic {name} has more than {PARTITIONS_MAX} partitions");
        return Err(ApiError::new(REJECTED, message));
    }
    Ok(())
}

/// An admitted request for a stream.
struct Subscription {
    streams: Arc<Streams>,
    caller: Caller,
    topic: Arc<str>,
    renderer: Renderer,
    start: Start,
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
    let permit = state
        .streams
        .subscribers
        .try_acquire(caller.name().to_owned());
    let subscription = Subscription {
        streams: Arc::clone(&state.streams),
        renderer: Renderer {
            registry: state.registry(&caller),
            keys: params.key_encoding.unwrap_or_default(),
            values: params.value_encoding.unwrap_or_default(),
        },
        caller,
        topic,
        start: params.start(headers)?,
        _permit: permit.ok_or_else(|| ApiError::limit("subscribers"))?,
        _gauge: GaugeGuard::new(&state.metrics.subscribers),
    };
    let subscriber = match timeout(OPEN_TIMEOUT, Box::pin(subscription.locate())).await {
        Ok(Ok(position)) => Some(subscription.subscribe(position)?),
        Ok(Err(error)) if error.error_code == TOPIC_RECREATED => {
            return Ok(Box::pin(stream::iter([Err(error)])));
        }
        Ok(Err(error)) if !error.is_transient() => return subscription.audit().access(Err(error)),
        _ => None,
    };
    Ok(subscription.into_events(subscriber))
}

impl Subscription {
    fn audit(&self) -> Audit<'_> {
        Audit::topic(&self.caller, "Read", &self.topic)
    }

    /// Checks the caller's access, and resolves the starting position.
    async fn locate(&self) -> Result<Position, ApiError> {
        let name = &self.topic;
        let operations = self.caller.topic_operations(&[name]).await?;
        if !operations.concat().contains(&Operation::Read) {
            let message = format!("reading topic {name} requires the Read permission");
            return Err(ApiError::new(DENIED, message));
        }
        let mut client = self.caller.client().await?;
        let topic = describe(&mut client, name).await?;
        let at = match &self.start {
            Start::Resume(position) => {
                return check_topic(&topic, position.topic_id).map(|()| position.clone());
            }
            Start::Query(at) => *at,
        };
        let topic_id = topic.id.as_u128();
        check_topic(&topic, topic_id)?;
        let query = |at| {
            let partitions = topic.partitions.iter();
            Vec::from_iter(partitions.map(|it| (Arc::clone(name), it.index, at)))
        };
        // The end comes first: if no record is at or after the time, one that is written meanwhile must not be skipped.
        let mut offsets = client.offsets_or_end(&query(OffsetQuery::Latest)).await?;
        if at != OffsetQuery::Latest {
            let found = client.offsets(&query(at)).await?;
            for (offset, found) in offsets.iter_mut().zip(found) {
                *offset = found.unwrap_or(*offset);
            }
        }
        Ok(Position { topic_id, offsets })
    }

    fn subscribe(&self, position: Position) -> Result<Subscriber, ApiError> {
        Subscriber::new(self, position, matches!(self.start, Start::Query(_)))
    }

    fn join_feed(
        &self,
        topic_id: u128,
    ) -> Result<(Arc<Feed>, watch::Receiver<Option<ApiError>>), ApiError> {
        let key = FeedKey {
            login: self.caller.login_id(),
            topic: Arc::clone(&self.topic),
            topic_id,
            encodings: (self.renderer.keys, self.renderer.values),
        };
        let mut feeds = lock(&self.streams.feeds);
        if let Some(feed) = feeds.get(&key) {
            return Ok((Arc::clone(feed), feed.changes.subscribe()));
        }
        let permit = self
            .streams
            .feed_quota
            .try_acquire(self.caller.name().to_owned());
        let permit = permit.ok_or_else(|| ApiError::limit("streamed topics"))?;
        let gauge = GaugeGuard::new(&self.streams.metrics.shared_fetches);
        let (streams, caller) = (Arc::clone(&self.streams), self.caller.clone());
        let feed = Arc::new(Feed::new(
            key.clone(),
            streams,
            caller,
            self.renderer.clone(),
        ));
        let changes = feed.changes.subscribe();
        feeds.insert(key, Arc::clone(&feed));
        let running = Arc::clone(&feed).run();
        tokio::spawn(async move {
            running.await;
            drop((permit, gauge));
        });
        Ok((feed, changes))
    }

    /// Returns the subscriber, after waiting for the brokers if there is none yet, and its first event.
    async fn begin(&self, subscriber: Option<Subscriber>) -> Result<(Subscriber, Event), ApiError> {
        let subscriber = match subscriber {
            Some(subscriber) => subscriber,
            None => loop {
                sleep(RETRY_PAUSE).await;
                match Box::pin(self.locate()).await {
                    Err(error) if error.is_transient() => {}
                    position => break self.subscribe(position?)?,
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
        let (caller, mut is_stopping) = (self.caller.clone(), self.streams.is_stopping.subscribe());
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
                    Some(mut it) if has_begun => it.next(&this).await.map(|events| (it, events)),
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
