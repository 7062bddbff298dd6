//! The console's pages for topics. [`list`] shows all topics with their sizes and rates, and
//! [`detail`] shows one topic, with tabs for its partitions, load, consumers and configuration.
//!
//! Offsets and sizes come from Kafka requests ([`Logs`]). Rates come from the history that a
//! background task samples from the brokers' admin APIs, and are shown only to users who may
//! describe the cluster.

use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::Arc;

use maud::{Html, html};
use tailwater_client::{Cluster, OffsetQuery, RemoteStatus, Topic, TopicPartition, TopicShards};

use super::groups::GroupLags;
use super::overview::throughput_charts;
use super::shard_moves::moves_card;
use super::{configs, topic_load};
use crate::availability::Conditions;
use crate::context::Context;
use crate::error::Result;
use crate::history::Rate;
use crate::kafka::{self, ByPartition};
use crate::location::Location;
use crate::lock;
use crate::view::chart::Period;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, badge, form, format, or_problem, segmented, stats, tabs};

/// The offsets and sizes of partitions. Values that cannot be determined are left out, so that a
/// page still shows the metadata while a broker is down.
struct Logs {
    starts: ByPartition,
    ends: ByPartition,
    sizes: ByPartition,
    remote: BTreeMap<TopicPartition, RemoteStatus>,
}

/// The sizes of a topic with tiered storage, summed over its partitions: the bytes in remote
/// storage, and the bytes that still await their upload.
struct RemoteBytes {
    size: f64,
    upload_lag: f64,
}

impl Logs {
    async fn load(cx: &mut Context, cluster: &Cluster, topics: &[Arc<Topic>]) -> Self {
        let mut partitions = Vec::new();
        for topic in topics {
            partitions.extend(cx.availability.reachable(topic));
        }

        let client = &mut cx.client;
        let starts = kafka::offsets(client, &partitions, OffsetQuery::Earliest)
            .await
            .unwrap_or_default();

        // If the first lookup failed, do not wait for the same broker again.
        let ends = if starts.is_empty() {
            ByPartition::new()
        } else {
            kafka::offsets(client, &partitions, OffsetQuery::HighWatermark)
                .await
                .unwrap_or_default()
        };

        let disks = kafka::disks(client, cluster, &cx.availability).await;
        Self {
            starts,
            ends,
            remote: disks
                .values()
                .flat_map(|disk| disk.remote.clone())
                .collect(),
            sizes: kafka::partition_sizes(disks),
        }
    }

    /// Returns the number of offsets in a topic's logs, or `None` unless all logs are known.
    fn messages(&self, topic: &Topic) -> Option<i64> {
        if kafka::of_topic(&self.ends, &topic.name).count() < topic.partitions.len() {
            return None;
        }

        let bounds = kafka::of_topic(&self.starts, &topic.name)
            .zip(kafka::of_topic(&self.ends, &topic.name));
        bounds
            .map(|(start, end)| (end - start).max(0))
            .reduce(i64::saturating_add)
    }

    fn bytes(&self, topic: &Topic) -> Option<f64> {
        kafka::of_topic(&self.sizes, &topic.name)
            .reduce(i64::saturating_add)
            .map(|bytes| bytes as f64)
    }

    /// Returns a topic's remote size and upload lag in bytes, or `None` if it is not tiered.
    fn remote_bytes(&self, topic: &Topic) -> Option<RemoteBytes> {
        self.remote
            .range(
                TopicPartition::new(topic.name.clone(), 0)
                    ..=TopicPartition::new(topic.name.clone(), i32::MAX),
            )
            .map(|(_, status)| RemoteBytes {
                size: status.size_bytes as f64,
                upload_lag: status.upload_lag_bytes as f64,
            })
            .reduce(|sum, next| RemoteBytes {
                size: sum.size + next.size,
                upload_lag: sum.upload_lag + next.upload_lag,
            })
    }
}

fn replication_factor(topic: &Topic) -> usize {
    topic
        .partitions
        .first()
        .map_or(0, |partition| partition.replicas.len())
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    let mut cluster = cx.client.describe(None).await?;
    let shown = cx.location.get("show").unwrap_or("user").to_owned();
    cluster
        .topics
        .retain(|_, topic| shown == "all" || !topic.is_internal);
    let topics = Vec::from_iter(cluster.topics.values().cloned());
    let logs = Logs::load(cx, &cluster, &topics).await;
    let conditions = Conditions::load(&mut cx.client, &cx.availability, &topics).await;

    let has_rates = cx.admin_apis().is_ok();
    let rates = lock(&cx.console.history.latest_topic_rates);
    let rows = cluster.topics.values().map(|topic| {
        let condition = conditions.of_topic(topic);
        let mut row = vec![
            Cell::link(&topic.name, &Location::topic(&topic.name)),
            Cell::badge(condition.label(), condition.tone()),
            Cell::count(topic.partitions.len()),
            Cell::count(replication_factor(topic)),
            Cell::integer(logs.messages(topic)),
            Cell::number(logs.bytes(topic), format::bytes),
        ];
        if has_rates {
            for kind in [Rate::BytesIn, Rate::BytesOut] {
                let rate = rates.get(&(topic.name.to_string(), kind)).copied();
                row.push(Cell::number(rate, format::byte_rate));
            }
        }
        row
    });

    let mut columns = vec![
        "Topic",
        "State",
        "Partitions",
        "Replicas",
        "Messages",
        "Size",
    ];
    if has_rates {
        columns.extend(["In", "Out"]);
    }
    let table = Table {
        id: "topics",
        columns: &columns,
        order: "Topic",
        if_empty: "There are no topics that you may see. Create one to get started.",
    };

    let fields = html! {
        (form::required("Name", "topic", "orders"))
        div.fields {
            (form::optional("Partitions", "partitions", "broker default"))
            (form::optional("Replication factor", "replicas", "broker default"))
        }
        (form::textarea("Configuration, one key=value per line", "configs", "retention.ms=86400000", 3))
    };
    let body = html! {
        section.card { (table.render(&cx.location, rows.collect())) }
        (form::dialog(&cx.session, "create-topic", "Create a topic", &fields))
    };
    Ok(Page::new("Topics", body).with_actions(html! {
        (segmented(&cx.location, "show", &[("user", "User topics"), ("all", "With internal")], &shown))
        (form::open_button("create-topic", "Create topic", "primary", &[]))
    }))
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let name = cx.location.required("name")?.to_owned();
    let topic = kafka::topic(&mut cx.client, &name).await?;
    let cluster = cx.client.describe_brokers().await?;
    let logs = Logs::load(cx, &cluster, from_ref(&topic)).await;
    let conditions = Conditions::load(&mut cx.client, &cx.availability, from_ref(&topic)).await;
    let condition = conditions.of_topic(&topic);

    let tab = cx.location.get("tab").unwrap_or("partitions").to_owned();
    let mut shards = None;
    let content = match tab.as_str() {
        "consumers" => or_problem(
            GroupLags::load(&mut cx.client)
                .await
                .map(|lags| lags.of_topic(&topic.name, &cx.location)),
        ),
        "configs" => or_problem(configs::of_topic(cx, &name).await),
        "load" => topic_load::tab(cx, &topic).await,
        // The advice and the shards come from the topic's brokers, and would wait for a failed one.
        _ if !cx.availability.unresponsive.is_empty() => partitions(cx, &topic, &logs, None),
        _ => {
            let advice = topic_load::advice(cx, &topic).await;
            shards = Box::pin(cx.client.topic_shards(&topic))
                .await
                .unwrap_or_default();
            html! { (advice) (partitions(cx, &topic, &logs, shards.as_ref())) }
        }
    };

    let mut summary = vec![
        ("Partitions", format::count(topic.partitions.len())),
        (
            "Replication factor",
            format::count(replication_factor(&topic)),
        ),
        (
            "Messages",
            logs.messages(&topic)
                .map_or_else(|| format::UNKNOWN.to_owned(), format::integer),
        ),
    ];
    let size = format::or_unknown(logs.bytes(&topic), format::bytes);
    match logs.remote_bytes(&topic) {
        Some(remote) => summary.extend([
            ("Storage mode", storage_mode(cx, &name).await),
            ("Local size", size),
            ("Remote size", format::bytes(remote.size)),
            ("Upload lag", format::bytes(remote.upload_lag)),
        ]),
        None => summary.push(("Size", size)),
    }

    let points = |rate| cx.console.history.topic_rates.points(&(name.clone(), rate));
    let period = Period::of(&cx.location);
    let has_charts = tab == "partitions" && cx.admin_apis().is_ok();
    let next_total = (topic.partitions.len() + 1).to_string();
    let fields = html! {
        (form::hidden("topic", &name))
        (form::required("New total number of partitions", "total", &next_total))
    };
    let body = html! {
        p {
            (badge(condition.label(), condition.tone()))
            @if let Some(id) = kafka::topic_id(&topic) { span.muted { " Topic ID " span.mono { (id) } } }
        }
        (stats(&summary))
        (tabs(&Location::topic(&name), &[("partitions", "Partitions"), ("load", "Load"), ("consumers", "Consumers"), ("configs", "Configuration")], &tab))
        @if has_charts { div.grid { (throughput_charts(points, period, "No traffic was recorded in this period.")) } }
        section.card { (content) }
        @if let Some(shards) = shards.filter(|shards| !shards.moves.is_empty()) { (moves_card(&cx.location, &shards.moves)) }
        (form::dialog(&cx.session, "add-partitions", "Add partitions", &fields))
    };

    // The parameter `keys` makes the load tab read records to find the most frequent keys. Each
    // refresh would repeat that, so such a page does not refresh.
    let page = match cx.location.get("keys") {
        Some(_) => Page::new(&name, body).without_refresh(),
        None => Page::new(&name, body),
    };
    Ok(page.with_actions(html! {
        @if has_charts { (period.selector(&cx.location)) }
        (form::open_button("add-partitions", "Add partitions", "", &[]))
        (form::change_button("purge-topic", "Purge", "danger", &[("topic", &name)]))
        (form::change_button("delete-topic", "Delete", "danger", &[("topic", &name)]))
        @if cx.console.config.analytics.is_some() { a.button href=(Location::new("/lineage").with("topic", &name)) { "Lineage" } }
        @if cx.console.config.shows_messages { a.button.primary href=(Location::messages(&name)) { "Messages" } }
    }))
}

fn partitions(cx: &Context, topic: &Topic, logs: &Logs, shards: Option<&TopicShards>) -> Html {
    let is_tiered = logs.remote_bytes(topic).is_some();
    let rows = topic.partitions.iter().map(|partition| {
        let position = TopicPartition::new(topic.name.clone(), partition.index);
        let start = logs.starts.get(&position).copied();
        let end = logs.ends.get(&position).copied();
        let size = logs.sizes.get(&position).copied();

        let messages = Location::messages(&topic.name).with("partition", partition.index);
        let leader = match partition.leader {
            Some(id) => Cell::id(id.into(), None),
            None => Cell::badge("Offline", Tone::Bad),
        };
        let replicas = html! {
            @for id in &partition.replicas {
                @let is_in_sync = partition.isr.contains(id);
                @let is_silent = cx.availability.unresponsive.contains(id);
                a.badge.(if is_in_sync && !is_silent { "neutral" } else { "bad" }) href=(Location::broker(*id)) {
                    (id) @if is_silent { " not responding" } @else if !is_in_sync { " out of sync" }
                }
                " "
            }
        };

        let mut cells = vec![
            Cell::id(partition.index.into(), Some(&messages)),
            leader,
            Cell::custom(&format::list(&partition.replicas), replicas),
            Cell::integer(start),
            Cell::integer(end),
            Cell::integer(start.zip(end).map(|(start, end)| (end - start).max(0))),
            Cell::number(size.map(|bytes| bytes as f64), format::bytes),
        ];
        if is_tiered {
            let remote = logs.remote.get(&position);
            cells.push(Cell::number(
                remote.map(|status| status.size_bytes as f64),
                format::bytes,
            ));
            cells.push(Cell::number(
                remote.map(|status| status.upload_lag_bytes as f64),
                format::bytes,
            ));
        }
        if let Some(shards) = shards {
            let shard = shards.shards.get(&partition.index);
            cells.push(Cell::integer(shard.copied().map(i64::from)));
        }
        cells
    });

    let mut columns = vec![
        "Partition",
        "Leader",
        "Replicas",
        "Start offset",
        "End offset",
        "Messages",
    ];
    if is_tiered {
        columns.extend(["Local size", "Remote size", "Upload lag"])
    } else {
        columns.push("Size")
    }
    if shards.is_some() {
        columns.push("Leader's shard");
    }
    Table {
        id: "partitions",
        columns: &columns,
        order: "Partition",
        if_empty: "The topic has no partitions yet.",
    }
    .render(&cx.location, rows.collect())
}

/// Returns a topic's `storage.mode`, if the user may read it.
async fn storage_mode(cx: &mut Context, topic: &str) -> String {
    let entries = cx.client.configs(topic).await.unwrap_or_default();
    let entry = entries
        .into_iter()
        .find(|entry| entry.name == "storage.mode");
    entry
        .and_then(|entry| entry.value)
        .unwrap_or_else(|| format::UNKNOWN.to_owned())
}
