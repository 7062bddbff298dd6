//! Moves topics to this cluster from a cluster that cannot be made read-only, such as Apache Kafka.
//! The user must have stopped that cluster's producers.
//!
//! - A *link* copies topics from the other cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic on this cluster.
//! - To *promote* a mirror is to make it writable.
//! - A *switchover* waits until the mirrors have all records, and then promotes them.
//! - A *handover* is the offset at which mirroring ended. The promotion records one for each
//!   partition.
//!
//! [`switch`] checks that the producers have stopped by comparing the source's end offsets before
//! the mirrors catch up, after they have caught up, and after the promotion.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tailwater_client::{Error, OffsetLookup, OffsetQuery, block_on};
use tailwater_metadata::link::{LinkAction, TopicPrefixes, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

use super::link::{FOLLOWING, Link, names_in, require_ends};
use super::report_promotion;

/// The offset of each partition, by the local name of its topic.
type Ends = BTreeMap<String, Vec<i64>>;

/// Promotes `topics` and returns their new status. Fails if the source has records that the
/// promoted topics lack.
pub(super) fn switch(
    link: &mut Link<'_>,
    source: &mut BlockingClient,
    prefixes: &TopicPrefixes,
    topics: &[TopicStatus],
    quiet: Duration,
    timeout: Duration,
) -> anyhow::Result<Vec<TopicStatus>> {
    let mirrors = names_in(topics, &[TopicState::Following]);
    if !mirrors.is_empty() {
        catch_up(link, source, prefixes, &mirrors, quiet, timeout)
            .context("nothing was promoted")?;
    }

    let names: Vec<_> = topics.iter().map(|topic| topic.topic.clone()).collect();
    // Promote as in a failover. The source stays writable, so its later offsets may hold other
    // records than this cluster's.
    let promoted = link.promote(LinkAction::Failover, &names)?;
    report_promotion(topics, false);

    // Check that the source accepted nothing while the mirrors were being promoted.
    let ends = end_offsets(source, prefixes, &names, OffsetQuery::HighWatermark)
        .context("cannot check the source for late writes: repeat the command")?;
    for topic in &promoted {
        ensure!(
            topic
                .handovers
                .iter()
                .map(|handover| &handover.offset)
                .eq(&ends[&topic.topic]),
            "the source's {} has changed since mirroring ended: stop its producers, and see \
             `tailwater links verify {}` for the records that are missing here",
            topic.topic,
            link.name
        );
    }
    notice!(
        "the source may still accept writes, and does not mirror this cluster: start the \
         applications here"
    );
    Ok(promoted)
}

/// Checks that the source is idle for `quiet`, and waits until the mirrors have all its records and
/// group offsets.
fn catch_up(
    link: &mut Link<'_>,
    source: &mut BlockingClient,
    prefixes: &TopicPrefixes,
    mirrors: &[String],
    quiet: Duration,
    timeout: Duration,
) -> anyhow::Result<()> {
    let ends = end_offsets(source, prefixes, mirrors, OffsetQuery::HighWatermark)?;
    notice!("checking that the source receives no writes for {quiet:?}");
    sleep(quiet);
    check_idle(source, prefixes, mirrors, &ends)?;

    let deadline = Instant::now() + timeout;
    let caught_up = link.wait_for_topics("catching up", mirrors, FOLLOWING, deadline, |mirror| {
        require_ends(mirror, &ends[&mirror.topic])
    });
    let synced = caught_up.and_then(|_| link.sync_for_switchover(mirrors, deadline));
    // Report a write to the source first, because a write also explains a timeout.
    check_idle(source, prefixes, mirrors, &ends).and(synced)
}

/// Checks that the source still ends at `ends`, and has no open transaction.
fn check_idle(
    source: &mut BlockingClient,
    prefixes: &TopicPrefixes,
    topics: &[String],
    ends: &Ends,
) -> anyhow::Result<()> {
    // The client reads committed records, so `Latest` is the last stable offset. It is below the
    // high watermark while a transaction is open.
    let stable = end_offsets(source, prefixes, topics, OffsetQuery::Latest)?;
    let current = end_offsets(source, prefixes, topics, OffsetQuery::HighWatermark)?;
    if let Some(name) = topics.iter().find(|name| current[*name] != ends[*name]) {
        bail!("{name} is still receiving writes on the source: stop its producers");
    }
    if let Some(name) = topics.iter().find(|name| stable[*name] != ends[*name]) {
        bail!(
            "{name} has an open transaction on the source: see `tailwater transactions list` there"
        );
    }
    Ok(())
}

/// Returns the offset at `query` of every source partition of the mirrors `topics`.
fn end_offsets(
    source: &mut BlockingClient,
    prefixes: &TopicPrefixes,
    topics: &[String],
    query: OffsetQuery,
) -> anyhow::Result<Ends> {
    let names = Vec::from_iter(topics.iter().map(|name| prefixes.source_name(name)));
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let cluster = block_on(source.describe(Some(&names)))?;

    let mut requested = Vec::new();
    let mut ends = Ends::new();
    for name in names {
        let topic = cluster
            .topics
            .get(name)
            .with_context(|| format!("the source has no topic {name}"))?;
        Error::check(topic.error, None, || format!("the source's topic {name}"))?;
        requested.extend(
            topic.partitions.iter().map(|partition| {
                OffsetLookup::new(Arc::clone(&topic.name), partition.index, query)
            }),
        );
        ends.insert(name.to_owned(), Vec::new());
    }

    for (lookup, offset) in requested.iter().zip(block_on(source.offsets(&requested))?) {
        let OffsetLookup {
            topic, partition, ..
        } = lookup;
        let offset = offset
            .with_context(|| format!("the source reports no end offset of {topic}-{partition}"))?;
        ends.entry(topic.to_string()).or_default().push(offset);
    }

    let to_local =
        |(name, offsets): (String, Vec<i64>)| Some((prefixes.local_name(&name)?, offsets));
    Ok(ends.into_iter().filter_map(to_local).collect())
}
