//! Reads committed records from topics and decodes their values, for SQL queries and for *jobs*,
//! the long-running sinks, processors and indexes that follow a topic.
//!
//! A [`TopicReader`] returns every committed record of the assigned ranges or fails: it never skips
//! deleted records, and never mixes two topics that had the same name. A reader that stores its
//! position and continues later also has an [`InputCursor`], which decides what to do when the log
//! has lost or replaced records.
//!
//! ```no_run
//! use tailwater_source::{SourceError, TopicReader, TopicSnapshot};
//!
//! # async fn run(mut client: tailwater_client::Client<tailwater_client::Tokio>) -> Result<(), SourceError> {
//! let topic = TopicSnapshot::load(&mut client, "orders").await?;
//! let mut reader = TopicReader::new(client, &topic);
//! reader.assign(0, topic.partitions[&0].clone());
//! while let Some(chunk) = reader.next().await? {
//!     println!("{} records", chunk.records.len());
//! }
//! # Ok(()) }
//! ```

mod continuity;
mod cursor;
mod decoder;
mod error;
mod markers;
mod reader;
mod schema_ids;
mod search;
mod snapshot;

pub use continuity::{Fingerprint, Fingerprints, MissingRecord, is_uncompacted};
pub use cursor::{AcceptedLoss, InputCursor, Loss, LossPolicy, Verdict};
pub use decoder::{DecodedValue, ValueDecoder, caller_registry};
pub use error::SourceError;
pub use markers::{is_marker, marker_of, skipped_marker_warning, template_of};
pub use reader::{RecordChunk, TopicReader, detach};
pub use schema_ids::{SchemaTranslator, registered_schema_id};
pub use search::{ScoredRecord, TopicSearch};
pub use snapshot::{Offsets, TopicSnapshot};
pub use tailwater_client::Record;
pub use tailwater_schema::RegistryClient;
