//! Points in the binary log.

use std::collections::BTreeMap;
use std::io;

use mysql_common::packets::Sid;
use serde::{Deserialize, Serialize};

use super::connection::malformed;

/// A point in one server's log.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Coordinates {
    /// The file's extension.
    pub(super) number: u32,
    pub(super) offset: u64,
    pub(super) file: String,
}

impl Coordinates {
    pub(super) fn new(file: &str, offset: u64) -> io::Result<Self> {
        let number = file
            .rsplit_once('.')
            .and_then(|(_, suffix)| suffix.parse().ok())
            .ok_or_else(malformed)?;
        Ok(Self {
            number,
            offset,
            file: file.to_owned(),
        })
    }

    pub(super) fn parse(file: &str, offset: &str) -> io::Result<Self> {
        Self::new(file, offset.parse().map_err(|_| malformed())?)
    }

    /// Returns the position for the job's status.
    pub(super) fn packed(&self) -> u64 {
        u64::from(self.number) << 32 | self.offset.min(u32::MAX.into())
    }
}

/// MySQL's global transaction identifiers: for each `UUID[:TAG]`, the last number of each interval
/// by its first.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct GtidSet(BTreeMap<String, BTreeMap<u64, u64>>);

impl GtidSet {
    /// Adds a set in the server's notation.
    pub(super) fn add(&mut self, text: &str) -> io::Result<()> {
        for (uuid, parts) in text
            .split(',')
            .filter_map(|entry| entry.trim().split_once(':'))
        {
            let mut source = uuid.to_owned();
            for part in parts.split(':') {
                let (first, last) = part.split_once('-').unwrap_or((part, part));
                match (first.parse::<i64>(), last.parse::<i64>()) {
                    (Ok(first @ 1..), Ok(last)) if first <= last => {
                        self.add_interval(&source, first.cast_unsigned(), last.cast_unsigned())
                    }
                    (Err(_), Err(_)) => source = format!("{uuid}:{part}"),
                    _ => return Err(malformed()),
                }
            }
        }
        Ok(())
    }

    fn add_interval(&mut self, source: &str, mut first: u64, mut last: u64) {
        let intervals = self.0.entry(source.to_owned()).or_default();
        while let Some((&start, &end)) = intervals.range(..=last + 1).next_back()
            && end + 1 >= first
        {
            intervals.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        intervals.insert(first, last);
    }

    /// Returns the part of each source, in the server's notation.
    pub(super) fn parts(&self) -> Vec<String> {
        self.0
            .iter()
            .map(|(source, intervals)| {
                intervals
                    .iter()
                    .fold(source.clone(), |text, (first, last)| {
                        format!("{text}:{first}-{last}")
                    })
            })
            .collect()
    }

    pub(super) fn sids(&self) -> io::Result<Vec<Sid<'static>>> {
        self.parts().iter().map(|part| part.parse()).collect()
    }
}

/// The part of the log that has been captured.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Position {
    /// The server to which the coordinates refer.
    pub(super) server: String,
    /// A point between transactions.
    pub(super) coordinates: Coordinates,
    /// When that file was created, in Unix seconds. After a reset of the log, another file has its
    /// name.
    pub(super) file_created: Option<u32>,
    /// The transactions before that point, if all have a GTID. They identify the point on other
    /// servers.
    pub(super) gtids: Option<GtidSet>,
    /// The changes of each table that have been captured from the next transaction, and its GTID.
    pub(super) changes: BTreeMap<String, u64>,
    pub(super) next_gtid: Option<String>,
    /// The start of prepared XA transactions, by XID. The log is searched for those that are not
    /// here.
    pub(super) prepared: BTreeMap<String, Coordinates>,
    /// Whether the stored checksums belong to it. A version that does not update them drops this
    /// field.
    #[serde(default)]
    pub(super) has_checksums: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_adjacent_intervals_of_one_source() {
        let mut set = GtidSet::default();
        for text in ["", "a:1-3:5:9:tag:7,\nb:2", "a:4", "a:2", "b:1"] {
            set.add(text).unwrap();
        }
        assert_eq!(set.parts(), ["a:1-5:9-9", "a:tag:7-7", "b:1-2"]);
        assert!(set.add("a:3-2").is_err());
    }
}
