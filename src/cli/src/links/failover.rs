//! `links failover`: promotes mirrors without their source, and reports what they may lack.

use anyhow::ensure;
use clap::Args;
use serde_json::json;
use tailwater_metadata::link::{LinkAction, TopicState, TopicStatus};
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
        "offsets that the source had beyond it at its last response; none if unknown",
    ),
    Column(
        "unknown_ms",
        "time since that response, in which the source may have accepted more",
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
        for skipped in before.extract_if(.., |it| {
            matches!(it.state, TopicState::Rejected | TopicState::Frozen)
        }) {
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
        let names: Vec<_> = before.iter().map(|it| it.topic.clone()).collect();
        let after = if self.dry_run {
            before.clone()
        } else {
            link.promote(LinkAction::Failover, &names)?
        };
        report_promotion(&before, self.dry_run);
        // A source that returns must not add topics or move groups. The report matters more, since it cannot be repeated.
        if !self.dry_run
            && !status.paused
            && status.mirrors().all(|it| names.contains(&it.topic))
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
        summarize(&gaps);
        let row = |it: &Gap<'_>| {
            vec![
                json!(it.topic),
                json!(it.partition),
                json!(it.offset),
                json!(it.missing),
                json!(it.unknown_ms),
                json!(it.aborted),
            ]
        };
        Ok(gaps.iter().map(row).collect())
    }
}

/// Compares what was known of the source `before` the promotion with where mirroring ended.
fn gaps_of<'a>(before: &'a TopicStatus, after: &'a TopicStatus) -> impl Iterator<Item = Gap<'a>> {
    let count = match after.state {
        TopicState::Promoted => after.handovers.len(),
        _ => after.partitions.len(),
    };
    (0..count).map(move |partition| {
        let known = before.partitions.get(partition).copied().flatten();
        let handover = after.handovers.get(partition);
        let offset = handover.map(|it| it.offset).or(known.map(|it| it.end));
        // The offsets of a source that has diverged say nothing about this log.
        let source_end = known
            .and_then(|it| it.source_end)
            .filter(|_| before.state != TopicState::Held);
        Gap {
            topic: &before.topic,
            partition,
            offset,
            missing: source_end
                .zip(offset)
                .map(|(end, offset)| end.saturating_sub(offset).max(0)),
            unknown_ms: source_end.and(known).map(|it| it.silent_ms),
            aborted: handover.map(|it| it.aborted),
        }
    })
}

fn summarize(gaps: &[Gap<'_>]) {
    if let Some(unknown_ms) = gaps.iter().filter_map(|it| it.unknown_ms).max() {
        let missing = gaps
            .iter()
            .filter_map(|it| it.missing)
            .fold(0, i64::saturating_add);
        notice!(
            "missing: {}, and whatever the source has accepted in the last {} s",
            counted(missing, "offset"),
            unknown_ms.div_ceil(1000).max(1)
        );
    }
    let unknown = gaps.iter().filter(|it| it.missing.is_none()).count();
    if unknown > 0 {
        notice!(
            "missing: an unknown number of offsets in {}",
            counted(unknown, "partition")
        );
    }
    notice!(
        "groups may consume records again, and a transaction may be committed in only some of its partitions"
    );
    notice!(
        "keep clients away from the source; when it is back, `tailwater links verify` counts what was not copied"
    );
}
