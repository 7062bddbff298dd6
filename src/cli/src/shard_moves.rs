//! The table of partitions that have moved between the *shards* (per-CPU threads) of a broker.
//! `topics describe --moves` and `top --by move` print it.

use jiff::Timestamp;
use serde_json::json;
use tailwater_client::ShardMove;
use tailwater_terminal::table::{Column, Row};

/// The error for brokers without shards, such as Apache Kafka.
pub(crate) const NOT_REPORTED: &str = "these brokers do not report moves between shards";

/// The notice for an empty table.
pub(crate) const NO_MOVES: &str =
    "no partitions have moved between shards since the brokers started";

pub(crate) const COLUMNS: [Column; 8] = [
    Column("time", "time at which the move ended"),
    Column("broker", "broker ID"),
    Column("topic", "topic name"),
    Column("from_shard", "shard that the partitions left"),
    Column("to_shard", "shard that took them over"),
    Column(
        "pause_us",
        "time for which their produces waited, in microseconds",
    ),
    Column("reason", "why they moved"),
    Column("partitions", "partition numbers"),
];

/// Returns one row of [`COLUMNS`] for each move.
pub(crate) fn rows(moves: &[ShardMove]) -> Vec<Row> {
    let rows = moves.iter().map(|moved| {
        let time = Timestamp::from_millisecond(moved.time_ms).ok();
        vec![
            json!(time.map(|time| format!("{time:.3}"))),
            json!(moved.broker),
            json!(moved.topic),
            json!(moved.from_shard),
            json!(moved.to_shard),
            json!(moved.pause_us),
            json!(moved.reason),
            json!(moved.partitions),
        ]
    });
    rows.collect()
}
