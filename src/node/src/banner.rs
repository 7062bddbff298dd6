//! Formats the banner that `tailwater serve` prints once the broker has started.
//!
//! [`startup_banner`] writes one line for each subject. *Shards* are the broker's per-CPU threads,
//! the *engine* is their I/O backend, and the *poll* mode says whether an idle shard sleeps
//! (`park`) or busy-polls.
//!
//! ```text
//!   tailwater VERSION on ADDRESS (advertised as ADDRESS)
//!     shards    2 on CPUs 0,1
//!     WALs      2 log shards (no IOPS limit is known)
//!     engine    ENGINE, poll park
//!     ...
//! ```

use std::net::IpAddr;

use tailwater_server::{ClusterInfo, ListenerInfo, PollMode, RunningServer, ShardInfo};
use tailwater_shards::SkippedEngine;
use tailwater_terminal::{ServiceLink, build_line, counted, service_lines, version};

/// Formats the banner: listeners, shards and their CPUs, I/O engine, poll mode, memory, data
/// directory, admin API and service addresses, configuration keys that have no effect, and the
/// recovery summary.
pub(crate) fn startup_banner(
    running: &RunningServer,
    admin: Option<String>,
    service_urls: &[ServiceLink],
    ignored_kafka_keys: &[String],
) -> String {
    let info = running.info();

    // The first listener completes the heading, and each further listener gets its own line.
    let mut listeners = info.listeners.iter();
    let first_listener = listeners.next().map(listener).unwrap_or_default();
    let mut banner = format!("tailwater {} on {first_listener}", version());
    for other in listeners {
        banner += &format!("  listener  on {}", listener(other));
    }
    if let Some(cluster_info) = &info.cluster {
        banner += &cluster(cluster_info);
    }

    banner += &runtime_lines(running);
    banner += &storage_lines(running);

    if let Some(url) = admin {
        banner += &format!("  admin     {url}\n");
    }
    banner += &service_lines(service_urls);
    if !ignored_kafka_keys.is_empty() {
        banner += &format!("  no effect {}\n", ignored_kafka_keys.join(", "));
    }
    banner += &format!("{}  recovered {}\n", build_line(), info.recovery);
    banner
}

/// Formats the lines about the shards, the I/O engine and the memory budget.
fn runtime_lines(running: &RunningServer) -> String {
    let info = running.info();

    let cpus: Vec<String> = info.cpus.iter().map(usize::to_string).collect();
    let placement = if info.is_pinned {
        format!("on CPUs {}", cpus.join(","))
    } else {
        "without CPU pinning".to_owned()
    };
    let mut lines = format!("  shards    {} {placement}\n", cpus.len());

    let log_shards = counted(usize::from(info.log_shard_count), "log shard");
    lines += &format!("  WALs      {log_shards} ({})\n", info.log_shards);

    let engine = running.engine().name();
    let poll = match info.poll {
        PollMode::Adaptive { spin } => format!("adaptive, {} us", spin.as_micros()),
        PollMode::Park | PollMode::Spin => info.poll.name().to_owned(),
    };
    let napi = info
        .napi_busy_poll_us
        .map_or_else(String::new, |us| format!(", NAPI busy polling {us} us"));
    let skipped_engines = skipped_engine_lines(running.skipped_engines());
    lines += &format!("  engine    {engine}, poll {poll}{napi}\n");

    // `skipped_engines` continues an indented line, and ends with the next line's indentation.
    lines += &format!("  {skipped_engines}memory    {}\n", info.memory);
    lines
}

/// Formats the lines about the data directory, the object storage bucket and the staging buffers.
/// Those are memory-mapped files that hold acks=1 records until the records reach the WAL.
fn storage_lines(running: &RunningServer) -> String {
    let info = running.info();
    let data_dir = info.data_dir.display();
    let in_memory = info.in_memory_bytes.map_or_else(String::new, |bytes| {
        format!(", in memory, at most {} MiB, deleted on exit", bytes >> 20)
    });
    let encrypted = if info.is_encrypted { ", encrypted" } else { "" };
    let cluster_id = info.cluster_id.as_deref().unwrap_or("not joined yet");

    let mut lines =
        format!("  data      {data_dir}{in_memory}{encrypted} (cluster {cluster_id})\n");
    lines += &format!("  staging   {}\n", info.staging);
    if let Some(url) = &info.remote_url {
        lines += &format!("  bucket    {url}{encrypted}\n");
    }
    lines
}

/// Formats a cluster node's ID, rack, cluster listener and voters.
fn cluster(info: &ClusterInfo) -> String {
    let rack = info
        .rack
        .as_ref()
        .map_or_else(String::new, |rack| format!(" in rack {rack}"));
    let ListenerInfo {
        addr,
        protocol,
        advertised,
        ..
    } = &info.listener;
    let voters = info.voters.iter();
    let voters: Vec<String> = voters
        .map(|voter| format!("{}@{}", voter.node_id, voter.address))
        .collect();

    format!(
        "  node      {}{rack}; accepts clients once it has joined the cluster\n  \
         cluster   on {addr} (advertised as {}; {})\n  \
         voters    {}\n",
        info.node_id,
        advertised.as_deref().unwrap_or_default(),
        protocol.name(),
        voters.join(","),
    )
}

/// Explains why each preferred I/O engine is not used, and how to enable it. Engines that failed
/// for the same reason, such as a seccomp filter, share their lines.
fn skipped_engine_lines(skipped: &[SkippedEngine]) -> String {
    let has_same_reason = |first: &SkippedEngine, second: &SkippedEngine| {
        first.reason.to_string() == second.reason.to_string()
    };

    let mut lines = String::new();
    for group in skipped.chunk_by(has_same_reason) {
        let names: Vec<&str> = group.iter().map(|skipped| skipped.engine.name()).collect();
        let names = names.join(" and ");
        let reason = &group[0].reason;
        let remedy = reason.remedy();
        lines += &format!("not used  {names}: {reason}\n            to enable: {remedy}\n  ");
    }
    lines
}

/// Formats a listener's address, advertised address and protocol. With `shard-direct`, each shard
/// has its own port and is advertised as a separate broker, so each shard gets a line too.
fn listener(info: &ListenerInfo) -> String {
    let advertised = match &info.advertised {
        Some(advertised) => format!("advertised as {advertised}"),
        None => "bootstrap only; each shard is advertised separately".to_owned(),
    };
    let protocol = match info.protocol.name() {
        "PLAINTEXT" => String::new(),
        name => format!("; {name}"),
    };

    let shard = |(shard, info): (usize, &ShardInfo)| {
        let ShardInfo {
            id,
            addr,
            advertised,
        } = info;
        format!("  shard {shard:<3} broker {id} on {addr} (advertised as {advertised})\n")
    };
    let direct: String = info.shards.iter().enumerate().map(shard).collect();

    format!(
        "{} ({advertised}{protocol})\n{}{direct}",
        info.addr,
        loopback_warning(info)
    )
}

/// Returns a warning line if a listener binds a wildcard address, as in a container, but advertises
/// a loopback address.
fn loopback_warning(info: &ListenerInfo) -> String {
    // With `shard-direct` the listener advertises nothing itself, so check the first shard's
    // address.
    let (address, key) = match (&info.advertised, info.shards.first()) {
        (Some(address), _) => (address, "advertise"),
        (None, Some(shard)) => (&shard.advertised, "advertise-shards"),
        (None, None) => return String::new(),
    };
    if !info.addr.ip().is_unspecified() || !is_loopback_address(address) {
        return String::new();
    }

    let variable = key.replace('-', "_").to_uppercase();
    format!(
        "  clients   on this machine only; for remote clients, set --{key} or \
         TAILWATER_{variable} to an address they can reach\n"
    )
}

/// Returns whether `host:port` is a loopback address.
fn is_loopback_address(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    let loopback = host.parse().map(|ip: IpAddr| ip.is_loopback());
    loopback.unwrap_or_else(|_| host.eq_ignore_ascii_case("localhost"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engines_that_fail_for_the_same_reason_are_named_together() {
        use tailwater_shards::{BootError, Engine};

        let skip = |engine, reason| SkippedEngine { engine, reason };
        let forbidden = skipped_engine_lines(&[
            skip(Engine::Glommio, BootError::IoUringForbidden),
            skip(Engine::Uring, BootError::IoUringForbidden),
        ]);
        assert!(forbidden.starts_with("not used  glommio and uring: a seccomp filter"));
        assert_eq!(forbidden.matches("to enable").count(), 1);

        let different = skipped_engine_lines(&[
            skip(Engine::Glommio, BootError::GlommioLacksNapi),
            skip(Engine::Uring, BootError::LockedMemoryUsedUp),
        ]);
        assert!(different.contains("not used  uring: this user's processes"));
        assert_eq!(different.matches("to enable").count(), 2);
    }

    #[test]
    fn detects_loopback_addresses() {
        for address in ["localhost:9092", "127.0.0.1:1", "[::1]:9092", "::1:9092"] {
            assert!(is_loopback_address(address), "{address}");
        }
        for address in ["broker:9092", "10.0.0.7:9092", "[fd00::1]:9092"] {
            assert!(!is_loopback_address(address), "{address}");
        }
    }
}
