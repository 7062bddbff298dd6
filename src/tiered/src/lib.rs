//! The format in which tiered storage (KIP-405) keeps partitions in an object store. This crate
//! writes, reads and verifies the segments, the lists of segments, and the topics' keys.
//!
//! - The *bucket* is the object store.
//! - A *manifest* is a small, numbered object that lists a partition's segments.
//! - A *page* is an object through which a manifest lists its older segments.
//! - A *journal* is a series of objects that a shard's partitions share.
//! - A *diskless* partition acknowledges records once they are in a journal.
//!
//! Each shard has one [`Bucket`]. A partition's latest [`Manifest`] lists its [`RemoteSegment`]s. A
//! [`ManifestWriter`] fences earlier writers, uploads segments and commits new manifests. This
//! crate does not know about roles, topic configurations or metadata.
//! docs/internals/bucket.md describes the objects.
//!
//! | Modules | Purpose |
//! |---|---|
//! | `names`, `envelope`, `manifest`, `index` | Object names and formats |
//! | `client`, `latency`, `keys`, `bucket` | Requests with hedges and retries, topic keys, and loading and storing single objects |
//! | `writer`, `upload`, `sweep` | A leader's writes |
//! | `journal` | The newest batches of diskless partitions |
//! | `read` | Cached reads for fetches and ListOffsets |
//! | `segments` | Searching and iterating the segments that a manifest lists |
//! | `segment_reader`, `verify` | Uncached reads of whole segments, for restore and verification |
//!
//! `remote` in `tailwater-partition` decides what to upload and delete, and `remote` and `restore`
//! in `tailwater-broker` run the tasks. `tailwater-cloud` talks to the providers.
//!
//! ```
//! # use std::sync::Arc;
//! # use tailwater_shards::sim::{SimObjectStore, Simulation};
//! # use tailwater_storage::TopicPartition;
//! # use tailwater_tiered::{Bucket, ManifestKind, ManifestWriter, RemoteConfig, RemoteError};
//! # use uuid::Uuid;
//! # Simulation::new(1).run(async {
//! let config = RemoteConfig::new(Arc::new(SimObjectStore::new()), "sim://bucket");
//! let bucket = Bucket::new(config, Uuid::from_u128(1));
//! let tp = TopicPartition::new(Uuid::from_u128(2), 0);
//! let latest = bucket.load_manifest(tp).await?;
//! let writer = ManifestWriter::fence(&bucket, tp, latest, 0, ManifestKind::Tiered).await?;
//! assert_eq!(writer.manifest().number, 1);
//! # Ok::<(), RemoteError>(())
//! # }).unwrap();
//! ```
//!
//! # Restoring from the bucket
//!
//! The bucket alone describes each partition, so a restore needs no local state. For a partition
//! whose latest manifest is number 7:
//!
//! ```text
//!   offset   100              900          1000           1040
//!            | pages          | segments   | journals     |
//!            ^ log start                   ^ end offset   ^ last committed record (diskless only)
//! ```
//!
//! 1. [`Bucket::load_manifest`] lists the manifests and loads number 7.
//! 2. [`ManifestWriter::fence`] writes number 8, after which the old leader can no longer commit a
//!    manifest.
//! 3. Offsets 100 to 999 can stay in the bucket. To copy them, [`Bucket::segments`] finds each
//!    segment and a [`SegmentReader`] downloads it.
//! 4. For a diskless partition, a [`JournalReader`] fences the old leader's journal and reads
//!    offsets 1000 to 1039.
//!
//! # Invariants
//!
//! - Every object that a partition's latest manifest references exists.
//! - Only key rotation changes an existing object of a topic.
//! - No safety rule depends on a clock.

mod bucket;
mod client;
mod config;
mod envelope;
mod error;
mod index;
mod journal;
mod keys;
mod latency;
mod manifest;
mod names;
mod read;
mod segment_reader;
mod segments;
mod sweep;
mod upload;
mod verify;
mod writer;

pub use bucket::Bucket;
pub use config::RemoteConfig;
pub use envelope::CHUNK_BYTES;
pub use error::RemoteError;
pub use index::{IndexEntry, SegmentIndex};
pub use journal::{
    Journal, JournalAccess, JournalCache, JournalReader, JournalRef, JournalStream, JournalWindow,
};
pub use manifest::{Manifest, ManifestKind, PageRef, RemoteSegment};
pub use names::ObjectId;
pub use read::{ReadLimits, RemoteLog, RemoteLogOwner, RemoteLogState, RemoteRead, RemoteReader};
pub use segment_reader::SegmentReader;
pub use segments::SegmentCursor;
pub use upload::SegmentUpload;
pub use verify::BucketReport;
pub use writer::{ManifestEdit, ManifestWriter};
