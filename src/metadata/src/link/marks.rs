//! The *marks* of a partition that mirrors a partition of another cluster (the *source*). The
//! leader stores them in the metadata, so that they survive restarts and elections.
//!
//! One mark is progress: it tells a later leader when the mirror was last caught up, and so whether
//! the source may have removed tombstones since. The other marks are warnings for operators that
//! the mirror may differ from its source.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tailwater_codec::disk::{Reader, Writer};

use crate::MetadataError;

/// A high watermark of the source, and when the source had it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceEnd {
    /// The high watermark.
    pub offset: i64,
    /// The time in Unix ms, by the clock of the mirror's leader.
    pub at_ms: i64,
}

/// The progress and the latest warnings of one mirrored partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorMarks {
    /// An end of the source that the mirror has reached. Recorded only for compacted topics.
    pub reached: Option<SourceEnd>,
    /// The offsets that the source deleted before they were mirrored, as a half-open range.
    pub skipped: Option<(i64, i64)>,
    /// The log end at which the last batch could not be compared with the source.
    pub uncompared: Option<i64>,
    /// The log end at which the source sent compacted records, and its earlier
    /// `delete.retention.ms` was not known. Tombstones after this offset may be missing.
    pub compacted: Option<i64>,
}

impl MirrorMarks {
    /// Returns these marks, with the missing ones taken from `older`.
    #[must_use]
    pub fn or(self, older: Self) -> Self {
        Self {
            reached: self.reached.or(older.reached),
            skipped: self.skipped.or(older.skipped),
            uncompared: self.uncompared.or(older.uncompared),
            compacted: self.compacted.or(older.compacted),
        }
    }

    pub(crate) fn without_warnings(self) -> Self {
        Self {
            reached: self.reached,
            ..Self::default()
        }
    }

    /// Describes each kind of warning in `partitions` once, using the first partition that has it.
    pub fn warnings(partitions: &BTreeMap<i32, Self>) -> impl Iterator<Item = String> {
        let kinds: [fn(&Self) -> Option<String>; 3] = [
            Self::skipped_warning,
            Self::uncompared_warning,
            Self::compacted_warning,
        ];
        kinds.into_iter().filter_map(move |describe| {
            let mut affected = partitions
                .iter()
                .filter_map(|(index, marks)| Some((index, describe(marks)?)));
            let (index, text) = affected.next()?;
            Some(match affected.count() {
                0 => format!("partition {index}: {text}"),
                more => format!("partition {index} (and {more} more): {text}"),
            })
        })
    }

    fn skipped_warning(&self) -> Option<String> {
        let (from, upto) = self.skipped?;
        let last = upto.saturating_sub(1);
        Some(format!(
            "the source deleted offsets {from} to {last} before they were mirrored"
        ))
    }

    fn uncompared_warning(&self) -> Option<String> {
        let end = self.uncompared?;
        Some(format!(
            "the batch before offset {end} could not be compared, so a restore of the source \
             would be missed (run `tailwater links verify`)"
        ))
    }

    fn compacted_warning(&self) -> Option<String> {
        let end = self.compacted?;
        Some(format!(
            "the source compacted records after offset {end}, and deletions may be missing if its \
             delete.retention.ms was lower then (run `tailwater links verify`)"
        ))
    }

    /// Writes six optional numbers, each as a presence byte that is followed by the value if there
    /// is one.
    pub(crate) fn encode(&self, out: &mut Writer) {
        let mut field = |value: Option<i64>| {
            out.u8(value.is_some().into());
            if let Some(value) = value {
                out.i64(value);
            }
        };
        field(self.reached.map(|end| end.offset));
        field(self.reached.map(|end| end.at_ms));
        field(self.skipped.map(|(from, _)| from));
        field(self.skipped.map(|(_, upto)| upto));
        field(self.uncompared);
        field(self.compacted);
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        let mut field = || match from.u8()? {
            0 => Ok(None),
            _ => from.i64().map(Some),
        };
        let reached_offset = field()?;
        let reached_at_ms = field()?;
        let skipped_from = field()?;
        let skipped_upto = field()?;
        Ok(Self {
            reached: reached_offset
                .zip(reached_at_ms)
                .map(|(offset, at_ms)| SourceEnd { offset, at_ms }),
            skipped: skipped_from.zip(skipped_upto),
            uncompared: field()?,
            compacted: field()?,
        })
    }
}
