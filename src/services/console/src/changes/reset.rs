//! The change that moves a group's committed offsets.

use std::collections::BTreeSet;

use tailwater_client::{Committed, OffsetQuery, TopicPartition};

use super::Description;
use super::apply::partial;
use super::target::Target;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Kafka};
use crate::location::Location;
use crate::view::format;

/// Where to reset a group to.
#[derive(Clone, Copy)]
enum Position {
    Earliest,
    Latest,
    /// A time in Unix milliseconds.
    Time(i64),
    Offset(i64),
}

impl Position {
    /// Parses the fields `to` and `at`. Rejects input that would go unused, or that would most
    /// likely rewind the group to the start by mistake.
    fn parse(fields: &Location) -> Result<Self> {
        let at = fields.get("at").unwrap_or_default().trim();
        let problem = match fields.required("to")? {
            "earliest" if at.is_empty() => return Ok(Self::Earliest),
            "latest" if at.is_empty() => return Ok(Self::Latest),
            "earliest" | "latest" => format!(
                "You have entered `{at}`, but have chosen neither Time nor Offset. Choose one of \
                 those, or clear the field."
            ),
            "time" if matches!(at.parse::<u64>(), Ok(1..100_000_000_000)) => format!(
                "As Unix milliseconds, `{at}` is before 1974. Write a time such as \
                 2026-01-15T14:30, or choose Offset."
            ),
            "time" => return fields.time_ms("at").map(Self::Time),
            "offset" => match fields.required_number::<i64>("at")? {
                offset @ 0.. => return Ok(Self::Offset(offset)),
                _ => format!("The offset `{at}` is negative. Enter the offset to continue at."),
            },
            to => format!("`{to}` is not a position to reset to."),
        };
        Err(ConsoleError::Invalid(problem))
    }

    fn describe(self) -> String {
        match self {
            Self::Earliest => "the earliest message".to_owned(),
            Self::Latest => "the end, after the latest message".to_owned(),
            Self::Time(unix_ms) => format!(
                "the first message at or after {} UTC, or else the end",
                format::timestamp(unix_ms.max(0))
            ),
            Self::Offset(offset) => format!("offset {}", format::integer(offset)),
        }
    }
}

/// A reset of one group.
#[derive(Clone)]
pub(crate) struct OffsetReset {
    pub(super) group: String,
    position: Position,
    before: Committed,
    after: Committed,
}

impl OffsetReset {
    /// Computes the group's new offsets. The group must have no members.
    pub(super) async fn plan(client: &mut Kafka, fields: &Location) -> Result<Self> {
        let group = fields.required("group")?.to_owned();
        let position = Position::parse(fields)?;
        if !client.describe_group(&group).await?.members.is_empty() {
            return Err(ConsoleError::Invalid(format!(
                "Group `{group}` has active members. Stop its consumers first."
            )));
        }

        let before = client.committed(&group).await?;

        // Select the partitions: those of the chosen topic, or else all that have committed offsets.
        let index = fields.number::<i32>("partition")?;
        let mut partitions: Vec<TopicPartition> = match fields.get("topic") {
            Some(name) => {
                let topic = kafka::topic(client, name).await?;
                topic
                    .partitions
                    .iter()
                    .map(|partition| TopicPartition::new(topic.name.clone(), partition.index))
                    .collect()
            }
            None => before.keys().cloned().collect(),
        };
        partitions.retain(|name| index.is_none_or(|index| name.partition == index));
        if partitions.is_empty() {
            return Err(ConsoleError::Invalid(
                "No partition matches this selection.".to_owned(),
            ));
        }

        // Look up the new offsets. For an explicit offset, this finds the start of each log.
        let query = match position {
            Position::Earliest | Position::Offset(_) => OffsetQuery::Earliest,
            Position::Latest => OffsetQuery::HighWatermark,
            Position::Time(unix_ms) => OffsetQuery::At(unix_ms),
        };
        let mut after = kafka::offsets(client, &partitions, query).await?;
        if let Position::Offset(offset) = position {
            let ends = kafka::offsets(client, &partitions, OffsetQuery::HighWatermark).await?;
            // As in Kafka's tool, an offset outside the log becomes the nearest one inside.
            for (start, end) in after.values_mut().zip(ends.values()) {
                *start = offset.min(*end).max(*start);
            }
        }
        Ok(Self {
            group,
            position,
            before,
            after,
        })
    }

    pub(super) fn describe(&self) -> Description {
        let partitions = format::counted(self.after.len(), "partition");
        let object = format!("the offsets of group `{}` in {partitions}", self.group);
        Description::new("Reset", "Reset", object)
    }

    /// Returns the group, and the topics that the new offsets are valid for.
    pub(super) fn targets(&self) -> Vec<Target> {
        let topics = BTreeSet::from_iter(self.after.keys().map(|name| name.topic.to_string()));
        let mut targets = Vec::from_iter(topics.into_iter().map(Target::Topic));
        targets.push(Target::Group(self.group.clone()));
        targets
    }

    pub(super) fn details(&self) -> Vec<(String, String)> {
        let mut lines = vec![("Reset to".to_owned(), self.position.describe())];
        for (partition, offset) in &self.after {
            let old = self.before.get(partition).copied();
            let old = old.map_or_else(|| "none".to_owned(), format::integer);
            let new = format::integer(*offset);
            let note = match self.position {
                Position::Offset(wanted) if wanted != *offset => ", the nearest offset in the log",
                _ => "",
            };
            lines.push((partition.to_string(), format!("{old} → {new}{note}")));
        }
        lines
    }

    pub(super) async fn apply(&self, client: &mut Kafka) -> Result<()> {
        let Err(error) = client.commit(&self.group, &self.after).await else {
            return Ok(());
        };

        // The broker authorizes each topic separately, so some offsets may have been committed.
        let now = client.committed(&self.group).await;
        Err(partial(
            now.is_ok_and(|now| now != self.before),
            "The group's offsets have changed, but not all were reset",
            error,
        ))
    }
}
