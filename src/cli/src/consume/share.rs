//! `consume --share-group`: one worker on a queue.

use std::io::Write as _;
use std::time::{Duration, Instant};

use tailwater_client::{
    AcknowledgeType, ConfigChange, ConfigResource, ShareConsumer, Thread, block_on,
};
use tailwater_metadata::config::DEAD_LETTER_TOPIC_CONFIG;
use tailwater_terminal::notice;

use super::{Consume, Printer};
use crate::interrupt::Interrupt;

const RECORDS_MAX: u64 = 500;
/// The time without a record after which the queue counts as empty.
const IDLE_MAX: Duration = Duration::from_secs(2);
const RESET_CONFIG: &str = "share.auto.offset.reset";

impl Consume {
    pub(super) fn read_as_share_member(
        &self,
        group: &str,
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;
        let resource = ConfigResource::Group(group.to_owned());
        block_on(client.topic(&self.topic))?;
        if block_on(client.describe_group(group)).is_ok_and(|it| !it.is_share_group()) {
            anyhow::bail!("{group} is not a share group; use --group, or choose another name");
        }
        let configs = block_on(client.resource_configs(&resource)).unwrap_or_default();
        let dead_letter_topic = configs.get(DEAD_LETTER_TOPIC_CONFIG);
        if self.reject
            && dead_letter_topic.is_some_and(|it| it.value.as_ref().is_none_or(String::is_empty))
        {
            notice!(
                "warning: share group {group} has no {DEAD_LETTER_TOPIC_CONFIG}, so rejected records are skipped"
            );
        }
        let reset = format!(
            "tailwater groups reset {group} --topic {} --to start --yes",
            self.topic
        );
        let start = configs.get(RESET_CONFIG).and_then(|it| it.value.as_deref());
        if !block_on(client.share_offsets(group))?
            .keys()
            .any(|(topic, _)| **topic == *self.topic)
        {
            if self.from_beginning && start != Some("earliest") {
                crate::configs::alter(
                    &mut client,
                    &resource,
                    &[ConfigChange::Set(
                        RESET_CONFIG.to_owned(),
                        "earliest".to_owned(),
                    )],
                    false,
                )?;
            } else if start == Some("latest") {
                notice!(
                    "share group {group} starts at the end of {}; for older records, run `{reset}`",
                    self.topic
                );
            }
        } else if self.from_beginning {
            notice!(
                "share group {group} continues where it stopped; to start again, run `{reset}`"
            );
        }
        let mut consumer = ShareConsumer::new(client, group, &[&self.topic]);
        let interrupt = Interrupt::catch_termination()?;
        let read = self.poll_queue(&mut consumer, &interrupt, printer);
        read.and(block_on(consumer.close()).map_err(Into::into))?;
        interrupt.terminate_if_raised();
        if printer.left == Some(0) || printer.has_stopped_at_failure() {
            Ok(())
        } else {
            self.report_unfinished(group)
        }
    }

    /// Says what is left when no more records arrive.
    fn report_unfinished(&self, group: &str) -> anyhow::Result<()> {
        let mut client = self.target.connect()?;
        if let Some(offline) = block_on(client.topic(&self.topic))?
            .partitions
            .iter()
            .find(|it| it.leader.is_none())
        {
            anyhow::bail!(
                "{}-{} has no leader, so its records were not read",
                self.topic,
                offline.index
            );
        }
        let offsets = block_on(client.share_offsets(group))?.into_iter();
        let lag: i64 = offsets
            .filter(|it| *it.0.0 == *self.topic)
            .map(|it| it.1.lag.max(0))
            .sum();
        if lag > 0 {
            notice!(
                "share group {group} still has a lag of {lag}; see `tailwater groups describe {group}`"
            );
        }
        Ok(())
    }

    fn poll_queue(
        &self,
        consumer: &mut ShareConsumer<Thread>,
        interrupt: &Interrupt,
        printer: &mut Printer,
    ) -> anyhow::Result<()> {
        let mut held = Vec::new();
        let mut idle_since = None;
        while printer.left != Some(0) && !printer.has_stopped_at_failure() && !interrupt.is_raised()
        {
            let records = block_on(consumer.poll(
                printer.left.unwrap_or(RECORDS_MAX).min(RECORDS_MAX) as usize,
                Duration::ZERO,
            ))?;
            idle_since = (records.is_empty() && consumer.has_assignment())
                .then(|| idle_since.unwrap_or_else(Instant::now));
            if !self.follow && idle_since.is_some_and(|it| it.elapsed() >= IDLE_MAX) {
                break;
            }
            let mut printed = 0;
            for it in &records {
                printer.print(&it.topic, it.partition, &it.record)?;
                if printer.has_stopped_at_failure() {
                    break;
                }
                printed += 1;
            }
            printer.out.flush()?;
            if self.release {
                // A record that was released now would come back at once.
                held.extend(records);
                continue;
            }
            let outcome = if self.reject {
                AcknowledgeType::Reject
            } else {
                AcknowledgeType::Accept
            };
            records[..printed]
                .iter()
                .for_each(|it| consumer.acknowledge(it, outcome));
            if let Err(error) = block_on(consumer.commit()) {
                notice!(
                    "warning: an acknowledgement failed, so some records may be delivered again: {error}"
                );
            }
        }
        held.iter()
            .for_each(|it| consumer.acknowledge(it, AcknowledgeType::Release));
        Ok(())
    }
}
