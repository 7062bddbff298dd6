//! Global transaction identifiers (GTIDs), which name a point in the log on every replica.

use std::collections::BTreeMap;
use std::{fmt, io};

use mysql_common::packets::Sid;
use serde::{Deserialize, Serialize};

use super::connection::malformed;

/// The transactions before a point in the log.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Gtids {
    MySql(GtidSet),
    MariaDb(GtidPosition),
}

impl Gtids {
    /// Adds the next transaction of the log.
    pub(super) fn add(&mut self, gtid: &str) -> io::Result<()> {
        match self {
            Self::MySql(set) => set.add(gtid),
            Self::MariaDb(position) => position.add(gtid),
        }
    }
}

/// MySQL's global transaction identifiers: for each `UUID[:TAG]`, the last number of each interval
/// by its first.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct GtidSet(BTreeMap<String, BTreeMap<u64, u64>>);

impl GtidSet {
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        let mut set = Self::default();
        set.add(text)?;
        Ok(set)
    }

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

    /// Returns whether the set has a transaction, which is `UUID[:TAG]:NUMBER`.
    pub(super) fn contains(&self, gtid: &str) -> bool {
        let Some((source, number)) = gtid.rsplit_once(':') else {
            return false;
        };
        let number = number.parse();
        number.is_ok_and(|number| self.contains_interval(source, number, number))
    }

    pub(super) fn is_superset(&self, other: &Self) -> bool {
        other.0.iter().all(|(source, intervals)| {
            let mut intervals = intervals.iter();
            intervals.all(|(first, last)| self.contains_interval(source, *first, *last))
        })
    }

    fn contains_interval(&self, source: &str, first: u64, last: u64) -> bool {
        let intervals = self.0.get(source);
        let candidate = intervals.and_then(|intervals| intervals.range(..=first).next_back());
        candidate.is_some_and(|(_, end)| *end >= last)
    }

    pub(super) fn sids(&self) -> io::Result<Vec<Sid<'static>>> {
        self.parts().iter().map(|part| part.parse()).collect()
    }
}

/// MariaDB's GTID position: the last transaction of each replication domain.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct GtidPosition(BTreeMap<u32, MariaDbGtid>);

/// A transaction of MariaDB, which is written `DOMAIN-SERVER-SEQUENCE`.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct MariaDbGtid {
    domain: u32,
    server: u32,
    sequence: u64,
}

impl MariaDbGtid {
    fn parse_list(text: &str) -> io::Result<Vec<Self>> {
        let parse = |entry: &str| {
            let mut numbers = entry.trim().split('-');
            Some(Self {
                domain: numbers.next()?.parse().ok()?,
                server: numbers.next()?.parse().ok()?,
                sequence: numbers.next()?.parse().ok()?,
            })
        };
        let gtids: Option<Vec<Self>> = text.split_terminator(',').map(parse).collect();
        gtids.ok_or_else(malformed)
    }
}

impl GtidPosition {
    pub(super) fn parse(text: &str) -> io::Result<Self> {
        let mut position = Self::default();
        position.add(text)?;
        Ok(position)
    }

    fn add(&mut self, text: &str) -> io::Result<()> {
        for gtid in MariaDbGtid::parse_list(text)? {
            self.0.insert(gtid.domain, gtid);
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the transactions of this position that a server has never logged. `binlog_state` is
    /// its `gtid_binlog_state`, which has the last transaction of each origin in each domain.
    pub(super) fn missing_from(&self, binlog_state: &str) -> io::Result<Self> {
        let logged = MariaDbGtid::parse_list(binlog_state)?;
        let mut missing = self.clone();
        missing.0.retain(|_, gtid| {
            !logged.iter().any(|last| {
                last.domain == gtid.domain
                    && last.server == gtid.server
                    && last.sequence >= gtid.sequence
            })
        });
        Ok(missing)
    }
}

impl fmt::Display for GtidPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gtids = self.0.values();
        let texts = gtids.map(|gtid| format!("{}-{}-{}", gtid.domain, gtid.server, gtid.sequence));
        f.write_str(&Vec::from_iter(texts).join(","))
    }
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

    #[test]
    fn gaps_and_tags_are_not_contained() {
        let set = GtidSet::parse("a:1-3:5:tag:7").unwrap();

        assert!(set.contains("a:5") && set.contains("a:tag:7"));
        assert!(!set.contains("a:4") && !set.contains("a:7") && !set.contains("b:1"));
        assert!(set.is_superset(&GtidSet::parse("a:2-3:5").unwrap()));
        assert!(!set.is_superset(&GtidSet::parse("a:3-5").unwrap()));
    }

    #[test]
    fn replica_that_was_promoted_too_early_lacks_the_position() {
        let mut position = GtidPosition::parse("0-1-7,5-1-2").unwrap();
        position.add("0-1-8").unwrap();

        let missing = |state| position.missing_from(state).unwrap().to_string();
        assert_eq!(missing("0-1-8,0-2-20,5-1-2"), "");
        assert_eq!(missing("0-1-7,0-2-20,5-1-2"), "0-1-8");
        assert_eq!(missing("0-1-9"), "5-1-2");
    }
}
