//! Keeps a broker with an empty data directory from starting a new cluster beside the backup of the
//! old one.
//!
//! After all disks are lost, the brokers return with the same *bucket* (the object store). A new
//! cluster would look healthy, but have none of the old topics, users or ACLs. [`run`] therefore
//! holds the startup back until one of these is true:
//!
//! ```text
//!   the bucket has no metadata backup      this is a new cluster
//!   another voter belongs to a cluster     this node joins it, perhaps after a restore there
//!   the data directory has been restored   this node starts from it
//! ```
//!
//! A bucket that cannot be listed may have a backup, so the wait continues. `--remote-new-cluster`
//! skips it.
//!
//! The wait comes before anything locks or writes the directory, so `tailwater restore` can fill it
//! meanwhile. It also comes before the cluster listener opens. A new cluster needs all its voters,
//! so one waiting voter is enough to keep it from forming.
//!
//! The broker waits instead of exiting, because an operator cannot run a restore in a container
//! that keeps restarting. It does not restore by itself, because a restore takes the bucket from a
//! cluster that may still run elsewhere.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{FutureExt, select_all};
use tailwater_broker::{BackupError, find_backup};
use tailwater_cluster::{PeerConnector, Voter, has_joined_cluster};
use tailwater_shards::{now, sleep, timeout};
use tailwater_storage::DirectoryState;
use tailwater_tiered::RemoteConfig;
use uuid::Uuid;

use crate::config::ServerConfig;
use crate::config::advertised_brokers::kafka_uuid;
use crate::error::StartError;

/// The interval at which the data directory and the other voters are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time after which a voter that has not responded is asked again.
const VOTER_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed listing of the bucket.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a bucket with a backup is listed again, in case the operator empties it.
const LISTING_INTERVAL: Duration = Duration::from_secs(10);
/// The time before the first warning. An ordinary first startup waits for less.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(2);
const WARNING_INTERVAL: Duration = Duration::from_secs(15);
/// The time in which a finished restore exits, and so releases its lock on the data directory.
const RESTORE_EXIT_TIME: Duration = Duration::from_secs(1);

/// What is known about the bucket, while it may have a backup.
enum Listing {
    Pending,
    Failed(BackupError),
    /// The bucket has a backup of the cluster with this ID.
    Backup(Uuid),
}

/// The state of the wait.
struct RestoreWait<'a> {
    config: &'a ServerConfig,
    remote: &'a RemoteConfig,
    listing: RefCell<Listing>,
    /// Why each other voter is not known to belong to a cluster, by node ID.
    voters: RefCell<BTreeMap<i32, String>>,
}

/// Waits until the startup cannot create a new cluster beside a backup. Returns at once unless the
/// data directory is empty. `peers` is `None` on a standalone broker.
///
/// # Errors
/// Fails if the wait exceeds [`startup_wait_max`](crate::ProcessHandles::startup_wait_max).
pub(super) async fn run(
    config: &ServerConfig,
    peers: Option<&PeerConnector>,
) -> Result<(), StartError> {
    let Some(remote) = config.remote.as_ref().filter(|remote| !remote.is_read_only) else {
        return Ok(());
    };

    // Ignore an unreadable directory here, because recovery reports it with a better message. It
    // also rejects the conversion of an empty directory.
    let state = DirectoryState::of(&config.data_dir).await;
    let is_empty = matches!(state, Ok(DirectoryState::Empty));
    if remote.allows_new_cluster && !is_empty {
        tracing::warn!(
            "--remote-new-cluster is still set; remove it, or a loss of all disks will start an \
             empty cluster instead of waiting for a restore"
        );
    }
    let is_conversion = config
        .cluster
        .as_ref()
        .is_some_and(|cluster| cluster.convert);
    if !is_empty || is_conversion || remote.allows_new_cluster {
        return Ok(());
    }

    let wait = RestoreWait {
        config,
        remote,
        listing: RefCell::new(Listing::Pending),
        voters: RefCell::default(),
    };
    let mut conditions = vec![
        wait.until_bucket_has_no_backup().boxed_local(),
        wait.until_directory_is_restored().boxed_local(),
        wait.report().boxed_local(),
    ];
    if let Some((cluster, peers)) = config.cluster.as_ref().zip(peers) {
        for voter in &cluster.voters {
            if voter.node_id != config.node_id {
                conditions.push(wait.until_voter_has_cluster(peers, voter).boxed_local());
            }
        }
    }

    let any_condition = select_all(conditions).map(drop);
    if let Some(limit) = config.process.startup_wait_max {
        let result = timeout(limit, any_condition).await;
        result.map_err(|_| StartError::Config(wait.advice(&wait.restore_command())))?;
    } else {
        any_condition.await;
    }
    config.process.startup_wait.set(None);
    Ok(())
}

impl RestoreWait<'_> {
    async fn until_bucket_has_no_backup(&self) {
        loop {
            let pause = match find_backup(self.remote).await {
                Ok(None) => return,
                Ok(Some(cluster_id)) => {
                    self.listing.replace(Listing::Backup(cluster_id));
                    LISTING_INTERVAL
                }
                Err(error) => {
                    self.listing.replace(Listing::Failed(error));
                    RETRY_INTERVAL
                }
            };
            sleep(pause).await;
        }
    }

    async fn until_directory_is_restored(&self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = DirectoryState::of(&self.config.data_dir).await;
            if matches!(state, Ok(DirectoryState::Used)) {
                return sleep(RESTORE_EXIT_TIME).await;
            }
        }
    }

    async fn until_voter_has_cluster(&self, peers: &PeerConnector, voter: &Voter) {
        loop {
            let reason = match timeout(VOTER_TIMEOUT, has_joined_cluster(peers, voter)).await {
                Ok(Ok(true)) => return,
                Ok(Ok(false)) => "it is empty too".to_owned(),
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it does not respond".to_owned(),
            };
            self.voters.borrow_mut().insert(voter.node_id, reason);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Tells the operator what to do, through `/readyz` and the log. Never returns.
    async fn report(&self) {
        let mut next_warning = now() + FIRST_WARNING_DELAY;
        loop {
            // `/readyz` needs no credentials, so only the log names the bucket and the directory.
            let advice = self.advice("the `tailwater restore` command in this broker's log");
            self.config.process.startup_wait.set(Some(advice));

            if now() >= next_warning {
                next_warning = now() + WARNING_INTERVAL;
                self.warn();
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn warn(&self) {
        for (voter, reason) in self.voters.borrow().iter() {
            tracing::warn!(voter, reason, "voter is unreachable or has no data");
        }

        let reason = self.advice(&self.restore_command());
        match &*self.listing.borrow() {
            Listing::Backup(_) => tracing::warn!(reason, "waiting for a restore"),
            Listing::Pending => tracing::warn!(reason, "waiting for the bucket"),
            Listing::Failed(error) => tracing::warn!(reason, %error, "waiting for the bucket"),
        }
    }

    /// Returns why the broker waits, and how to end the wait. `restore` names the command to run.
    fn advice(&self, restore: &str) -> String {
        let is_cluster = self.config.cluster.is_some();
        let restart = if is_cluster {
            "restart all voters"
        } else {
            "restart the broker"
        };

        let Listing::Backup(cluster_id) = *self.listing.borrow() else {
            return format!(
                "the data directory is empty, and the bucket, which may have a backup to restore, \
                 cannot be listed yet. Check --remote-storage and its credentials. To start a new, \
                 empty cluster regardless, {restart} once with --remote-new-cluster"
            );
        };

        let recovery = if is_cluster {
            format!(
                "If another voter still has its data, start it. If all disks are lost, run \
                 {restore} on one voter only, and the other nodes will join it"
            )
        } else {
            format!("To recover its data, run {restore}")
        };
        format!(
            "the data directory is empty, but the bucket has a backup of cluster {}. {recovery}. \
             To start a new, empty cluster instead, use another bucket prefix, or {restart} once \
             with --remote-new-cluster",
            kafka_uuid(cluster_id)
        )
    }

    /// Returns the command that restores this node's directory, in backticks. The master key is a
    /// placeholder.
    fn restore_command(&self) -> String {
        let config = self.config;
        let mut command = format!(
            "tailwater restore {} --data-dir {} --node-id {}",
            self.remote.url,
            config.data_dir.display(),
            config.node_id
        );
        if let Some(wal_dir) = &config.wal_dir {
            command += &format!(" --wal-dir {}", wal_dir.display());
        }
        if config.cluster.is_some() {
            command += " --cluster";
        }
        if config.encryption.is_some() {
            command += " --encryption-key SOURCE";
        }
        format!("`{command}`")
    }
}
