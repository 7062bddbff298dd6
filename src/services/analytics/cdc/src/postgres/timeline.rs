//! Follows a position in the log across a failover.
//!
//! A standby has the same log as its primary. When it is promoted, it starts a new *timeline* at
//! the end of what it has received. A capture can continue there if it has written nothing from
//! beyond that point, and if the standby has a copy of its slot.

use serde::{Deserialize, Serialize};

use super::connection::{Connection, failed, texts};
use super::stream::Position;
use crate::Result;

/// The identity of a log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Timeline {
    /// The identifier that a primary shares with its standbys.
    pub(super) system: String,
    pub(super) number: u32,
}

/// The stored progress of a capture.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) timeline: Timeline,
    pub(super) position: Position,
    /// The log from here on has contributed nothing to the topics.
    pub(super) captured_lsn: u64,
}

impl Timeline {
    /// Returns the current timeline of the server behind a replication connection.
    pub(super) fn of(connection: &mut Connection) -> Result<Self> {
        let rows = connection.execute("IDENTIFY_SYSTEM")?;
        let values = rows.first().map(texts).transpose()?.unwrap_or_default();
        let [Some(system), Some(number), ..] = values[..] else {
            return Err(failed("the server has no identity"));
        };
        Ok(Self {
            system: system.to_owned(),
            number: number.parse().map_err(failed)?,
        })
    }

    /// Returns the server's history file for this timeline, which must not be the first.
    pub(super) fn history(&self, connection: &mut Connection) -> Result<String> {
        let rows = connection.execute(&format!("TIMELINE_HISTORY {}", self.number))?;
        let values = rows.first().map(texts).transpose()?.unwrap_or_default();
        match values[..] {
            [_, Some(history)] => Ok(history.to_owned()),
            _ => Err(failed("the server has no history of its timeline")),
        }
    }
}

impl Progress {
    /// Returns the progress at the start of a slot.
    pub(super) fn new(timeline: Timeline, lsn: u64) -> Self {
        Self {
            timeline,
            position: Position::before(lsn),
            captured_lsn: 0,
        }
    }

    /// Moves to a later timeline with this `history`, or returns why that would leave a gap.
    pub(super) fn follow(&mut self, later: Timeline, history: &str) -> Result<(), &'static str> {
        let Some(switch_lsn) = switch_lsn(history, self.timeline.number) else {
            return Err("the database was restored, or is not a standby of the previous server");
        };
        if self.captured_lsn > switch_lsn {
            return Err(
                "the promoted server lacks transactions that were already captured (the primary's \
                 synchronized_standby_slots prevents that)",
            );
        }

        self.timeline = later;
        self.position = self.position.min(Position::before(switch_lsn));
        Ok(())
    }
}

/// Returns the LSN at which a history leaves `timeline`. Each line has a timeline, that LSN and a
/// reason.
fn switch_lsn(history: &str, timeline: u32) -> Option<u64> {
    history.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()?.parse() != Ok(timeline) {
            return None;
        }
        parse_lsn(words.next()?)
    })
}

/// Parses an LSN such as `16/B374D848`.
pub(super) fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    let high = u32::from_str_radix(high, 16).ok()?;
    let low = u32::from_str_radix(low, 16).ok()?;
    Some((u64::from(high) << 32) | u64::from(low))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HISTORY: &str = "1\t0/3000\tno recovery target specified\n\n2\t1/A0\tat restore point\n";

    fn timeline(number: u32) -> Timeline {
        Timeline {
            system: "7".to_owned(),
            number,
        }
    }

    fn follow(number: u32, lsn: u64, captured_lsn: u64) -> Option<u64> {
        let mut progress = Progress {
            timeline: timeline(number),
            position: Position::before(lsn),
            captured_lsn,
        };
        progress.follow(timeline(4), HISTORY).ok()?;
        Some(progress.position.commit_lsn)
    }

    #[test]
    fn continues_on_a_promoted_standby_that_has_all_captured_changes() {
        assert_eq!(follow(1, 0x2000, 0x1000), Some(0x2000));
        assert_eq!(follow(2, 0x1_0000_00A0, 0x1_0000_00A0), Some(0x1_0000_00A0));

        // The lost end of the log had no changes of captured tables.
        assert_eq!(follow(1, 0x4000, 0x2000), Some(0x3000));
    }

    #[test]
    fn rejects_lost_changes_and_unrelated_timelines() {
        assert_eq!(follow(1, 0x4000, 0x3001), None);
        assert_eq!(follow(3, 0x2000, 0x1000), None);
    }
}
