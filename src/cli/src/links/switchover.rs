//! `links switchover`: moves topics from another cluster to this one without losing records. The
//! command waits until the local copies have all records and group offsets, and then makes them
//! writable.
//!
//! - A *link* copies topics from the other cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - To *promote* a mirror is to make it writable.
//! - A *handover* is the offset at which mirroring ended. The command prints one for each
//!   partition.
//!
//! If the source is a Tailwater cluster, the module `reversal` makes its topics read-only and
//! afterwards has the source mirror this cluster. Otherwise, the module `one_way` relies on the
//! user to have stopped the source's producers.
//!
//! The command has no state of its own. It derives the next step from the topics' states on both
//! clusters, so running it again completes an interrupted switchover.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use serde_json::json;
use tailwater_client::{Coordinators, Error, block_on};
use tailwater_metadata::link::{TopicPrefixes, TopicState, TopicStatus};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_settings::interval;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::link::{Link, names_in};
use super::reversal::{Reversal, ReverseArgs};
use super::source::{self, SourceArgs};
use super::{LinkArgs, TopicSelection, one_way, print_notes, print_topic_warnings};

/// The time that a request gets however short `--timeout` is, so that the source can still be
/// unfrozen after a timeout.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct Switchover {
    #[command(flatten)]
    selection: TopicSelection,
    /// Do not change the source; you must have stopped its applications. This is implied if the
    /// source is Apache Kafka
    #[arg(long, conflicts_with_all = ["cancel", "ReverseArgs"])]
    one_way: bool,
    /// Time for which the source's end offsets must not move in a one-way switchover
    #[arg(long, value_name = "TIME", default_value = "3s", value_parser = interval)]
    quiet: Duration,
    /// Maximum time to catch up, and also the maximum time for which the source is read-only. After
    /// a timeout, nothing is promoted
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = interval)]
    timeout: Duration,
    /// Undo an interrupted switchover that has promoted nothing yet
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    reverse: ReverseArgs,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    args: LinkArgs,
}

const COLUMNS: [Column; 3] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("offset", "first offset that was not copied from the source"),
];

impl Switchover {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut args = self.args.clone();
        args.cluster_args.target = self.with_timeout(&args.cluster_args.target);
        if self.cancel {
            args.change(|link| self.undo(link))
        } else {
            args.show(&COLUMNS, |link| self.switch(link))
        }
    }

    /// Makes `--timeout` limit the requests to `target` and their retries. A cluster that stops
    /// responding would otherwise hold the command up for much longer.
    fn with_timeout(&self, target: &Target) -> Target {
        target.with_default_timeout(self.timeout.max(REQUEST_TIMEOUT_MIN))
    }

    /// Cancels an interrupted switchover, which makes the source writable again. Returns whether
    /// any topic was frozen.
    fn undo(&self, link: &mut Link<'_>) -> anyhow::Result<bool> {
        let status = link.status()?;
        let mut topics = self.selection.of(&status)?;
        topics.retain(|topic| topic.state != TopicState::Rejected);
        let mut source = source::connect(&self.with_timeout(&self.source.target(&status)))?;
        source::check_identity(&mut source, &status, &topics)?;
        let names: Vec<_> = topics.into_iter().map(|topic| topic.topic).collect();
        Reversal::new(
            link,
            &mut source,
            &status.prefixes,
            &self.reverse,
            self.timeout,
        )
        .cancel(&names)
    }

    fn switch(&self, link: &mut Link<'_>) -> anyhow::Result<Vec<Row>> {
        let mut status = link.status()?;
        let mut source = source::connect(&self.with_timeout(&self.source.target(&status)))?;

        // Synchronize first, to find the source's newest topics. Skip that once all mirrors are
        // promoted, because groups that have moved here could make it fail.
        if !status.paused && (status.topics.is_empty() || status.mirrors().next().is_some()) {
            link.sync(Instant::now() + self.timeout)
                .context("nothing was promoted")?;
            status = link.status()?;
        }

        // Check that every selected topic can be switched.
        print_notes(&status);
        let topics = self.selection.of(&status)?;
        topics.iter().try_for_each(check_state)?;
        print_topic_warnings(&topics);
        source::check_identity(&mut source, &status, &topics)?;

        // Only a source that supports links can reverse the link.
        let reverses = if self.one_way {
            false
        } else {
            let links = block_on(source.links()).context(
                "cannot tell whether the source can reverse the link; for Apache Kafka, add \
                 --one-way",
            )?;
            links.is_some()
        };
        let promoted = if reverses {
            Reversal::new(
                link,
                &mut source,
                &status.prefixes,
                &self.reverse,
                self.timeout,
            )
            .run(&topics)?
        } else {
            one_way::switch(
                link,
                &mut source,
                &status.prefixes,
                &topics,
                self.quiet,
                self.timeout,
            )?
        };

        // Report what is left for the user to do.
        if let Err(error) = warn_of_consumers(&mut source, &status.prefixes, &promoted) {
            notice!("warning: cannot check for consumers on the source: {error}");
        }
        let status = link.status()?;
        if let Some(stopped) =
            names_in(&status.topics, &[TopicState::Paused, TopicState::Held]).first()
        {
            notice!(
                "warning: the link does not copy {stopped}, so it may lack records that the moved \
                 groups have written"
            );
        }
        let remaining = names_in(&status.topics, &[TopicState::Following]);
        if let Some(first) = remaining.first() {
            notice!(
                "the link still mirrors {}, such as {first}",
                counted(remaining.len(), "topic")
            );
        }

        let rows = promoted.iter().flat_map(|topic| {
            let handovers = topic.handovers.iter().enumerate();
            handovers.map(|(index, handover)| {
                vec![json!(topic.topic), json!(index), json!(handover.offset)]
            })
        });
        Ok(rows.collect())
    }
}

/// Rejects a topic that the switchover would leave behind. A *rejected* topic cannot be mirrored,
/// and a *held* mirror has stopped because it has records that the source has lost.
fn check_state(topic: &TopicStatus) -> anyhow::Result<()> {
    let name = &topic.topic;
    let state = topic.state;
    ensure!(
        state != TopicState::Frozen,
        "{name} is in a switchover to the other cluster: repeat or cancel it there"
    );
    if matches!(
        state,
        TopicState::Rejected | TopicState::Paused | TopicState::Held
    ) {
        let reason = topic.problem.as_deref().unwrap_or("it cannot catch up");
        bail!(
            "nothing was promoted, because {name} is {} ({reason}): correct that, or select the \
             other topics with --topics",
            state.name()
        );
    }
    Ok(())
}

/// Warns of each group that still has members on the source, and that consumes one of `topics`.
fn warn_of_consumers(
    source: &mut BlockingClient,
    prefixes: &TopicPrefixes,
    topics: &[TopicStatus],
) -> Result<(), Error> {
    let listed = block_on(source.list_groups())?;
    let active = |kinds: &[&str]| -> Coordinators {
        let groups = listed.iter().filter(|listing| {
            listing.state != "Empty" && kinds.contains(&&*listing.kind.to_lowercase())
        });
        groups
            .map(|listing| (listing.group.clone(), Some(listing.coordinator)))
            .collect()
    };

    // Old brokers name no type. For streams and share groups, the offsets show what they consume.
    let mut consumed = block_on(source.classic_assignments_of(&active(&["", "classic"])))?;
    consumed.extend(block_on(
        source.consumer_assignments_of(&active(&["consumer"])),
    )?);
    let streams = block_on(source.commits_of(&active(&["streams"]), None))?;
    let shares = block_on(source.start_offsets_of(&active(&["share"])))?;
    for (group, commits) in streams.into_iter().chain(shares) {
        consumed.insert(group, commits.map(|commits| commits.into_keys().collect()));
    }

    let source_name = |topic: &TopicStatus| prefixes.source_name(&topic.topic);
    let source_names = BTreeSet::from_iter(topics.iter().map(source_name));
    for (group, partitions) in consumed {
        if partitions?
            .iter()
            .any(|partition| source_names.contains(&*partition.topic))
        {
            notice!(
                "warning: group {group} still has members on the source; whatever they consume \
                 from now on may be consumed again on this cluster"
            );
        }
    }
    Ok(())
}
