//! The shard balancer, which changes the placement of topics as their load changes.
//!
//! A node sends the controller a report each second while one of its shards has some load. The
//! controller passes the report to [`ShardBalancer::handle_report`], which has no clock and does no
//! I/O. It can decide three changes:
//!
//! | change | when | pace |
//! |---|---|---|
//! | shift | the topic shares a saturated shard, and fits on others | seconds |
//! | widen | the topic saturates a shard, and others are idler | seconds |
//! | narrow | half of its shards would stay far from saturation | minutes |
//!
//! A shard is saturated at 70%, because queueing delays grow quickly above that and a shard that
//! shares its CPU never reaches 100%. Two reports must agree, so that a burst moves nothing. A
//! shift is tried first, because it adds no fsyncs. A topic does not widen if connections or one
//! partition cause most of the load, or if the added shards are as busy. After a change, predicted
//! loads replace the reports, which would still show the old shard as saturated. A narrowing that
//! is undone doubles the wait for the next, so a periodic load keeps the width that its peaks need.

mod history;
mod node_load;
#[cfg(test)]
mod tests;
mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use uuid::Uuid;

use super::load::{LISTED, SATURATED, ShardLoad, TopicLoad};
use crate::{MetadataImage, Placement, PlacementReason, Saturation, Topic};
use history::TopicHistory;
use node_load::NodeLoad;
use windows::{MARGIN, Windows};

/// The age at which a report is discarded. A node that sends no more reports is idle or down.
const REPORT_AGE_MAX: Duration = Duration::from_secs(3);

/// The least part of a shard's load that its partitions must cause before any of them is moved.
///
/// A batch counts once for its connection and once for its partition. A single connection to the
/// topic's only shard thus gives 50%, and 33% once the topic has two shards. More shards would not
/// help that connection, so the limit lies between the two.
const PARTITIONS_PERCENT_MIN: u32 = 40;

/// The load of other topics from which a topic counts as sharing its shard. A topic that only
/// shares a shard with connections does not shift, because the connections move instead.
const SHARED_MIN: u16 = 100;

/// The highest load that a shard may be predicted to have after a narrowing.
const NARROWED_MAX: u16 = 400;

/// The time between two searches for topics to narrow.
const NARROWING_INTERVAL: Duration = Duration::from_secs(10);

/// The most topics that one search narrows. The others follow in later searches.
const NARROWINGS_MAX: usize = 16;

/// The most topics for which one report starts a search for other slots.
const SEARCHES_MAX: usize = 64;

/// A change of placement that the balancer has decided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PlacementChange {
    pub(crate) id: Uuid,
    pub(crate) placement: Placement,
    pub(crate) reason: PlacementReason,
}

/// What the balancer needs to know besides the loads.
#[derive(Clone, Copy)]
pub(crate) struct BalancerContext<'a> {
    pub(crate) image: &'a MetadataImage,
    /// The number of slots.
    pub(crate) slots: u16,
    /// The controller's monotonic time.
    pub(crate) now: Duration,
}

/// The state of the shard balancer. It is kept in memory only, and a new controller starts empty.
#[derive(Clone, Debug, Default)]
pub(crate) struct ShardBalancer {
    /// The nodes that have reported recently, by broker ID.
    nodes: BTreeMap<i32, NodeLoad>,
    /// The topics that are wide or have changed recently.
    topics: BTreeMap<Uuid, TopicHistory>,
    narrowing_searched_at: Option<Duration>,
    /// The topics for which recent reports have found no better slots, although they may exist
    /// later. Skipping them gives the other topics a turn when there are more than
    /// [`SEARCHES_MAX`].
    searched: BTreeSet<Uuid>,
}

impl ShardBalancer {
    /// Takes the loads of a broker's log shards, and returns the changes to make, at most one for
    /// each topic. The loads must be [valid](ShardLoad::is_valid), and there must be at least one.
    pub(crate) fn handle_report(
        &mut self,
        broker: i32,
        shards: Vec<ShardLoad>,
        context: BalancerContext<'_>,
    ) -> Vec<PlacementChange> {
        let now = context.now;
        self.nodes
            .retain(|_, node| now.saturating_sub(node.reported_at) < REPORT_AGE_MAX);
        self.record_busy_topics(&shards);

        let mut changes = Vec::new();
        if self.nodes.entry(broker).or_default().update(shards, now) {
            self.relieve_node(broker, context, &mut changes);
        }

        let is_recent = |searched_at| now.saturating_sub(searched_at) < NARROWING_INTERVAL;
        if !self.narrowing_searched_at.is_some_and(is_recent) {
            self.narrowing_searched_at = Some(now);
            self.narrow_quiet_topics(context, &mut changes);
        }
        changes
    }

    /// Restarts the quiet time of the topics that should not be narrower.
    fn record_busy_topics(&mut self, shards: &[ShardLoad]) {
        for shard in shards {
            // Assume that the load of all partitions doubles, because the shard's other topics may
            // be narrowed too.
            if shard.permille + shard.partitions_permille <= NARROWED_MAX {
                continue;
            }
            for topic in shard.topics.iter().filter(|topic| topic.permille >= LISTED) {
                if let Some(history) = self.topics.get_mut(&topic.id) {
                    history.record_busy();
                }
            }
        }
    }

    /// Shifts or widens the topics of a node's saturated shards, largest first, until each shard is
    /// predicted to be clearly below saturation.
    fn relieve_node(
        &mut self,
        broker: i32,
        context: BalancerContext<'_>,
        changes: &mut Vec<PlacementChange>,
    ) {
        let mut searches = 0;
        for index in self.nodes[&broker].saturated_shards() {
            let shard = self.nodes[&broker].shards[index].clone();
            let partitions_percent_min = PARTITIONS_PERCENT_MIN * u32::from(shard.permille);
            if 100 * u32::from(shard.partitions_permille) < partitions_percent_min {
                continue;
            }

            for own in shard.topics {
                if self.nodes[&broker].shards[index].permille + MARGIN <= SATURATED {
                    break;
                }
                let Some(topic) = context.image.topic_by_id(own.id) else {
                    continue;
                };
                if own.is_moving || !topic.is_placed_automatically() {
                    continue;
                }
                if searches == SEARCHES_MAX {
                    return;
                }
                if !self.searched.insert(own.id) {
                    continue;
                }

                searches += 1;
                if let Some(change) = self.find_relief(broker, index, topic, own, context) {
                    self.record_change(topic, change, context);
                    changes.push(change);
                }
            }
        }

        // Every topic has had its turn.
        self.searched.clear();
    }

    /// Returns a change of `topic` that relieves shard `index` of `broker`, on which the topic
    /// causes `own`. A shift is preferred, because a wider topic needs more fsyncs.
    fn find_relief(
        &self,
        broker: i32,
        index: usize,
        topic: &Topic,
        own: TopicLoad,
        context: BalancerContext<'_>,
    ) -> Option<PlacementChange> {
        let node = &self.nodes[&broker];
        let shard = &node.shards[index];
        let windows = Windows::new(topic, context.slots, self.nodes.values())?;
        let percent = |permille: u16| u8::try_from(permille / 10).expect("a load is at most 100%");
        let saturation = Saturation {
            broker,
            shard: u16::try_from(index).expect("the number of shards is limited"),
            load_percent: percent(shard.permille),
            topic_percent: percent(own.permille),
        };

        let is_shared = shard.partitions_permille >= own.permille + SHARED_MIN;
        let history = self.topics.get(&topic.id);
        if is_shared
            && history.is_none_or(|history| history.may_shift(context.now))
            && let Some(placement) = windows.shifted(shard.permille)
        {
            return Some(PlacementChange {
                id: topic.id,
                placement,
                reason: PlacementReason::Shifted(saturation),
            });
        }

        Some(PlacementChange {
            id: topic.id,
            placement: windows.widened(shard.permille, own, node.shards.len())?,
            reason: PlacementReason::Widened(saturation),
        })
    }

    /// Records a shift or a widening in the topic's history and in the nodes' loads.
    fn record_change(
        &mut self,
        topic: &Topic,
        change: PlacementChange,
        context: BalancerContext<'_>,
    ) {
        let BalancerContext { slots, now, .. } = context;
        let history = self.topics.entry(topic.id).or_default();
        match change.reason {
            PlacementReason::Shifted(_) => history.record_shift(now),
            _ => history.record_widening(now),
        }

        let from = topic.used_window(slots);
        for node in self.nodes.values_mut() {
            node.predict(topic.id, from, change.placement, slots, now);
        }
    }

    /// Halves the width of the topics that have been quiet for long enough.
    fn narrow_quiet_topics(
        &mut self,
        context: BalancerContext<'_>,
        changes: &mut Vec<PlacementChange>,
    ) {
        let BalancerContext { image, slots, now } = context;
        self.topics.retain(|id, history| {
            let topic = image.topic_by_id(*id);
            topic.is_some_and(|topic| topic.is_wide() || history.has_recent_change(now))
        });

        let changes_max = changes.len() + NARROWINGS_MAX;
        for topic in image.wide_topics() {
            let history = self.topics.entry(topic.id).or_default();
            let Some(quiet_time) = history.poll_quiet_time(now) else {
                continue;
            };
            if changes.len() == changes_max {
                continue;
            }

            history.record_narrowing(now);
            let half = topic.used_window(slots).width.div_ceil(2);
            let width_min = Placement::initial_width(topic.partitions).min(slots);
            changes.push(PlacementChange {
                id: topic.id,
                placement: Placement {
                    first: topic.placement.first,
                    width: half.max(width_min),
                },
                reason: PlacementReason::Narrowed {
                    quiet_s: u32::try_from(quiet_time.as_secs()).unwrap_or(u32::MAX),
                },
            });
        }
    }
}
