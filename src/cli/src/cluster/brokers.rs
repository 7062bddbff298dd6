//! The commands that change one node: `decommission`, `maintenance`, `add-voter` and
//! `remove-voter`.
//!
//! Each command prints its steps, asks for confirmation, and then runs them. `decommission` first
//! *cordons* the broker, so that it gets no new replicas (KIP-1066). `maintenance` sets a
//! configuration key that moves the broker's leaderships away, while its replicas stay. A *voter*
//! is a node that votes in the Raft quorum of the metadata.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde_json::json;
use tailwater_client::{
    Client, ConfigChange, Error, Partition, Quorum, QuorumMember, Thread, TopicPartition, block_on,
};
use tailwater_metadata::config::STORAGE_MODE_CONFIG;
use tailwater_metadata::planner::Goal;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::Confirmation;
use super::mover::{self, METADATA_DELAY_MAX, MoveOptions, Moves};
use super::snapshot::{self, CORDONED, MAINTENANCE, Snapshot};
use crate::output::ClusterArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The value of [`CORDONED`] that cordons all of a broker's log directories.
const ALL_DIRECTORIES: &str = "*";

/// Returns whether a broker is cordoned, so that it gets no new replicas (KIP-1066).
///
/// # Errors
/// Fails if the broker is not running.
pub fn is_cordoned(client: &mut BlockingClient, id: i32) -> Result<bool, Error> {
    let configs = block_on(client.broker_configs(id, &[CORDONED]))?;
    Ok(configs
        .get(CORDONED)
        .is_some_and(|value| value == ALL_DIRECTORIES))
}

/// Cordons a broker, or lets it get new replicas again.
///
/// # Errors
/// Fails if the broker is not running.
pub fn set_cordoned(client: &mut BlockingClient, id: i32, is_cordoned: bool) -> Result<(), Error> {
    let change = if is_cordoned {
        ConfigChange::Set(CORDONED.to_owned(), ALL_DIRECTORIES.to_owned())
    } else {
        ConfigChange::Reset(CORDONED.to_owned())
    };
    block_on(client.alter_broker_configs(Some(id), &[change]))
}

/// Arguments of `cluster decommission`.
#[derive(Debug, Args)]
pub(crate) struct Decommission {
    /// Broker ID
    broker: i32,
    #[command(flatten)]
    options: MoveOptions,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

/// The plan of `cluster decommission`.
struct Removal {
    snapshot: Snapshot,
    moves: Moves,
    quorum: Quorum,
}

impl Decommission {
    /// Checks that the broker can be removed, and plans the moves of its replicas.
    fn plan(&self, client: &mut BlockingClient) -> anyhow::Result<Removal> {
        let id = self.broker;
        let snapshot = Snapshot::read(client)?;
        ensure!(
            snapshot.brokers().any(|(known, _)| *known == id)
                || snapshot
                    .partitions()
                    .any(|(_, partition)| partition.replicas.contains(&id)),
            "the cluster has no broker {id}"
        );
        ensure!(
            snapshot.cluster.brokers.keys().any(|other| *other != id),
            "too few brokers: {id} is the only one that is running"
        );

        let quorum = block_on(client.quorum())?;
        check_other_voter_remains(&quorum, id)?;
        let moves = Moves::plan(client, &snapshot, Goal::Drain(&[id]))
            .with_context(|| format!("cannot decommission broker {id}"))?;
        Ok(Removal {
            snapshot,
            moves,
            quorum,
        })
    }

    /// Cordons the broker, moves its replicas away, removes it from the voters and unregisters it.
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut planned = None;
        let rows =
            |client: &mut BlockingClient| Ok(planned.insert(self.plan(client)?).moves.rows());
        self.cluster_args.query_plan(&mover::COLUMNS, rows)?;
        let Some(removal) = planned else {
            return Ok(());
        };

        let id = self.broker;
        let running = &removal.snapshot.cluster.brokers;
        let is_running = running.contains_key(&id);
        let voter = voter(&removal.quorum, id);

        let mut steps = Vec::new();
        if is_running {
            steps.push(format!("stop placing new replicas on broker {id}"));
        }
        steps.extend(removal.moves.steps(self.options));
        if voter.is_some() {
            steps.push(voter_step(&removal.quorum, id, VoterAction::Remove));
        }
        steps.push(format!("unregister broker {id}"));
        if !self.confirmation.confirm(&steps)? {
            return Ok(());
        }

        // Connect to the other brokers, because the decommissioned broker exits.
        let mut config = self.cluster_args.target.config()?;
        let others = running.iter().filter(|(other, _)| **other != id);
        config.bootstrap = others.map(|(_, broker)| broker.addr.clone()).collect();
        let client = &mut block_on(Client::connect(Thread::default(), config))?;
        if is_running {
            set_cordoned(client, id, true)?;
        }

        removal.moves.run(client, self.options)?;

        // Check that no replica was placed on the broker in the meantime.
        let cluster = block_on(client.describe(None))?;
        let mut partitions = snapshot::partitions(&cluster);
        if let Some((name, _)) = partitions.find(|(_, partition)| partition.replicas.contains(&id))
        {
            bail!(
                "broker {id} got a replica of {name} after the plan was made: run the \
                 command again"
            );
        }

        if let Some(voter) = voter {
            block_on(client.remove_voter(voter))?;
            notice!("{UPDATE_VOTERS}");
        }
        block_on(client.unregister_broker(id))?;
        notice!("broker {id} was removed from the cluster");
        Ok(())
    }
}

/// Arguments of `cluster maintenance`.
#[derive(Debug, Args)]
pub(crate) struct Maintenance {
    /// Broker ID
    broker: i32,
    /// End the maintenance, and give the broker its leaderships back
    #[arg(long)]
    end: bool,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const LEADERSHIPS: [Column; 4] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("leader", "current leader's broker ID"),
    Column("isr", "broker IDs of the in-sync replicas"),
];

impl Maintenance {
    /// Returns the partitions whose leader is to change: the partitions that the broker leads, or
    /// with `--end` the partitions that prefer the broker but have another leader.
    fn affected(
        &self,
        client: &mut BlockingClient,
    ) -> anyhow::Result<Vec<(TopicPartition, Partition)>> {
        let id = self.broker;
        let cluster = block_on(client.describe(None))?;
        let affected = snapshot::partitions(&cluster).filter(|(_, partition)| {
            if self.end {
                partition.replicas.first() == Some(&id) && partition.leader != Some(id)
            } else {
                partition.leader == Some(id)
            }
        });
        Ok(affected
            .map(|(name, partition)| (name, partition.clone()))
            .collect())
    }

    /// Rejects an unknown broker, and a cluster whose brokers would ignore the configuration key.
    fn check(&self, client: &mut BlockingClient) -> anyhow::Result<()> {
        let id = self.broker;
        let running = block_on(client.describe_brokers())?.brokers;
        ensure!(
            running.contains_key(&id) || block_on(client.fenced_brokers())?.contains_key(&id),
            "the cluster has no broker {id}"
        );

        let any_broker = running.into_keys().next().unwrap_or(id);
        ensure!(
            block_on(client.broker_configs(any_broker, &[MAINTENANCE]))?.contains_key(MAINTENANCE),
            "maintenance needs a Tailwater cluster: these brokers do not support {MAINTENANCE}"
        );
        Ok(())
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut names = Vec::new();
        let rows = |client: &mut BlockingClient| {
            self.check(client)?;
            let row = |(name, partition): &(TopicPartition, Partition)| -> Row {
                vec![
                    json!(&*name.topic),
                    json!(name.partition),
                    json!(partition.leader),
                    json!(partition.isr),
                ]
            };
            let affected = self.affected(client)?;
            names.extend(affected.iter().map(|(name, _)| name.clone()));
            Ok(affected.iter().map(row).collect())
        };
        let Some(mut client) = self.cluster_args.query_plan(&LEADERSHIPS, rows)? else {
            return Ok(());
        };

        let id = self.broker;
        let leaderships = counted(names.len(), "leadership");
        let mut steps = Vec::new();
        let change = if self.end {
            steps.push(format!("end the maintenance of broker {id}"));
            if !names.is_empty() {
                steps.push(format!("give it {leaderships} back"));
            }
            ConfigChange::Reset(MAINTENANCE.to_owned())
        } else {
            steps.push(format!("put broker {id} into maintenance"));
            if !names.is_empty() {
                steps.push(format!("move its {leaderships} to other brokers"));
            }
            ConfigChange::Set(MAINTENANCE.to_owned(), "true".to_owned())
        };
        if !self.confirmation.confirm(&steps)? {
            return Ok(());
        }

        block_on(client.alter_broker_configs(Some(id), &[change]))?;
        if self.end {
            mover::elect(&mut client, &names)?;
            notice!("the maintenance of broker {id} has ended");
            return Ok(());
        }
        self.wait_for_handover(&mut client)
    }

    /// Waits until the broker has handed over every leadership that it can. Fails if any leadership
    /// remains.
    fn wait_for_handover(&self, client: &mut BlockingClient) -> anyhow::Result<()> {
        let id = self.broker;
        let deadline = Instant::now() + METADATA_DELAY_MAX;
        let mut led = self.affected(client)?;
        let mut topics = Vec::from_iter(led.iter().map(|(name, _)| &*name.topic));
        topics.dedup();
        let modes = block_on(client.topic_config_values(&topics, STORAGE_MODE_CONFIG))?;
        let is_diskless = |topic: &str| modes.get(topic).is_some_and(|mode| mode == "diskless");

        // A leadership can move if the partition has another in-sync replica. It can also move if
        // the partition is *diskless*, because its records are then in object storage, where any
        // broker can read them.
        let can_move = |(name, partition): &(TopicPartition, Partition)| {
            partition.isr.len() > 1 || is_diskless(&name.topic)
        };
        while led.iter().any(can_move) && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
            led = self.affected(client)?;
        }

        if let Some((name, _)) = led.first() {
            bail!(
                "broker {id} is in maintenance, but still leads {} that no other broker can take \
                 over, such as {name}",
                counted(led.len(), "partition")
            );
        }
        notice!("broker {id} is in maintenance and leads no partitions");
        if let Some(other) = block_on(client.fenced_brokers())?
            .into_keys()
            .find(|fenced| *fenced != id)
        {
            notice!(
                "warning: broker {other} is fenced, so stopping broker {id} too may cause an \
                 outage; see `tailwater check cluster`"
            );
        }
        Ok(())
    }
}

/// Arguments of `cluster add-voter` and `cluster remove-voter`.
#[derive(Debug, Args)]
pub(crate) struct VoterChange {
    /// Node ID
    node: i32,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const UPDATE_VOTERS: &str =
    "the voters have changed: update --voters on every node before its next startup";

fn voter(quorum: &Quorum, id: i32) -> Option<&QuorumMember> {
    quorum.member(id).filter(|member| member.is_voter)
}

fn check_other_voter_remains(quorum: &Quorum, id: i32) -> anyhow::Result<()> {
    ensure!(
        voter(quorum, id).is_none() || quorum.voter_count() > 1,
        "node {id} is the only voter: run `tailwater cluster add-voter` for another node first"
    );
    Ok(())
}

/// Rejects a quorum whose voters have no directory IDs, which changing them requires (KIP-853).
fn check_voters_can_change(quorum: &Quorum) -> anyhow::Result<()> {
    ensure!(
        quorum
            .members
            .iter()
            .any(|member| !member.directory.is_nil()),
        "the voters cannot be changed: this is a standalone broker, or Kafka with a static \
         quorum; to convert a standalone broker, restart it with `--convert-to-cluster --voters \
         {}@HOST:9093`",
        quorum.leader
    );
    Ok(())
}

/// The direction of a change of voters.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum VoterAction {
    Add,
    Remove,
}

/// Describes a change of voters, and how many failures the new quorum survives.
fn voter_step(quorum: &Quorum, id: i32, action: VoterAction) -> String {
    let (change, voters) = match action {
        VoterAction::Add => ("add", quorum.voter_count() + 1),
        VoterAction::Remove => ("remove", quorum.voter_count().saturating_sub(1)),
    };
    format!(
        "{change} voter {id}; the quorum will have {}, of which {} may fail",
        counted(voters, "voter"),
        voters.saturating_sub(1) / 2
    )
}

impl VoterChange {
    pub(super) fn run(&self, action: VoterAction) -> anyhow::Result<()> {
        let is_added = action == VoterAction::Add;
        let id = self.node;
        self.cluster_args.change(&id.to_string(), |target| {
            let mut client = target.connect()?;
            let quorum = block_on(client.quorum())?;
            check_voters_can_change(&quorum)?;
            if !is_added {
                check_other_voter_remains(&quorum, id)?;
            }

            let member = quorum.member(id).with_context(|| {
                format!("node {id} is not a member of the cluster: start it with --voters first")
            })?;

            let mut steps = Vec::new();
            if member.is_voter != is_added {
                steps.push(voter_step(&quorum, id, action));
            }
            if !self.confirmation.confirm(&steps)? {
                return Ok(false);
            }

            if is_added {
                block_on(client.add_voter(member))?;
                notice!("node {id} is now a voter");
            } else {
                block_on(client.remove_voter(member))?;
                notice!("node {id} is no longer a voter");
            }
            notice!("{UPDATE_VOTERS}");
            Ok(true)
        })
    }
}
