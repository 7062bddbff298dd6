//! Records in the metadata how much of a partition has been committed to object storage. A store
//! that has lost its newest objects looks valid, so a new leader needs this record to notice the
//! loss.
//!
//! - The *bucket* is the object store.
//! - The *journal* is a sequence of objects in the bucket.
//! - A *diskless* partition has no followers. Its leader writes new batches to the journal.
//! - A *mark* is the offset that those batches have reached. The leader has the controller store it
//!   before acknowledging them.
//! - A *takeover* is a new leader's loading of the partition from the bucket.
//!
//! In a takeover, the leader compares what it finds with the mark: with a mark at offset 500, a
//! bucket that ends at 400 has lost records.
//!
//! See docs/internals/bucket.md.

use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

use crate::MetadataImage;

/// The encoded size of a partition index and its mark.
const ENTRY_BYTES: usize = 20;

/// The marks by topic ID and partition index. Only existing topics with at least one mark have an
/// entry.
pub(crate) type JournalMarks = RedBlackTreeMapSync<Uuid, RedBlackTreeMapSync<i32, JournalMark>>;

/// The minimum that the bucket must hold of a diskless partition. The default mark requires
/// nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalMark {
    /// The number of the manifest that the leader wrote at the end of its takeover. Manifests are
    /// numbered objects that list a partition's segments and journals.
    pub manifest: u64,
    /// The offset below which records may have been acknowledged or consumed.
    pub end_offset: i64,
}

impl JournalMark {
    /// Returns whether this mark is at least as high as `other` in both fields.
    pub fn covers(self, other: Self) -> bool {
        self.manifest >= other.manifest && self.end_offset >= other.end_offset
    }

    /// Returns whether both numbers are in range. Decoding rejects a manifest number from 2^62 up,
    /// so a larger mark must never be stored.
    pub(crate) fn is_valid(self) -> bool {
        self.manifest < 1 << 61 && self.end_offset >= 0
    }
}

/// A leader's new mark for one partition.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct JournalMarkUpdate {
    /// The topic's ID.
    pub topic_id: Uuid,
    /// The partition index.
    pub partition: i32,
    /// The leader's epoch, which must be the current one.
    pub leader_epoch: i32,
    /// The new mark. It must [cover](JournalMark::covers) the current mark, unless the current mark
    /// equals `lost`.
    pub mark: JournalMark,
    /// The stored mark that this update may lower. A leader sets it when the bucket has less than
    /// that mark, and unclean elections allow it to continue anyway.
    pub lost: Option<JournalMark>,
}

impl MetadataImage {
    /// Returns a partition's mark, or the default if it has none.
    pub fn journal_mark(&self, topic: Uuid, partition: i32) -> JournalMark {
        let marks = self.journal_marks.get(&topic);
        let mark = marks.and_then(|marks| marks.get(&partition));
        mark.copied().unwrap_or_default()
    }

    /// Returns whether any partition of a topic has a mark.
    pub fn has_journal_marks(&self, topic: Uuid) -> bool {
        self.journal_marks.contains_key(&topic)
    }

    /// Stores the marks of some partitions of a topic. Unknown partitions are ignored, because a
    /// replay can repeat the records of a topic that is already deleted in the snapshot.
    pub(crate) fn set_journal_marks(&mut self, topic: Uuid, marks: &[(i32, JournalMark)]) {
        let known = 0..self.topic_by_id(topic).map_or(0, |topic| topic.partitions);
        let mut topic_marks = self.journal_marks.get(&topic).cloned().unwrap_or_default();
        for (partition, mark) in marks.iter().filter(|(index, _)| known.contains(index)) {
            topic_marks.insert_mut(*partition, *mark);
        }
        if !topic_marks.is_empty() {
            self.journal_marks.insert_mut(topic, topic_marks);
        }
    }

    pub(crate) fn encode_journal_marks(&self, out: &mut Writer) {
        out.count(self.journal_marks.size());
        for (topic, marks) in &self.journal_marks {
            let marks = Vec::from_iter(marks.iter().map(|(index, mark)| (*index, *mark)));
            encode_marks(*topic, &marks, out);
        }
    }

    pub(crate) fn decode_journal_marks(
        &mut self,
        from: &mut Reader<'_>,
    ) -> Result<(), DecodeError> {
        for _ in 0..from.count(ENTRY_BYTES)? {
            let (topic, marks) = decode_marks(from)?;
            self.set_journal_marks(topic, &marks);
        }
        Ok(())
    }
}

pub(crate) fn encode_marks(topic: Uuid, marks: &[(i32, JournalMark)], out: &mut Writer) {
    out.uuid(topic);
    out.count(marks.len());
    for (partition, mark) in marks {
        out.i32(*partition);
        out.u64(mark.manifest);
        out.i64(mark.end_offset);
    }
}

pub(crate) fn decode_marks(
    from: &mut Reader<'_>,
) -> Result<(Uuid, Vec<(i32, JournalMark)>), DecodeError> {
    let topic = from.uuid()?;
    let mut marks = Vec::new();
    for _ in 0..from.count(ENTRY_BYTES)? {
        let partition = from.i32()?;
        let mark = JournalMark {
            manifest: from.u62()?,
            end_offset: from.i64()?,
        };
        marks.push((partition, mark));
    }
    Ok((topic, marks))
}
