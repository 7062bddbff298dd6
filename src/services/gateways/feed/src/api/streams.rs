//! The *live streams* of the HTTP, gRPC and GraphQL gateways: responses that follow a topic and
//! send its records as they arrive.
//!
//! [`Streams::admit`] counts a request against the limits, and [`AdmittedStream::open`] turns it
//! into a stream of events. The records come from a *feed*, a fetch that is shared with other
//! streams. A stream ends at an error, at shutdown, or when its credentials are revoked.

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

const SUBSCRIBERS_MAX: usize = 15_000;
/// The time for which a request waits for the brokers before its response starts. After that,
/// errors are items of the stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the first starting point that is given, or else the topic's end. `timestamp` is in Unix
/// milliseconds.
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
    subscribers: Quota,
    open: Gauge,
    is_stopping: watch::Sender<bool>,
}

impl Streams {
    /// Creates an empty set, and registers its metrics.
    pub fn new(context: &ServiceContext) -> Arc<Self> {
        let open = Gauge::default();
        let shared = Gauge::default();
        let fallbacks = Counter::default();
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
            subscribers: Quota::new(SUBSCRIBERS_MAX),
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
        _ = self
            .is_stopping
            .subscribe()
            .wait_for(|is_stopping| *is_stopping)
            .await;
    }
}

/// An admitted request for a stream.
pub struct AdmittedStream {
    streams: Arc<Streams>,
    subscription: Subscription,
    _permit: QuotaPermit,
    _gauge: GaugeGuard,
}

/// A stream's events in batches. The first has only the starting position. An error is its last
/// item.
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

    /// Like [`AdmittedStream::open`], but the stream waits for unavailable brokers, and reports a
    /// recreated topic itself.
    pub async fn open_or_wait(self) -> Result<Events, ApiError> {
        let subscriber = match timeout(OPEN_TIMEOUT, self.subscription.locate()).await {
            Ok(Ok(position)) => Some(self.subscription.subscribe(position)?),
            Ok(Err(error @ FeedError::TopicRecreated(_))) => {
                return Ok(Box::pin(stream::iter([Err(error.into())])));
            }
            Ok(Err(error)) if !error.is_transient() => return self.audit().access(Err(error)),
            // The brokers are unavailable, so the stream itself will keep trying.
            _ => None,
        };
        Ok(self.into_events(subscriber))
    }

    fn audit(&self) -> Audit<'_> {
        Audit::topic(&self.subscription.caller, "Read", &self.subscription.topic)
    }

    /// Subscribes as soon as the brokers are available.
    async fn subscribe_when_available(&self) -> Result<Subscriber, FeedError> {
        loop {
            sleep(RETRY_PAUSE).await;
            match self.subscription.locate().await {
                Err(error) if error.is_transient() => {}
                position => return self.subscription.subscribe(position?),
            }
        }
    }

    /// Returns the next events. The first call subscribes if necessary, and returns only the
    /// starting position.
    async fn next_events(&self, progress: &mut Progress) -> Result<Vec<Event>, FeedError> {
        let subscriber = match &mut progress.subscriber {
            Some(subscriber) => subscriber,
            none => none.insert(self.subscribe_when_available().await?),
        };
        if progress.has_begun {
            return subscriber.next(&self.subscription).await;
        }

        progress.has_begun = true;
        Ok(vec![Event {
            position: subscriber.position().to_string(),
            record: None,
        }])
    }

    fn into_events(self, subscriber: Option<Subscriber>) -> Events {
        // Watch for an interruption in a separate task. Verifying the credentials holds a lock that
        // all requests with these credentials need, and a stream whose client stalls is not polled,
        // so it could keep that lock.
        let caller = self.subscription.caller.clone();
        let mut is_stopping = self.streams.is_stopping.subscribe();
        let interrupted = JoinSet::from_iter([async move {
            tokio::select! {
                () = caller.revoked() => Some(ApiError::revoked()),
                _ = is_stopping.wait_for(|is_stopping| *is_stopping) => None,
            }
        }]);

        // The stream's state is `Some(running)`. After an error it becomes `None`, which ends the
        // stream and releases its permit.
        let progress = Progress {
            subscriber,
            has_begun: false,
        };
        let running = RunningStream {
            admitted: self,
            progress,
            interrupted,
        };
        let events = stream::unfold(Some(running), |running| async move {
            let mut running = running?;
            let item = running.next().await?;
            let remaining = item.is_ok().then_some(running);
            Some((item, remaining))
        });
        Box::pin(events.fuse())
    }
}

/// The state of a stream between its items.
struct Progress {
    /// `None` until the brokers have been available.
    subscriber: Option<Subscriber>,
    /// Whether the starting position has been sent.
    has_begun: bool,
}

/// A stream that has been opened.
struct RunningStream {
    admitted: AdmittedStream,
    progress: Progress,
    /// The task that ends at shutdown, or with an error when the credentials are revoked.
    interrupted: JoinSet<Option<ApiError>>,
}

impl RunningStream {
    /// Returns the next item, or `None` at shutdown.
    async fn next(&mut self) -> Option<Result<Vec<Event>, ApiError>> {
        tokio::select! {
            biased;
            joined = self.interrupted.join_next() => match joined {
                Some(Ok(Some(error))) => Some(Err(error)),
                _ => None,
            },
            events = self.admitted.next_events(&mut self.progress) => Some(self.admitted.audit().access(events)),
        }
    }
}
