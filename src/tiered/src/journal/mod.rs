//! Stores the newest batches of partitions that acknowledge a batch only once it is in object
//! storage. To save requests, the batches of many partitions are uploaded together in one object.
//! This module also lets a new leader find all of those batches while the old leader may still be
//! writing.
//!
//! Terms (the design is in docs/internals/bucket.md):
//!
//! - The *bucket* is the object store.
//! - A *diskless* partition acknowledges a batch once it is in the bucket.
//! - A *shard* is one of the broker's per-core threads.
//! - A *journal* ([`Journal`]) is the series of numbered objects to which one shard uploads the
//!   batches of all its diskless partitions.
//! - A *section* is one partition's part of a journal object. An object has one for every partition
//!   with new batches.
//! - A *session* is a number that identifies a partition's leader, and grows with each new leader.
//!   Each section is labelled with its leader's session.
//! - A *manifest* is the object that lists a partition's segments.
//! - An *entry* ([`JournalRef`]) in the manifest names a journal and a session. After the segments,
//!   the manifest has one entry for each leader whose sections continue them.
//! - A *fence* is a small object with which a new leader tells the journal's writer that a session
//!   has ended.
//!
//! # Taking over
//!
//! A new leader, or a restore, must find every batch that the old leader has committed or will
//! commit. Each side writes first and reads second, so at least one of them sees the other's write:
//!
//! ```text
//!   old leader                          new leader
//!   1. puts object 7                    a. stores a fence
//!   2. looks for new fences             b. lists the journal's objects
//!   3. commits object 7 if unfenced     c. reads them, and closes the entry in the manifest
//! ```
//!
//! If step 2 finds no fence, step 1 was complete before step a, so the listing includes object 7.
//! Otherwise object 7 is never acknowledged, and it does not matter whether the new leader reads
//! it.
//!
//! # Invariants
//!
//! - A section is written only after a committed manifest names its journal and session.
//! - A section is committed only if it and all earlier sections are stored, and a get that began
//!   after each of those puts found no fence for its session.
//! - A new leader stores its fence before it lists the journal.
//! - An object is deleted only if no latest manifest needs one of its sections. A fence is never
//!   deleted.
//!
//! # Alternatives
//!
//! A fence names partitions, because one fence for the whole journal would make a live writer
//! recover all its other partitions. A planned move is thus an ordinary takeover.
//!
//! A diskless partition keeps a leader, so idempotence, transactions and reads keep their code. A
//! leaderless design (KIP-1150) would need all three again in a coordinator.

mod fence;
mod object;
mod reader;
mod sweep;
mod writer;

use std::time::Duration;

use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards::{random_u64, sleep};
use uuid::Uuid;

pub use self::reader::{JournalAccess, JournalCache, JournalReader, JournalWindow};
pub use self::writer::{Journal, JournalStream};
use crate::error::FormatError;
use crate::{Bucket, RemoteError};

/// The most times that a request is made before its failure is returned.
const ATTEMPTS_MAX: u32 = 6;
/// The mean pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The encoded end offset of an entry that is still open.
const OPEN_END_OFFSET: i64 = -1;

/// The batches that one leader has written to a journal. They continue the previous entry, or the
/// segments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JournalRef {
    /// The journal's ID.
    pub id: Uuid,
    /// The [session](crate::Manifest::session) in which the leader took over. Its sections carry
    /// this number.
    pub session: u64,
    /// The offset at which the next leader closed the entry, or `None` while it is open. Later
    /// batches are void.
    pub end_offset: Option<i64>,
}

impl JournalRef {
    pub(crate) const ENCODED_BYTES: usize = 32;

    pub(crate) fn encode(&self, writer: &mut Writer) {
        writer.uuid(self.id);
        writer.u64(self.session);
        writer.i64(self.end_offset.unwrap_or(OPEN_END_OFFSET));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, FormatError> {
        Ok(Self {
            id: reader.uuid()?,
            // `u62` reads the `u64` that `encode` wrote, and rejects values of 2^62 or more.
            session: reader.u62()?,
            end_offset: Some(reader.i64()?).filter(|end| *end != OPEN_END_OFFSET),
        })
    }

    /// Returns whether the entry can have a record at or above `offset`.
    pub(crate) fn reaches(&self, offset: i64) -> bool {
        self.end_offset.is_none_or(|end| end > offset)
    }
}

/// The numbers of a journal's objects and fences, in order.
struct JournalListing {
    objects: Vec<u64>,
    fences: Vec<u64>,
}

impl JournalListing {
    async fn load(bucket: &Bucket, id: Uuid) -> Result<Self, RemoteError> {
        let directory = format!("journals/{id}");
        let names = retry(|| bucket.list_cluster_objects(&directory)).await?;
        let numbers = |prefix: &str| -> Vec<u64> {
            let relative = names.iter().filter_map(|name| name.strip_prefix(prefix));
            relative.filter_map(|number| number.parse().ok()).collect()
        };
        Ok(Self {
            objects: numbers("data/"),
            fences: numbers("fences/"),
        })
    }
}

/// Repeats a request while the store is unavailable, for longer than the client does by itself.
/// That spares a new leader from reading the journal from the start again because one request was
/// throttled.
async fn retry<T, F>(request: impl Fn() -> F) -> Result<T, RemoteError>
where
    F: Future<Output = Result<T, RemoteError>>,
{
    let mut attempts = 0;
    loop {
        attempts += 1;
        match Box::pin(request()).await {
            Err(RemoteError::Unavailable { .. }) if attempts < ATTEMPTS_MAX => pause().await,
            result => return result,
        }
    }
}

/// Sleeps for a random time between 50% and 150% of [`RETRY_PAUSE`].
async fn pause() {
    sleep(RETRY_PAUSE / 100 * (50 + (random_u64() % 100) as u32)).await;
}
