//! Random moves of partitions between shards (docs/scaling.md), for standalone and
//! cluster histories.

use tailwater_broker::Broker;
use tailwater_metadata::{Placement, PlacementReason};
use tailwater_shards::spawn;

use crate::choices::Rng;
use crate::history::{ADMIN, Action, Command, Step, TOPICS};

/// The value of `shard.width` that puts a topic on all shards.
pub(crate) const ALL_SHARDS: &str = "1024";

/// One in this many histories keeps every topic on all shards, and moves nothing.
const STRIPED_ONE_IN: u64 = 5;

/// A new placement for one of the topics that exist when it is applied.
#[derive(Clone, Copy, Debug)]
pub struct PlacementChange {
    /// The index of the topic, modulo the number of topics that are placed automatically.
    topic: u8,
    /// The number of slots by which the topic is shifted.
    shift: u16,
    /// The new width, which is reduced to the number of slots.
    width: u16,
}

impl PlacementChange {
    pub(crate) fn choose(rng: &mut Rng) -> Self {
        Self {
            topic: rng.u8(u8::MAX),
            shift: rng.pick(&[0, 1, 1, 1, 2]),
            width: rng.u16(1, 3),
        }
    }

    /// Sends the change to the controller, without waiting. Must be called on the broker's shard.
    pub(crate) fn request(self, broker: &Broker) {
        let image = broker.image();
        let mut topics: Vec<_> = image.topics().collect();
        topics.retain(|topic| topic.is_placed_automatically());
        if topics.is_empty() {
            return;
        }
        topics.sort_by(|left, right| left.name.cmp(&right.name));

        let topic = topics[usize::from(self.topic) % topics.len()];
        let id = topic.id;
        let expected = topic.placement;
        let slots = image.slots(broker.log_shards());
        let placement = Placement {
            first: (expected.first % slots + self.shift) % slots,
            width: self.width.min(slots),
        };

        // Ignore the result: a fault, a deletion or another change may get in the way.
        let broker = broker.clone();
        let reason = PlacementReason::Requested;
        let place = async move {
            let _ = broker.place_topic(id, expected, placement, reason).await;
        };
        spawn("placement", place).detach();
    }
}

/// Returns the generator for the moves of the history of `seed`, or `None` if it has no moves.
pub(crate) fn generator(seed: u64) -> Option<Rng> {
    let mut rng = Rng::new(seed ^ u64::from_be_bytes(*b"..moves."));
    (!rng.one_in(STRIPED_ONE_IN)).then_some(rng)
}

/// Interleaves changes of placement with the `steps` of a standalone history. In a history without
/// moves, puts all topics on all shards instead.
pub(crate) fn interleave(seed: u64, steps: &mut Vec<Step>) {
    let Some(mut rng) = generator(seed) else {
        for step in steps {
            if let Action::Client(_, Command::Create { configs, .. }) = &mut step.what {
                configs.push(("shard.width", ALL_SHARDS));
            }
        }
        return;
    };

    let move_one_in = rng.pick(&[4, 10, 25]);
    for step in std::mem::take(steps) {
        // Half of the crashes follow a change closely, so that they hit the steps of its move.
        let is_restart = matches!(step.what, Action::Ends(_));
        if rng.one_in(if is_restart { 2 } else { move_one_in }) {
            let pause_max_us = if is_restart { 12_000 } else { 1_000 };
            steps.push(Step {
                what: choose_action(&mut rng),
                then_us: u32::from(rng.u16(0, pause_max_us)),
            });
        }
        steps.push(step);
    }
}

fn choose_action(rng: &mut Rng) -> Action {
    if !rng.one_in(10) {
        return Action::Places(PlacementChange::choose(rng));
    }

    // The width 0 returns the topic to automatic placement.
    let command = Command::Configure {
        topic: rng.u8(TOPICS),
        name: "shard.width",
        value: rng.pick(&["0", "0", "0", "1", "2", ALL_SHARDS]),
    };
    Action::Client(ADMIN, command)
}
