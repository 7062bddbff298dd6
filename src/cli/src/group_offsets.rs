//! `groups reset` and `groups delete-offsets`, which change a group's committed offsets.
//!
//! Both commands select partitions with `--topic` and `--partition`. They first print what they
//! would change, and apply the change only with `--execute`.

use std::sync::Arc;

use clap::Args;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use serde_json::json;
use tailwater_client::{
    Committed, DeletedOffsets, Error, ErrorCode, OffsetQuery, TopicPartition, block_on,
};
use tailwater_security::Operation;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::Column;
use tailwater_terminal::{Usage, counted, notice};

use crate::dry_run::Execute;
use crate::groups::{NO_OFFSET, offsets};
use crate::offset_range::select_partitions;
use crate::offsets::{OffsetSpec, Range};
use crate::output::ClusterArgs;
use crate::share_groups::warn_of_pending_dead_letters;
use crate::{completions, times};

/// The new position of `groups reset`. All flags but `--to` are those of kafka-consumer-groups.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct ResetTarget {
    /// New position: start, end, an offset, -5 or +5 (relative to the committed offset), or @TIME
    #[arg(
        long,
        alias = "to-offset",
        value_name = "OFFSET",
        allow_hyphen_values = true
    )]
    to: Option<String>,
    /// Same as --to start
    #[arg(long)]
    to_earliest: bool,
    /// Same as --to end
    #[arg(long)]
    to_latest: bool,
    /// Same as --to @TIME, but a time without an offset is in UTC
    #[arg(long, value_name = "TIME")]
    to_datetime: Option<String>,
    /// Same as --to +N or --to -N
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    shift_by: Option<i64>,
}

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// Consumer group
    #[arg(add = completions::groups())]
    group: String,
    #[command(flatten)]
    position: ResetTarget,
    /// Reset this topic, or with TOPIC:0,1 some of its partitions; may be repeated [default: all
    /// partitions with committed offsets]
    #[arg(short, long, alias = "topics", add = completions::topics())]
    topic: Vec<String>,
    /// Only reset these partitions of the topics
    #[arg(
        short,
        long,
        alias = "partitions",
        value_name = "N,...",
        value_delimiter = ',',
        requires = "topic"
    )]
    partition: Vec<i32>,
    /// Reset all partitions with committed offsets, which is the default
    #[arg(long, hide = true, conflicts_with_all = ["topic", "partition"])]
    all_topics: bool,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteOffsets {
    /// Consumer group or share group
    #[arg(add = completions::groups())]
    group: String,
    /// Delete the offsets of this topic, or with TOPIC:0,1 of some of its partitions; may be repeated
    #[arg(short, long, alias = "topics", required = true, add = completions::topics())]
    topic: Vec<String>,
    /// Only delete the offsets of these partitions of the topics
    #[arg(
        short,
        long,
        alias = "partitions",
        value_name = "N,...",
        value_delimiter = ','
    )]
    partition: Vec<i32>,
    #[command(flatten)]
    execute: Execute,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const RESET: [Column; 4] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("current_offset", "committed offset before the reset"),
    Column("new_offset", "committed offset after the reset"),
];

const DELETED: [Column; 3] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("committed_offset", "committed offset before the deletion"),
];

/// The planned reset of one partition.
struct OffsetChange {
    /// The topic's name and the partition's index.
    partition: TopicPartition,
    /// The committed offset, or -1 if the group has not committed one.
    current_offset: i64,
    new_offset: i64,
}

/// A topic that `--topic` names.
struct TopicSelection<'a> {
    topic: &'a str,
    /// The selected partitions. Empty for all partitions.
    partitions: Vec<i32>,
}

/// Parses the values of `--topic`. Each is a list of topics, `a,b`, to which the `partitions` of
/// `--partition` apply, or one topic with its partitions, `a:0,1`, as in kafka-consumer-groups.
fn parse_topics<'a>(
    arguments: &'a [String],
    partitions: &[i32],
) -> Result<Vec<TopicSelection<'a>>, Usage> {
    let mut selections = Vec::new();
    for argument in arguments {
        let Some((topic, list)) = argument.split_once(':') else {
            selections.extend(argument.split(',').map(|topic| TopicSelection {
                topic,
                partitions: partitions.to_vec(),
            }));
            continue;
        };

        if !partitions.is_empty() {
            let text = format!("pass either --topic {argument} or --partition, not both");
            return Err(Usage(text));
        }
        let parsed: Result<Vec<i32>, _> = list.split(',').map(str::parse).collect();
        let Some(partitions) = parsed.ok().filter(|_| !topic.contains(',')) else {
            return Err(Usage(format!(
                "invalid --topic `{argument}`: expected one topic and its partitions, such as \
                 orders:0,1"
            )));
        };
        selections.push(TopicSelection { topic, partitions });
    }
    Ok(selections)
}

/// Rejects a number that is too small to be meant as Unix milliseconds, such as Unix seconds or
/// `20260115`. It would be a time before 1974, and so would reset the group to the start.
fn check_milliseconds(time: &str) -> Result<(), Usage> {
    if matches!(time.parse::<u64>(), Ok(1..100_000_000_000)) {
        return Err(Usage(format!(
            "invalid time `{time}`: a number is in Unix milliseconds, and this one is before 1974; \
             write a time such as 2026-01-15T14:30"
        )));
    }
    Ok(())
}

/// Says in words how the command has understood the new position.
fn describe_position(position: OffsetSpec) -> String {
    match position {
        OffsetSpec::Start => "the start of the log".to_owned(),
        OffsetSpec::End => "the end of the log".to_owned(),
        OffsetSpec::Offset(offset) => format!("offset {offset}"),
        OffsetSpec::BeforeEnd(count) => format!("the committed offset minus {count}"),
        OffsetSpec::AfterStart(count) => format!("the committed offset plus {count}"),
        OffsetSpec::At(ms) => {
            let time = Timestamp::from_millisecond(ms).unwrap_or(Timestamp::MAX);
            format!("the first record at or after {time}, or else the end of the log")
        }
    }
}

impl ResetTarget {
    fn parse(&self) -> Result<OffsetSpec, Usage> {
        if let Some(to) = &self.to {
            if let Some(time) = to.strip_prefix('@') {
                check_milliseconds(time)?;
            }
            return match Range::parse(to, &ZonedDateTime::now())? {
                Range { from, to: None } => Ok(from),
                _ => Err(Usage(
                    "--to takes a single offset or time, not a range".to_owned(),
                )),
            };
        }

        if let Some(time) = &self.to_datetime {
            check_milliseconds(time)?;
            let now = Timestamp::now().to_zoned_datetime(TimeZone::UTC);
            return times::parse_time(time, &now).map(OffsetSpec::At);
        }

        // For a reset, `BeforeEnd` and `AfterStart` count from the committed offset.
        Ok(match self.shift_by {
            Some(count @ ..0) => OffsetSpec::BeforeEnd(count.unsigned_abs()),
            Some(count) => OffsetSpec::AfterStart(count.unsigned_abs()),
            None if self.to_earliest => OffsetSpec::Start,
            None if self.to_latest => OffsetSpec::End,
            None => unreachable!("clap requires one of the flags"),
        })
    }
}

impl Reset {
    /// Returns the committed offsets of the selected partitions, with -1 where there is none.
    fn current_offsets(&self, client: &mut BlockingClient) -> anyhow::Result<Committed> {
        let committed = block_on(client.committed(&self.group))?;
        if self.all_topics || self.topic.is_empty() {
            return Ok(committed);
        }

        // Include the selected partitions that have no committed offset.
        let mut current = Committed::new();
        for selection in parse_topics(&self.topic, &self.partition)? {
            for name in select_partitions(client, selection.topic, &selection.partitions)? {
                let offset = committed.get(&name).copied().unwrap_or(NO_OFFSET);
                current.insert(name, offset);
            }
        }
        Ok(current)
    }

    /// Returns each selected partition with its current and new offset.
    fn changes(&self, client: &mut BlockingClient) -> anyhow::Result<Vec<OffsetChange>> {
        let to = self.position.parse()?;
        let current = self.current_offsets(client)?;
        if current.is_empty() {
            let group = &self.group;
            anyhow::bail!("group {group} has no committed offsets: select a topic with --topic");
        }

        let first = offsets(client, &current, OffsetQuery::Earliest)?;
        let end = offsets(client, &current, OffsetQuery::HighWatermark)?;
        let timed = match to {
            OffsetSpec::At(ms) => offsets(client, &current, OffsetQuery::At(ms))?,
            _ => Committed::new(),
        };

        let mut outside_count: usize = 0;
        let change = |(partition, current_offset): (TopicPartition, i64)| {
            let first = first[&partition];
            let end = end[&partition];

            // A shift starts at the committed offset, or at the log start if none is committed.
            let base = if current_offset < 0 {
                first
            } else {
                current_offset
            };
            let requested = match to {
                OffsetSpec::Start => first,
                OffsetSpec::End => end,
                OffsetSpec::Offset(offset) => offset,
                OffsetSpec::BeforeEnd(count) => base.saturating_sub_unsigned(count),
                OffsetSpec::AfterStart(count) => base.saturating_add_unsigned(count),
                OffsetSpec::At(_) => timed[&partition],
            };
            let new_offset = requested.clamp(first, end);
            outside_count += usize::from(new_offset != requested);
            OffsetChange {
                partition,
                current_offset,
                new_offset,
            }
        };
        let changes = current.into_iter().map(change).collect();

        notice!("new position: {}", describe_position(to));
        if outside_count > 0 {
            let partitions = counted(outside_count, "partition");
            notice!("warning: that is outside the log in {partitions}; using the nearest offset");
        }
        Ok(changes)
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        // Print the plan and any warnings, then commit the plan if `--execute` is given.
        let mut changes = Vec::new();
        let rows = |client: &mut BlockingClient| {
            changes = self.changes(client)?;
            let rows = changes.iter().map(|change| {
                let current_offset = (change.current_offset >= 0).then_some(change.current_offset);
                vec![
                    json!(&*change.partition.topic),
                    json!(change.partition.partition),
                    json!(current_offset),
                    json!(change.new_offset),
                ]
            });
            Ok(rows.collect())
        };
        let Some(mut client) = self.cluster_args.query(&RESET, rows)? else {
            return Ok(());
        };
        let offsets: Committed = changes
            .into_iter()
            .map(|change| (change.partition, change.new_offset))
            .collect();
        self.warn_if_active(&mut client);
        warn_of_pending_dead_letters(&mut client, &self.group, &offsets);

        if self.execute.is_confirmed() {
            block_on(client.commit(&self.group, &offsets))?;
            let partitions = counted(offsets.len(), "partition");
            notice!("reset the offsets of group {} in {partitions}", self.group);
        }
        Ok(())
    }

    /// Warns if the group has members, which prevent a reset.
    fn warn_if_active(&self, client: &mut BlockingClient) {
        let Ok(group) = block_on(client.describe_group(&self.group)) else {
            return;
        };

        if !group.members.is_empty() {
            let members = group.members.iter().map(|member| {
                format!(
                    "{} on {}",
                    member.client_id,
                    member.host.trim_start_matches('/')
                )
            });
            let members: Vec<String> = members.collect();
            let group = &self.group;
            let members = members.join(", ");
            notice!("group {group} has members, which must be stopped first: {members}");
        }
    }
}

impl DeleteOffsets {
    /// Returns the committed offsets of the selected partitions. Fails if the selection names a topic
    /// or partition without an offset, which is probably a typing error.
    fn selected_offsets(
        &self,
        client: &mut BlockingClient,
        is_share_group: bool,
    ) -> anyhow::Result<Committed> {
        let group = &self.group;
        let committed = block_on(client.committed(group))?;

        let mut selected = Committed::new();
        for TopicSelection { topic, partitions } in parse_topics(&self.topic, &self.partition)? {
            if is_share_group && !partitions.is_empty() {
                let text = format!(
                    "{group} is a share group, whose offsets can only be deleted for a whole topic"
                );
                return Err(Usage(text).into());
            }

            let mut of_topic = committed.clone();
            of_topic.retain(|name, _| *name.topic == *topic);
            if of_topic.is_empty() {
                anyhow::bail!("group {group} has no committed offsets in topic {topic}");
            }
            if partitions.is_empty() {
                selected.append(&mut of_topic);
            }
            for index in partitions {
                let name = TopicPartition::new(Arc::from(topic), index);
                let Some(offset) = of_topic.get(&name) else {
                    anyhow::bail!("group {group} has no committed offset in {name}");
                };
                selected.insert(name, *offset);
            }
        }
        Ok(selected)
    }

    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let mut selected = Committed::new();
        let mut is_share_group = false;
        let rows = |client: &mut BlockingClient| {
            is_share_group = block_on(client.describe_group(&self.group))?.is_share_group();
            selected = self.selected_offsets(client, is_share_group)?;
            let rows = selected.iter().map(|(name, offset)| {
                vec![json!(&*name.topic), json!(name.partition), json!(offset)]
            });
            Ok(rows.collect())
        };
        let Some(mut client) = self.cluster_args.query(&DELETED, rows)? else {
            return Ok(());
        };
        warn_of_pending_dead_letters(&mut client, &self.group, &selected);

        if !self.execute.is_confirmed() {
            return Ok(());
        }
        let partitions: Vec<TopicPartition> = selected.into_keys().collect();
        let codes = if is_share_group {
            block_on(client.delete_share_offsets(&self.group, &partitions))?
        } else {
            block_on(client.delete_offsets(&self.group, &partitions))?
        };
        self.report(&codes)
    }

    /// Confirms the deletions that succeeded, and then fails with the first that did not.
    fn report(&self, codes: &DeletedOffsets) -> anyhow::Result<()> {
        let group = &self.group;
        let deleted = codes.values().filter(|code| **code == 0).count();
        if deleted > 0 {
            let partitions = counted(deleted, "partition");
            notice!("deleted the offsets of group {group} in {partitions}");
        }

        for (name, code) in codes {
            let reason = (*code == ErrorCode::GroupSubscribedToTopic.code())
                .then_some("a member still subscribes to the topic; stop that member first");
            let what = || format!("deleting the offset of group {group} in {name}");
            Error::check(*code, reason, what)
                .map_err(|error| error.on_topic(Operation::Read, &name.topic))?;
        }
        Ok(())
    }
}
