//! The consumer group workload, included in some histories: classic and KIP-848 members that join,
//! commit offsets, crash and rejoin.
//!
//! This module generates the steps and tracks the results returned to all members. Each commit uses
//! a higher offset than all earlier ones, so a regression is visible from the offset alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_group::{FetchOffsets, GroupError, OffsetSelection, Reply, Request, TopicRef};
use tailwater_shards::sleep;

use crate::choices::Rng;
use crate::clients::name;
use crate::corruption::{Corruption, CorruptionTarget};
use crate::event::{Event, OffsetsRead};
use crate::history::{ADMIN, Action, CONSUMERS, Command, KEYED, PRODUCERS, Step};
use crate::world::World;

/// The topic that the groups consume. It is never deleted.
pub(crate) const TOPIC: u8 = KEYED + 1;
const PARTITIONS: u8 = 3;
/// One in this many histories has groups.
const ONE_IN: u64 = 4;
/// One in this many restarts corrupts a group snapshot, if one exists.
const CORRUPT_ONE_IN: u64 = 5;
/// The maximum number of attempts while waiting for a coordinator to load.
const LOAD_ATTEMPTS_MAX: u32 = 200;

/// The protocol of a group; there is one group of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// The classic protocol with eager rebalancing: JoinGroup, SyncGroup and Heartbeat.
    Classic,
    /// The KIP-848 consumer protocol.
    Consumer,
}

impl Protocol {
    /// Returns the ID of the group that uses this protocol.
    pub(crate) fn group(self) -> Arc<str> {
        Arc::from(match self {
            Protocol::Classic => "classic",
            Protocol::Consumer => "consumer",
        })
    }
}

/// An action of a group member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupAction {
    /// Joins the group, or sends a heartbeat and acts on the response.
    Heartbeat,
    /// Commits an offset for an owned partition.
    Commit,
    /// Commits an offset with a stale generation.
    CommitLate,
    /// Fetches the group's committed offsets.
    Read,
    /// Leaves the group explicitly.
    Leave,
    /// Disappears without leaving the group.
    Vanish,
}

/// One step of a group member.
#[derive(Clone, Copy, Debug)]
pub struct GroupStep {
    /// The protocol, which identifies the group.
    pub protocol: Protocol,
    /// The action to perform.
    pub act: GroupAction,
}

/// The offsets sent by members, and the offsets and epochs acknowledged to them, per group.
#[derive(Debug, Default)]
pub(crate) struct GroupModel {
    last: i64,
    begun: BTreeSet<(Protocol, i32, i64)>,
    committed: BTreeMap<(Protocol, i32), i64>,
    epochs: BTreeMap<Protocol, i32>,
}

impl GroupModel {
    /// Forgets acknowledged offsets and group epochs after recovery reports that an unknown amount
    /// of data was lost. Keeps the set of offsets that were sent.
    pub(crate) fn reset_after_unknown_loss(&mut self) {
        self.committed.clear();
        self.epochs.clear();
    }

    /// Allocates the offset for a commit that is about to be sent.
    pub(crate) fn begin(&mut self, protocol: Protocol, partition: i32) -> i64 {
        self.last += 1;
        self.begun.insert((protocol, partition, self.last));
        self.last
    }

    /// Returns whether a commit with this offset was ever sent.
    pub(crate) fn was_sent(&self, protocol: Protocol, partition: i32, offset: i64) -> bool {
        self.begun.contains(&(protocol, partition, offset))
    }

    /// Records that the broker reported `offset` as committed.
    pub(crate) fn commit(&mut self, protocol: Protocol, partition: i32, offset: i64) {
        let known = self.committed.entry((protocol, partition)).or_insert(-1);
        *known = (*known).max(offset);
    }

    /// Returns, per partition, the lowest offset that an OffsetFetch sent now may return.
    pub(crate) fn floor(&self, protocol: Protocol) -> BTreeMap<i32, i64> {
        let of_group = self.committed.iter().filter(|((of, _), _)| *of == protocol);
        of_group.map(|((_, at), offset)| (*at, *offset)).collect()
    }

    /// Returns the highest generation or member epoch returned to any member.
    pub(crate) fn epoch(&self, protocol: Protocol) -> i32 {
        self.epochs.get(&protocol).copied().unwrap_or(0)
    }

    /// Records a generation or member epoch returned to a member.
    pub(crate) fn reach(&mut self, protocol: Protocol, epoch: i32) {
        let known = self.epochs.entry(protocol).or_default();
        *known = (*known).max(epoch);
    }
}

/// In some histories, interleaves group member steps with `steps` and schedules snapshot
/// corruption. A coordinator that cannot read its log returns errors and is not checked.
pub(crate) fn interleave(seed: u64, steps: &mut Vec<Step>) {
    let mut choices = Rng::new(seed ^ 0x6d65_6d62_6572_7321);
    if !choices.one_in(ONE_IN) {
        return;
    }
    let create = Command::Create {
        topic: TOPIC,
        partitions: PARTITIONS,
        configs: Vec::new(),
    };
    let created = Step {
        what: Action::Client(ADMIN, create),
        then_us: 3_000,
    };
    let mut interleaved = vec![created];
    for mut step in steps.drain(..) {
        if let Action::Ends(restart) = &mut step.what {
            let of_groups = choices.one_in(CORRUPT_ONE_IN).then(|| Corruption {
                at: choices.next(),
                unreadable: choices.one_in(4),
                target: CorruptionTarget::Snapshot,
            });
            restart.corruption = restart.corruption.or(of_groups);
        }
        interleaved.push(step);
        for _ in 0..choices.below(3) {
            interleaved.push(draw(&mut choices));
        }
    }
    *steps = interleaved;
}

fn draw(choices: &mut Rng) -> Step {
    let protocol = choices.pick(&[Protocol::Classic, Protocol::Consumer]);
    let act = match choices.below(24) {
        0..11 => GroupAction::Heartbeat,
        11..18 => GroupAction::Commit,
        18..20 => GroupAction::CommitLate,
        20..22 => GroupAction::Read,
        22 => GroupAction::Leave,
        _ => GroupAction::Vanish,
    };
    let client = PRODUCERS + choices.u8(CONSUMERS);
    let then_us = if choices.one_in(3) {
        u32::from(choices.u16(300, 6_000))
    } else {
        0
    };
    Step {
        what: Action::Client(client, Command::Group(GroupStep { protocol, act })),
        then_us,
    }
}

/// Fetches all committed offsets of a group and reports them to the model.
pub(crate) async fn read_offsets(
    broker: &Broker,
    world: &World,
    protocol: Protocol,
) -> Result<(), GroupError> {
    let floor = world.group_model.borrow().floor(protocol);
    let request = Request::Fetch(FetchOffsets {
        group: protocol.group(),
        member: None,
        member_epoch: -1,
        wanted: OffsetSelection::All,
        require_stable: true,
    });
    let reply = broker
        .call_group_coordinator(protocol.group(), request)
        .await?;
    let Reply::Fetched(Ok(fetched)) = reply else {
        return Ok(());
    };
    let wanted = TopicRef::Name(Arc::from(name(TOPIC)));
    let of_topic = fetched
        .topics
        .into_iter()
        .filter(|(topic, _)| *topic == wanted);
    let found = of_topic.flat_map(|(_, offsets)| offsets);
    let found: BTreeMap<i32, i64> = found
        .map(|commit| (commit.partition, commit.offset))
        .collect();
    let sent = |(partition, offset): (&i32, &i64)| {
        let group_model = world.group_model.borrow();
        !group_model.was_sent(protocol, *partition, *offset)
    };
    let never_sent = found.iter().any(sent);
    for (partition, offset) in &found {
        world
            .group_model
            .borrow_mut()
            .commit(protocol, *partition, *offset);
    }
    world.report(Event::OffsetsRead(Box::new(OffsetsRead {
        protocol,
        floor,
        found,
        never_sent,
    })));
    Ok(())
}

/// Reads the offsets of all groups once their coordinators have been loaded.
pub(crate) async fn read_all(broker: &Broker, world: &World) {
    for protocol in [Protocol::Classic, Protocol::Consumer] {
        for _ in 0..LOAD_ATTEMPTS_MAX {
            match read_offsets(broker, world, protocol).await {
                Err(GroupError::CoordinatorLoadInProgress) => {
                    sleep(Duration::from_millis(1)).await;
                }
                _ => break,
            }
        }
    }
}
