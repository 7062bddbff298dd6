//! What the protocol gateways (HTTP, gRPC, MQTT, AMQP and others) share: writing records
//! ([`send_records`]), following a topic, and consuming a share group ([`QueueMember`]).
//!
//! A topic is fetched once for all subscribers with the same credentials. Each [`Subscriber`] is
//! only a position, and reads when its connection can take more. The gateway must limit its
//! subscribers, and end them when their credentials are revoked.
//!
//! - A *feed* is one such shared fetch. It converts the records to the gateway's format
//!   ([`Render`]).
//! - A *login* is the credentials that a feed's subscribers share.
//! - The *ring* is a feed's bounded buffer of the newest records, which the subscribers read.
//! - A *fallback fetch* is one that a subscriber makes for itself while it is behind the ring.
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
mod queue_releases;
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
pub use raw::{PartitionRecord, RawFormat};
pub use render::{Page, Render};
pub use routes::{RouteError, Routes, covers, is_valid_filter, is_valid_name, matches, overlaps};
pub use send::{Outcome, Outgoing, send_records};
pub use subscriber::{BATCH_BYTES, Event, Subscriber};
pub use subscription::{Start, Subscription};
pub use topic::{create_topic, create_topic_as, delete_topic, describe, ensure_topic};

/// The pause after a transient error.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);
