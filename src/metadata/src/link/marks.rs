//! What the leader of a mirrored partition records for later leaders and for operators.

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
    /// The log end after which the source compacted records, while its `delete.retention.ms` was not known.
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

    /// Describes each kind of warning in `partitions` once, by the first partition that has it.
    pub fn warnings(partitions: &BTreeMap<i32, Self>) -> impl Iterator<Item = String> {
        let kinds: [fn(&Self) -> Option<String>; 3] = [
            |it| {
                let (from, upto) = it.skipped?;
                let last = upto.saturating_sub(1);
                Some(format!(
                    "the source deleted offsets {from} to {last} before they were mirrored"
                ))
            },
            |it| {
                let end = it.uncompared?;
                Some(format!(
                    "the batch before offset {end} could not be compared, so a restore of the source would be missed (run `tailwater links verify`)"
                ))
            },
            |it| {
                let end = it.compacted?;
                Some(format!(
                    "the source compacted records after offset {end}, and deletions may be missing if its delete.retention.ms was lower then (run `tailwater links verify`)"
                ))
            },
        ];
        kinds.into_iter().filter_map(move |describe| {
            let mut all = partitions
                .iter()
                .filter_map(|(index, it)| Some((index, describe(it)?)));
            let (index, text) = all.next()?;
            Some(match all.count() {
                0 => format!("partition {index}: {text}"),
                more => format!("partition {index} (and {more} more): {text}"),
            })
        })
    }

    pub(crate) fn encode(&self, out: &mut Writer) {
        let (offset, at_ms) = self.reached.map(|it| (it.offset, it.at_ms)).unzip();
        let (from, upto) = self.skipped.unzip();
        for field in [offset, at_ms, from, upto, self.uncompared, self.compacted] {
            out.u8(field.is_some().into());
            if let Some(value) = field {
                out.i64(value);
            }
        }
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        let mut field = || match from.u8()? {
            0 => Ok(None),
            _ => from.i64().map(Some),
        };
        Ok(Self {
            reached: field()?
                .zip(field()?)
                .map(|(offset, at_ms)| SourceEnd { offset, at_ms }),
            skipped: field()?.zip(field()?),
            uncompared: field()?,
            compacted: field()?,
        })
    }
}
