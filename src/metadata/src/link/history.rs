//! The identity of a topic's offsets across clusters, for consumers that store offsets elsewhere, such as sinks.
//!
//! Topics with the same history ID have the same records at the same offsets. A topic begins with its own ID, and
//! mirrors inherit it. A failover begins a new history, because the source may have other records from the handover on.

use uuid::Uuid;

use crate::{Handover, Topic};

/// The read-only topic key with the history, as `ID;ANCESTOR_ID=END,END,...;...`. Each ancestor, newest first, has the
/// handover offsets of the failover that ended it. It is stored as a hidden override, so that backups keep it.
pub const HISTORY_CONFIG: &str = "link.history";

/// The hidden override of a topic whose promotion is a failover, until the handover offsets are known.
pub(crate) const FAILOVER_CONFIG: &str = "link.failover";

/// The most ancestors. A consumer needs only the one in which it last stored offsets.
const ANCESTORS_MAX: usize = 8;

/// Returns a topic's value of [`HISTORY_CONFIG`].
pub fn history_of(topic: &Topic) -> String {
    topic
        .overrides
        .get(HISTORY_CONFIG)
        .cloned()
        .unwrap_or_else(|| topic.id.to_string())
}

/// Returns whether a promoted topic's last promotion was a failover, after which its source is not expected to mirror it.
pub fn has_failed_over(topic: &Topic) -> bool {
    let id = topic
        .origin
        .as_ref()
        .map(|it| failover_id(topic, &it.epochs));
    id.is_some_and(|id| history_of(topic).starts_with(&id.to_string()))
}

/// Returns the ID of the history that begins after the leader epochs `epochs`.
fn failover_id(topic: &Topic, epochs: &[i32]) -> Uuid {
    // Topic IDs are random, and each promotion of a topic has higher epochs.
    let promotion: u128 = epochs
        .iter()
        .map(|it| u128::from(it.unsigned_abs()) + 1)
        .sum();
    Uuid::from_u128(topic.id.as_u128() ^ promotion)
}

/// Returns the history after a failover that ended the leader epochs `epochs`.
pub(crate) fn history_after_failover(
    topic: &Topic,
    epochs: &[i32],
    handovers: &[Handover],
) -> String {
    let id = failover_id(topic, epochs);
    let ends = Vec::from_iter(handovers.iter().map(|it| it.offset.to_string()));
    let mut ancestors = Vec::from_iter(
        history_of(topic)
            .split(';')
            .take(ANCESTORS_MAX)
            .map(str::to_owned),
    );
    ancestors[0] += &format!("={}", ends.join(","));
    format!("{id};{}", ancestors.join(";"))
}
