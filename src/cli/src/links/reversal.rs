//! Moves topics from one Tailwater cluster to another, and then reverses the direction of copying.
//! Afterwards the new cluster takes the writes, and the old cluster keeps a copy.
//!
//! - The *source* is the old cluster, and the *destination* is the new one.
//! - The *link* on the destination copies the source's topics. The *reverse link* on the source
//!   copies them back.
//! - A *mirror* is the read-only copy of one topic. It is *following* while a link copies to it.
//! - To *promote* a mirror is to make it writable.
//! - A *frozen* topic is a source topic that has been made read-only.
//! - A *switchover* is the whole move: freeze, promote and reverse.
//! - A topic's *revision* is a counter that an action can require to be unchanged.
//! - To *fence* a mirror is to raise its revision.
//!
//! [`Reversal::run`] derives the next step from a topic's state on both sides:
//!
//! | Source | Destination | Next step |
//! |---|---|---|
//! | writable | following | Create the reverse link, catch up, and freeze the source |
//! | frozen | following | Copy the last records and group offsets, and promote; or cancel |
//! | frozen | promoting or promoted | Reverse |
//! | following | promoted | None |
//!
//! At most one side is writable in each row. A switchover and a cancellation may run concurrently,
//! and the topics' revisions order them.
//!
//! A switchover reads the mirror's revision and then freezes the source, which raises the source's
//! revision. It promotes the mirror only if the mirror's revision is unchanged.
//!
//! A cancellation reads the source's revision and then fences the mirror, which raises the mirror's
//! revision. It unfreezes the source only if the source's revision is unchanged.
//!
//! So a cancellation that undoes a freeze has always fenced the switchover that relies on that
//! freeze.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use tailwater_client::{Cluster, block_on};
use tailwater_metadata::config::{REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG};
use tailwater_metadata::link::{
    LinkAction, LinkConfig, PromotedTopic, SOURCE_PREFIX_CONFIG, TOPIC_PREFIX_CONFIG,
    TopicPrefixes, TopicState, TopicStatus,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::{counted, notice};

use super::link::{FOLLOWING, Link, NotReady, names_in, require_ends};
use super::report_promotion;
use crate::NoResponse;

/// The source is frozen only once each mirror is within one of these limits, so that writes are
/// unavailable only briefly.
const FREEZE_LAG_MAX_MS: u64 = 1000;
const FREEZE_LAG_MAX_OFFSETS: i64 = 10_000;
/// How long the source may take to reach the destination.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

const NOT_PROMOTED: &str = "nothing was promoted by this command";
const INCOMPLETE: &str =
    "the switchover is incomplete, and the source may be read-only: repeat the command";

/// The settings of the reverse link that differ from those of the link.
#[derive(Debug, Args)]
pub(super) struct ReverseArgs {
    /// Name of the reverse link on the source, which is created unless it exists [default: the same
    /// name]
    #[arg(long, value_name = "LINK")]
    reverse_link: Option<String>,
    /// Bootstrap servers of this cluster for a new reverse link [default: its advertised addresses]
    #[arg(long, value_name = "HOST:PORT,...")]
    reverse_from: Option<String>,
    /// Client properties file for a new reverse link, in the source's --link-secrets-dir
    #[arg(long, value_name = "NAME")]
    reverse_secret: Option<String>,
}

/// Both ends of a switchover.
pub(super) struct Reversal<'a> {
    /// The link, on the cluster that becomes writable.
    destination: Link<'a>,
    /// The reverse link, which need not exist yet.
    source: Link<'a>,
    /// The link's prefixes. Arguments name topics as the destination does, and requests to the
    /// source map them with [`Self::at_source`].
    prefixes: &'a TopicPrefixes,
    args: &'a ReverseArgs,
    timeout: Duration,
}

impl<'a> Reversal<'a> {
    pub(super) fn new(
        link: &'a mut Link<'_>,
        source: &'a mut BlockingClient,
        prefixes: &'a TopicPrefixes,
        args: &'a ReverseArgs,
        timeout: Duration,
    ) -> Self {
        Self {
            source: Link {
                client: source,
                name: args.reverse_link.as_deref().unwrap_or(link.name),
            },
            destination: Link {
                client: &mut *link.client,
                name: link.name,
            },
            prefixes,
            args,
            timeout,
        }
    }

    /// Returns the names that the destination's `topics` have on the source.
    fn at_source(&self, topics: &[String]) -> Vec<String> {
        Vec::from_iter(topics.iter().map(|name| self.prefixes.source_name(name)))
    }

    /// Takes the remaining steps for `topics`, and returns their new status on the destination.
    pub(super) fn run(&mut self, topics: &[TopicStatus]) -> anyhow::Result<Vec<TopicStatus>> {
        let cluster = block_on(self.destination.client.describe_brokers())?;
        let cluster_id = cluster.id.clone().context("the cluster has no ID")?;
        self.check_not_diverged(topics)?;

        // Freeze the source, copy its last records, and promote. Topics that an interrupted command
        // has already promoted skip this step.
        let mirrors = names_in(topics, &[TopicState::Following]);
        if !mirrors.is_empty() {
            self.prepare(&cluster, &mirrors).context(NOT_PROMOTED)?;
            self.drain(&mirrors)
                .map_err(|error| self.roll_back(&mirrors, error))?;

            // Promote only if the mirrors still have the revisions in `topics`, which means that no
            // cancellation has fenced them. After a rejection, unfreeze the source. After a timeout
            // the promotion may have taken effect, so the source must stay frozen.
            let expected = topics.iter().map(TopicStatus::precondition).collect();
            match self.destination.perform(&LinkAction::PromoteIf(expected)) {
                Err(error) if !error.is::<NoResponse>() => {
                    return Err(self.roll_back(&mirrors, error));
                }
                result => result.context(INCOMPLETE)?,
            }
        }

        let names: Vec<_> = topics.iter().map(|topic| topic.topic.clone()).collect();
        let promoted = self
            .destination
            .wait_until_promoted(&names)
            .context(INCOMPLETE)?;
        let is_dry_run = false;
        report_promotion(topics, is_dry_run);
        notice!("restart the applications with this cluster's address");

        // Turn the source's frozen topics into mirrors of the promoted topics.
        let topics = promoted
            .iter()
            .map(|topic| promoted_topic(topic, self.prefixes))
            .collect();
        self.source
            .perform(&LinkAction::Reverse { cluster_id, topics })
            .context("this cluster is writable, but the source does not mirror it yet")?;
        notice!(
            "the source now mirrors this cluster through its link {}",
            self.source.name
        );
        Ok(promoted)
    }

    /// Undoes the freeze after `error`, and adds the outcome to the error.
    fn roll_back(&mut self, mirrors: &[String], error: anyhow::Error) -> anyhow::Error {
        match self.unfreeze(mirrors) {
            Ok(_) => error.context(NOT_PROMOTED),
            Err(cause) => error.context(format!("{INCOMPLETE} (cancelling failed: {cause:#})")),
        }
    }

    /// Undoes another command's switchover to this cluster. Returns whether any of `topics` was
    /// frozen.
    pub(super) fn cancel(&mut self, topics: &[String]) -> anyhow::Result<bool> {
        if self.source.exists()? {
            // The link may belong to a switchover to a third cluster, which this command cannot
            // fence.
            let cluster = block_on(self.destination.client.describe_brokers())?;
            let status = self.source.status()?;
            let own = self.own_bootstrap(&cluster);
            let is_reverse = match status.source_cluster_id {
                // The link has not reported a cluster ID, so compare the addresses.
                None => own
                    .split(',')
                    .any(|own| status.source.split(',').any(|address| address == own)),
                id => id == cluster.id,
            };
            ensure!(
                is_reverse,
                "the source's link {} reads {}, which is not known to be this cluster: see \
                 --reverse-link and --reverse-from",
                status.link,
                status.source
            );
        }
        self.unfreeze(topics)
    }

    /// Makes the frozen topics among `topics` writable on the source. Returns whether any was
    /// frozen.
    fn unfreeze(&mut self, topics: &[String]) -> anyhow::Result<bool> {
        if self.source.exists()? {
            self.source.wait_for_earlier_actions()?;
        }
        let mut frozen = self.source_topics()?;
        let names = self.at_source(topics);
        frozen.retain(|topic| topic.state == TopicState::Frozen && names.contains(&topic.topic));
        if frozen.is_empty() {
            notice!("no topic is frozen on the source");
            return Ok(false);
        }

        // Fence the mirrors first, so that a concurrent switchover can no longer promote them.
        let names = frozen
            .iter()
            .filter_map(|topic| self.prefixes.local_name(&topic.topic))
            .collect();
        self.destination.perform(&LinkAction::Fence(names))?;
        let expected = frozen.iter().map(TopicStatus::precondition).collect();
        self.source.perform(&LinkAction::UnfreezeIf(expected))?;
        notice!("the source is writable again");
        Ok(true)
    }

    fn source_topics(&mut self) -> anyhow::Result<Vec<TopicStatus>> {
        Ok(if self.source.exists()? {
            self.source.status()?.topics
        } else {
            Vec::new()
        })
    }

    /// Rejects a topic that is writable on both sides.
    fn check_not_diverged(&mut self, topics: &[TopicStatus]) -> anyhow::Result<()> {
        let mut read_only = self.source_topics()?;
        read_only.retain(|topic| topic.state == TopicState::Frozen || topic.state.is_mirror());
        for name in names_in(topics, &[TopicState::Promoting, TopicState::Promoted]) {
            let source_name = self.prefixes.source_name(&name);
            ensure!(
                read_only.iter().any(|topic| topic.topic == source_name),
                "{name} is writable on both clusters, as after a failover: see `tailwater links \
                 verify`, or select the other topics with --topics"
            );
        }
        Ok(())
    }

    /// Does everything that is possible while the source is still writable: sets up the reverse
    /// link, and waits until the mirrors have nearly caught up.
    fn prepare(&mut self, cluster: &Cluster, mirrors: &[String]) -> anyhow::Result<()> {
        self.destination.wait_for_earlier_actions()?;

        let is_new = !self.source.exists()?;
        if is_new {
            self.create_reverse_link(cluster)
                .context("cannot create the reverse link on the source")?;
        }

        // If the reverse link does not work and this command created it, delete it again.
        if let Err(error) = self.check_reverse_link(cluster, mirrors) {
            let only_validate = false;
            let advice = if is_new && self.source.delete(only_validate).is_ok() {
                "see --reverse-from and --reverse-secret"
            } else {
                "alter or resume it there, or name another with --reverse-link"
            };
            return Err(error.context(format!(
                "the source's link {} cannot mirror this cluster ({advice})",
                self.source.name
            )));
        }

        self.source.wait_for_earlier_actions()?;

        // Group offsets wait for every mirror that is being copied, also for one that stays behind.
        // Let those catch up too, so that they do not keep the source read-only.
        let switching = BTreeSet::from_iter(mirrors.iter().cloned());
        let mut awaited = switching.clone();
        let mut status = self.destination.status()?;
        if status.are_groups_waiting {
            status.topics.retain(|topic| topic.problem.is_none());
            awaited.extend(names_in(&status.topics, &[TopicState::Following]));
        }
        let deadline = Instant::now() + self.timeout;
        self.destination.wait_for_topics(
            "catching up",
            &Vec::from_iter(awaited),
            FOLLOWING,
            deadline,
            |mirror| {
                require_small_lag(mirror)?;
                // The freeze ends the transactions only of the topics that are switched over.
                match status.topic(&mirror.topic) {
                    Some(earlier) if !switching.contains(&mirror.topic) => {
                        require_ended_transactions(mirror, earlier)
                    }
                    _ => Ok(()),
                }
            },
        )?;
        Ok(())
    }

    /// Returns the addresses at which the source reaches the destination.
    fn own_bootstrap(&self, cluster: &Cluster) -> String {
        let advertised = Vec::from_iter(
            cluster
                .brokers
                .values()
                .map(|broker| broker.addr.to_string()),
        );
        self.args
            .reverse_from
            .clone()
            .unwrap_or_else(|| advertised.join(","))
    }

    /// Creates the reverse link on the source, as a copy of the link's settings that points to the
    /// destination.
    fn create_reverse_link(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let bootstrap = self.own_bootstrap(cluster);
        let mut configs = self.destination.configs()?;
        configs.insert("bootstrap.servers".to_owned(), bootstrap);

        // The link's secret names the credentials for the source, which do not apply in the other
        // direction.
        configs.remove("secret");
        // The source may have no bucket.
        configs.remove(REMOTE_STORAGE_CONFIG);
        configs.remove(STORAGE_MODE_CONFIG);

        // Swap the prefixes, so that the source's topics keep their names.
        let local = configs.remove(TOPIC_PREFIX_CONFIG);
        let source = configs.remove(SOURCE_PREFIX_CONFIG);
        configs.extend(local.map(|prefix| (SOURCE_PREFIX_CONFIG.to_owned(), prefix)));
        configs.extend(source.map(|prefix| (TOPIC_PREFIX_CONFIG.to_owned(), prefix)));

        if let Some(secret) = &self.args.reverse_secret {
            configs.insert("secret".to_owned(), secret.clone());
        }
        let only_validate = false;
        Ok(self.source.set(configs, only_validate)?)
    }

    /// Checks that the reverse link is running, selects the mirrors, and reaches the destination.
    fn check_reverse_link(&mut self, cluster: &Cluster, mirrors: &[String]) -> anyhow::Result<()> {
        let config = LinkConfig::parse(&self.source.configs()?)?;
        ensure!(!config.is_paused, "it is paused");
        ensure!(
            config.prefixes == self.prefixes.reversed(),
            "its topic prefixes do not reverse those of this link"
        );
        for name in self.at_source(mirrors) {
            ensure!(config.selects(&name), "it does not select {name}");
        }

        let began = Instant::now();
        self.source
            .run_sync(&[], began + CONNECT_TIMEOUT, began + self.timeout)?;
        let status = self.source.status()?;
        ensure!(
            status.source_cluster_id == cluster.id,
            "{} is another cluster",
            status.source
        );
        Ok(())
    }

    /// Freezes the source, and waits until the destination has all its records and group offsets.
    fn drain(&mut self, mirrors: &[String]) -> anyhow::Result<()> {
        notice!(
            "making {} read-only on the source; if this is interrupted, repeat it or add --cancel",
            counted(mirrors.len(), "topic")
        );
        let deadline = Instant::now() + self.timeout;
        let originals = self.at_source(mirrors);
        self.source
            .perform(&LinkAction::Freeze(originals.clone()))?;
        let ends = self.frozen_ends(&originals, deadline)?;

        let by_topic: BTreeMap<_, _> = mirrors.iter().zip(&ends).collect();
        self.destination.wait_for_topics(
            "copying the last records",
            mirrors,
            FOLLOWING,
            deadline,
            |mirror| require_ends(mirror, by_topic[&mirror.topic]),
        )?;
        self.destination.sync_for_switchover(mirrors, deadline)?;

        // Check the source's end offsets again. `links unfreeze` does not fence the mirrors, so it
        // may have made the source writable in the meantime.
        ensure!(
            self.frozen_ends(&originals, deadline)? == ends,
            "the source has accepted more records"
        );
        Ok(())
    }

    /// Waits until the frozen topics' end offsets are final, and returns them by topic and
    /// partition.
    fn frozen_ends(
        &mut self,
        topics: &[String],
        deadline: Instant,
    ) -> anyhow::Result<Vec<Vec<i64>>> {
        self.source.wait_for_topics(
            "waiting for the source's last writes",
            topics,
            Some(TopicState::Frozen),
            deadline,
            |topic| topic.settled_ends().ok_or(NotReady::Unsettled),
        )
    }
}

/// Checks that a mirror is close enough to its source for the source to be frozen.
fn require_small_lag(mirror: &TopicStatus) -> Result<(), NotReady> {
    if mirror.problem.is_some() {
        return Err(NotReady::NotCopied);
    }

    match (mirror.lag_records(), mirror.lag_ms()) {
        (Some(..=FREEZE_LAG_MAX_OFFSETS), _) | (_, Some(..=FREEZE_LAG_MAX_MS)) => Ok(()),
        (Some(offsets), _) => Err(NotReady::Behind { offsets }),
        (None, _) => Err(NotReady::NotCopied),
    }
}

/// Checks that the transactions which were open in the `earlier` status of a mirror have ended.
fn require_ended_transactions(mirror: &TopicStatus, earlier: &TopicStatus) -> Result<(), NotReady> {
    for (current, earlier) in mirror.partitions.iter().zip(&earlier.partitions) {
        if let (Some(current), Some(earlier)) = (current, earlier)
            && current.stable_end < earlier.end
        {
            return Err(NotReady::BlocksOffsets);
        }
    }
    Ok(())
}

fn promoted_topic(status: &TopicStatus, prefixes: &TopicPrefixes) -> PromotedTopic {
    PromotedTopic {
        topic: prefixes.source_name(&status.topic),
        topic_id: status.topic_id,
        source_topic_id: status.source_topic_id,
        ends: status
            .handovers
            .iter()
            .map(|handover| handover.offset)
            .collect(),
    }
}
