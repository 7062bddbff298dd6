//! The watermark of one event-time expression, as it follows from the records of its partitions.
//!
//! A partition's time is the greatest event time that it has had. The watermark stays `lateness`
//! behind the slowest partition, but does not wait for an *idle* one, which has been read to its
//! end and has had no row for `idle_timeout`.
//!
//! If all partitions are idle, event time stands still. That would withhold the last results of a
//! query that waits for its windows to close, so for such a query event time then continues from
//! the last record at the speed of the clock. It does not jump to the present, so a pause in a load
//! of history closes only as much as the pause lasts.
//!
//! Nothing here reads a clock. All times are in Unix microseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::event_time::{Reading, TimeOrigin};

/// How far an event time may be ahead of the clock, and still move a watermark.
const CLOCK_SKEW_MAX_US: i64 = 5 * 60 * 1_000_000;
/// How far a single record can move its partition's time. A longer jump needs a second record,
/// because one wrong timestamp would otherwise make all the following records late.
const JUMP_MAX_US: i64 = 3600 * 1_000_000;

/// The index of a topic in [`Dataflow::inputs`](crate::Dataflow::inputs), and a partition.
pub type PartitionId = (usize, i32);

/// The settings of watermarks.
#[derive(Debug, Clone, Copy)]
pub struct WatermarkPolicy {
    /// The distance behind the slowest partition.
    pub lateness: Duration,
    /// The time without rows after which a completely read partition is ignored.
    pub idle_timeout: Duration,
}

fn micros(duration: Duration) -> i64 {
    duration.as_micros().try_into().unwrap_or(i64::MAX)
}

impl WatermarkPolicy {
    pub(crate) fn lateness_us(self) -> i64 {
        micros(self.lateness)
    }
}

/// How far the input partitions have been read.
#[derive(Debug, Clone, Default)]
pub struct InputProgress {
    /// For every partition, whether it has been read to the end that it had at `checked_us`.
    pub is_read: BTreeMap<PartitionId, bool>,
    /// When the ends were requested, in Unix microseconds. Later silence does not count as idle
    /// time, because records may have arrived since.
    pub checked_us: i64,
}

/// The event times that one partition has had.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct PartitionTime {
    /// The greatest time that counts, or `i64::MIN`.
    #[serde(rename = "t")]
    time: i64,
    /// The last row's time, if it is too far ahead to count yet.
    #[serde(rename = "j")]
    jump: Option<i64>,
    /// The processing time of the last row, or else that at which the partition was first seen.
    #[serde(rename = "a")]
    arrival: i64,
}

impl PartitionTime {
    fn new(now: i64) -> Self {
        Self {
            time: i64::MIN,
            jump: None,
            arrival: now,
        }
    }

    fn observe(&mut self, time: i64, now: i64) {
        let allowed = JUMP_MAX_US.saturating_add(now.saturating_sub(self.arrival));
        self.arrival = now;

        // A row after a jump confirms as much of it as both have in common.
        if let Some(jump) = self.jump.take() {
            self.time = self.time.max(jump.min(time));
        }
        if time <= self.time.saturating_add(allowed) {
            self.time = self.time.max(time);
        } else {
            self.jump = Some(time);
        }
    }
}

/// The moment and the settings for which watermarks are computed.
#[derive(Clone, Copy)]
pub(crate) struct Conditions<'a> {
    pub(crate) is_read: &'a BTreeMap<PartitionId, bool>,
    pub(crate) checked_us: i64,
    pub(crate) now_us: i64,
    pub(crate) policy: WatermarkPolicy,
    /// Whether event time continues with the clock while all partitions are idle.
    pub(crate) passes_when_idle: bool,
}

/// The event times that the partitions of one [`TimeOrigin`] have had.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct OriginTimes {
    partitions: BTreeMap<PartitionId, PartitionTime>,
}

impl OriginTimes {
    /// Starts the idle timeout of a new partition. Returns whether the partition is new.
    pub(crate) fn add_partition(&mut self, partition: PartitionId, now: i64) -> bool {
        let is_new = !self.partitions.contains_key(&partition);
        if is_new {
            self.partitions.insert(partition, PartitionTime::new(now));
        }
        is_new
    }

    /// Notes the times of a partition's next rows. Returns whether any was ignored because it is in
    /// the future.
    pub(crate) fn observe(
        &mut self,
        origin: &TimeOrigin,
        partition: PartitionId,
        times: &[i64],
        now: i64,
    ) -> bool {
        let state = self
            .partitions
            .entry(partition)
            .or_insert(PartitionTime::new(now));

        let mut has_future_time = false;
        for &time in times {
            if origin.is_ordered {
                state.time = state.time.max(time);
            } else if time > now.saturating_add(CLOCK_SKEW_MAX_US) {
                has_future_time = true;
            } else {
                state.observe(time, now);
            }
        }
        has_future_time
    }

    /// Returns the processing time of each partition's last row.
    pub(crate) fn arrivals(&self) -> impl Iterator<Item = (PartitionId, i64)> {
        let partitions = self.partitions.iter();
        partitions.map(|(partition, state)| (*partition, state.arrival))
    }

    /// Moves the processing times of the last rows back to `arrivals`.
    pub(crate) fn backdate(&mut self, arrivals: &BTreeMap<PartitionId, i64>) {
        for (partition, state) in &mut self.partitions {
            if let Some(&arrival) = arrivals.get(partition) {
                state.arrival = state.arrival.min(arrival);
            }
        }
    }

    /// Returns a partition's time, or `i64::MIN` if it has none.
    pub(crate) fn time_of(&self, partition: PartitionId) -> i64 {
        let state = self.partitions.get(&partition);
        state.map_or(i64::MIN, |state| state.time)
    }

    /// Returns whether the watermark does not wait for a partition. A view's topic is never idle,
    /// because its silence only means that the view has closed no window.
    pub(crate) fn is_idle(
        &self,
        origin: &TimeOrigin,
        partition: PartitionId,
        conditions: Conditions<'_>,
    ) -> bool {
        let Some(state) = self.partitions.get(&partition) else {
            return false;
        };
        let silence = conditions.checked_us.saturating_sub(state.arrival);
        !origin.is_ordered
            && conditions.is_read.get(&partition) == Some(&true)
            && silence >= micros(conditions.policy.idle_timeout)
    }

    /// Computes the watermark.
    pub(crate) fn read(&self, origin: &TimeOrigin, conditions: Conditions<'_>) -> Reading {
        let mut slowest: Option<Reading> = None;
        for (partition, state) in &self.partitions {
            let reading = Reading {
                time: state.time,
                is_idle: self.is_idle(origin, *partition, conditions),
            };
            slowest = Some(slowest.map_or(reading, |slowest| slowest.earliest(reading, false)));
        }
        let mut reading = slowest.unwrap_or(Reading {
            time: i64::MIN,
            is_idle: false,
        });
        if origin.is_ordered {
            return reading;
        }

        if reading.is_idle && conditions.passes_when_idle {
            reading.time = self.continued_time(conditions.checked_us);
        }
        if reading.time != i64::MIN {
            let time = reading.time.min(conditions.now_us);
            reading.time = time.saturating_sub(conditions.policy.lateness_us());
        }
        reading
    }

    /// Returns the greatest event time plus the time since the last row. A jump counts here,
    /// because no second record is coming to confirm it.
    fn continued_time(&self, checked_us: i64) -> i64 {
        let mut greatest = i64::MIN;
        let mut last_arrival = i64::MIN;
        for state in self.partitions.values() {
            let time = state.jump.unwrap_or(state.time);
            if time != i64::MIN {
                greatest = greatest.max(time);
                last_arrival = last_arrival.max(state.arrival);
            }
        }

        if greatest == i64::MIN {
            return i64::MIN;
        }
        greatest.saturating_add(checked_us.saturating_sub(last_arrival))
    }
}

#[cfg(test)]
mod tests {
    use datafusion::logical_expr::lit;
    use datafusion::physical_expr::expressions;

    use super::*;

    const SECOND: i64 = 1_000_000;
    const NOW: i64 = 1_000_000 * SECOND;
    const SLOW: PartitionId = (0, 0);
    const FAST: PartitionId = (0, 1);

    fn origin() -> TimeOrigin {
        TimeOrigin {
            node: 0,
            expr: lit(0),
            compiled: expressions::lit(0),
            topics: vec![0],
            is_ordered: false,
        }
    }

    fn observed(rows: &[(PartitionId, i64)]) -> OriginTimes {
        let mut times = OriginTimes::default();
        for (partition, seconds) in rows {
            times.observe(&origin(), *partition, &[seconds * SECOND], NOW);
        }
        times
    }

    /// Returns the watermark in seconds after some silence, with a lateness of 10 seconds and an
    /// idle timeout of a minute.
    fn watermark(times: &OriginTimes, read: &[PartitionId], silence: i64, passes: bool) -> i64 {
        let conditions = Conditions {
            is_read: &read.iter().map(|partition| (*partition, true)).collect(),
            checked_us: NOW + silence * SECOND,
            now_us: NOW + silence * SECOND,
            policy: WatermarkPolicy {
                lateness: Duration::from_secs(10),
                idle_timeout: Duration::from_mins(1),
            },
            passes_when_idle: passes,
        };
        times.read(&origin(), conditions).time / SECOND
    }

    #[test]
    fn waits_for_the_slowest_partition_until_it_is_read_and_silent() {
        let times = observed(&[(SLOW, 99), (SLOW, 100), (FAST, 499), (FAST, 500)]);

        assert_eq!(watermark(&times, &[], 600, false), 90);
        assert_eq!(watermark(&times, &[SLOW], 59, false), 90);
        assert_eq!(watermark(&times, &[SLOW], 60, false), 490);
    }

    #[test]
    fn continues_from_the_last_record_only_for_queries_that_wait() {
        let times = observed(&[(SLOW, 99), (SLOW, 100), (FAST, 499), (FAST, 500)]);

        assert_eq!(watermark(&times, &[SLOW, FAST], 600, false), 90);
        assert_eq!(watermark(&times, &[SLOW, FAST], 600, true), 1090);
        assert_eq!(watermark(&times, &[SLOW], 600, true), 490);
    }

    #[test]
    fn long_jump_needs_a_second_record() {
        let single = observed(&[(SLOW, 100), (SLOW, 101), (SLOW, 90_000), (SLOW, 102)]);
        assert_eq!(watermark(&single, &[], 0, true), 92);

        let confirmed = observed(&[(SLOW, 100), (SLOW, 101), (SLOW, 90_000), (SLOW, 90_005)]);
        assert_eq!(watermark(&confirmed, &[], 0, true), 89_995);
    }

    #[test]
    fn future_time_moves_nothing() {
        let mut times = observed(&[(SLOW, 100), (SLOW, 101)]);

        assert!(times.observe(&origin(), SLOW, &[2 * NOW, 2 * NOW], NOW));
        assert_eq!(watermark(&times, &[], 0, true), 91);
    }
}
