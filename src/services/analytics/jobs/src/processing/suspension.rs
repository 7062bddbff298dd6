//! Keeps an idle processor from costing a process.
//!
//! A *worker*, the process that runs a job, needs over 10 MiB even if it does nothing. So a worker
//! that has nothing to do reports a [`Suspension`], and its supervisor stops it. The service then
//! waits in the worker's place, with one long fetch from each leader of the job's inputs, and starts
//! a new worker as soon as anything happens.
//!
//! ```text
//!            no commit and no request for the idle delay
//!   running --------------------------------------------> suspended
//!           <--------------------------------------------
//!            a record, a request, a timer, a changed topic, or any error
//! ```
//!
//! Exactly-once delivery does not depend on this module. The new worker continues from the last
//! checkpoint and checks its topics, as after any restart. That is also why an error only ends the
//! wait here: the worker meets the same error, and reports it.
//!
//! Most of an idle worker's memory is the executable's relocated data. Several jobs in one process
//! would share their memory limit and their credentials, and an executable without relocations
//! would have no address randomization.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tailwater_client::{Client, Consumer, Tokio, now_ms};
use tailwater_source::{Offsets, TopicSnapshot};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::JobError;
use crate::job_type::connect;
use crate::login::OwnerLogin;
use crate::task::Task;

/// The duration of a fetch, and the time between checks of the job's topics.
const WATCH_INTERVAL: Duration = Duration::from_secs(15);
/// A job whose topics have gone unchecked for longer than this has not been following them.
const UNWATCHED_MAX: Duration = Duration::from_secs(20);
/// The factor by which [`IdleDelay`] can exceed its setting.
const DELAY_GROWTH_MAX: u32 = 32;
/// A suspension is worth the following start if it lasts this multiple of the configured delay.
const WORTHWHILE_FACTOR: u32 = 6;

/// What an idle worker waits for.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Suspension {
    /// The position in each input topic, which the worker has read to its end.
    pub(super) positions: BTreeMap<String, Offsets>,
    /// The IDs of the topics that the job writes to.
    pub(super) output_ids: BTreeMap<String, Uuid>,
    /// When the worker has work to do even without input, in Unix milliseconds.
    pub(super) timer_ms: i64,
}

/// Returns the time until `time_ms`, in Unix milliseconds. The result is zero for a time in the past,
/// and at most 49 days.
pub(super) fn time_until(time_ms: i64) -> Duration {
    let remaining_ms = time_ms.saturating_sub(now_ms()).max(0);
    Duration::from_millis(u32::try_from(remaining_ms).unwrap_or(u32::MAX).into())
}

/// The time for which a worker must be idle before it is suspended.
///
/// A start delays the record that causes it, and costs CPU time. So the delay doubles after each
/// short suspension, until a job that gets a record every half minute keeps its worker.
#[derive(Debug, Clone, Copy)]
pub(super) struct IdleDelay {
    configured: Duration,
    current: Duration,
}

impl IdleDelay {
    pub(super) fn new(configured: Duration) -> Self {
        Self {
            configured,
            current: configured,
        }
    }

    pub(super) fn current(self) -> Duration {
        self.current
    }

    /// Adapts the delay to a suspension that has lasted for `duration`.
    pub(super) fn note_suspension(&mut self, duration: Duration) {
        let adapted = if duration < self.configured * WORTHWHILE_FACTOR {
            self.current * 2
        } else {
            self.current / 2
        };
        self.current = adapted.clamp(self.configured, self.configured * DELAY_GROWTH_MAX);
    }
}

/// The service's watch over the topics of a suspended job.
pub(super) struct TopicWatch<'a> {
    suspension: &'a Suspension,
    /// The task whose partitions are watched.
    task: Task,
    /// When the topics were last found unchanged.
    checked: Instant,
}

impl<'a> TopicWatch<'a> {
    pub(super) fn new(suspension: &'a Suspension, task: Task) -> Self {
        Self {
            suspension,
            task,
            checked: Instant::now(),
        }
    }

    /// Returns whether the topics have been checked without a break. In that case no log can have
    /// been truncated, extended and trimmed again unnoticed.
    pub(super) fn is_unbroken(&self) -> bool {
        self.checked.elapsed() <= UNWATCHED_MAX
    }

    /// Completes when an input has a new record, or any topic of the job has changed.
    pub(super) async fn changed(&mut self, login: &mut OwnerLogin) -> Result<(), JobError> {
        let inputs = self.load_inputs(&mut login.client).await?;
        let end_offsets = inputs.iter().map(TopicSnapshot::end_offsets);
        if !end_offsets.eq(self.suspension.positions.values().cloned()) {
            return Ok(());
        }

        let consumers = consumers_by_leader(login, &inputs).await?;
        let mut fetches = FuturesUnordered::from_iter(consumers.into_iter().map(wait_for_records));
        tokio::select! {
            Some(outcome) = fetches.next() => outcome,
            outcome = self.poll_metadata(&mut login.client, &inputs) => outcome,
        }
    }

    /// Requests the current offsets of the partitions that the task reads.
    async fn load_inputs(
        &self,
        client: &mut Client<Tokio>,
    ) -> Result<Vec<TopicSnapshot>, JobError> {
        let mut inputs = Vec::new();
        for (index, name) in self.suspension.positions.keys().enumerate() {
            let mut topic = TopicSnapshot::load(client, name).await?;
            let partitions = &mut topic.partitions;
            partitions.retain(|partition, _| self.task.reads(index, *partition));
            inputs.push(topic);
        }
        Ok(inputs)
    }

    /// Completes when an input differs from its snapshot, or an output is gone.
    async fn poll_metadata(
        &mut self,
        client: &mut Client<Tokio>,
        inputs: &[TopicSnapshot],
    ) -> Result<(), JobError> {
        let output_ids = &self.suspension.output_ids;
        let output_names = Vec::from_iter(output_ids.keys().map(String::as_str));
        while self.is_unbroken() {
            self.checked = Instant::now();
            sleep(WATCH_INTERVAL).await;

            if self.load_inputs(client).await? != inputs {
                return Ok(());
            }

            let cluster = Box::pin(client.describe(Some(&output_names))).await?;
            for (name, id) in output_ids {
                let current = cluster.topics.get(name.as_str());
                if current.is_none_or(|topic| topic.id != *id) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// Creates consumers at the ends of `inputs`. Each leader gets its own, because a consumer waits for
/// the responses of all its leaders.
async fn consumers_by_leader(
    login: &mut OwnerLogin,
    inputs: &[TopicSnapshot],
) -> Result<Vec<Consumer<Tokio>>, JobError> {
    let mut consumers = BTreeMap::new();
    for topic in inputs {
        let name = &topic.name;
        let metadata = login.client.topic(name).await?;
        for (&partition, available) in &topic.partitions {
            let leader = metadata.partition(partition).and_then(|found| found.leader);
            let consumer = match consumers.entry(leader) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(Consumer::new(connect(&login.kafka).await?)),
            };
            consumer.assign(name, partition, available.end);
        }
    }
    Ok(consumers.into_values().collect())
}

async fn wait_for_records(mut consumer: Consumer<Tokio>) -> Result<(), JobError> {
    // The records are for the worker, so decode as few as possible.
    consumer.poll_bytes_max = 1;
    while consumer.poll(WATCH_INTERVAL).await?.is_empty() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CONFIGURED: Duration = Duration::from_secs(10);

    /// Returns how many of 100 records find the job suspended, if they are `gap` apart.
    fn count_starts(delay: &mut IdleDelay, gap: Duration) -> usize {
        let mut starts = 0;
        for _ in 0..100 {
            if let Some(suspended) = gap.checked_sub(delay.current()) {
                delay.note_suspension(suspended);
                starts += 1;
            }
        }
        starts
    }

    #[test]
    fn job_with_regular_records_soon_keeps_its_worker() {
        for gap_seconds in [11, 30, 60] {
            let mut delay = IdleDelay::new(CONFIGURED);
            assert!(count_starts(&mut delay, Duration::from_secs(gap_seconds)) <= 3);
        }
    }

    #[test]
    fn delay_is_limited_and_returns_to_its_setting() {
        let mut delay = IdleDelay::new(CONFIGURED);
        for _ in 0..100 {
            delay.note_suspension(Duration::ZERO);
        }
        assert_eq!(delay.current(), CONFIGURED * DELAY_GROWTH_MAX);

        assert_eq!(count_starts(&mut delay, Duration::from_hours(1)), 100);
        assert_eq!(delay.current(), CONFIGURED);
    }
}
