//! JSON views of connections, partitions and links for the admin HTTP API.
//!
//! The `admin` crate does not know the server's types. After startup, [`views`] therefore gives it
//! callbacks. Each callback queries the running server and converts the result.
//!
//! A *shard* is one of the broker's per-CPU threads. A *link* mirrors topics from another Kafka
//! cluster, until each topic is *promoted* to an ordinary, writable topic.

use std::cmp::Reverse;
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use tailwater_admin::{BrokerViews, Volume};
use tailwater_metadata::link::{LinkStatus, TopicState};
use tailwater_server::{
    ClusterGauges, ConnectionInfo, PartitionStats, RunningServer, ServerConfig, ShardQueries,
};

use crate::{broker_metrics, doctor};

/// Returns the block devices of the data directory and of the WAL, each once.
pub(crate) fn volumes(config: &ServerConfig) -> Vec<Volume> {
    let mut dirs = vec![("data", &config.data_dir)];
    dirs.extend(config.wal_dir.iter().map(|dir| ("wal", dir)));

    let mut volumes: Vec<Volume> = Vec::new();
    for (name, dir) in dirs {
        if let Some(device_dir) = doctor::device_dir(dir)
            && volumes.iter().all(|known| known.device_dir != device_dir)
        {
            volumes.push(Volume { name, device_dir });
        }
    }
    volumes
}

/// Returns the callbacks through which the admin API queries the shards.
pub(crate) fn views(running: &RunningServer) -> BrokerViews {
    let ShardQueries {
        connections,
        partitions,
        partition_counts,
    } = running.shard_queries();
    let logins = running.admin_logins();
    let links = running.links();
    let runtime = running.runtime();
    let collector = running.metrics_collector();
    let topics_max = collector.limits().topics_max;
    let collector = Mutex::new(collector);

    // Each callback owns a handle to the node's status. A standalone broker has no such status.
    let node = running.node_status();
    let node_for_gauges = node.clone();
    let in_sync_wait = running.in_sync_wait();

    BrokerViews {
        metrics: Box::new(move || {
            let mut collector = collector.lock().unwrap_or_else(PoisonError::into_inner);
            let mut families = broker_metrics::families(&collector.collect());
            if let Some(runtime) = runtime.current() {
                families.extend(broker_metrics::runtime(&runtime));
            }
            families
        }),
        cluster_gauges: Box::new(move || {
            json!(
                node_for_gauges
                    .as_ref()
                    .map(|node| cluster_gauges(&node.gauges))
            )
        }),
        is_fenced: Box::new(move || node.as_ref().is_some_and(|node| !node.is_ready())),
        in_sync_wait: Box::new(move || in_sync_wait.get()),
        check_login: Box::new(move |login| Box::pin(logins.clone().check(login))),
        links: Box::new(move || link_rows(&links.local_statuses(), topics_max)),
        // Each `take` requests a fresh list from the shards.
        connections: Box::new(move || connections.take().iter().map(connection).collect()),
        partitions: Box::new(move || {
            let to_json = |(shard, stats): &(u16, _)| partition(*shard, stats);
            partitions.take().iter().map(to_json).collect()
        }),
        partition_counts: Box::new(move || partition_counts.take().into_iter().collect()),
    }
}

fn cluster_gauges(gauges: &ClusterGauges) -> Value {
    let local = gauges.replicas();
    let cluster = gauges.controller();
    json!({
        "replicas": local.replicas,
        "leaders": local.leaders,
        "under_replicated_partitions": local.under_replicated,
        "under_min_isr_partitions": local.under_min_isr,
        "replica_lag_max_records": local.follower_lag_max,
        "offline_partitions": cluster.offline_partitions,
        "active_controller": u8::from(cluster.is_active_controller),
        "raft_term": cluster.raft_term,
        "metadata_changes_applied": cluster.metadata_version,
        "active_brokers": cluster.active_brokers,
        "fenced_brokers": cluster.fenced_brokers,
        "balancer_moves": cluster.balancer_moves,
        "balancer_blocked": u8::from(cluster.is_balancer_blocked),
        "clock_trusted": u8::from(cluster.is_clock_trusted),
        "clock_skew_seconds": cluster.clock_skew_ms.map(|skew_ms| skew_ms / 1000),
    })
}

/// Returns the rows for the link metrics: one for each link, and one for each of the `topics_max`
/// mirrored topics in the worst state. A link's own row has an empty `topic`.
fn link_rows(links: &[LinkStatus], topics_max: usize) -> Vec<Value> {
    let mut rows = Vec::new();
    for link in links {
        let is_stalled = link.problem.is_some() || link.groups_problem.is_some();
        let warnings = link.topics.iter().filter(|topic| topic.note.is_some());
        rows.push(json!({
            "link": link.link,
            "topic": "",
            "stalled": u8::from(is_stalled),
            "warnings": warnings.count(),
        }));
    }

    // Rank the topics that are not promoted yet: those with a problem first, then by their lag.
    let mut topics = Vec::new();
    for link in links {
        for topic in &link.topics {
            if topic.state != TopicState::Promoted {
                topics.push((&link.link, topic));
            }
        }
    }
    topics.sort_by_cached_key(|(_, topic)| Reverse((topic.problem.is_some(), topic.lag_records())));

    for (link, topic) in topics.into_iter().take(topics_max) {
        let is_stalled = topic.problem.is_some() || topic.state != TopicState::Following;
        rows.push(json!({
            "link": link,
            "topic": topic.topic,
            "lag_records": topic.lag_records(),
            "lag_seconds": topic.lag_ms().map(|ms| ms as f64 / 1e3),
            "stalled": u8::from(is_stalled),
        }));
    }
    rows
}

/// Converts the statistics of a partition. Only a replicated partition has the ISR fields, and only
/// a partition that uses object storage has the remote fields.
fn partition(shard: u16, stats: &PartitionStats) -> Value {
    let mut view = json!({
        "partition": stats.name,
        "shard": shard,
        "records": stats.end,
        "size_bytes": stats.size,
        "bytes_in": stats.appended,
        "bytes_out": stats.read,
    });

    if let Some(replication) = stats.replication {
        view["leader"] = json!(replication.leader);
        view["isr_size"] = json!(replication.isr_size);
        view["follower_lag_max"] = json!(replication.follower_lag_max);
    }

    if let Some(remote) = stats.remote {
        view["remote_bytes"] = json!(remote.bytes);
        view["remote_segments"] = json!(remote.segments);
        view["remote_end_offset"] = json!(remote.end_offset);
        view["remote_conflict"] = json!(remote.is_conflicted);
        view["local_start_offset"] = json!(remote.local_log_start);
        view["upload_lag_bytes"] = json!(remote.upload_lag_bytes);
        view["upload_lag_ms"] = json!(remote.upload_lag_ms);
    }
    view
}

fn connection(info: &ConnectionInfo) -> Value {
    let ConnectionInfo {
        shard,
        peer,
        client,
        user,
        open_for,
        idle_for,
        requests,
        received,
        sent,
        held,
    } = info;

    json!({
        "peer": peer.map(|peer| peer.to_string()),
        "client": &**client,
        "user": &**user,
        "shard": shard,
        "open_s": open_for.as_secs(),
        "idle_s": idle_for.map(|idle| idle.as_secs()),
        "requests": requests,
        "bytes_received": received,
        "bytes_sent": sent,
        "memory_bytes": held,
    })
}
