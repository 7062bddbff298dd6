//! Connects a `links` command directly to the *source*, the cluster from which a *link* copies
//! topics.
//!
//! The brokers have their own credentials for the source, which never leave them. A command that
//! must read the source, such as `links verify`, therefore takes separate client properties from
//! `--from-config` and `--from-setting`.

use std::fmt;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use clap::Args;
use tailwater_client::{Client, Config, Thread, block_on};
use tailwater_metadata::link::{LinkStatus, TopicStatus};
use tailwater_settings::client::{BlockingClient, Target};

/// The client properties for the source.
#[derive(Debug, Args)]
pub(super) struct SourceProperties {
    /// Client properties file with which this command connects to the source (-F applies to the
    /// destination)
    #[arg(long, value_name = "FILE")]
    from_config: Option<PathBuf>,
    /// Client property with which this command connects to the source (-X applies to the
    /// destination)
    #[arg(long, value_name = "KEY=VALUE")]
    from_setting: Vec<String>,
}

/// The address and client properties of an existing link's source.
#[derive(Debug, Args)]
pub(super) struct SourceArgs {
    /// Bootstrap servers at which this command reaches the source [default: the link's]
    #[arg(long, value_name = "HOST:PORT,...")]
    from: Option<String>,
    #[command(flatten)]
    properties: SourceProperties,
}

impl SourceProperties {
    pub(super) fn is_given(&self) -> bool {
        self.from_config.is_some() || !self.from_setting.is_empty()
    }

    pub(super) fn target(&self, bootstrap: &str) -> Target {
        Target::named(bootstrap, self.from_config.as_deref(), &self.from_setting)
    }
}

impl SourceArgs {
    pub(super) fn target(&self, status: &LinkStatus) -> Target {
        self.properties
            .target(self.from.as_ref().unwrap_or(&status.source))
    }
}

/// The context of an error in connecting to the source. It selects a hint about `--from`, because
/// the usual hints about `-b`, `-F` and `-X` apply only to the destination.
#[derive(Debug)]
pub(crate) struct SourceUnreachable;

impl fmt::Display for SourceUnreachable {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("this command cannot connect to the source")
    }
}

/// Connects with the isolation level `read_committed`.
pub(super) fn connect(source: &Target) -> anyhow::Result<BlockingClient> {
    let config = Config {
        reads_uncommitted: false,
        ..source.config()?
    };
    let mut client =
        block_on(Client::connect(Thread::default(), config)).context(SourceUnreachable)?;
    block_on(client.describe_brokers()).context(SourceUnreachable)?;
    Ok(client)
}

/// Checks that `source` is the cluster that the link reads, and still has the originals of
/// `topics`.
pub(super) fn check_identity(
    source: &mut BlockingClient,
    status: &LinkStatus,
    topics: &[TopicStatus],
) -> anyhow::Result<()> {
    let cluster = block_on(source.describe(None))?;
    if let (Some(expected), Some(found)) = (&status.source_cluster_id, &cluster.id) {
        ensure!(
            expected == found,
            "the link's source is cluster {expected}, but this command reached cluster {found}: \
             set --from"
        );
    }

    // A recreated topic has another ID. A nil ID means that the link does not know the original's
    // ID.
    for mirror in topics {
        let name = status.prefixes.source_name(&mirror.topic);
        let id = mirror.source_topic_id;
        ensure!(
            cluster
                .topics
                .get(name.as_str())
                .is_some_and(|topic| topic.id == id || id.is_nil()),
            "the source's topic {name} was deleted or recreated, or this user may not describe \
             it: select the others with --topics"
        );
    }
    Ok(())
}
