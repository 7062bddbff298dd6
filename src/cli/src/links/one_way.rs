//! The switchover from a source that cannot be made read-only. Its end offsets are checked before and after instead.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use tailwater_client::{Error, OffsetQuery, block_on};
use tailwater_metadata::link::{LinkAction, TopicState, TopicStatus};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::notice;

use super::link::{FOLLOWING, Link, names_in, require_ends};
use super::report_promotion;

/// The offset of each partition, by topic.
type Ends = BTreeMap<String, Vec<i64>>;

/// Promotes `topics` and returns their new status. Fails if the source has records that they lack.
pub(super) fn switch(
    link: &mut Link<'_>,
    source: &mut BlockingClient,
    topics: &[TopicStatus],
    quiet: Duration,
    timeout: Duration,
) -> anyhow::Result<Vec<TopicStatus>> {
    let mirrors = names_in(topics, &[TopicState::Following]);
    if !mirrors.is_empty() {
        catch_up(link, source, &mirrors, quiet, timeout).context("nothing was promoted")?;
    }
    let names: Vec<_> = topics.iter().map(|it| it.topic.clone()).collect();
    // The source stays writable, so its later offsets may have other records.
    let promoted = link.promote(LinkAction::Failover, &names)?;
    report_promotion(topics, false);
    let ends = end_offsets(source, &names, OffsetQuery::HighWatermark)
        .context("cannot check the source for late writes: repeat the command")?;
    for topic in &promoted {
        ensure!(
            topic
                .handovers
                .iter()
                .map(|it| &it.offset)
                .eq(&ends[&topic.topic]),
            "the source's {} has changed since mirroring ended: stop its producers, and see `tailwater links verify {}` for the records that are missing here",
            topic.topic,
            link.name
        );
    }
    notice!(
        "the source may still accept writes, and does not mirror this cluster: start the applications here"
    );
    Ok(promoted)
}

fn catch_up(
    link: &mut Link<'_>,
    source: &mut BlockingClient,
    mirrors: &[String],
    quiet: Duration,
    timeout: Duration,
) -> anyhow::Result<()> {
    let ends = end_offsets(source, mirrors, OffsetQuery::HighWatermark)?;
    notice!("checking that the source receives no writes for {quiet:?}");
    sleep(quiet);
    check_idle(source, mirrors, &ends)?;
    let deadline = Instant::now() + timeout;
    let caught_up = link.wait_for_topics("catching up", mirrors, FOLLOWING, deadline, |it| {
        require_ends(it, &ends[&it.topic])
    });
    let synced = caught_up.and_then(|_| link.sync(deadline));
    // A write also explains a timeout.
    check_idle(source, mirrors, &ends).and(synced)
}

/// Checks that the source still ends at `ends`, and has no open transaction.
fn check_idle(source: &mut BlockingClient, topics: &[String], ends: &Ends) -> anyhow::Result<()> {
    let stable = end_offsets(source, topics, OffsetQuery::Latest)?;
    let current = end_offsets(source, topics, OffsetQuery::HighWatermark)?;
    if let Some(name) = topics.iter().find(|it| current[*it] != ends[*it]) {
        bail!("{name} is still receiving writes on the source: stop its producers");
    }
    if let Some(name) = topics.iter().find(|it| stable[*it] != ends[*it]) {
        bail!(
            "{name} has an open transaction on the source: see `tailwater transactions list` there"
        );
    }
    Ok(())
}

fn end_offsets(
    source: &mut BlockingClient,
    topics: &[String],
    query: OffsetQuery,
) -> anyhow::Result<Ends> {
    let names: Vec<_> = topics.iter().map(String::as_str).collect();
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
            topic
                .partitions
                .iter()
                .map(|it| (Arc::clone(&topic.name), it.index, query)),
        );
        ends.insert(name.to_owned(), Vec::new());
    }
    for ((topic, index, _), offset) in requested.iter().zip(block_on(source.offsets(&requested))?) {
        let offset = offset
            .with_context(|| format!("the source reports no end offset of {topic}-{index}"))?;
        ends.entry(topic.to_string()).or_default().push(offset);
    }
    Ok(ends)
}
