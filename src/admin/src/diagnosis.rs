//! `/v1/diagnosis`: the likely causes of the latency at a percentile, each with a remedy.
//!
//! It takes the parameters of `/v1/latency`, and uses the first API and the last percentile. A cause needs evidence from
//! the same period. The stages alone would mislead: a request that waits for the disk while its shard is paused or
//! preempted looks like a slow write.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tailwater_shards::{
    IoResource, PercentileBucket, ResourceUsage, ShardId, SlowRequest, Stage, shards_for_iops,
};
use tailwater_wire::ApiKey;

use crate::broker_state::{BrokerState, ServingState};
use crate::history::kind_of;
use crate::latency::LatencyQuery;
use crate::pressure::{PAUSE_MIN, Shortage, Shortages};
use crate::rates::{self, RateSubject};

/// The shortest shortage that counts as a cause. Preparing the WAL at startup saturates a disk for less.
const SHORTAGE_MIN: Duration = Duration::from_millis(1_500);

const DISK_STAGES: &[Stage] = &[
    Stage::Append,
    Stage::WalQueue,
    Stage::WalWrite,
    Stage::WalFsync,
];

/// The stages in which a request can wait for the disk indirectly, mostly behind earlier ones on its connection.
const INDIRECT_DISK_STAGES: &[Stage] = &[Stage::RequestQueue, Stage::Wakeup, Stage::Handle];

/// One cause of latency.
struct Finding {
    /// A fixed name, for scripts.
    cause: &'static str,
    summary: String,
    remedy: String,
}

impl Finding {
    fn new(cause: &'static str, summary: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self {
            cause,
            summary: summary.into(),
            remedy: remedy.into(),
        }
    }
}

/// What is known about the period.
struct Evidence {
    api: ApiKey,
    at: PercentileBucket,
    /// The shortages that lasted long enough to affect the percentile.
    shortages: Shortages,
    slow: Vec<SlowRequest>,
}

/// Builds the JSON response. Blocks for two seconds if a shard is overloaded. The error is a one-line message.
pub(crate) fn response(
    state: &BrokerState,
    serving: &ServingState,
    query: &LatencyQuery,
) -> Result<Value, String> {
    let evidence = Evidence::collect(serving, query, &query.shards(serving)?);
    let findings = evidence
        .map(|evidence| evidence.diagnose(state, serving))
        .unwrap_or_default();
    let to_json =
        |of: &Finding| json!({"cause": of.cause, "summary": of.summary, "remedy": of.remedy});
    Ok(json!({"findings": Vec::from_iter(findings.iter().map(to_json))}))
}

impl Evidence {
    /// Returns `None` if there were no requests.
    fn collect(serving: &ServingState, query: &LatencyQuery, shards: &[ShardId]) -> Option<Self> {
        let api = *query.apis.first()?;
        let percentile = *query.percentiles.last()?;
        let (requests, _) = query.snapshot(serving, api, shards)?;
        let (mut shortages, period) = serving.history.shortages(serving, query.last);
        let duration_min = period
            .mul_f64((100.0 - percentile) / 400.0)
            .max(SHORTAGE_MIN);
        shortages.retain(|shortage, duration| match shortage {
            Shortage::Paused | Shortage::Quota => !duration.is_zero(),
            Shortage::Disk(..) => *duration >= duration_min,
            Shortage::Overloaded(shard) | Shortage::Preempted(shard) => {
                *duration >= duration_min && shards.contains(shard)
            }
        });
        let began_ms = SystemTime::UNIX_EPOCH
            .elapsed()
            .ok()?
            .saturating_sub(period)
            .as_millis();
        let slow = shards
            .iter()
            .flat_map(|shard| serving.metrics.slowest.of_shard(*shard).0);
        Some(Self {
            api,
            at: requests.at_percentile(percentile)?,
            shortages,
            slow: slow
                .filter(|slow| u128::from(slow.ended_ms.unsigned_abs()) >= began_ms)
                .collect(),
        })
    }

    fn diagnose(&self, state: &BrokerState, serving: &ServingState) -> Vec<Finding> {
        let mut findings = Vec::from_iter(self.requested_wait().or_else(|| self.follower()));
        findings.extend(self.journal());
        findings.extend(self.disk_limits(serving));
        if let Some((shard, duration)) = self.worst_shard(serving, Shortage::Overloaded) {
            findings.push(Finding::new(
                "shard_overloaded",
                format!("shard {} was fully busy for {duration:.1?}", shard.0),
                "batch more in the clients (linger.ms), or add CPUs and shards",
            ));
            findings.extend(sources_of_load(state, serving, shard));
        }
        if let Some((shard, duration)) = self.worst_shard(serving, Shortage::Preempted) {
            findings.push(Finding::new(
                "shard_preempted",
                format!("shard {} competed with other threads for its CPU for {duration:.1?}", shard.0),
                "give each shard a CPU that nothing else uses (--cpus), and remove any container CPU limit",
            ));
        }
        // A pause explains only the requests that are slow enough to have met it.
        let pause = self.pause();
        let may_be_paused = pause.is_some() && Duration::from_nanos(self.at.below_ns) > PAUSE_MIN;
        let needs_stages =
            findings.is_empty() && !may_be_paused && self.share(&[Stage::Throttle]) < 0.5;
        findings.splice(..0, self.quota());
        findings.extend(pause);
        findings.extend(needs_stages.then(|| self.longest_stages()));
        findings
    }

    /// Returns the fraction of the latency that is spent in `stages`.
    fn share(&self, stages: &[Stage]) -> f64 {
        let part: u64 = stages
            .iter()
            .map(|stage| self.at.stages_ns[*stage as usize])
            .sum();
        part as f64 / self.at.stages_ns.iter().sum::<u64>().max(1) as f64
    }

    fn worst_shard(
        &self,
        serving: &ServingState,
        shortage: fn(ShardId) -> Shortage,
    ) -> Option<(ShardId, Duration)> {
        let durations = serving
            .shards()
            .filter_map(|shard| Some((shard, *self.shortages.get(&shortage(shard))?)));
        durations.max_by_key(|(_, duration)| *duration)
    }

    fn pause(&self) -> Option<Finding> {
        let waits = self
            .slow
            .iter()
            // The first request of a connection also waits while the node is starting.
            .filter(|slow| Some(slow.kind) == kind_of(self.api))
            .filter_map(|slow| slow.times.of(Stage::SocketQueue));
        let wait = waits
            .chain([self.at.stages_ns[Stage::SocketQueue as usize]])
            .max();
        let summary = match wait
            .map(Duration::from_nanos)
            .filter(|wait| *wait >= PAUSE_MIN)
        {
            Some(wait) => format!(
                "a request waited {wait:.1?} in its socket, because the process was paused or its shard did not get to it"
            ),
            None => format!(
                "the process was paused for at least {:.1?}; requests that arrived meanwhile took longer than these figures show",
                self.shortages.get(&Shortage::Paused)?
            ),
        };
        Some(Finding::new(
            "paused",
            summary,
            "check for a container CPU limit, swapping, SIGSTOP or a suspended virtual machine, and for stalls in the log",
        ))
    }

    /// Explains the latency of an API whose requests wait by design.
    fn requested_wait(&self) -> Option<Finding> {
        let (event, setting) = match self.api {
            ApiKey::Fetch => (
                "new records",
                "the consumers' fetch.max.wait.ms and fetch.min.bytes",
            ),
            ApiKey::JoinGroup | ApiKey::SyncGroup => (
                "the other members",
                "group.initial.rebalance.delay.ms and the consumers' max.poll.interval.ms",
            ),
            _ => return None,
        };
        let share = Some(self.share(&[Stage::Handle])).filter(|share| *share >= 0.9)?;
        Some(Finding::new(
            "long_poll",
            format!(
                "{:.0}% of the time is in `handle`, which includes waiting for {event}",
                100.0 * share
            ),
            format!("such waits are normal, and depend on {setting}"),
        ))
    }

    /// Reports throttled clients. Those that pause by themselves (KIP-219) are slow although their requests are not.
    fn quota(&self) -> Option<Finding> {
        let summary = match 100.0 * self.share(&[Stage::Throttle]) {
            percent @ 25.0.. => format!("{percent:.0}% of the time is spent throttling clients that exceed a quota"),
            _ if self.shortages.contains_key(&Shortage::Quota) => "clients exceeded a quota and were told to pause, which these figures do not include".to_owned(),
            _ => return None,
        };
        Some(Finding::new(
            "quota",
            summary,
            "`tailwater quotas list` shows the limits, and the users and client IDs that they apply to",
        ))
    }

    fn journal(&self) -> Option<Finding> {
        let share = Some(self.share(&[Stage::Journal])).filter(|share| *share >= 0.5)?;
        Some(Finding::new(
            "journal",
            format!(
                "{:.0}% of the time is spent waiting for the journal of diskless topics",
                100.0 * share
            ),
            "such waits are normal, and depend on --remote-journal-interval and the bucket's latency",
        ))
    }

    fn follower(&self) -> Option<Finding> {
        let share = Some(self.share(&[Stage::Replication])).filter(|share| *share >= 0.5)?;
        // One of the followers is last even when all are fast, so compare times and not counts.
        let mut totals: BTreeMap<i32, u64> = BTreeMap::new();
        for times in self.slow.iter().map(|slow| &slow.times) {
            if let Some((follower, nanos)) = times.slowest_node().zip(times.of(Stage::Replication))
            {
                *totals.entry(follower).or_default() += nanos;
            }
        }
        let summary = format!(
            "{:.0}% of the time is spent waiting for followers",
            100.0 * share
        );
        Some(match dominant(totals, 0.8) {
            Some((id, _)) => Finding::new(
                "slow_follower",
                format!("{summary}, mostly for broker {id}"),
                format!("check the disk and CPUs of broker {id}, and the network to it"),
            ),
            None => Finding::new(
                "replication",
                summary,
                "measure the followers' disks and the network with `tailwater tune`",
            ),
        })
    }

    fn disk_limits(&self, serving: &ServingState) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.share(DISK_STAGES) + self.share(INDIRECT_DISK_STAGES) < 0.25 {
            return findings;
        }
        for (name, device) in serving.metrics.io_devices.iter() {
            for resource in IoResource::ALL {
                if let Some(duration) = self.shortages.get(&Shortage::Disk(name, resource)) {
                    findings.push(disk_limit(
                        name,
                        resource,
                        device.usage(resource),
                        *duration,
                        serving.shards().count(),
                    ));
                }
            }
        }
        findings
    }

    /// Says where the time goes if nothing was short.
    fn longest_stages(&self) -> Finding {
        let groups = [
            (
                "disk_latency",
                DISK_STAGES,
                "waiting for the disk",
                "if that is too slow, put --wal-dir on a faster device, or set write.caching=true on topics that may lose their last records in a power cut",
            ),
            (
                "network",
                &[Stage::Read, Stage::ResponseSend],
                "receiving the request and sending the response",
                "if that is too slow, check the network and the clients that `tailwater latency --slow` lists",
            ),
        ];
        match groups
            .into_iter()
            .find(|(_, stages, ..)| self.share(stages) >= 0.5)
        {
            Some((cause, stages, activity, remedy)) => Finding::new(
                cause,
                format!(
                    "no overload was detected; {:.0}% of the time is spent {activity}",
                    100.0 * self.share(stages)
                ),
                remedy,
            ),
            None => Finding::new(
                "none",
                "no overload was detected",
                "`tailwater latency --slow` lists the slowest requests",
            ),
        }
    }
}

fn disk_limit(
    device: &str,
    resource: IoResource,
    usage: ResourceUsage,
    duration: Duration,
    shards: usize,
) -> Finding {
    let (cause, name, flag, limit) = match resource {
        IoResource::Operations => (
            "disk_iops",
            "IOPS",
            "--disk-iops",
            usage.limit.map(|limit| limit.to_string()),
        ),
        IoResource::Bytes => (
            "disk_bandwidth",
            "bandwidth",
            "--disk-bandwidth",
            usage.limit.map(|limit| format!("{} MiB/s", limit >> 20)),
        ),
    };
    let (limit, raise) = match (limit, usage.is_configured) {
        (Some(limit), true) => (
            format!(" ({limit}, set by {flag})"),
            format!("raise {flag} if the volume allows more"),
        ),
        (limit, _) => (
            limit
                .map(|limit| format!(" (about {limit})"))
                .unwrap_or_default(),
            format!("provision more {name}"),
        ),
    };
    let reduce = match (resource, usage.limit.map(shards_for_iops)) {
        (IoResource::Operations, Some(fewer)) if fewer < shards => format!("use --shards {fewer}"),
        (IoResource::Operations, _) => "batch more in the producers (linger.ms)".to_owned(),
        (IoResource::Bytes, _) => {
            "send larger or compressed batches (batch.size, compression.type)".to_owned()
        }
    };
    Finding::new(
        cause,
        format!("the {device} volume was at its {name} limit{limit} for {duration:.1?}"),
        format!("{reduce}, or {raise}"),
    )
}

/// Returns the key with at least `share_min` of the total, and its share.
fn dominant<K>(counts: BTreeMap<K, u64>, share_min: f64) -> Option<(K, f64)> {
    let total: u64 = counts.values().sum();
    let (key, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    Some((key, count as f64 / total.max(1) as f64)).filter(|(_, share)| *share >= share_min)
}

/// Measures which partition and which client keep a shard busy, if it still is.
fn sources_of_load(state: &BrokerState, serving: &ServingState, shard: ShardId) -> Vec<Finding> {
    let mut findings = Vec::new();
    if serving.utilization(shard) < 0.5 {
        return findings;
    }
    let largest = |rows: &[Value], key: &str, rate: &str| {
        let mut totals: BTreeMap<String, u64> = BTreeMap::new();
        for row in rows {
            let name = row[key]
                .as_str()
                .unwrap_or_default()
                .escape_debug()
                .to_string();
            *totals.entry(name).or_default() += row["per_second"][rate].as_u64().unwrap_or(0);
        }
        dominant(totals, 0.7).map(|(name, share)| (name, 100.0 * share))
    };
    let partitions = rates::measure(state, RateSubject::Partitions).unwrap_or_default();
    let is_here = |name: &str| {
        partitions
            .iter()
            .any(|row| row["partition"] == name && row["shard"] == shard.0)
    };
    if let Some((name, percent)) =
        largest(&partitions, "partition", "bytes_in").filter(|(name, _)| is_here(name))
    {
        findings.push(Finding::new(
            "hot_partition",
            format!("its partition {name} now receives {percent:.0}% of this broker's bytes"),
            "if other shards are idle, spread its records over more partitions and keys",
        ));
    }
    let connections = rates::measure(state, RateSubject::Connections).unwrap_or_default();
    if let Some((name, percent)) = largest(&connections, "client", "requests") {
        findings.push(Finding::new(
            "noisy_client",
            format!("client `{name}` now sends {percent:.0}% of this broker's requests"),
            "if it delays others, give it a request_percentage quota (`tailwater quotas`)",
        ));
    }
    findings
}
