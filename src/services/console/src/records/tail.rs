//! The console's *live tail*, which streams a topic's new records to the browser as Server-Sent
//! Events. Each event has the rendered records of one poll, so records are fetched only as fast as
//! the browser reads.
//!
//! A stream ends after [`STREAM_TIME_MAX`]. The browser then reconnects with the last event's ID.
//! That ID is a *cursor*, the next offset of each partition, so no record is missed and the session
//! is checked again.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use tailwater_client::{Consumer, Fetched, OffsetQuery, Tokio, TopicPartition};
use tailwater_service::QuotaPermit;
use tokio::sync::Semaphore;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use super::decoder::{Decoder, Formats};
use super::filter::Filter;
use super::{cursor_of, encode_cursor, render, selected_partitions};
use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::kafka;
use crate::location::Location;
use crate::session::Session;

const STREAM_TIME_MAX: Duration = Duration::from_secs(45);
const STREAM_TIME_MIN: Duration = Duration::from_secs(1);
/// The pause before each poll, and the longer one after a poll without records.
const POLL_PAUSE: Duration = Duration::from_millis(200);
const IDLE_PAUSE: Duration = Duration::from_millis(500);
/// Maximum records per event, and time to filter them. The others are skipped, and the event
/// reports their number.
const EVENT_RECORDS_MAX: usize = 50;
const FILTER_TIME_MAX: Duration = Duration::from_millis(200);

/// The state of one event stream.
struct Tail {
    consumer: Consumer<Tokio>,
    decoder: Decoder,
    filter: Filter,
    session: Arc<Session>,
    /// The time at which the stream ends.
    ends: Instant,
    pause: Duration,
    /// The limit, shared by all tails, on how many hold a poll's records in memory at once.
    polls: Arc<Semaphore>,
    _permit: QuotaPermit,
}

/// Opens a consumer as the session's user, and returns the stream of its events.
pub(crate) async fn start(
    console: &Console,
    session: &Arc<Session>,
    location: &Location,
) -> Result<Response> {
    console.check_shows_messages()?;
    let permit = console.tails.try_acquire(session.principal.clone());
    let permit = permit.ok_or(ConsoleError::Busy("live tails"))?;

    // Start each partition at the browser's cursor, or else at its end.
    let filter = Filter::of(location)?;
    let cursor = cursor_of(location)?.unwrap_or_default();
    let mut consumer = console.consumer(session).await?;
    let topic = kafka::topic(consumer.client(), location.required("topic")?).await?;
    let selected = selected_partitions(&topic, location)?;
    let ends = kafka::offsets(consumer.client(), &selected, OffsetQuery::Latest).await?;
    consumer.reset = Some(OffsetQuery::Latest);
    for (TopicPartition { topic, partition }, end) in ends {
        consumer.assign(
            &topic,
            partition,
            cursor.get(&partition).copied().unwrap_or(end),
        );
    }

    // The consumer keeps its token. End the stream well before that token expires, so that the
    // browser reconnects and the session renews it.
    let mut duration = STREAM_TIME_MAX;
    if let Some(grant) = &session.grant {
        duration = (grant.time_left() / 2).clamp(STREAM_TIME_MIN, STREAM_TIME_MAX);
    }

    let tail = Tail {
        consumer,
        decoder: Decoder::new(console, session, &topic.name, Formats::of(location)?)?,
        filter,
        session: Arc::clone(session),
        ends: Instant::now() + duration,
        pause: POLL_PAUSE,
        polls: Arc::clone(&console.tail_polls),
        _permit: permit,
    };
    let events = stream::unfold(Box::new(tail), |mut tail| async move {
        let event = Box::pin(tail.next_event()).await?;
        Some((Ok::<_, Infallible>(event), tail))
    });

    // Without this header, nginx holds events back until its buffer is full.
    Ok(([("x-accel-buffering", "no")], Sse::new(events)).into_response())
}

/// Reports an error as an event, because a script cannot read the body of a failed event stream.
pub(crate) fn rejection(error: &ConsoleError) -> Response {
    Sse::new(stream::iter([Ok::<_, Infallible>(problem(error))])).into_response()
}

fn problem(error: &ConsoleError) -> Event {
    let message = format!("{}: {error}", error.explain().title);
    Event::default()
        .event("problem")
        .data(serde_json::json!(message).to_string())
}

impl Tail {
    /// Polls once and returns the event for the result, or `None` when the stream should end.
    async fn next_event(&mut self) -> Option<Event> {
        if Instant::now() >= self.ends || self.session.has_ended() {
            return None;
        }
        sleep(self.pause).await;
        // The fetch does not wait for records, so that an idle tail does not hold the permit.
        let _permit = Arc::clone(&self.polls).acquire_owned().await.ok()?;
        let polled = self.consumer.poll(Duration::ZERO).await;
        self.consumer.release_buffers();

        Some(match polled {
            Ok(fetched) => {
                self.pause = if fetched.is_empty() {
                    IDLE_PAUSE
                } else {
                    POLL_PAUSE
                };
                block_in_place(|| self.event_of(&fetched))
            }
            Err(error) => {
                // End the stream after this event.
                self.ends = Instant::now();
                problem(&error.into())
            }
        })
    }

    /// Builds an event with the newest matching records, the number of records skipped, and the
    /// cursor.
    fn event_of(&mut self, fetched: &[Fetched]) -> Event {
        let mut records: Vec<_> = fetched
            .iter()
            .flat_map(|batch| batch.records.iter().map(move |record| (batch, record)))
            .collect();
        records.sort_by_key(|(_, record)| record.timestamp);

        // Take records from the newest end until a limit is reached. The rest are skipped.
        let deadline = Instant::now() + FILTER_TIME_MAX;
        let mut rows = Vec::new();
        while rows.len() < EVENT_RECORDS_MAX
            && Instant::now() < deadline
            && let Some((batch, record)) = records.pop()
        {
            let decoded = self.decoder.decode(record);
            if self.filter.matches(&decoded.record) {
                rows.push(render::row(&self.decoder, batch.partition, &decoded).into_string());
            }
        }

        let cursor = self
            .consumer
            .positions()
            .iter()
            .map(|(name, offset)| (name.partition, *offset));
        let data = serde_json::json!({"html": rows.concat(), "skipped": records.len()});
        Event::default()
            .id(encode_cursor(&cursor.collect()))
            .retry(POLL_PAUSE)
            .data(data.to_string())
    }
}
