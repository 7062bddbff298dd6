//! The identity of a topic's offsets across clusters, for consumers that store offsets elsewhere,
//! such as sinks.
//!
//! Topics with the same history ID have the same records at the same offsets. A topic's history ID
//! is at first its own topic ID, and its mirrors in other clusters inherit it. A *failover* makes a
//! mirror writable without waiting for the source's last records. That begins a new history,
//! because the two topics may differ from the *handover offset* on, where mirroring ended.
//!
//! For example, a topic with two partitions has the history `A`. After a failover at offsets 100
//! and 250, the promoted mirror has `B;A=100,250`. A sink that stored offsets in history `A` can
//! trust them up to those two offsets.

use uuid::Uuid;

use crate::{Handover, Topic};

/// The read-only topic key with the history, as `ID;ANCESTOR_ID=END,END,...;...`. Each ancestor,
/// newest first, has the handover offsets of the failover that ended it. The controller stores it
/// among the topic's own settings ([`Topic::overrides`]), so that backups keep it.
pub const HISTORY_CONFIG: &str = "link.history";

/// The key that the controller adds to [`Topic::overrides`] to note that a promotion is a failover.
/// The key is removed once the handover offsets are known.
pub(crate) const FAILOVER_CONFIG: &str = "link.failover";

/// The most ancestors in a history. A consumer needs only the ancestor in which it last stored
/// offsets.
const ANCESTORS_MAX: usize = 8;

/// Returns a topic's value of [`HISTORY_CONFIG`].
pub fn history_of(topic: &Topic) -> String {
    topic
        .overrides
        .get(HISTORY_CONFIG)
        .cloned()
        .unwrap_or_else(|| topic.id.to_string())
}

/// Returns whether the topic last became writable through a failover. If it was a planned
/// switchover instead, the old source should now mirror this topic.
pub fn has_failed_over(topic: &Topic) -> bool {
    let id = topic
        .origin
        .as_ref()
        .map(|origin| failover_id(topic, &origin.epochs));
    id.is_some_and(|id| history_of(topic).starts_with(&id.to_string()))
}

/// Returns the ID of the history that begins with a failover. `epochs` has one entry for each
/// partition: its last leader epoch before the failover.
fn failover_id(topic: &Topic, epochs: &[i32]) -> Uuid {
    // Derive the ID, so that `has_failed_over` can compute it again. It is unique, because topic
    // IDs are random and each promotion of a topic has higher epochs. Each partition adds at least
    // 1, so that the ID differs from the topic ID even if all epochs are 0. `unsigned_abs` only
    // makes the epoch unsigned.
    let promotion: u128 = epochs
        .iter()
        .map(|epoch| u128::from(epoch.unsigned_abs()) + 1)
        .sum();
    Uuid::from_u128(topic.id.as_u128() ^ promotion)
}

/// Returns the history after a failover that ended the leader epochs `epochs`. Both slices have one
/// entry for each partition.
pub(crate) fn history_after_failover(
    topic: &Topic,
    epochs: &[i32],
    handovers: &[Handover],
) -> String {
    let id = failover_id(topic, epochs);
    let ends = Vec::from_iter(handovers.iter().map(|handover| handover.offset.to_string()));

    // The current history ID becomes the newest ancestor, and gets the offsets at which it ended.
    let current = history_of(topic);
    let mut ancestors: Vec<_> = current
        .split(';')
        .take(ANCESTORS_MAX)
        .map(str::to_owned)
        .collect();
    ancestors[0] += &format!("={}", ends.join(","));
    format!("{id};{}", ancestors.join(";"))
}
