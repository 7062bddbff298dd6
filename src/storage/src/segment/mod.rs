//! Segments: where a log's bytes are once they are written behind. Files hold batches byte for
//! byte and nothing else, under Kafka's names, so that Kafka's own tools read them.

pub(crate) mod cache;
pub(crate) mod index;
pub(crate) mod writer;

use std::path::{Path, PathBuf};
use std::rc::Rc;

use self::index::MemIndex;
use crate::ids::{Timeline, TopicPartition};

/// A segment's file among those of its partition: each cleaning gives what it made of a segment a
/// version of its own, so that no file is ever written anew while it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    pub(crate) base: i64,
    /// That in which it was begun, or cut.
    pub(crate) timeline: Timeline,
    /// 0 as appended.
    pub(crate) version: u32,
}

impl SegmentName {
    /// Whether a batch with this offset may come where `next` is the least that can: cleaning leaves
    /// gaps, and never changes the order. So has the source of a copy, up to `gaps_upto`.
    pub(crate) fn follows(self, next: i64, base_offset: i64, gaps_upto: i64) -> bool {
        let may_skip = self.version > 0 || base_offset <= gaps_upto;
        base_offset == next || (base_offset > next && may_skip)
    }

    /// Reads a file's name; `None` for one that is no segment's.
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
        (parsed.stem() == stem).then_some(parsed)
    }

    /// Kafka takes the base offset from what is before the first point.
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

/// Held by whoever reads a segment's file: as long as somebody does, it is not removed.
pub(crate) type Lease = Rc<()>;

/// One segment of a log.
#[derive(Debug, Clone)]
pub(crate) struct Segment {
    pub(crate) base: i64,
    pub(crate) timeline: Timeline,
    /// When it began, no transaction was open below this offset. 0 where nobody has said more.
    pub(crate) stable_end: i64,
    /// How often it was cleaned.
    pub(crate) version: u32,
    pub(crate) lease: Lease,
    /// Bytes appended to it, wherever they are.
    pub(crate) len: u64,
    pub(crate) max_timestamp: i64,
    /// When its first batch was appended, Unix ms.
    pub(crate) created_ms: i64,
    /// When its last batch was appended, Unix ms. Kept over a restart where no record has a time.
    pub(crate) modified_ms: i64,
    /// Nothing is appended to it any more.
    pub(crate) closed: bool,
    /// How many bytes of the file are durable: whole blocks, or all of a complete one.
    pub(crate) durable_len: u64,
    /// The index of what was appended by this process; the file has it once complete.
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

    /// How new it is, as retention and compaction see it: the time of its newest record or, if no
    /// record has one, that of its last append. Kafka takes the file's.
    pub(crate) fn newest_ms(&self) -> i64 {
        if self.max_timestamp >= 0 {
            self.max_timestamp
        } else {
            self.modified_ms
        }
    }

    /// Its file holds all of it, durably.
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

/// Where the aborted transactions of a segment are, if there are any.
pub(crate) fn aborted_path(data_dir: &Path, tp: TopicPartition, name: SegmentName) -> PathBuf {
    tp.directory(data_dir)
        .join(format!("{}.aborted", name.stem()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_reads_as_it_was_written_and_no_other_is_one() {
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
                assert_eq!(before_first_point.parse(), Ok(base), "as Kafka reads it");
            }
        }
        for foreign in ["1.log", "00000000000000000017.0.log", "x.index", "lock"] {
            assert_eq!(SegmentName::parse(foreign), None, "{foreign}");
        }
    }
}
