//! The format of a journal's objects, with their encoder and their reader.
//!
//! A *journal* is the series of objects to which a shard uploads the new batches of its diskless
//! partitions. Each object has one *section* of batches for every partition, and an index that says
//! where the sections are, so that a reader can download only those that it needs:
//!
//! ```text
//! index size (u32)  index  section  section ...
//! ```
//!
//! The index and each section are *sealed* (checksummed or encrypted) in an
//! [envelope](crate::envelope) of their own. The index uses the cluster's key, which is that of the
//! nil topic ID. A section uses its topic's key, so deleting that key also makes the topic's
//! sections unreadable.

use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_encryption::DataKey;
use tailwater_record::batches;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::retry;
use crate::bucket::OBJECT_BYTES_MAX;
use crate::client::total_bytes;
use crate::error::{FormatError, ensure};
use crate::manifest::decode_list;
use crate::{Bucket, RemoteError, envelope};

/// The position of the index, which follows its size.
const INDEX_START: u64 = 4;
const ENTRY_BYTES: usize = 60;
/// The largest index that is accepted. It exceeds the index of a full object whose sections each
/// have one empty batch.
const INDEX_BYTES_MAX: u64 = 16 << 20;
/// The size of an object's first get. It covers the index of 1,000 partitions, and all of a small
/// object.
pub(super) const HEAD_BYTES: u64 = 64 << 10;

/// The index entry of one partition's consecutive batches.
#[derive(Debug, Clone)]
pub(super) struct Section {
    pub(super) tp: TopicPartition,
    /// Identifies the leader that wrote the batches. See
    /// [`JournalRef::session`](super::JournalRef::session).
    pub(super) session: u64,
    /// The offsets from the end of the previous section. A mirror's batches may skip some of them.
    pub(super) offsets: Range<i64>,
    /// An offset below which the partition's records had been committed when this section was
    /// written. It lets a reader tell a lost object from one that was never stored.
    pub(super) committed_end: i64,
    /// The position in the object. Only its length is stored.
    pub(super) stored: Range<u64>,
}

impl Section {
    /// Returns the name that the section's checksum or tag covers, so that it cannot pass for
    /// another section. No object has this name.
    fn envelope_name(&self, object: &str) -> String {
        let tp = self.tp;
        let session = self.session;
        format!("{object}#{}/{}/{session}", tp.topic, tp.partition)
    }

    /// Checks the offsets of the section's batches, and returns the position of the first batch
    /// that ends above `offset`.
    fn position_of(&self, contents: &[u8], offset: i64) -> Result<usize, FormatError> {
        let mut position = 0;
        let mut next = self.offsets.start;
        for batch in batches(contents) {
            let batch = batch.map_err(|_| FormatError::Inconsistent("a batch is malformed"))?;
            let header = &batch.header;
            ensure(
                header.base_offset >= next && header.last_offset_delta >= 0,
                "the batches overlap",
            )?;
            next = header.next_offset();
            if next <= offset {
                position = batch.range.end;
            }
        }
        ensure(next == self.offsets.end, "a section differs from the index")?;
        Ok(position)
    }
}

pub(super) fn object_name(bucket: &Bucket, id: Uuid, number: u64) -> String {
    let names = bucket.client().names;
    names.cluster_object(&format!("journals/{id}/data/{number:020}"))
}

/// The encoder of one object.
pub(super) struct ObjectBuilder<'a> {
    name: &'a str,
    index: Writer,
    frames: Vec<Bytes>,
}

impl<'a> ObjectBuilder<'a> {
    pub(super) fn new(name: &'a str, sections: usize) -> Self {
        let mut index = Writer::default();
        index.count(sections);
        Self {
            name,
            index,
            frames: Vec::new(),
        }
    }

    /// Seals one partition's batches, and adds them with their index entry.
    pub(super) async fn add(&mut self, section: &Section, key: Option<&DataKey>, batches: &[u8]) {
        let frames = envelope::seal(&section.envelope_name(self.name), key, batches).await;
        self.index.uuid(section.tp.topic);
        self.index.i32(section.tp.partition);
        self.index.u64(section.session);
        self.index.i64(section.offsets.start);
        self.index.i64(section.offsets.end);
        self.index.i64(section.committed_end);
        self.index.u64(total_bytes(&frames));
        self.frames.extend(frames);
    }

    /// Returns the parts of the object, in order: the index size, the index and the sections.
    pub(super) async fn finish(self, cluster_key: Option<&DataKey>) -> Vec<Bytes> {
        let index = envelope::seal(self.name, cluster_key, self.index.as_slice()).await;
        let size = u32::try_from(total_bytes(&index)).expect("an object's size is limited");
        let size = Bytes::copy_from_slice(&size.to_le_bytes());
        [size].into_iter().chain(index).chain(self.frames).collect()
    }
}

/// An object's index, and a downloaded range of it.
pub(super) struct StoredObject {
    pub(super) name: String,
    pub(super) sections: Rc<[Section]>,
    downloaded: Bytes,
    downloaded_start: u64,
}

impl StoredObject {
    pub(super) fn with_index(name: String, sections: Rc<[Section]>) -> Self {
        Self {
            name,
            sections,
            downloaded: Bytes::new(),
            downloaded_start: 0,
        }
    }

    /// Loads an object's index, or returns `None` if the object does not exist.
    pub(super) async fn load(bucket: &Bucket, name: String) -> Result<Option<Self>, RemoteError> {
        let Some(head) = retry(|| bucket.client().get(&name, 0..HEAD_BYTES)).await? else {
            return Ok(None);
        };
        let size = Reader::new(&head).u32().map_or(0, u64::from);
        if !(1..=INDEX_BYTES_MAX).contains(&size) {
            return Err(bucket.corrupt(&name, "invalid index size"));
        }

        // The head usually contains the whole index. Otherwise `download` gets the rest.
        let mut object = Self {
            downloaded: head,
            ..Self::with_index(name, Rc::default())
        };
        let range = INDEX_START..INDEX_START + size;
        let stored = match object.download(bucket, range.clone()).await {
            Err(RemoteError::Missing { .. }) => return Ok(None),
            result => result?,
        };

        let index = open(bucket, Uuid::nil(), &object.name, &stored).await?;
        let sections = decode_index(&index, range.end);
        let sections = sections.map_err(|error| bucket.corrupt(&object.name, error))?;
        object.sections = sections.into();
        Ok(Some(object))
    }

    /// Returns a range of the object, and keeps it for later calls.
    pub(super) async fn download(
        &mut self,
        bucket: &Bucket,
        range: Range<u64>,
    ) -> Result<Bytes, RemoteError> {
        if let Some(bytes) = self.slice(&range) {
            return Ok(bytes);
        }
        let name = &self.name;
        let found = retry(|| bucket.client().get(name, range.clone())).await?;
        self.downloaded = found.ok_or_else(|| RemoteError::Missing {
            object: name.clone(),
        })?;
        self.downloaded_start = range.start;
        self.slice(&range)
            .ok_or_else(|| bucket.corrupt(&self.name, "it is truncated"))
    }

    /// Returns a range of the object if it has been downloaded.
    fn slice(&self, range: &Range<u64>) -> Option<Bytes> {
        let start = range.start.checked_sub(self.downloaded_start)? as usize;
        let end = (range.end - self.downloaded_start) as usize;
        (end <= self.downloaded.len()).then(|| self.downloaded.slice(start..end))
    }

    /// Verifies a section, and returns its batches that end above `offset`.
    pub(super) async fn read(
        &mut self,
        bucket: &Bucket,
        section: &Section,
        offset: i64,
    ) -> Result<Bytes, RemoteError> {
        let stored = self.download(bucket, section.stored.clone()).await?;
        let name = section.envelope_name(&self.name);
        let contents = open(bucket, section.tp.topic, &name, &stored).await?;
        let position = section
            .position_of(&contents, offset)
            .map_err(|error| bucket.corrupt(&name, error))?;
        Ok(contents.slice(position..))
    }
}

/// Verifies an envelope with the key of `topic`, and returns its contents.
async fn open(
    bucket: &Bucket,
    topic: Uuid,
    name: &str,
    stored: &[u8],
) -> Result<Bytes, RemoteError> {
    let key = bucket.read_key(topic).await?;
    let contents = envelope::open(name, key.as_ref(), stored).await;
    contents.map_err(|error| bucket.client().report(error))
}

/// Decodes the index of an object whose first section is at `position`.
fn decode_index(bytes: &[u8], mut position: u64) -> Result<Vec<Section>, FormatError> {
    let mut reader = Reader::new(bytes);
    let mut sections = decode_list(&mut reader, ENTRY_BYTES, |reader| {
        Ok(Section {
            tp: TopicPartition::new(reader.uuid()?, reader.i32()?),
            session: reader.u62()?,
            offsets: reader.u62()?.cast_signed()..reader.u62()?.cast_signed(),
            committed_end: reader.i64()?,
            stored: 0..reader.u62()?,
        })
    })?;
    reader.finish()?;

    // The index stores only each section's length. Turn the lengths into positions.
    for section in &mut sections {
        section.stored = position..position + section.stored.end;
        position = section.stored.end;
        // The last batch of a full object can have the largest size that a log accepts.
        ensure(position <= 2 * OBJECT_BYTES_MAX, "the object is too large")?;
    }
    Ok(sections)
}
