//! The event time before which an operator may drop its state.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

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

impl WatermarkPolicy {
    fn lateness_us(self) -> i64 {
        self.lateness.as_micros().try_into().unwrap_or(i64::MAX)
    }
}

/// The watermark of one operator, in Unix microseconds. It never decreases.
pub(crate) struct Watermark {
    pub(crate) time: i64,
    topics: Vec<usize>,
    /// Each partition's event time, the arrival of its last row, and that row's time. A time counts
    /// only once the next step has reached it too, because it could be a single wrong one.
    partitions: BTreeMap<PartitionId, (i64, Instant, i64)>,
}

impl Watermark {
    pub(crate) fn new(topics: Vec<usize>) -> Self {
        Self {
            time: i64::MIN,
            topics,
            partitions: BTreeMap::new(),
        }
    }

    pub(crate) fn observe(&mut self, partition: PartitionId, time: i64) {
        let previous = self
            .partitions
            .get(&partition)
            .map_or(i64::MIN, |progress| progress.2);
        self.partitions
            .insert(partition, (time.min(previous), Instant::now(), time));
    }

    /// Follows the slowest partition that is not idle, or else the slowest that has had a row.
    /// Returns the idle ones.
    pub(crate) fn advance(
        &mut self,
        is_read: &BTreeMap<PartitionId, bool>,
        policy: WatermarkPolicy,
    ) -> Vec<PartitionId> {
        let mut idle = Vec::new();
        let mut active = Vec::new();
        for (id, is_read) in is_read.iter().filter(|(id, _)| self.topics.contains(&id.0)) {
            let (time, arrival, _) =
                *self
                    .partitions
                    .entry(*id)
                    .or_insert((i64::MIN, Instant::now(), i64::MIN));
            if *is_read && arrival.elapsed() >= policy.idle_timeout {
                idle.push(*id)
            } else {
                active.push(time)
            }
        }
        let known = self
            .partitions
            .values()
            .map(|progress| progress.0)
            .filter(|time| *time > i64::MIN);
        let slowest = active.into_iter().min().or(known.min()).unwrap_or(i64::MIN);
        self.time = self.time.max(slowest.saturating_sub(policy.lateness_us()));
        idle
    }

    /// Returns those of the `lagging` partitions that are far ahead of another one of them.
    pub(crate) fn ahead(
        &self,
        lagging: &[PartitionId],
        policy: WatermarkPolicy,
    ) -> Vec<PartitionId> {
        let times = lagging.iter().filter(|id| self.topics.contains(&id.0));
        let times = times.map(|id| {
            (
                self.partitions
                    .get(id)
                    .map_or(i64::MIN, |progress| progress.0),
                *id,
            )
        });
        let limit = times.clone().min().map_or(i64::MAX, |(slowest, _)| {
            slowest.saturating_add(policy.lateness_us())
        });
        times
            .filter(|(time, _)| *time > limit)
            .map(|(_, id)| id)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_for_a_partition_until_it_is_read_and_pauses_the_others() {
        let policy = WatermarkPolicy {
            lateness: Duration::from_micros(10),
            idle_timeout: Duration::ZERO,
        };
        let mut watermark = Watermark::new(vec![0]);
        let slow = (0, 0);
        let fast = (0, 1);
        for (partition, time) in [(slow, 100), (slow, 9999), (fast, 500), (fast, 501)] {
            watermark.observe(partition, time);
        }
        assert_eq!(watermark.ahead(&[slow, fast], policy), [fast]);
        for (is_read, expected) in [(false, 90), (true, 490), (false, 490)] {
            watermark.advance(&[(slow, is_read), (fast, false)].into(), policy);
            assert_eq!(watermark.time, expected);
        }
    }
}
