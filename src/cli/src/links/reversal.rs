//! The switchover between two Tailwater clusters, after which the source mirrors the destination.
//!
//! | Source | Destination | Next step |
//! |---|---|---|
//! | writable | following | Create the reverse link, catch up, and freeze the source |
//! | frozen | following | Copy the last records and group offsets, and promote; or cancel |
//! | frozen | promoting or promoted | Reverse |
//! | following | promoted | None |
//!
//! At most one side is writable in each row.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use clap::Args;
use tailwater_client::{Cluster, block_on};
use tailwater_metadata::link::{LinkAction, LinkConfig, PromotedTopic, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::{counted, notice};

use super::link::{Link, names_in, require_ends, require_state};

/// The source is frozen only once each mirror is within one of these limits, so that writes are unavailable only briefly.
const FREEZE_LAG_MAX_MS: u64 = 1000;
const FREEZE_LAG_MAX_OFFSETS: i64 = 10_000;
/// How long the source may take to reach the destination.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

const INCOMPLETE: &str =
    "the switchover is incomplete, and the source may be read-only: repeat the command";

/// The settings of the reverse link that differ from those of the link.
#[derive(Debug, Args)]
pub(super) struct ReverseArgs {
    /// Name of the reverse link on the source, which is created unless it exists [default: the same name]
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
    args: &'a ReverseArgs,
    timeout: Duration,
}

impl<'a> Reversal<'a> {
    pub(super) fn new(
        link: &'a mut Link<'_>,
        source: &'a mut BlockingClient,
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
            args,
            timeout,
        }
    }

    /// Takes the remaining steps for `topics`, and returns their new status on the destination.
    pub(super) fn run(&mut self, topics: &[TopicStatus]) -> anyhow::Result<Vec<TopicStatus>> {
        let cluster = block_on(self.destination.client.describe(Some(&[])))?;
        let cluster_id = cluster.id.clone().context("the cluster has no ID")?;
        self.check_not_diverged(topics)?;
        let mirrors = names_in(topics, &[TopicState::Following]);
        if !mirrors.is_empty() {
            self.prepare(&cluster, &mirrors)
                .context("nothing was promoted")?;
            if let Err(error) = self.drain(&mirrors) {
                return Err(match self.cancel(&mirrors) {
                    Ok(_) => error.context("nothing was promoted"),
                    Err(cause) => {
                        error.context(format!("{INCOMPLETE} (cancelling failed: {cause:#})"))
                    }
                });
            }
        }
        let names: Vec<_> = topics.iter().map(|it| it.topic.clone()).collect();
        let promoted = self
            .destination
            .promote(LinkAction::Promote, &names)
            .context(INCOMPLETE)?;
        notice!(
            "promoted {}: restart the applications with this cluster's address",
            counted(names.len(), "topic")
        );
        let topics = promoted.iter().map(promoted_topic).collect();
        self.source
            .perform(&LinkAction::Reverse { cluster_id, topics })
            .context("this cluster is writable, but the source does not mirror it yet")?;
        notice!(
            "the source now mirrors this cluster through its link {}",
            self.source.name
        );
        Ok(promoted)
    }

    /// Makes the frozen ones of `topics` writable on the source. Returns whether there were any.
    pub(super) fn cancel(&mut self, topics: &[String]) -> anyhow::Result<bool> {
        let mut frozen = names_in(&self.source_topics()?, &[TopicState::Frozen]);
        frozen.retain(|it| topics.contains(it));
        if frozen.is_empty() {
            notice!("no topic is frozen on the source");
            return Ok(false);
        }
        // This passes through the controller, so the status that follows shows every earlier promotion.
        self.destination
            .perform(&LinkAction::Unfreeze(Vec::new()))?;
        let status = self.destination.status()?;
        for name in &frozen {
            ensure!(
                status.topic(name).is_some_and(|it| it.state.is_mirror()),
                "{name} is already promoted: complete the switchover, and then switch back"
            );
        }
        self.source.perform(&LinkAction::Unfreeze(frozen))?;
        notice!("the source is writable again");
        Ok(true)
    }

    fn source_topics(&mut self) -> anyhow::Result<Vec<TopicStatus>> {
        Ok(match self.source.exists()? {
            true => self.source.status()?.topics,
            false => Vec::new(),
        })
    }

    /// Rejects a topic that is writable on both sides.
    fn check_not_diverged(&mut self, topics: &[TopicStatus]) -> anyhow::Result<()> {
        let mut read_only = self.source_topics()?;
        read_only.retain(|it| it.state == TopicState::Frozen || it.state.is_mirror());
        for name in names_in(topics, &[TopicState::Promoting, TopicState::Promoted]) {
            ensure!(
                read_only.iter().any(|it| it.topic == name),
                "{name} is writable on both clusters, as after a failover: see `tailwater links verify`, or select the other topics with --topics"
            );
        }
        Ok(())
    }

    /// Does all that is possible while the source is writable.
    fn prepare(&mut self, cluster: &Cluster, mirrors: &[String]) -> anyhow::Result<()> {
        let is_new = !self.source.exists()?;
        if is_new {
            self.create_reverse_link(cluster)
                .context("cannot create the reverse link on the source")?;
        }
        if let Err(error) = self.check_reverse_link(cluster, mirrors) {
            let advice = match is_new && self.source.delete(false).is_ok() {
                true => "see --reverse-from and --reverse-secret",
                false => "alter or resume it there, or name another with --reverse-link",
            };
            return Err(error.context(format!(
                "the source's link {} cannot mirror this cluster ({advice})",
                self.source.name
            )));
        }
        let deadline = Instant::now() + self.timeout;
        self.destination
            .wait_for_topics("catching up", mirrors, deadline, |topic| {
                match (topic.lag_records(), topic.lag_ms(), &topic.problem) {
                    (Some(..=FREEZE_LAG_MAX_OFFSETS), _, None)
                    | (_, Some(..=FREEZE_LAG_MAX_MS), None) => Ok(()),
                    (Some(lag), _, None) => Err(format!("is {} behind", counted(lag, "offset"))),
                    _ => Err("is not being copied".to_owned()),
                }
            })?;
        Ok(())
    }

    fn create_reverse_link(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        let advertised: Vec<_> = cluster
            .brokers
            .values()
            .map(|it| it.addr.to_string())
            .collect();
        let bootstrap = self
            .args
            .reverse_from
            .clone()
            .unwrap_or_else(|| advertised.join(","));
        let mut configs = self.destination.configs()?;
        configs.insert("bootstrap.servers".to_owned(), bootstrap);
        configs.remove("secret");
        // The source may have no bucket.
        configs.remove("remote.storage.enable");
        configs.extend(
            self.args
                .reverse_secret
                .clone()
                .map(|it| ("secret".to_owned(), it)),
        );
        Ok(self.source.set(configs, false)?)
    }

    fn check_reverse_link(&mut self, cluster: &Cluster, mirrors: &[String]) -> anyhow::Result<()> {
        let config = LinkConfig::parse(&self.source.configs()?)?;
        ensure!(!config.is_paused, "it is paused");
        for name in mirrors {
            ensure!(config.selects(name), "it does not select {name}");
        }
        self.source
            .sync(Instant::now() + self.timeout.min(CONNECT_TIMEOUT))?;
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
        self.source.perform(&LinkAction::Freeze(mirrors.to_vec()))?;
        let ends = self.frozen_ends(mirrors, deadline)?;
        let by_topic: BTreeMap<_, _> = mirrors.iter().zip(&ends).collect();
        self.destination
            .wait_for_topics("copying the last records", mirrors, deadline, |it| {
                require_ends(it, by_topic[&it.topic])
            })?;
        self.destination.sync(deadline)?;
        // Someone may have cancelled the switchover during these waits.
        ensure!(
            self.frozen_ends(mirrors, deadline)? == ends,
            "the source has accepted more records"
        );
        Ok(())
    }

    fn frozen_ends(
        &mut self,
        topics: &[String],
        deadline: Instant,
    ) -> anyhow::Result<Vec<Vec<i64>>> {
        self.source.wait_for_topics(
            "waiting for the source's last writes",
            topics,
            deadline,
            |topic| {
                require_state(topic, TopicState::Frozen)?;
                topic.settled_ends().ok_or_else(|| {
                    "has an open transaction, unreplicated records or no leader".to_owned()
                })
            },
        )
    }
}

fn promoted_topic(status: &TopicStatus) -> PromotedTopic {
    PromotedTopic {
        topic: status.topic.clone(),
        topic_id: status.topic_id,
        source_topic_id: status.source_topic_id,
        ends: status.handovers.iter().map(|it| it.offset).collect(),
    }
}
