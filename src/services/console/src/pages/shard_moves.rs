//! The table of partitions that have moved between the *shards* (per-core threads) of a broker. The
//! page of the brokers shows it for all topics, and the page of a topic for that topic.

use maud::Html;
use tailwater_client::ShardMove;

use crate::location::Location;
use crate::view::table::{Cell, Table};
use crate::view::{card, format};

/// Renders the moves in a card, newest first.
pub(super) fn moves_card(location: &Location, moves: &[ShardMove]) -> Html {
    let rows = moves.iter().map(|moved| {
        vec![
            Cell::text(&format::timestamp(moved.time_ms)),
            Cell::id(moved.broker.into(), Some(&Location::broker(moved.broker))),
            Cell::link(&moved.topic, &Location::topic(&moved.topic)),
            Cell::text(&format::list(&moved.partitions)),
            Cell::id(moved.from_shard.into(), None),
            Cell::id(moved.to_shard.into(), None),
            Cell::number(Some(moved.pause_us as f64 * 1000.0), format::nanos),
            Cell::text(&moved.reason),
        ]
    });

    let table = Table {
        id: "moves",
        columns: &[
            "Time",
            "Broker",
            "Topic",
            "Partitions",
            "From shard",
            "To shard",
            "Pause",
            "Reason",
        ],
        order: "-Time",
        if_empty: "No partition has moved to another shard recently.",
    };
    let body = table.render(location, rows.collect());
    card("Moves between shards", "", &body)
}
