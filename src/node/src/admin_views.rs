//! JSON views of connections, partitions and links for the admin API.

use std::cmp::Reverse;
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use tailwater_admin::BrokerViews;
use tailwater_metadata::link::{LinkStatus, TopicState};
use tailwater_server::{
    ClusterGauges, ConnectionInfo, PartitionStats, RunningServer, ShardQueries,
};

use crate::broker_metrics;

/// Returns the callbacks through which the admin API queries the shards.
pub(crate) fn views(running: &RunningServer) -> BrokerViews {
    let ShardQueries {
        connections,
        partitions,
    } = running.shard_queries();
    let links = running.links();
    let node = running.node_status();
    let measured = node.clone();
    let collector = running.metrics_collector();
    let topics_max = collector.limits().topics_max;
    let collector = Mutex::new(collector);
    let joining = node.clone();
    BrokerViews {
        metrics: Box::new(move || {
            let mut collector = collector.lock().unwrap_or_else(PoisonError::into_inner);
            broker_metrics::families(&collector.collect())
        }),
        cluster_gauges: Box::new(move || {
            json!(measured.as_ref().map(|node| cluster_gauges(&node.gauges)))
        }),
        is_fenced: Box::new(move || node.as_ref().is_some_and(|node| !node.is_ready())),
        replicas_catching_up: Box::new(move || {
            joining
                .as_ref()
                .map_or(0, |node| node.replicas_catching_up())
        }),
        links: Box::new(move || link_rows(&links.local_statuses(), topics_max)),
        connections: Box::new(move || connections.take().iter().map(connection).collect()),
        partitions: Box::new(move || {
            let to_json = |(shard, of): &(u16, _)| partition(*shard, of);
            partitions.take().iter().map(to_json).collect()
        }),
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
    })
}

/// Returns a row for each link, and for the `topics_max` topics with the worst state.
fn link_rows(links: &[LinkStatus], topics_max: usize) -> Vec<Value> {
    let topics = links
        .iter()
        .flat_map(|link| link.topics.iter().map(move |topic| (&link.link, topic)));
    let mut topics = Vec::from_iter(topics.filter(|(_, of)| of.state != TopicState::Promoted));
    topics.sort_by_cached_key(|(_, of)| Reverse((of.problem.is_some(), of.lag_records())));
    let topics = topics.into_iter().take(topics_max).map(|(link, of)| {
        json!({
            "link": link,
            "topic": of.topic,
            "lag_records": of.lag_records(),
            "lag_seconds": of.lag_ms().map(|ms| ms as f64 / 1e3),
            "stalled": u8::from(of.problem.is_some() || of.state != TopicState::Following),
        })
    });
    let links = links.iter().map(|of| {
        let is_stalled = of.problem.is_some() || of.groups_problem.is_some();
        let warnings = of.topics.iter().filter(|it| it.note.is_some()).count();
        json!({"link": of.link, "topic": "", "stalled": u8::from(is_stalled), "warnings": warnings})
    });
    links.chain(topics).collect()
}

fn partition(shard: u16, of: &PartitionStats) -> Value {
    let mut view = json!({
        "partition": of.name,
        "shard": shard,
        "records": of.end,
        "size_bytes": of.size,
        "bytes_in": of.appended,
        "bytes_out": of.read,
    });
    if let Some(replication) = of.replication {
        view["leader"] = json!(replication.leader);
        view["isr_size"] = json!(replication.isr_size);
        view["follower_lag_max"] = json!(replication.follower_lag_max);
    }
    if let Some(remote) = of.remote {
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

fn connection(of: &ConnectionInfo) -> Value {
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
    } = of;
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
