//! Admitting live streams, and ending them at shutdown or when their credentials are revoked.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, Stream, StreamExt};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_client::OffsetQuery;
use tailwater_service::{Caller, GaugeGuard, Quota, QuotaPermit, ServiceContext};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::audit::Audit;
use super::check::{check_range, check_topic_name};
use super::error::ApiError;
use crate::{
    Event, FeedError, Feeds, Position, RETRY_PAUSE, Render, Start, Subscriber, Subscription,
};

const SUBSCRIBERS_MAX: usize = 10_000;
const USER_SUBSCRIBERS_MAX: usize = 8_000;
/// The time for which a request waits for the brokers before its response starts, after which errors are events.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the first starting point that is given, or else the topic's end. `timestamp` is in Unix milliseconds.
pub fn start_at(
    position: Option<Position>,
    timestamp: Option<i64>,
    is_earliest: bool,
) -> Result<Start, ApiError> {
    check_range("timestamp", timestamp, 0..=i64::MAX)?;
    Ok(match (position, timestamp) {
        (Some(position), _) => Start::Resume(position),
        (None, Some(time_ms)) => Start::Query(OffsetQuery::At(time_ms)),
        (None, None) if is_earliest => Start::Query(OffsetQuery::Earliest),
        (None, None) => Start::Query(OffsetQuery::HighWatermark),
    })
}

/// The feeds of an instance, and the limits that all streams share.
pub struct Streams {
    feeds: Arc<Feeds>,
    subscribers: Quota<String>,
    open: Gauge,
    is_stopping: watch::Sender<bool>,
}

impl Streams {
    /// Creates an empty set, and registers its metrics.
    pub fn new(context: &ServiceContext) -> Arc<Self> {
        let (open, shared, fallbacks): (Gauge, Gauge, Counter) = Default::default();
        context.register_metric("subscribers", "Open live streams", open.clone());
        context.register_metric(
            "shared_fetches",
            "Fetches that subscribers share",
            shared.clone(),
        );
        context.register_metric(
            "fallback_fetches",
            "Fetches for a single subscriber",
            fallbacks.clone(),
        );
        Arc::new(Self {
            feeds: Feeds::new(shared, fallbacks),
            subscribers: Quota::new(SUBSCRIBERS_MAX, USER_SUBSCRIBERS_MAX),
            open,
            is_stopping: watch::Sender::new(false),
        })
    }

    /// Counts a stream against the limits on subscribers.
    pub fn admit(
        self: &Arc<Self>,
        caller: Caller,
        topic: Arc<str>,
        renderer: Arc<dyn Render>,
        start: Start,
    ) -> Result<AdmittedStream, ApiError> {
        check_topic_name(&topic)?;
        let permit = self.subscribers.try_acquire(caller.principal());
        Ok(AdmittedStream {
            streams: Arc::clone(self),
            subscription: Subscription {
                feeds: Arc::clone(&self.feeds),
                caller,
                topic,
                renderer,
                start,
            },
            _permit: permit.ok_or_else(|| ApiError::limit("subscribers"))?,
            _gauge: GaugeGuard::new(&self.open),
        })
    }

    /// Ends all streams without an error, so that their clients resume elsewhere.
    pub fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Completes once [`Streams::stop`] has been called.
    pub async fn stopped(&self) {
        _ = self.is_stopping.subscribe().wait_for(|it| *it).await;
    }
}

/// An admitted request for a stream.
pub struct AdmittedStream {
    streams: Arc<Streams>,
    subscription: Subscription,
    _permit: QuotaPermit<String>,
    _gauge: GaugeGuard,
}

/// A stream's events in batches. The first has only the starting position. An error is its last item.
pub type Events = std::pin::Pin<Box<dyn Stream<Item = Result<Vec<Event>, ApiError>> + Send>>;

impl AdmittedStream {
    /// Starts the stream.
    ///
    /// # Errors
    /// Fails like [`Subscription::locate`] and [`Subscription::subscribe`].
    pub async fn open(self) -> Result<Events, ApiError> {
        let position = self.audit().access(self.subscription.locate().await)?;
        let subscriber = self.subscription.subscribe(position)?;
        Ok(self.into_events(Some(subscriber)))
    }

    /// Like [`AdmittedStream::open`], but the stream waits for unavailable brokers, and reports a recreated topic itself.
    pub async fn open_or_wait(self) -> Result<Events, ApiError> {
        let subscriber = match timeout(OPEN_TIMEOUT, self.subscription.locate()).await {
            Ok(Ok(position)) => Some(self.subscription.subscribe(position)?),
            Ok(Err(error @ FeedError::TopicRecreated(_))) => {
                return Ok(Box::pin(stream::iter([Err(error.into())])));
            }
            Ok(Err(error)) if !error.is_transient() => return self.audit().access(Err(error)),
            _ => None,
        };
        Ok(self.into_events(subscriber))
    }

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
        let caller = self.subscription.caller.clone();
        let mut is_stopping = self.streams.is_stopping.subscribe();
        // Completes with the stream's last item, if it has one. It is a task because it holds a lock of the login
        // while it verifies the credentials, and a stalled stream is not polled.
        let interrupted = JoinSet::from_iter([async move {
            tokio::select! {
                () = caller.revoked() => Some(ApiError::revoked()),
                _ = is_stopping.wait_for(|it| *it) => None,
            }
        }]);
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
                error = interrupted.join_next() => Err(error?.ok()??),
                next = next => this.audit().access(next),
            };
            Some(match next {
                Ok((subscriber, events)) => (
                    Ok(events),
                    Some((this, Some(subscriber), true, interrupted)),
                ),
                Err(error) => (Err(error), None),
            })
        });
        Box::pin(events.fuse())
    }
}
