//! Segments, the files that hold a log's records for the long term. They contain only record
//! batches and use Kafka's file names, so that Kafka's tools can read them.
//!
//! An append is assigned its position in a [`Segment`] at once, but is first written to the shard's
//! write-ahead log (WAL). It is *unflushed* until a background task copies it to the segment file.
//! This module has a segment's state in memory, and the names of its files.

pub(crate) mod cache;
pub(crate) mod index;
pub(crate) mod locks;
pub(crate) mod spares;
pub(crate) mod writer;

use std::path::{Path, PathBuf};
use std::rc::Rc;

use self::index::MemIndex;
use crate::ids::{Timeline, TopicPartition};

/// The end of the name of a file in which recovery keeps a copy of a segment's last blocks, while
/// it writes them again.
pub(crate) const ROUND_COPY_SUFFIX: &str = ".round";

/// Identifies a segment file within a partition. Each compaction gives its output a new version, so
/// a file is never rewritten while it is being read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) base: i64,
    /// The log's timeline (truncation count) when the segment was created or truncated.
    pub(crate) timeline: Timeline,
    /// Number of times the segment was compacted; 0 for the original.
    pub(crate) version: u32,
}

impl SegmentName {
    /// Returns whether a batch of this segment may start at `base_offset`, when the previous batch
    /// ended at `expected`. Offsets never decrease. Gaps are allowed in compacted segments, and up
    /// to `gaps_upto`, the end of the last gap that this replica has copied from its leader.
    pub(crate) fn follows(self, expected: i64, base_offset: i64, gaps_upto: i64) -> bool {
        let is_compacted = self.version > 0;
        let may_skip = is_compacted || base_offset <= gaps_upto;
        base_offset == expected || (base_offset > expected && may_skip)
    }

    /// Parses a file name. Returns `None` if it is not the name of a segment or one of its indexes.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let stem = name
            .strip_suffix(".log")
            .or_else(|| name.strip_suffix(".index"))
            .or_else(|| name.strip_suffix(".aborted"))?;
        let (first, timeline) = stem.split_once(".t").unwrap_or((stem, "0"));
        let (base, version) = first.split_once('.').unwrap_or((first, "0"));
        let parsed = Self {
            base: base.parse().ok()?,
            timeline: Timeline(timeline.parse().ok()?),
            version: version.parse().ok()?,
        };

        // Accept only the exact spelling that `stem` produces.
        (parsed.stem() == stem).then_some(parsed)
    }

    /// Returns the file name without its extension: `<base>[.<version>][.t<timeline>]`. The base
    /// offset comes before the first dot, where Kafka expects it.
    pub(crate) fn stem(self) -> String {
        let mut stem = format!("{:020}", self.base);
        if self.version > 0 {
            stem += &format!(".{}", self.version);
        }
        if self.timeline > Timeline::FIRST {
            stem += &format!(".t{}", self.timeline.0);
        }
        stem
    }
}

/// Reference count held by readers of a segment file, which delays the file's deletion.
pub(crate) type Lease = Rc<()>;

/// One segment of a log.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) base: i64,
    pub(crate) timeline: Timeline,
    /// When the segment was created, no transaction was open below this offset. 0 if unknown.
    pub(crate) stable_end: i64,
    /// Number of times the segment was compacted.
    pub(crate) version: u32,
    pub(crate) lease: Lease,
    /// Total bytes appended, including unflushed ones.
    pub(crate) len: u64,
    pub(crate) max_timestamp: i64,
    /// Append time of the first batch, in Unix milliseconds.
    pub(crate) created_ms: i64,
    /// Append time of the last batch, in Unix milliseconds. Persisted only if no record has a
    /// timestamp.
    pub(crate) modified_ms: i64,
    /// Whether the segment has been rolled and accepts no more appends.
    pub(crate) closed: bool,
    /// Durable bytes in the file: a whole number of blocks, or the full length once the segment is
    /// complete.
    pub(crate) durable_len: u64,
    /// In-memory index of the batches appended by this process. Replaced by the index file once the
    /// segment is complete.
    pub(crate) index: Option<Rc<std::cell::RefCell<MemIndex>>>,
}

impl Segment {
    pub(crate) fn new(base: i64, timeline: Timeline, created_ms: i64) -> Self {
        Self {
            base,
            timeline,
            stable_end: 0,
            version: 0,
            lease: Lease::default(),
            len: 0,
            max_timestamp: -1,
            created_ms,
            modified_ms: created_ms,
            closed: false,
            durable_len: 0,
            index: Some(Rc::default()),
        }
    }

    pub(crate) fn name(&self) -> SegmentName {
        SegmentName {
            base: self.base,
            timeline: self.timeline,
            version: self.version,
        }
    }

    /// Returns the timestamp that retention and compaction use: the largest record timestamp or, if
    /// no record has one, the time of the last append. Kafka falls back to the file's modification
    /// time.
    pub(crate) fn newest_ms(&self) -> i64 {
        if self.max_timestamp >= 0 {
            self.max_timestamp
        } else {
            self.modified_ms
        }
    }

    /// Returns whether the segment is closed and entirely durable in its file.
    pub(crate) fn is_complete(&self) -> bool {
        self.closed && self.durable_len == self.len
    }
}

pub(crate) fn log_path(data_dir: &Path, tp: TopicPartition, name: SegmentName) -> PathBuf {
    tp.directory(data_dir).join(format!("{}.log", name.stem()))
}

pub(crate) fn index_path(data_dir: &Path, tp: TopicPartition, name: SegmentName) -> PathBuf {
    tp.directory(data_dir)
        .join(format!("{}.index", name.stem()))
}

/// Returns the path of a segment's transaction index, which exists only if it has aborted
/// transactions.
pub(crate) fn aborted_path(data_dir: &Path, tp: TopicPartition, name: SegmentName) -> PathBuf {
    tp.directory(data_dir)
        .join(format!("{}.aborted", name.stem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_name_round_trips_and_rejects_other_names() {
        for (base, timeline, version) in
            [(0, 0, 0), (17, 2, 0), (17, 0, 3), (i64::MAX, 9, u32::MAX)]
        {
            let name = SegmentName {
                base,
                timeline: Timeline(timeline),
                version,
            };
            for kind in ["log", "index", "aborted"] {
                let file = format!("{}.{kind}", name.stem());
                assert_eq!(SegmentName::parse(&file), Some(name));
                let before_first_point = file.split('.').next().unwrap();
                assert_eq!(
                    before_first_point.parse(),
                    Ok(base),
                    "Kafka must be able to parse the base offset"
                );
            }
        }
        for foreign in ["1.log", "00000000000000000017.0.log", "x.index", "lock"] {
            assert_eq!(SegmentName::parse(foreign), None, "{foreign}");
        }
    }
}
