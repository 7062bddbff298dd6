//! `cluster`: shows the state of a cluster, moves replicas and changes its members.
//!
//! The subcommands that change the cluster work alike. They read a [`Snapshot`], compute a plan,
//! print its steps, and run the plan once [`Confirmation::confirm`] allows it.

mod balancer;
mod brokers;
mod bucket;
mod controller;
mod expected;
mod health;
mod link_health;
mod mover;
mod planner_input;
mod snapshot;
mod status;
mod throttle;
mod upgrade;

use std::io::{IsTerminal as _, Write as _};

use clap::{Args, Subcommand};
use tailwater_metadata::planner::Goal;
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

pub use self::brokers::{is_cordoned, set_cordoned};
pub(crate) use self::controller::{NO_CONTROLLER, lacks_controller, warn_without_controller};
pub(crate) use self::expected::ExpectedBrokers;
pub(crate) use self::health::check_health;
pub use self::mover::advance_moves;
use self::mover::{MoveOptions, Moves};
pub use self::snapshot::Snapshot;
pub use self::upgrade::{FeatureLevels, raise_feature_level};
use super::output::ClusterArgs;

/// The `cluster` subcommands.
#[derive(Debug, Subcommand)]
pub(crate) enum Cluster {
    /// Show brokers, the controller, unhealthy partitions and reassignments
    #[command(alias = "health")]
    Status(status::Status),
    /// Spread replicas and leaders evenly over brokers and racks
    Rebalance(Rebalance),
    /// Show what the controller's balancer is doing, and what is blocking it
    Balancer(balancer::Balancer),
    /// Move all replicas off a broker and remove it from the cluster
    Decommission(brokers::Decommission),
    /// Move all leaderships off a broker, or back with --end
    Maintenance(brokers::Maintenance),
    /// Add a node to the voters of the metadata quorum
    AddVoter(brokers::VoterChange),
    /// Remove a node from the voters; it remains a broker
    RemoveVoter(brokers::VoterChange),
    /// Turn on the features of a new release, once all nodes run it
    FinishUpgrade(upgrade::FinishUpgrade),
    /// Resolve a conflict with another copy of the cluster that has written to the bucket
    Bucket(bucket::ResolveConflict),
}

impl Cluster {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        match self {
            Cluster::Status(status) => status.run(),
            Cluster::Rebalance(rebalance) => rebalance.run(),
            Cluster::Balancer(balancer) => balancer.run(),
            Cluster::Decommission(decommission) => decommission.run(),
            Cluster::Maintenance(maintenance) => maintenance.run(),
            Cluster::AddVoter(change) => change.run(brokers::VoterAction::Add),
            Cluster::RemoveVoter(change) => change.run(brokers::VoterAction::Remove),
            Cluster::FinishUpgrade(finish) => finish.run(),
            Cluster::Bucket(resolve) => resolve.run(),
        }
    }
}

/// The `--yes` and `--dry-run` options.
#[derive(Debug, Clone, Copy, Args)]
pub struct Confirmation {
    /// Do not ask before applying the plan
    #[arg(long, short = 'y', alias = "execute")]
    yes: bool,
    /// Only show the plan
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
}

impl Confirmation {
    /// Prints the steps of a plan, and returns whether to run them. Without a terminal, only
    /// `--yes` confirms.
    ///
    /// # Errors
    /// The terminal cannot be used.
    pub fn confirm(self, steps: &[String]) -> std::io::Result<bool> {
        if steps.is_empty() {
            notice!("nothing to do");
            return Ok(false);
        }

        for (number, step) in (1..).zip(steps) {
            notice!("{number}. {step}");
        }
        if self.yes {
            return Ok(true);
        }
        if self.dry_run || !std::io::stdin().is_terminal() {
            notice!("dry run, nothing was changed: use --yes (-y) to apply");
            return Ok(false);
        }

        std::io::stderr().write_all(b"Apply this plan? [y/N] ")?;
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        let is_confirmed = matches!(&*line.trim().to_lowercase(), "y" | "yes");
        if !is_confirmed {
            notice!("nothing was changed");
        }
        Ok(is_confirmed)
    }
}

/// Arguments of `cluster rebalance`.
#[derive(Debug, Args)]
pub(crate) struct Rebalance {
    /// Give every partition N replicas, including those of internal topics
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    replication_factor: Option<u16>,
    /// Even out size and current traffic too, not only the numbers of replicas and leaders
    #[arg(long, conflicts_with = "replication_factor")]
    by_load: bool,
    #[command(flatten)]
    options: MoveOptions,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

impl Rebalance {
    /// Plans the reassignments and leader elections that balance the cluster. Fails if a broker
    /// that has replicas is not running.
    fn plan(&self, client: &mut BlockingClient) -> anyhow::Result<Moves> {
        let snapshot = Snapshot::read(client)?;
        let mut replicas = snapshot
            .partitions()
            .flat_map(|(_, partition)| &partition.replicas);
        if let Some(id) = replicas.find(|id| !snapshot.cluster.brokers.contains_key(*id)) {
            anyhow::bail!(
                "broker {id} has replicas but is not running: start it, or run `tailwater cluster \
                 decommission {id}`"
            );
        }

        let replication_factor = self.replication_factor.map(usize::from);
        let goal = if self.by_load {
            self.options.load_goal()
        } else {
            Goal::Rebalance { replication_factor }
        };
        Moves::plan(client, &snapshot, goal)
    }

    /// Prints the planned moves, asks for confirmation, and runs them. With `--format help` there
    /// is neither a client nor a plan.
    fn run(&self) -> anyhow::Result<()> {
        let mut planned = None;
        let rows = |client: &mut BlockingClient| Ok(planned.insert(self.plan(client)?).rows());
        let client = self.cluster_args.query_plan(&mover::COLUMNS, rows)?;

        if let Some(mut client) = client
            && let Some(moves) = planned
            && self.confirmation.confirm(&moves.steps(self.options))?
        {
            moves.run(&mut client, self.options)?;
            notice!("the cluster is balanced");
        }
        Ok(())
    }
}
