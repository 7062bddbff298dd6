//! What `XREAD` and `XREADGROUP` share: their arguments, and waiting for entries.
//!
//! [`Reader::read`] reads each stream once. If that finds nothing and the client wants to wait,
//! [`Reader::block`] waits for a stream to grow and reads again. Blocked clients wait on the
//! topic's *feed*, a fetch that all clients with the same credentials share. The feed serves only
//! to wake them, so they hold no connection to a broker.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use tailwater_client::OffsetQuery;
use tailwater_feed::{FeedError, RETRY_PAUSE};
use tailwater_service::GaugeGuard;
use tokio::time::{Instant, sleep, timeout};

use crate::error::Result;
use crate::gateway::User;
use crate::group::GroupReader;
use crate::resp::Reply;
use crate::stream::{StreamName, StreamReader};

/// The arguments of `XREAD` or `XREADGROUP`, and its progress.
pub(crate) struct Reader {
    pub(crate) sources: Sources,
    /// The most entries of each stream.
    pub(crate) count: usize,
    pub(crate) block: Option<Duration>,
}

/// The streams of a read, of which there is at least one.
pub(crate) enum Sources {
    Streams(Vec<StreamReader>),
    Groups(Vec<GroupReader>),
}

impl Reader {
    /// Returns the reply if any stream has one.
    pub(crate) async fn read(&mut self, user: &Arc<User>) -> Result<Option<Reply>> {
        let found = match &mut self.sources {
            Sources::Streams(readers) => {
                Box::pin(StreamReader::read_all(readers, user, self.count)).await?
            }
            Sources::Groups(readers) => {
                Box::pin(GroupReader::read_all(readers, user, self.count)).await?
            }
        };
        Ok((!found.is_empty()).then_some(Reply::Pairs(found)))
    }

    /// Waits up to `time` for entries, after [`Self::read`] has found none. Reads once more when
    /// the time is over, so that an unavailable stream gives an error instead of seeming empty.
    pub(crate) async fn block(mut self, user: Arc<User>, time: Duration) -> Result<Reply> {
        let _blocked = GaugeGuard::new(&user.gateway.metrics.blocked_clients);
        let began = Instant::now();
        while let Some(remaining) = time.checked_sub(began.elapsed()) {
            // Keep a group's turn during the read, so that the next waiter sees its effect.
            let _turn = match &self.sources {
                Sources::Streams(readers) => {
                    let waits = readers.iter().map(|reader| Box::pin(reader.wait(&user)));
                    _ = timeout(remaining, select_all(Vec::from_iter(waits))).await;
                    None
                }
                Sources::Groups(readers) => {
                    let waits = readers.iter().map(|reader| Box::pin(reader.wait(&user)));
                    let woken = timeout(remaining, select_all(Vec::from_iter(waits))).await;
                    woken.ok().and_then(|(turn, ..)| turn)
                }
            };

            if let Some(reply) = self.read(&user).await? {
                return Ok(reply);
            }
        }
        Ok(Reply::NullArray)
    }
}

/// Waits until a stream ends beyond `offset`. If there is no feed to wait on, this only pauses, and
/// the next read reports any error.
pub(crate) async fn wait_for_growth(user: &User, stream: &StreamName, offset: i64) {
    if follow(user, stream, offset).await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
}

async fn follow(user: &User, stream: &StreamName, offset: i64) -> Result<(), FeedError> {
    let subscription = user.subscription(&stream.topic, OffsetQuery::Latest);
    let mut subscriber = subscription.subscribe(subscription.locate().await?)?;
    let partition = stream.partition() as usize;

    // Also keep waiting while the feed does not have the partition.
    let has_nothing_new = |feed_offsets: &[i64]| {
        let feed_offset = feed_offsets.get(partition);
        feed_offset.is_none_or(|&feed_offset| feed_offset <= offset)
    };
    while has_nothing_new(subscriber.position().offsets()) {
        subscriber.next(&subscription).await?;
    }
    Ok(())
}
