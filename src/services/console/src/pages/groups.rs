//! The console's pages for groups. [`list`] shows all groups with their lag, and [`detail`] shows
//! one group's members, offsets and lag charts.
//!
//! [`Lag`] is computed from the committed offset. A share group (KIP-932) has no committed offsets,
//! so [`share_positions`] computes an equivalent.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use maud::{Html, html};
use tailwater_client::{
    Cluster, Committed, Group, Lag, Listed, OffsetQuery, ShareOffsets, TopicPartition,
};

use crate::context::Context;
use crate::error::Result;
use crate::kafka::{self, Kafka};
use crate::location::Location;
use crate::view::chart::{Chart, LINES_MAX, Period};
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, form, format, stats};

/// The number of a group's partitions whose lag is recorded in the history. Those with the most lag
/// are chosen.
const RECORDED_PARTITIONS_MAX: usize = 64;
const LAG_NOTE: &str = "recorded while this page is open";

fn state_cell(state: &str) -> Cell {
    let tone = match state {
        "Stable" => Tone::Good,
        "Empty" | "Dead" | "" => Tone::Neutral,
        _ => Tone::Warning,
    };
    Cell::badge(state, tone)
}

/// The offsets from the log start to the high watermark, by partition.
type Bounds = BTreeMap<TopicPartition, Range<i64>>;

/// Returns the bounds of the `partitions` that are online. The result is empty if a leader does not
/// respond.
async fn load_bounds(
    client: &mut Kafka,
    cluster: &Cluster,
    partitions: BTreeSet<TopicPartition>,
) -> Bounds {
    let mut online = kafka::all_online(cluster);
    online.retain(|partition| partitions.contains(partition));
    let Ok(starts) = kafka::offsets(client, &online, OffsetQuery::Earliest).await else {
        return Bounds::new();
    };
    let ends = kafka::offsets(client, &online, OffsetQuery::HighWatermark).await;

    // Both maps have the same keys, unless the second is empty.
    let pairs = starts.into_values().zip(ends.unwrap_or_default());
    pairs
        .map(|(start, (partition, end))| (partition, start..end))
        .collect()
}

/// Returns a partition's lag, or `None` if its committed offset or its bounds are unknown. An offset
/// beyond the end of the log, as after a truncation, says nothing about the lag either.
fn lag(committed: &Committed, bounds: &Bounds, partition: &TopicPartition) -> Option<Lag> {
    let log = bounds.get(partition)?.clone();
    let offset = committed
        .get(partition)
        .filter(|offset| **offset <= log.end)?;
    Some(Lag::new(*offset, log))
}

/// Sums `count` over the lags of `partitions`. Returns `None` if there are none, or if any lag is
/// unknown.
fn total<'a>(
    count: fn(Lag) -> i64,
    committed: &Committed,
    bounds: &Bounds,
    partitions: impl Iterator<Item = &'a TopicPartition>,
) -> Option<i64> {
    let mut sum = None;
    for partition in partitions {
        let value = count(lag(committed, bounds, partition)?);
        sum = Some(value.saturating_add(sum.unwrap_or(0)));
    }
    sum
}

fn topics_of<'a>(partitions: impl Iterator<Item = &'a TopicPartition>) -> BTreeSet<Arc<str>> {
    partitions
        .map(|partition| Arc::clone(&partition.topic))
        .collect()
}

/// All groups that the user may describe, with their offsets.
pub(super) struct GroupLags {
    groups: Vec<Listed>,
    committed: BTreeMap<String, Committed>,
    bounds: Bounds,
    /// Whether some groups have no coordinator. No broker lists those.
    is_incomplete: bool,
}

/// Returns the equivalent of committed offsets for a share group, so that its lag can be computed
/// in the same way.
///
/// In each partition that the group has started, that is the start offset plus the number of
/// finished records after it. For example, with start offset 100, 7 finished records after it and
/// end offset 150, the position is 107 and the lag is 43.
fn share_positions(offsets: &ShareOffsets) -> Committed {
    let mut positions = Committed::new();
    for (partition, share) in offsets {
        if share.start_offset >= 0 {
            let finished = share.status.as_ref().map_or(0, |status| status.finished);
            positions.insert(partition.clone(), share.start_offset + finished);
        }
    }
    positions
}

impl GroupLags {
    pub(super) async fn load(client: &mut Kafka) -> Result<Self> {
        let mut groups = client.list_groups().await?;
        let cluster = client.describe(None).await?;
        let names: Vec<_> = groups.iter().map(|listed| listed.group.clone()).collect();
        let mut committed = kafka::committed(client, &cluster, &names).await;

        // Share groups have no committed offsets, so each needs its own request.
        for listed in groups.iter_mut().filter(|listed| listed.kind == "share") {
            let Ok(offsets) = client.share_offsets(&listed.group).await else {
                continue;
            };
            committed.insert(listed.group.clone(), share_positions(&offsets));

            // Extend the displayed state if undeliverable records cannot be written to the group's
            // dead-letter topic.
            if offsets
                .values()
                .flat_map(|share| &share.status)
                .any(|status| status.dead_letter_error.is_some())
            {
                listed.state.push_str(", dead letters failing");
            }
        }

        let partitions = committed
            .values()
            .flat_map(BTreeMap::keys)
            .cloned()
            .collect();
        let bounds = load_bounds(client, &cluster, partitions).await;
        let offsets_topic = cluster.topics.get("__consumer_offsets");
        Ok(Self {
            groups,
            committed,
            bounds,
            is_incomplete: offsets_topic
                .is_some_and(|topic| kafka::online(topic).len() < topic.partitions.len()),
        })
    }

    /// Renders the groups that have committed offsets in `topic`.
    pub(super) fn of_topic(&self, topic: &str, location: &Location) -> Html {
        let rows = self.groups.iter().filter_map(|listed| {
            let committed = self.committed.get(&listed.group)?;
            let partitions = || {
                committed
                    .keys()
                    .filter(|partition| &*partition.topic == topic)
            };

            // Skip the group if it has no offsets in this topic.
            partitions().next()?;
            Some(vec![
                Cell::link(&listed.group, &Location::group(&listed.group)),
                state_cell(&listed.state),
                Cell::count(partitions().count()),
                Cell::integer(total(Lag::offsets, committed, &self.bounds, partitions())),
                Cell::integer(total(Lag::skipped, committed, &self.bounds, partitions())),
            ])
        });

        let if_empty = "No group that you may see has committed offsets in this topic.";
        Table {
            id: "groups",
            columns: &["Group", "State", "Partitions", "Lag", "Skipped"],
            order: "-Lag",
            if_empty,
        }
        .render(location, rows.collect())
    }
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    const TOPICS_SHOWN_MAX: usize = 3;
    let lags = GroupLags::load(&mut cx.client).await?;

    let rows = lags.groups.iter().map(|listed| {
        let committed = lags.committed.get(&listed.group);
        let topics = topics_of(committed.into_iter().flat_map(BTreeMap::keys));
        let sum = |count: fn(Lag) -> i64| total(count, committed?, &lags.bounds, committed?.keys());
        let links = html! {
            @for (index, topic) in topics.iter().take(TOPICS_SHOWN_MAX).enumerate() {
                @if index > 0 { ", " }
                a href=(Location::topic(topic)) { (&**topic) }
            }
            @if topics.len() > TOPICS_SHOWN_MAX {
                span.muted { " and " (topics.len() - TOPICS_SHOWN_MAX) " more" }
            }
        };
        vec![
            Cell::link(&listed.group, &Location::group(&listed.group)),
            state_cell(&listed.state),
            Cell::text(&listed.kind),
            Cell::custom(&format::list(&topics), links),
            Cell::integer(committed.and_then(|committed| i64::try_from(committed.len()).ok())),
            Cell::integer(sum(Lag::offsets)),
            Cell::integer(sum(Lag::skipped)),
        ]
    });

    let columns = &[
        "Group",
        "State",
        "Protocol",
        "Topics",
        "Partitions",
        "Lag",
        "Skipped",
    ];
    let if_empty = "There are no consumer groups that you may see. A group appears when its first \
                    consumer joins.";
    let table = Table {
        id: "groups",
        columns,
        order: "Group",
        if_empty,
    };
    Ok(Page::new(
        "Consumer groups",
        html! {
            @if lags.is_incomplete { p.banner.bad { "Groups may be missing, because " code { "__consumer_offsets" } " is partly offline." } }
            section.card { (table.render(&cx.location, rows.collect())) }
        },
    ))
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    let group = cx.client.describe_group(&name).await?;
    // The broker omits the topics that the user may not describe.
    let committed = if group.is_share_group() {
        share_positions(&cx.client.share_offsets(&name).await?)
    } else {
        cx.client.committed(&name).await?
    };

    // Show the partitions that have a committed offset or are assigned to a member.
    let assigned = group.members.iter().flat_map(|member| &member.assigned);
    let partitions: BTreeSet<TopicPartition> = committed.keys().chain(assigned).cloned().collect();
    let cluster = cx.client.describe(None).await?;
    let bounds = load_bounds(&mut cx.client, &cluster, partitions.clone()).await;

    // An assigned partition without a committed offset has an unknown lag, unless it is empty.
    let is_exact = partitions.iter().all(|partition| {
        committed.contains_key(partition) || bounds.get(partition).is_some_and(Range::is_empty)
    });
    let sum = |count: fn(Lag) -> i64| match total(count, &committed, &bounds, committed.keys()) {
        Some(sum) if is_exact => format::integer(sum),
        Some(sum @ 1..) => format!("≥ {}", format::integer(sum)),
        _ => format::UNKNOWN.to_owned(),
    };

    let offsets = if group.is_share_group() {
        share_offsets(cx.client.share_offsets(&name).await?, &cx.location)
    } else {
        committed_offsets(&group, &partitions, &committed, &bounds, &cx.location)
    };
    let period = Period::of(&cx.location);
    let topics = topics_of(committed.keys());
    let body = html! {
        (stats(&[
            ("Type", format!("{:?}", group.group_type)),
            ("State", group.state.clone()),
            ("Members", format::count(group.members.len())),
            ("Assignor", if group.assignor.is_empty() { format::UNKNOWN.to_owned() } else { group.assignor.clone() }),
            ("Total lag", sum(Lag::offsets)),
            ("Skipped (deleted unread)", sum(Lag::skipped)),
        ]))
        @if !committed.is_empty() { (lag_charts(cx, &name, &committed, &bounds, period)) }
        (card("Offsets", "", &offsets))
        (card("Members", "", &members(&group, &cx.location)))
        (reset_dialog(cx, &name, &topics))
    };
    Ok(Page::new(&name, body).with_actions(html! {
        (period.selector(&cx.location))
        (form::open_button("reset-offsets", "Reset offsets", "", &[]))
        (form::change_button("delete-group", "Delete", "danger", &[("group", &name)]))
    }))
}

/// Renders the table of a consumer group's partitions, with their consumers, offsets and lag.
fn committed_offsets(
    group: &Group,
    partitions: &BTreeSet<TopicPartition>,
    committed: &Committed,
    bounds: &Bounds,
    location: &Location,
) -> Html {
    let mut client_ids = BTreeMap::new();
    for member in &group.members {
        for partition in &member.assigned {
            client_ids.insert(partition, member.client_id.as_str());
        }
    }

    let rows = partitions.iter().map(|partition| {
        let TopicPartition {
            topic,
            partition: index,
        } = partition;
        let offset = committed.get(partition).copied();
        let lag = lag(committed, bounds, partition);
        let unread = Location::messages(topic)
            .with("partition", index)
            .with("from", "offset")
            .with("at", lag.map_or(0, |lag| lag.committed.max(lag.start)));
        vec![
            Cell::link(topic, &Location::topic(topic)),
            Cell::id((*index).into(), None),
            Cell::text(client_ids.get(partition).copied().unwrap_or_default()),
            Cell::integer(offset),
            Cell::integer(bounds.get(partition).map(|log| log.end)),
            Cell::integer(lag.map(Lag::offsets)),
            Cell::integer(lag.map(Lag::skipped)),
            Cell::actions(html! { a href=(unread) { "Unread messages" } }),
        ]
    });

    Table {
        id: "offsets",
        columns: &[
            "Topic",
            "Partition",
            "Consumer",
            "Committed offset",
            "End offset",
            "Lag",
            "Skipped",
            "",
        ],
        order: "Topic",
        if_empty: "The group has no committed offsets.",
    }
    .render(location, rows.collect())
}

/// Adds the current lag of each partition to the console's in-memory history, and charts the
/// history of the partitions and topics in `committed`. The lag by partition therefore has points
/// only while someone views this page.
fn lag_charts(
    cx: &Context,
    group: &str,
    committed: &Committed,
    bounds: &Bounds,
    period: Period,
) -> Html {
    let history = &cx.console.history;

    // Record the partitions with the most lag.
    let mut lags: Vec<_> = committed
        .keys()
        .filter_map(|partition| Some((partition, lag(committed, bounds, partition)?.offsets())))
        .collect();
    lags.sort_by_key(|(_, lag)| std::cmp::Reverse(*lag));
    let key = |name: &TopicPartition| (group.to_owned(), name.topic.to_string(), name.partition);
    let recorded = lags.iter().take(RECORDED_PARTITIONS_MAX);
    history.partition_lag.record(
        period.end_ms,
        recorded.map(|(partition, lag)| (key(partition), *lag as f64)),
    );

    // Chart as many of them as there are colours. Sorting by name keeps each line's colour stable.
    let mut charted: Vec<_> = lags
        .iter()
        .take(LINES_MAX)
        .map(|(partition, _)| *partition)
        .collect();
    let topics = topics_of(charted.iter().copied());
    charted.sort();
    let lines = charted.into_iter().map(|partition| {
        let points = history.partition_lag.points(&key(partition));
        (partition.to_string(), points)
    });

    // The lag by topic comes from the brokers' metrics, so that chart needs an admin API.
    let has_metrics = !cx.console.admin_apis.all().is_empty();
    let chart = |lines| {
        Chart {
            lines,
            format: format::compact,
            is_wide: !has_metrics,
        }
        .render(period, "No lag was recorded in this period.")
    };
    let note = if lags.len() > LINES_MAX {
        format!("the {LINES_MAX} largest, {LAG_NOTE}")
    } else {
        LAG_NOTE.to_owned()
    };
    let by_topic = topics.iter().map(|topic| {
        (
            topic.to_string(),
            history
                .topic_lag
                .points(&(group.to_owned(), topic.to_string())),
        )
    });
    html! {
        div.grid {
            @if has_metrics { (card("Lag by topic", "", &chart(by_topic.collect()))) }
            (card("Lag by partition", &note, &chart(lines.collect())))
        }
    }
}

fn members(group: &Group, location: &Location) -> Html {
    let rows = group.members.iter().map(|member| {
        vec![
            Cell::text(&member.client_id),
            Cell::code(&member.id),
            Cell::code(member.host.trim_start_matches('/')),
            Cell::text(&format::list(topics_of(member.assigned.iter()))),
            Cell::count(member.assigned.len()),
        ]
    });
    let columns = &["Client ID", "Member ID", "Host", "Topics", "Partitions"];
    Table {
        id: "members",
        columns,
        order: "Client ID",
        if_empty: "No consumers are connected.",
    }
    .render(location, rows.collect())
}

fn reset_dialog(cx: &Context, group: &str, topics: &BTreeSet<Arc<str>>) -> Html {
    let options: Vec<_> = std::iter::once(("", "All topics"))
        .chain(topics.iter().map(|topic| (&**topic, &**topic)))
        .collect();
    let targets = [
        ("earliest", "Earliest"),
        ("latest", "Latest"),
        ("time", "Time"),
        ("offset", "Offset"),
    ];
    let fields = html! {
        (form::hidden("group", group))
        div.fields { (form::select("Topic", "topic", &options, None)) (form::optional("Partition", "partition", "all")) }
        div.fields {
            (form::select("Reset to", "to", &targets, None))
            (form::optional("Time or offset", "at", "2026-01-15T14:30, -5m or 42"))
        }
    };
    form::dialog(&cx.session, "reset-offsets", "Reset offsets", &fields)
}

/// Renders the table of a share group's partitions.
fn share_offsets(offsets: ShareOffsets, location: &Location) -> Html {
    let known = |number: i64| Cell::integer((number >= 0).then_some(number));
    let rows = offsets.into_iter().map(|(name, share)| {
        let TopicPartition {
            topic,
            partition: index,
        } = name;
        let status = share.status.as_ref();
        vec![
            Cell::link(&topic, &Location::topic(&topic)),
            Cell::id(index.into(), None),
            known(share.start_offset),
            known(share.lag),
            Cell::integer(status.map(|status| status.skipped)),
            Cell::integer(status.map(|status| status.in_flight)),
            Cell::integer(status.map(|status| status.redeliveries)),
            Cell::integer(status.map(|status| status.pending_dead_letters)),
            Cell::text(
                status
                    .and_then(|status| status.dead_letter_error.as_deref())
                    .unwrap_or_default(),
            ),
        ]
    });

    let columns = &[
        "Topic",
        "Partition",
        "Start offset",
        "Lag",
        "Skipped",
        "In flight",
        "Redeliveries",
        "Pending dead letters",
        "Error",
    ];
    Table {
        id: "offsets",
        columns,
        order: "Topic",
        if_empty: "The group has no offsets.",
    }
    .render(location, rows.collect())
}
