//! The parts of `groups` for share groups.

use serde_json::json;
use tailwater_client::{Group, block_on};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

pub(crate) const COLUMNS: [Column; 10] = [
    Column("group", "group ID"),
    Column("state", "group state: Stable or Empty"),
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column(
        "start_offset",
        "first offset that the group has not finished",
    ),
    Column("lag", "number of unfinished offsets"),
    Column("in_flight", "records that members hold"),
    Column("redeliveries", "deliveries of records after their first"),
    Column(
        "pending_dead_letters",
        "records that wait for the dead-letter topic",
    ),
    Column("error", "why they cannot be written"),
];

pub(crate) fn rows(client: &mut BlockingClient, group: &Group) -> anyhow::Result<Vec<Row>> {
    let known = |number: i64| json!((number >= 0).then_some(number));
    let partitions = block_on(client.share_offsets(&group.group))?
        .into_iter()
        .map(|((topic, index), it)| {
            if it.lag < 0 && it.start_offset >= 0 {
                notice!("warning: the leader of {topic}-{index} did not respond");
            }
            let status = it.status.into_iter().flat_map(|it| {
                [
                    json!(it.in_flight),
                    json!(it.redeliveries),
                    json!(it.pending_dead_letters),
                    json!(it.dead_letter_error.as_deref()),
                ]
            });
            Row::from_iter(
                [
                    json!(&*topic),
                    json!(index),
                    known(it.start_offset),
                    known(it.lag),
                ]
                .into_iter()
                .chain(status),
            )
        });
    let mut rows = Vec::from_iter(partitions);
    rows.resize(rows.len().max(1), Row::new());
    for row in &mut rows {
        row.splice(..0, [json!(group.group), json!(group.state)]);
        row.resize(COLUMNS.len(), json!(null));
    }
    Ok(rows)
}

/// Warns if resetting or deleting a group would discard dead letters. Other kinds of group have none.
pub(crate) fn warn_of_pending_dead_letters(client: &mut BlockingClient, group: &str) {
    for ((topic, index), it) in block_on(client.share_offsets(group)).unwrap_or_default() {
        if let Some(count @ 1..) = it.status.map(|it| it.pending_dead_letters) {
            notice!(
                "warning: group {group} has {} in {topic}-{index}; resetting or deleting that offset discards them",
                tailwater_terminal::counted(count, "pending dead letter")
            );
        }
    }
}
