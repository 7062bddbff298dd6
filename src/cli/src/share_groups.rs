//! The parts of the `groups` command that only share groups (KIP-932) need: the rows of `groups
//! describe`, and a warning for `reset` and `delete`.
//!
//! A *dead letter* is a record that the group has given up on, and that the broker copies to the
//! group's dead-letter topic. It is *pending* until that copy is written.

use serde_json::json;
use tailwater_client::{Committed, Group, TopicPartition, block_on};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;
use tailwater_terminal::table::{Column, Row};

pub(crate) const COLUMNS: [Column; 11] = [
    Column("group", "group ID"),
    Column("state", "group state: Stable or Empty"),
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column(
        "start_offset",
        "first offset that the group has not finished",
    ),
    Column("lag", "number of unfinished offsets"),
    Column(
        "in_flight",
        "records that members have acquired and not yet acknowledged",
    ),
    Column("redeliveries", "number of repeated deliveries"),
    Column(
        "pending_dead_letters",
        "records that are waiting to be written to the dead-letter topic",
    ),
    crate::groups::SKIPPED,
    Column("error", "why the dead letters cannot be written"),
];

/// Returns one row per partition. A group without partitions gets one row that has only its state.
pub(crate) fn rows(client: &mut BlockingClient, group: &Group) -> anyhow::Result<Vec<Row>> {
    // A negative offset or lag means that the value is unknown.
    let known = |number: i64| json!((number >= 0).then_some(number));
    let group_cells = || vec![json!(group.group), json!(group.state)];

    let mut rows = Vec::new();
    for (name, partition) in block_on(client.share_offsets(&group.group))? {
        let TopicPartition {
            topic,
            partition: index,
        } = name;
        if partition.lag < 0 && partition.start_offset >= 0 {
            notice!("warning: the leader of {topic}-{index} did not respond");
        }

        let mut row = group_cells();
        row.extend([
            json!(&*topic),
            json!(index),
            known(partition.start_offset),
            known(partition.lag),
        ]);
        if let Some(status) = partition.status {
            row.extend([
                json!(status.in_flight),
                json!(status.redeliveries),
                json!(status.pending_dead_letters),
                json!(status.skipped),
                json!(status.dead_letter_error.as_deref()),
            ]);
        }
        rows.push(row);
    }
    if rows.is_empty() {
        rows.push(group_cells());
    }

    // Fill the missing cells with null.
    for row in &mut rows {
        row.resize(COLUMNS.len(), json!(null));
    }
    Ok(rows)
}

/// Warns if resetting or deleting the offsets of the `affected` partitions would discard dead
/// letters. Only a share group has dead letters.
pub(crate) fn warn_of_pending_dead_letters(
    client: &mut BlockingClient,
    group: &str,
    affected: &Committed,
) {
    for (name, partition) in block_on(client.share_offsets(group)).unwrap_or_default() {
        if affected.contains_key(&name)
            && let Some(count @ 1..) = partition.status.map(|status| status.pending_dead_letters)
        {
            notice!(
                "warning: group {group} has {} in {name}; resetting or deleting that \
                 offset discards them",
                tailwater_terminal::counted(count, "pending dead letter")
            );
        }
    }
}
