//! What the protocol gateways (HTTP, gRPC, MQTT, AMQP and others) share: writing records
//! ([`send_records`]), following a topic, and consuming a share group ([`QueueMember`]).
//!
//! A *feed* fetches a topic once for all subscribers with the same credentials (a *login*). It
//! converts the records to the gateway's format ([`Render`]), and keeps the newest in a bounded
//! buffer, its *ring*. Each [`Subscriber`] is only a position: it reads the ring when its
//! connection can take more, and makes *fallback fetches* of its own while it is behind the ring.
//! The gateway must limit its subscribers, and end them when their credentials are revoked.
//!
//! ```no_run
//! # async fn follow(subscription: tailwater_feed::Subscription) -> Result<(), tailwater_feed::FeedError> {
//! let mut subscriber = subscription.subscribe(subscription.locate().await?)?;
//! loop {
//!     for event in subscriber.next(&subscription).await? {
//!         println!("{:?}, resume at {}", event.record, event.position);
//!     }
//! }
//! # }
//! ```

pub mod api;
mod compacted;
mod decoding;
mod error;
mod feed;
mod feeds;
mod position;
mod queue;
mod queue_gaps;
mod raw;
mod render;
mod ring;
mod routes;
mod send;
mod subscriber;
mod subscription;
mod topic;

use std::time::Duration;

pub use compacted::find_compacted;
pub use decoding::{decode_queue, log_undecodable, resume_message};
pub use error::FeedError;
pub use feeds::Feeds;
pub use position::Position;
pub use queue::{QueueMember, QueueMetrics};
pub use queue_gaps::{GapDetector, GapNotice};
pub use raw::RawFormat;
pub use render::{Page, Render};
pub use routes::{Routes, is_valid_filter, is_valid_name, matches};
pub use send::{Outcome, Outgoing, send_records};
pub use subscriber::{BATCH_BYTES, Event, Subscriber};
pub use subscription::{Start, Subscription};
pub use topic::{create_topic, describe, ensure_topic};

/// The pause after a transient error.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);
