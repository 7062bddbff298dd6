//! `links failover`: makes the copies of another cluster's topics writable when that cluster is
//! gone. The command does not wait for the remaining records, and reports what the copies may lack.
//!
//! - A *link* copies topics from another cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - To *promote* a mirror is to make it writable.
//! - A *handover* is the offset at which mirroring ended. The promotion records one for each
//!   partition.
//!
//! The report compares each handover with the source's last known end offset. For example, a
//! handover at 90 and a source end of 100 mean that at least 10 offsets are missing.

use anyhow::ensure;
use clap::Args;
use serde_json::json;
use tailwater_metadata::link::{LinkAction, LinkStatus, TopicState, TopicStatus};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::link::Link;
use super::{
    LinkArgs, TopicSelection, print_notes, print_topic_warnings, report_promotion, set_paused,
};

#[derive(Debug, Args)]
pub(crate) struct Failover {
    #[command(flatten)]
    selection: TopicSelection,
    /// Only report what would be missing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    args: LinkArgs,
}

const COLUMNS: [Column; 6] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("offset", "first offset that was not copied from the source"),
    Column(
        "missing",
        "number of further offsets that the source had at its last response; empty if unknown",
    ),
    Column(
        "unknown_ms",
        "time since that response, in which the source may have accepted more records",
    ),
    Column(
        "aborted",
        "number of open transactions that the promotion aborted",
    ),
];

/// What one partition may lack.
struct Gap<'a> {
    topic: &'a str,
    partition: usize,
    offset: Option<i64>,
    missing: Option<i64>,
    unknown_ms: Option<u64>,
    aborted: Option<i32>,
}

impl Failover {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        self.args.show(&COLUMNS, |link| self.fail_over(link))
    }

    fn fail_over(&self, link: &mut Link<'_>) -> anyhow::Result<Vec<Row>> {
        let status = link.status()?;
        let mut before = self.selection.of(&status)?;

        // Skip the topics that are not mirrors: a rejected topic was never copied, and a frozen
        // topic is a local one that is read-only for a switchover to the other cluster.
        let is_not_mirror = |topic: &mut TopicStatus| {
            matches!(topic.state, TopicState::Rejected | TopicState::Frozen)
        };
        for skipped in before.extract_if(.., is_not_mirror) {
            notice!(
                "warning: {} is not a mirror, and stays {}",
                skipped.topic,
                skipped.state.name()
            );
        }
        ensure!(!before.is_empty(), "there is no mirror to promote");

        print_notes(&status);
        print_topic_warnings(&before);
        if let Some(problem) = &status.groups_problem {
            notice!("warning: group offsets may be out of date: {problem}");
        }

        let names: Vec<_> = before.iter().map(|topic| topic.topic.clone()).collect();
        let after = if self.dry_run {
            before.clone()
        } else {
            link.promote(LinkAction::Failover, &names)?
        };
        report_promotion(&before, self.dry_run);

        // Pause the link once it has no mirrors left, so that a returning source cannot add topics
        // or move group offsets. A failure is only a warning, because the report cannot be repeated
        // later.
        if !self.dry_run
            && !status.paused
            && status.mirrors().all(|mirror| names.contains(&mirror.topic))
            && let Err(error) = set_paused(link, true)
        {
            notice!(
                "warning: run `tailwater links pause {}`: {error:#}",
                link.name
            );
        }

        let gaps: Vec<_> = before
            .iter()
            .zip(&after)
            .flat_map(|(before, after)| gaps_of(before, after))
            .collect();
        report_group_offsets(&status);
        summarize(&gaps);
        let row = |gap: &Gap<'_>| {
            vec![
                json!(gap.topic),
                json!(gap.partition),
                json!(gap.offset),
                json!(gap.missing),
                json!(gap.unknown_ms),
                json!(gap.aborted),
            ]
        };
        Ok(gaps.iter().map(row).collect())
    }
}

/// Returns the gap of each partition of a topic, given the topic's status `before` and `after` the
/// promotion. A dry run has no handovers, so the mirror's current end offsets take their place.
fn gaps_of<'a>(before: &'a TopicStatus, after: &'a TopicStatus) -> impl Iterator<Item = Gap<'a>> {
    let count = match after.state {
        TopicState::Promoted => after.handovers.len(),
        _ => after.partitions.len(),
    };
    (0..count).map(move |partition| {
        let known = before.partitions.get(partition).copied().flatten();
        let handover = after.handovers.get(partition);
        let offset = handover
            .map(|handover| handover.offset)
            .or(known.map(|known| known.end));

        // A held mirror has records that the source has lost. The two logs have diverged, so the
        // source's end offset says nothing about this log.
        let source_end = if before.state == TopicState::Held {
            None
        } else {
            known.and_then(|known| known.source_end)
        };
        let missing = match (source_end, offset) {
            (Some(end), Some(offset)) => Some(end.saturating_sub(offset).max(0)),
            _ => None,
        };

        Gap {
            topic: &before.topic,
            partition,
            offset,
            missing,
            unknown_ms: source_end.and(known).map(|known| known.silent_ms),
            aborted: handover.map(|handover| handover.aborted),
        }
    })
}

/// Prints how old the offsets are from which the groups resume.
fn report_group_offsets(status: &LinkStatus) {
    if status.groups.is_none() {
        notice!("group offsets: the link copies none");
        return;
    }
    match status.groups_age_ms {
        Some(age_ms) => notice!(
            "group offsets: as of {} s ago; groups repeat their work since then, and a group that \
             has no offsets here starts at its auto.offset.reset",
            age_ms.div_ceil(1000).max(1)
        ),
        None => notice!(
            "group offsets: of unknown age, and a group that has none here starts at its \
             auto.offset.reset; see `tailwater groups list`"
        ),
    }
}

/// Prints how much data may be missing in total, and what to do next.
fn summarize(gaps: &[Gap<'_>]) {
    if let Some(unknown_ms) = gaps.iter().filter_map(|gap| gap.unknown_ms).max() {
        let missing = gaps
            .iter()
            .filter_map(|gap| gap.missing)
            .fold(0, i64::saturating_add);
        notice!(
            "missing: {}, and whatever the source has accepted in the last {} s",
            counted(missing, "offset"),
            unknown_ms.div_ceil(1000).max(1)
        );
    }

    let unknown = gaps.iter().filter(|gap| gap.missing.is_none()).count();
    if unknown > 0 {
        notice!(
            "missing: an unknown number of offsets in {}",
            counted(unknown, "partition")
        );
    }
    notice!("a transaction may be committed in only some of its partitions");
    notice!(
        "keep clients away from the source; when it is back, `tailwater links verify` counts what \
         was not copied"
    );
}
