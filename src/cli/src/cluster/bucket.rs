//! `cluster bucket`: resolves a conflict with another copy of the cluster that has written to the
//! bucket.
//!
//! The *bucket* is the object store of tiered storage. Two copies of a cluster can share it, for
//! example when one was restored from a backup. A cluster that finds the other copy's writes stops
//! uploading until an operator decides what to do. This command describes the consequences, asks
//! for confirmation, and sends the decision as a cluster-wide configuration value.

use clap::{Args, ValueEnum};
use tailwater_client::{ConfigChange, block_on};
use tailwater_terminal::notice;

use super::Confirmation;
use crate::output::ClusterArgs;

/// The cluster-wide configuration key that holds the conflict.
const CONFLICT: &str = "remote.storage.conflict";

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Resolution {
    /// Leave the bucket to the other copy of the cluster, and keep new records on the disks. Use
    /// this for a restore drill
    Detach,
    /// Take over the bucket with its records. Use this for a restore after the other copy was lost
    Adopt,
    /// Take over the bucket, and delete its records that conflict with this cluster's logs
    Overwrite,
}

/// Arguments of `cluster bucket`.
#[derive(Debug, Args)]
pub(crate) struct ResolveConflict {
    /// What to do with the bucket. A standalone broker can only detach, until it is converted to a
    /// cluster
    resolution: Resolution,
    #[command(flatten)]
    confirmation: Confirmation,
    #[command(flatten)]
    cluster_args: ClusterArgs,
}

const TAKE_OVER: &str = "take the bucket over; the other copy of the cluster can then no longer \
                         upload, and must be stopped";

impl ResolveConflict {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let (value, steps) = match self.resolution {
            Resolution::Detach => (
                "detach",
                [
                    "stop all uploads and deletions in the bucket; uploaded records stay readable \
                     until the other copy deletes them",
                    "accept writes again, and keep all new records on the disks",
                ],
            ),
            Resolution::Adopt => (
                "adopt",
                [
                    TAKE_OVER,
                    "replace the tiered and compacted partitions that are behind the bucket with \
                     the bucket's records, which deletes whatever those partitions accepted while \
                     the bucket was unreachable; topics, their retention, ACLs and committed \
                     offsets stay as they are",
                ],
            ),
            Resolution::Overwrite => (
                "overwrite",
                [
                    TAKE_OVER,
                    "permanently delete the bucket's records that conflict with this cluster's \
                     logs",
                ],
            ),
        };

        self.cluster_args.change(CONFLICT, |target| {
            let mut client = target.connect()?;
            if !self.confirmation.confirm(&steps.map(str::to_owned))? {
                return Ok(false);
            }
            let change = ConfigChange::Set(CONFLICT.to_owned(), value.to_owned());
            block_on(client.alter_broker_configs(None, &[change]))?;
            notice!("done; `tailwater cluster status` shows when all replicas are in sync");
            Ok(true)
        })
    }
}
