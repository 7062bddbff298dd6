//! The console's pages for brokers. [`list`] shows all brokers with their disks, runtimes, shards,
//! reassignments and the KRaft quorum, and [`detail`] shows one broker's configuration.
//!
//! A *shard* is one of a Tailwater broker's per-core threads. Shard data comes from each broker's
//! admin API (its HTTP port), and everything else from Kafka requests. A panel that fails shows its
//! error in place of its content.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use maud::{Html, html};
use tailwater_client::{Broker, BrokerRuntime, Cluster, TopicPartition};
use tailwater_metadata::config::BrokerProblem;

use super::configs;
use super::shard_moves::moves_card;
use crate::admin_api::Shards;
use crate::availability::Availability;
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Disk, Kafka};
use crate::location::Location;
use crate::view::layout::Page;
use crate::view::table::{Cell, Table};
use crate::view::{Tone, card, empty, format, or_problem, problem, stats};

/// The cluster's metadata, with the state of each broker.
pub(super) struct Brokers {
    pub(super) cluster: Cluster,
    pub(super) fenced: BTreeMap<i32, Broker>,
    pub(super) disks: BTreeMap<i32, Disk>,
    /// The brokers in maintenance mode, which lead only the partitions that no other broker can.
    pub(super) in_maintenance: BTreeSet<i32>,
    /// What each broker reports about itself, if the user may ask.
    pub(super) problems: BTreeMap<i32, Vec<BrokerProblem>>,
    availability: Availability,
}

impl Brokers {
    pub(super) async fn load(client: &mut Kafka, availability: &Availability) -> Result<Self> {
        let mut cluster = client.describe(None).await?;
        let fenced = client.fenced_brokers().await?;
        // The metadata lists a fenced broker for a few more seconds.
        cluster.brokers.retain(|id, _| !fenced.contains_key(id));

        let disks = kafka::disks(client, &cluster, availability).await;
        let mut in_maintenance = BTreeSet::new();
        let mut problems = BTreeMap::new();
        // Ask only the brokers that have just responded, so that a hung broker delays the page only
        // once.
        for id in disks.keys() {
            if kafka::is_in_maintenance(client, *id).await {
                in_maintenance.insert(*id);
            }
            if let Some(reported) = kafka::problems(client, *id).await {
                problems.insert(*id, reported);
            }
        }

        Ok(Self {
            cluster,
            fenced,
            disks,
            in_maintenance,
            problems,
            availability: availability.clone(),
        })
    }

    /// Returns whether a broker failed its probe, or failed to describe its disks although others
    /// did. If no broker described its disks, the user probably lacks the permission.
    pub(super) fn is_unresponsive(&self, id: i32) -> bool {
        self.availability.unresponsive.contains(&id)
            || (!self.disks.is_empty() && !self.disks.contains_key(&id))
    }

    pub(super) fn table(&self, location: &Location) -> Html {
        let mut rows = Vec::new();
        for (&id, broker) in &self.cluster.brokers {
            let state = if self.is_unresponsive(id) {
                Cell::badge("Not responding", Tone::Bad)
            } else if self.availability.lacks_controller {
                Cell::badge("No controller", Tone::Bad)
            } else if self.in_maintenance.contains(&id) {
                Cell::badge("Maintenance", Tone::Warning)
            } else {
                Cell::badge("Running", Tone::Good)
            };
            rows.push(self.row(id, broker, state));
        }
        for (&id, broker) in &self.fenced {
            rows.push(self.row(id, broker, Cell::badge("Fenced", Tone::Bad)));
        }

        let columns = &[
            "Broker",
            "State",
            "Address",
            "Rack",
            "Leaders",
            "Replicas",
            "Log size",
            "Disk free",
            "Disk used",
        ];
        Table {
            id: "brokers",
            columns,
            order: "Broker",
            if_empty: "No brokers are registered.",
        }
        .render(location, rows)
    }

    fn row(&self, id: i32, broker: &Broker, state: Cell) -> Vec<Cell> {
        let partitions = || {
            self.cluster
                .topics
                .values()
                .flat_map(|topic| &topic.partitions)
        };
        let leaders = partitions()
            .filter(|partition| partition.leader == Some(id))
            .count();
        let replicas = partitions()
            .filter(|partition| partition.replicas.contains(&id))
            .count();
        let disk = self.disks.get(&id);
        let free_bytes = disk
            .filter(|disk| disk.total_bytes > 0.0)
            .map(|disk| disk.free_bytes);

        vec![
            Cell::id(id.into(), Some(&Location::broker(id))),
            state,
            Cell::code(&broker.addr.to_string()),
            Cell::text(broker.rack.as_deref().unwrap_or_default()),
            Cell::count(leaders),
            Cell::count(replicas),
            Cell::number(disk.map(Disk::log_bytes), format::bytes),
            Cell::number(free_bytes, format::bytes),
            Cell::meter(disk.and_then(Disk::used_ratio)),
        ]
    }
}

pub(super) async fn list(cx: &mut Context) -> Result<Page> {
    let brokers = Brokers::load(&mut cx.client, &cx.availability).await?;
    let runtimes = Box::pin(runtimes_card(cx, &brokers)).await;
    let shards = or_problem(shards(cx).await);
    let reassignments = or_problem(reassignments(cx).await);

    // Apache Kafka has no moves between shards to show. Listing them takes every broker.
    let moves = if cx.availability.unresponsive.is_empty() {
        Box::pin(cx.client.shard_moves()).await
    } else {
        Ok(None)
    };
    let moves = match moves {
        Ok(moves) => moves.map(|moves| moves_card(&cx.location, &moves)),
        Err(error) => Some(card("Moves between shards", "", &problem(&error.into()))),
    };

    // A standalone broker has no quorum to show.
    let quorum = match brokers.cluster.brokers.len() + brokers.fenced.len() {
        1 => None,
        _ => Some(or_problem(quorum(cx).await)),
    };

    let body = html! {
        section.card { (brokers.table(&cx.location)) }
        @if let Some(runtimes) = runtimes { (runtimes) }
        (card("Shards", "one thread each, with its own connections and partitions", &shards))
        @if let Some(moves) = moves { (moves) }
        (card("Reassignments", "", &reassignments))
        @if let Some(quorum) = quorum { (card("Metadata quorum", "", &quorum)) }
    };
    Ok(Page::new("Brokers", body))
}

/// Renders each broker's engine, shards, CPUs and poll mode. Returns `None` if no broker has any to
/// report, as in Apache Kafka.
async fn runtimes_card(cx: &mut Context, brokers: &Brokers) -> Option<Html> {
    let mut rows = Vec::new();
    let mut errors = Vec::new();
    // Ask only the brokers that have just responded, so that a hung broker delays the page only
    // once.
    for &id in brokers.disks.keys() {
        match cx.client.broker_runtime(id).await {
            Ok(Some(runtime)) => rows.push(vec![
                Cell::id(id.into(), Some(&Location::broker(id))),
                Cell::text(&runtime.engine),
                Cell::count(runtime.shards),
                Cell::text(&runtime.cpu_list()),
                Cell::text(&poll_mode(&runtime)),
            ]),
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    if rows.is_empty() && errors.is_empty() {
        return None;
    }

    let table = Table {
        id: "runtimes",
        columns: &["Broker", "Engine", "Shards", "CPUs", "Poll mode"],
        order: "Broker",
        if_empty: "No broker has reported its runtime.",
    };
    let body = html! {
        (table.render(&cx.location, rows))
        @for error in &errors { p.banner.warning { (error) } }
    };
    Some(card("Runtime", "", &body))
}

/// Formats the poll mode, with the spin time if the mode has one.
fn poll_mode(runtime: &BrokerRuntime) -> String {
    match runtime.spin_us {
        Some(spin_us) => format!("{}, {spin_us} µs", runtime.poll),
        None => runtime.poll.clone(),
    }
}

/// Renders the shards of all brokers, with a warning for each admin API that fails.
async fn shards(cx: &Context) -> Result<Html> {
    let apis = cx.admin_apis()?;
    let requests: Vec<_> = apis
        .iter()
        .map(|api| api.json::<Shards>("/v1/shards"))
        .collect();
    let responses = join_all(requests).await;

    let mut rows = Vec::new();
    for (api, response) in apis.iter().zip(&responses) {
        let Ok(response) = response else {
            continue;
        };
        rows.extend(response.shards.iter().map(|shard| {
            let latency = Location::new("/latency").with("broker", api.address());
            vec![
                Cell::link(&api.address(), &latency),
                Cell::id(shard.shard, None),
                Cell::integer(shard.partitions),
                Cell::meter(shard.busy_ratio),
                Cell::integer(shard.stalls),
            ]
        }));
    }

    let columns = &[
        "Admin address",
        "Shard",
        "Partitions",
        "Busy",
        "Stalls since startup",
    ];
    Ok(html! {
        (Table { id: "shards", columns, order: "Admin address", if_empty: "No admin API responds." }.render(&cx.location, rows))
        @for error in responses.iter().filter_map(|response| response.as_ref().err()) { p.banner.warning { (error) } }
    })
}

async fn reassignments(cx: &mut Context) -> Result<Html> {
    let all = cx.client.reassignments().await?;
    let rows = all
        .iter()
        .map(|(TopicPartition { topic, partition }, moving)| {
            vec![
                Cell::link(topic, &Location::topic(topic)),
                Cell::id((*partition).into(), None),
                Cell::text(&format::list(&moving.replicas)),
                Cell::text(&format::list(&moving.adding)),
                Cell::text(&format::list(&moving.removing)),
            ]
        });

    let columns = &["Topic", "Partition", "Replicas", "Adding", "Removing"];
    Ok(Table {
        id: "moves",
        columns,
        order: "Topic",
        if_empty: "No partitions are being moved.",
    }
    .render(&cx.location, rows.collect()))
}

async fn quorum(cx: &mut Context) -> Result<Html> {
    let quorum = cx.client.quorum().await?;
    let rows = quorum.members.iter().map(|member| {
        let role = if member.id == quorum.leader {
            Cell::badge("Active controller", Tone::Good)
        } else if member.is_voter {
            Cell::badge("Voter", Tone::Neutral)
        } else {
            Cell::badge("Observer", Tone::Neutral)
        };
        vec![
            Cell::id(member.id.into(), None),
            role,
            Cell::integer(member.lag),
        ]
    });

    let columns = &["Node", "Role", "Lag (entries)"];
    Ok(Table {
        id: "quorum",
        columns,
        order: "Node",
        if_empty: "The quorum has no members.",
    }
    .render(&cx.location, rows.collect()))
}

pub(super) async fn detail(cx: &mut Context) -> Result<Page> {
    let id: i32 = cx.location.required_number("id")?;
    let broker = cx.client.describe_brokers().await?.brokers.remove(&id);
    let broker =
        broker.ok_or_else(|| ConsoleError::NotFound(format!("Broker {id} is not running.")))?;
    if cx.availability.unresponsive.contains(&id) {
        let body = html! { section.card { (empty("This broker does not respond.")) } };
        return Ok(Page::new(&format!("Broker {id}"), body));
    }

    let disk = kafka::disk(&mut cx.client, id).await.ok();
    let configs = or_problem(configs::of_broker(cx, id).await);
    let is_in_maintenance = kafka::is_in_maintenance(&mut cx.client, id).await;
    let runtime = cx.client.broker_runtime(id).await.ok().flatten();

    let mut summary = vec![
        ("Address", broker.addr.to_string()),
        (
            "Rack",
            broker.rack.unwrap_or_else(|| format::UNKNOWN.to_owned()),
        ),
        (
            "Log size",
            format::or_unknown(disk.as_ref().map(Disk::log_bytes), format::bytes),
        ),
        (
            "Disk used",
            format::or_unknown(disk.as_ref().and_then(Disk::used_ratio), format::percent),
        ),
    ];
    if let Some(runtime) = runtime {
        summary.extend([
            ("Engine", runtime.engine.clone()),
            ("Shards", runtime.shards.to_string()),
            ("CPUs", runtime.cpu_list()),
            ("Poll mode", poll_mode(&runtime)),
        ]);
    }

    Ok(Page::new(
        &format!("Broker {id}"),
        html! {
            @if is_in_maintenance {
                p.banner.warning {
                    "This broker is in maintenance. It leads only the partitions that no other broker can."
                }
            }
            (stats(&summary))
            (card("Configuration", "", &configs))
        },
    ))
}
