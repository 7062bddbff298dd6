//! Matches the hashes of a table's rows with those of its topic's records.
//!
//! The hashes go to temporary files, split by their keys. Only one file is in memory at a time, so
//! a billion rows need about 200 MiB.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Read as _, Seek as _, Write as _};

use tailwater_analytics_api::TableVerdict;

const FILES: usize = 256;
/// An entry in a file has a key, a content and an [`Observation`].
const ENTRY_BYTES: usize = 17;
/// The memory for the entries of one file.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// The hashes of a row. Without a key, both are the same.
#[derive(Clone, Copy)]
pub(super) struct RowHash {
    pub(super) key: u64,
    pub(super) content: u64,
}

/// Where a row was seen. The topic's records must be added in their order.
#[derive(Clone, Copy)]
pub(super) enum Observation {
    InTable,
    Written,
    /// A record that leaves out some of the row's values.
    WrittenInPart,
    Deleted,
    /// Any record since the comparison began.
    Changed,
}

const OBSERVATIONS: [Observation; 5] = [
    Observation::InTable,
    Observation::Written,
    Observation::WrittenInPart,
    Observation::Deleted,
    Observation::Changed,
];

/// What is known about one key, or about all copies of a row without a key.
#[derive(Default)]
struct KeyState {
    table_rows: i64,
    table_content: u64,
    topic_rows: i64,
    /// The value is `None` if the latest record lacks values.
    topic_content: Option<u64>,
    is_changed: bool,
}

pub(super) struct Tally {
    /// Each file is created at its first entry.
    files: BTreeMap<usize, BufWriter<File>>,
    unconvertible_rows: u64,
}

impl Tally {
    pub(super) fn new() -> Self {
        Self {
            files: BTreeMap::new(),
            unconvertible_rows: 0,
        }
    }

    pub(super) fn add(&mut self, row: RowHash, observation: Observation) -> io::Result<()> {
        let file = match self.files.entry(row.key as usize % FILES) {
            std::collections::btree_map::Entry::Occupied(entry) => entry.into_mut(),
            std::collections::btree_map::Entry::Vacant(entry) => {
                entry.insert(BufWriter::new(tempfile::tempfile()?))
            }
        };
        file.write_all(&row.key.to_le_bytes())?;
        file.write_all(&row.content.to_le_bytes())?;
        file.write_all(&[observation as u8])
    }

    /// Counts a row of the table for which the capture can write no record.
    pub(super) fn add_unconvertible_row(&mut self) {
        self.unconvertible_rows += 1;
    }

    /// Compares the rows. Without `has_all_rows`, a row that the topic lacks is only unchecked.
    pub(super) fn finish(self, has_all_rows: bool) -> io::Result<TableVerdict> {
        let mut verdict = TableVerdict::default();
        for writer in self.files.into_values() {
            let mut file = writer.into_inner()?;
            let length = file.stream_position()?;
            if length > FILE_BYTES_MAX {
                return Err(io::Error::other(
                    "the table and its topic have too many rows",
                ));
            }
            let mut bytes = vec![0; length as usize];
            file.rewind()?;
            file.read_exact(&mut bytes)?;

            // The sort is stable, so each key's records stay in their order.
            let entries = bytes.as_chunks_mut::<ENTRY_BYTES>().0;
            entries.sort_by(|left, right| left[..8].cmp(&right[..8]));
            for of_key in entries.chunk_by(|left, right| left[..8] == right[..8]) {
                KeyState::of_entries(of_key).count(&mut verdict);
            }
        }

        if !has_all_rows {
            verdict.unchecked += std::mem::take(&mut verdict.missing);
        }
        verdict.missing += self.unconvertible_rows;
        Ok(verdict)
    }
}

impl KeyState {
    fn of_entries(entries: &[[u8; ENTRY_BYTES]]) -> Self {
        let mut state = Self::default();
        for entry in entries {
            let content = u64::from_le_bytes(entry[8..16].try_into().expect("it has 8 bytes"));

            // Rows without a key add up, while a key's record replaces the previous one.
            let has_key = entry[..8] != entry[8..16];
            let earlier_rows = if has_key { 0 } else { state.topic_rows };
            match OBSERVATIONS[usize::from(entry[16])] {
                Observation::InTable => {
                    state.table_rows = if has_key { 1 } else { state.table_rows + 1 };
                    state.table_content = content;
                }
                Observation::Written => {
                    state.topic_rows = earlier_rows + 1;
                    state.topic_content = Some(content);
                }
                Observation::WrittenInPart => {
                    state.topic_rows = earlier_rows + 1;
                    state.topic_content = None;
                }
                Observation::Deleted => state.topic_rows = earlier_rows - 1,
                Observation::Changed => state.is_changed = true,
            }
        }
        state
    }

    fn count(&self, verdict: &mut TableVerdict) {
        let table_rows = self.table_rows.unsigned_abs();
        let topic_rows = self.topic_rows.max(0).unsigned_abs();
        if self.is_changed {
            verdict.unchecked += table_rows;
            return;
        }

        let common_rows = table_rows.min(topic_rows);
        verdict.missing += table_rows - common_rows;
        verdict.extra += topic_rows - common_rows;
        match self.topic_content {
            Some(content) if content == self.table_content => verdict.equal += common_rows,
            Some(_) => verdict.different += common_rows,
            None => verdict.unchecked += common_rows,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Observation::{Changed, Deleted, InTable, Written, WrittenInPart};
    use super::*;

    /// Returns the equal, different, missing, extra and unchecked rows.
    fn tally(entries: &[(u64, u64, Observation)], has_all_rows: bool) -> [u64; 5] {
        let mut tally = Tally::new();
        for &(key, content, observation) in entries {
            tally.add(RowHash { key, content }, observation).unwrap();
        }
        let verdict = tally.finish(has_all_rows).unwrap();
        [
            verdict.equal,
            verdict.different,
            verdict.missing,
            verdict.extra,
            verdict.unchecked,
        ]
    }

    #[test]
    fn row_must_equal_the_latest_record_of_its_key() {
        let row = (1, 10, InTable);
        assert_eq!(
            tally(&[row, (1, 11, Written), (1, 10, Written)], true),
            [1, 0, 0, 0, 0]
        );
        assert_eq!(
            tally(&[row, (1, 10, Written), (1, 11, Written)], true),
            [0, 1, 0, 0, 0]
        );
        assert_eq!(
            tally(&[row, (1, 10, Written), (1, 0, Deleted)], true),
            [0, 0, 1, 0, 0]
        );
        assert_eq!(tally(&[row, (257, 10, Written)], true), [0, 0, 1, 1, 0]);
    }

    #[test]
    fn rows_that_cannot_be_compared_are_unchecked() {
        let row = (1, 10, InTable);
        assert_eq!(
            tally(&[row, (1, 11, Written), (1, 0, Changed)], true),
            [0, 0, 0, 0, 1]
        );
        assert_eq!(tally(&[row, (1, 11, WrittenInPart)], true), [0, 0, 0, 0, 1]);
        assert_eq!(tally(&[row], false), [0, 0, 0, 0, 1]);
    }

    #[test]
    fn rows_without_a_key_are_counted() {
        let entries = [InTable, InTable, Deleted, Written, Written].map(|seen| (7, 7, seen));
        assert_eq!(tally(&entries, true), [1, 0, 1, 0, 0]);
    }
}
