//! `consume --share-group`: reads topics as one member of a share group (KIP-932).
//!
//! The member acknowledges each record after printing it. A queue has no end offsets to stop at, so
//! without `--follow` the command ends once no record has arrived for [`IDLE_MAX`].

use std::collections::BTreeSet;
use std::io::Write as _;
use std::time::{Duration, Instant};
use tailwater_settings::client::BlockingClient;

use tailwater_client::{
    AcknowledgeType, ConfigChange, ConfigResource, ShareConsumer, Thread, block_on,
};
use tailwater_metadata::config::DEAD_LETTER_TOPIC_CONFIG;
use tailwater_terminal::notice;

use super::Consume;
use super::printer::Printer;
use crate::interrupt::Interrupt;

/// The most records that are requested in one poll.
const RECORDS_MAX: u64 = 500;
/// The time without a record after which the queue counts as empty.
const IDLE_MAX: Duration = Duration::from_secs(2);
const RESET_CONFIG: &str = "share.auto.offset.reset";

impl Consume {
    pub(super) fn read_as_share_member(
        &self,
        group: &str,
        topics: &[&str],
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;
        self.prepare_share_group(&mut client, group, topics)?;

        // Close the consumer even after an error or a signal.
        let mut consumer = ShareConsumer::new(client, group, topics);
        let interrupt = Interrupt::catch_termination()?;
        let read = self.poll_queue(&mut consumer, &interrupt, printer);
        let closed = block_on(consumer.close());
        read?;
        closed?;
        interrupt.terminate_if_raised();

        // If `--count` or a failed record ended the reading, records are expected to remain.
        // Otherwise, tell the user about any that remain.
        if printer.records_left == Some(0) || printer.has_stopped_at_failure() {
            Ok(())
        } else {
            self.report_unfinished(group, topics)
        }
    }

    /// Checks the topics and the group, and applies `--from-beginning` to the topics that the group
    /// has not read yet.
    fn prepare_share_group(
        &self,
        client: &mut BlockingClient,
        group: &str,
        topics: &[&str],
    ) -> anyhow::Result<()> {
        block_on(client.describe(Some(topics)))?;
        for topic in topics {
            block_on(client.topic(topic))?;
        }
        if block_on(client.describe_group(group)).is_ok_and(|found| !found.is_share_group()) {
            anyhow::bail!("{group} is not a share group; use --group, or choose another name");
        }

        let resource = ConfigResource::Group(group.to_owned());
        let configs = block_on(client.resource_configs(&resource)).unwrap_or_default();
        let lacks_dead_letter_topic = configs
            .get(DEAD_LETTER_TOPIC_CONFIG)
            .is_some_and(|config| config.value.as_ref().is_none_or(String::is_empty));
        if self.reject && lacks_dead_letter_topic {
            notice!(
                "warning: share group {group} has no {DEAD_LETTER_TOPIC_CONFIG}, so rejected \
                 records are skipped"
            );
        }

        // The start position is a setting of the group, and matters only until the group has
        // offsets.
        let start = configs
            .get(RESET_CONFIG)
            .and_then(|config| config.value.as_deref());
        let offsets = block_on(client.share_offsets(group))?;
        let with_offsets = BTreeSet::from_iter(offsets.keys().map(|partition| &*partition.topic));
        let (started, new): (Vec<&str>, Vec<&str>) = topics
            .iter()
            .copied()
            .partition(|topic| with_offsets.contains(topic));
        let reset = |topics: &[&str]| {
            let names = topics.join(",");
            format!("tailwater groups reset {group} --topic {names} --to start --yes")
        };

        if self.from_beginning && !started.is_empty() {
            notice!(
                "share group {group} continues where it stopped; to start again, run `{}`",
                reset(&started)
            );
        }
        if new.is_empty() {
            return Ok(());
        }

        if self.from_beginning && start != Some("earliest") {
            let change = ConfigChange::Set(RESET_CONFIG.to_owned(), "earliest".to_owned());
            crate::configs::alter(client, &resource, &[change], false)?;
        } else if start == Some("latest") {
            notice!(
                "share group {group} starts at the end of {}; for older records, run `{}`",
                new.join(", "),
                reset(&new)
            );
        }
        Ok(())
    }

    /// Reports the records that remain although no more arrive. Fails if a partition has no leader.
    fn report_unfinished(&self, group: &str, topics: &[&str]) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;
        block_on(client.describe(Some(topics)))?;
        for name in topics {
            let topic = block_on(client.topic(name))?;
            let mut partitions = topic.partitions.iter();
            if let Some(offline) = partitions.find(|partition| partition.leader.is_none()) {
                anyhow::bail!(
                    "{name}-{} has no leader, so its records were not read",
                    offline.index
                );
            }
        }

        let offsets = block_on(client.share_offsets(group))?.into_iter();
        let lag: i64 = offsets
            .filter(|(partition, _)| topics.contains(&&*partition.topic))
            .map(|(_, offset)| offset.lag.max(0))
            .sum();
        if lag > 0 {
            notice!(
                "share group {group} still has a lag of {lag}; see `tailwater groups describe \
                 {group}`"
            );
        }
        Ok(())
    }

    /// Prints and acknowledges records until the queue is idle, the `--count` limit is reached, or
    /// a signal arrives.
    fn poll_queue(
        &self,
        consumer: &mut ShareConsumer<Thread>,
        interrupt: &Interrupt,
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let mut held = Vec::new();
        let mut idle_since = None;
        while printer.records_left != Some(0)
            && !printer.has_stopped_at_failure()
            && !interrupt.is_raised()
        {
            let records_max = printer.records_left.unwrap_or(RECORDS_MAX).min(RECORDS_MAX) as usize;
            let records = block_on(consumer.poll(records_max, Duration::ZERO))?;

            // Waiting for an assignment does not count as being idle.
            if records.is_empty() && consumer.has_assignment() {
                idle_since.get_or_insert_with(Instant::now);
            } else {
                idle_since = None;
            }
            if !self.follow && idle_since.is_some_and(|since| since.elapsed() >= IDLE_MAX) {
                break;
            }

            let mut printed = 0;
            for delivery in &records {
                printer.print(&delivery.topic, delivery.partition, &delivery.record)?;
                if printer.has_stopped_at_failure() {
                    break;
                }
                printed += 1;
            }

            // Flush before acknowledging, so that only records that have been written are
            // acknowledged.
            printer.out.flush()?;
            if self.release {
                // Hold the records until the end. A record that was released now would be delivered
                // again at once.
                held.extend(records);
                continue;
            }

            let outcome = if self.reject {
                AcknowledgeType::Reject
            } else {
                AcknowledgeType::Accept
            };
            for delivery in &records[..printed] {
                consumer.acknowledge(delivery, outcome);
            }
            if let Err(error) = block_on(consumer.commit()) {
                notice!(
                    "warning: an acknowledgement failed, so some records may be delivered again: \
                     {error}"
                );
            }
        }

        for delivery in &held {
            consumer.acknowledge(delivery, AcknowledgeType::Release);
        }
        Ok(())
    }
}
