//! `/v1/diagnosis`: the likely causes of the latency at a percentile, each with a remedy.
//!
//! The broker divides each request's latency into *stages*, such as `wal_write` and `replication`,
//! and keeps the times per *shard* (broker thread). A [*shortage*](Shortage) is a time during which
//! a resource, such as a disk or a shard's CPU, was exhausted.
//!
//! The endpoint takes the parameters of `/v1/latency`, and uses the first API and the last
//! percentile. [`Evidence::collect`] gathers three things from the same period: the stage times of
//! the requests at that percentile, the shortages, and the slowest requests. [`Evidence::diagnose`]
//! then tests each known cause against that evidence.
//!
//! The stages alone would mislead: a request that waits for the disk while its shard is paused or
//! preempted looks like a slow write. So the longest stages are named only if no other cause is
//! found.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tailwater_shards::{
    IoResource, PercentileBucket, ResourceUsage, ShardId, SlowRequest, Stage, shards_for_iops,
};
use tailwater_wire::ApiKey;

use crate::broker_state::{BrokerState, ServingState};
use crate::history::kind_of;
use crate::latency::{LatencyQuery, QueryError};
use crate::pressure::{PAUSE_MIN, Shortage, Shortages};
use crate::rates::{self, RateSubject};

/// The shortest shortage that counts as a cause. It is longer than the time for which preparing the
/// WAL saturates a disk at startup.
const SHORTAGE_MIN: Duration = Duration::from_millis(1_500);

/// The minimum share of the latency that makes a group of stages its main cause.
const MAIN_SHARE_MIN: f64 = 0.5;

/// The minimum share of the latency for reporting throttling, or a disk at its limit.
const NOTABLE_SHARE_MIN: f64 = 0.25;

/// A request counts as a long poll if it spends at least this share of its latency in
/// [`Stage::Handle`].
const LONG_POLL_SHARE_MIN: f64 = 0.9;

/// A follower is named as slow if it causes at least this share of all replication waits.
const SLOW_FOLLOWER_SHARE_MIN: f64 = 0.8;

/// A partition or client is named as the source of the load if it causes at least this share of the
/// broker's traffic.
const LOAD_SOURCE_SHARE_MIN: f64 = 0.7;

/// The minimum utilization of a shard that counts as still busy, so that its load is worth
/// measuring.
const STILL_BUSY_FROM: f64 = 0.5;

const DISK_STAGES: &[Stage] = &[
    Stage::Append,
    Stage::WalQueue,
    Stage::WalWrite,
    Stage::WalFsync,
];

/// The stages in which a request can wait for the disk indirectly, mostly behind earlier requests
/// on its connection.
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
    /// The histogram bucket of the percentile, with the average stage times of its requests.
    percentile_bucket: PercentileBucket,
    /// The shortages that lasted long enough to affect the percentile.
    shortages: Shortages,
    /// The slowest requests that ended in the period.
    slow: Vec<SlowRequest>,
}

/// Builds the JSON response. Blocks for two seconds if a shard is overloaded.
pub(crate) fn response(
    state: &BrokerState,
    serving: &ServingState,
    query: &LatencyQuery,
) -> Result<Value, QueryError> {
    let evidence = Evidence::collect(serving, query, &query.shards(serving)?);
    let findings = evidence
        .map(|evidence| evidence.diagnose(state, serving))
        .unwrap_or_default();
    let to_json = |finding: &Finding| json!({"cause": finding.cause, "summary": finding.summary, "remedy": finding.remedy});
    Ok(json!({"findings": Vec::from_iter(findings.iter().map(to_json))}))
}

impl Evidence {
    /// Returns `None` if there were no requests.
    fn collect(serving: &ServingState, query: &LatencyQuery, shards: &[ShardId]) -> Option<Self> {
        let api = *query.apis.first()?;
        let percentile = *query.percentiles.last()?;
        let requests = query.snapshot(serving, api, shards)?.snapshot;
        let (mut shortages, period) = serving.history.shortages(serving, query.last);

        // Keep the shortages that lasted long enough to explain the percentile. At p99, 1% of the
        // requests are slower, so a shortage of disk or CPU must last for a quarter of 1% of the
        // period. That is 9 s of an hour. Pauses and throttling always count.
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

        // Keep the slow requests that ended in the period.
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed().ok()?;
        let began_ms = since_epoch.saturating_sub(period).as_millis();
        let mut slow = Vec::new();
        for shard in shards {
            slow.extend(serving.metrics.slowest.of_shard(*shard).slow);
        }
        slow.retain(|request| u128::from(request.ended_ms.unsigned_abs()) >= began_ms);

        Some(Self {
            api,
            percentile_bucket: requests.at_percentile(percentile)?,
            shortages,
            slow,
        })
    }

    /// Returns the findings in the order in which they are shown.
    fn diagnose(&self, state: &BrokerState, serving: &ServingState) -> Vec<Finding> {
        // Look for waits that the stages show directly: for new records, for followers and for
        // object storage.
        let mut findings = Vec::from_iter(self.long_poll().or_else(|| self.replication_wait()));
        findings.extend(self.journal_wait());

        // Look for resources that were short.
        findings.extend(self.disk_limits(serving));
        if let Some((shard, duration)) = self.worst_shard(serving, Shortage::Overloaded) {
            findings.push(Finding::new(
                "shard_overloaded",
                format!("shard {} was fully busy for {duration:.1?}", shard.0),
                "if other shards are idle, check the topic's shard.width and partition count, and \
                 --log-shards; otherwise batch more in the clients (linger.ms), or add CPUs",
            ));
            findings.extend(sources_of_load(state, serving, shard));
        }
        if let Some((shard, duration)) = self.worst_shard(serving, Shortage::Preempted) {
            findings.push(Finding::new(
                "shard_preempted",
                format!(
                    "shard {} competed with other threads for its CPU for {duration:.1?}",
                    shard.0
                ),
                "give each shard a CPU that nothing else uses (--cpus), and remove any container \
                 CPU limit",
            ));
        }

        // Fall back to the longest stages if nothing explains the latency. A pause lasts at least
        // `PAUSE_MIN`, so it cannot explain a percentile that is faster than that.
        let pause = self.pause();
        let may_be_paused =
            pause.is_some() && Duration::from_nanos(self.percentile_bucket.below_ns) > PAUSE_MIN;
        let is_throttled = self.share(&[Stage::Throttle]) >= MAIN_SHARE_MIN;
        let is_explained = !findings.is_empty() || may_be_paused || is_throttled;

        if let Some(quota) = self.throttling() {
            findings.insert(0, quota);
        }
        findings.extend(pause);
        if !is_explained {
            findings.push(self.longest_stages());
        }
        findings
    }

    /// Returns the fraction of the latency that is spent in `stages`.
    fn share(&self, stages: &[Stage]) -> f64 {
        let part: u64 = stages
            .iter()
            .map(|stage| self.percentile_bucket.stages_ns[*stage as usize])
            .sum();
        part as f64 / self.percentile_bucket.stages_ns.iter().sum::<u64>().max(1) as f64
    }

    /// Returns the percentage of the latency that is spent in `stage`, if its share is at least
    /// `share_min`.
    fn percent_if_at_least(&self, stage: Stage, share_min: f64) -> Option<f64> {
        let share = self.share(&[stage]);
        (share >= share_min).then_some(100.0 * share)
    }

    /// Returns the shard that had the given kind of shortage for longest, and for how long.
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

    /// Reports that the process did not run for a while. The evidence is a request that waited long
    /// in its socket, or else a timer of the admin thread that fired late.
    fn pause(&self) -> Option<Finding> {
        // Use only this API's requests, because the first request of a connection also waits while
        // the node is starting.
        let slow_waits_ns = self
            .slow
            .iter()
            .filter(|slow| Some(slow.kind) == kind_of(self.api))
            .filter_map(|slow| slow.times.of(Stage::SocketQueue));
        let typical_wait_ns = self.percentile_bucket.stages_ns[Stage::SocketQueue as usize];
        let wait = Duration::from_nanos(slow_waits_ns.fold(typical_wait_ns, u64::max));

        let summary = if wait >= PAUSE_MIN {
            format!(
                "a request waited {wait:.1?} in its socket, because the process was paused or its \
                 shard was too busy to read it"
            )
        } else {
            let paused = self.shortages.get(&Shortage::Paused)?;
            format!(
                "the process was paused for at least {paused:.1?}; requests that arrived \
                 meanwhile took longer than these latencies show"
            )
        };
        Some(Finding::new(
            "paused",
            summary,
            "check for a container CPU limit, swapping, SIGSTOP or a suspended virtual machine, \
             and for stalls in the log",
        ))
    }

    /// Explains the latency of an API whose requests wait by design.
    fn long_poll(&self) -> Option<Finding> {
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

        let percent = self.percent_if_at_least(Stage::Handle, LONG_POLL_SHARE_MIN)?;
        Some(Finding::new(
            "long_poll",
            format!("{percent:.0}% of the time is in `handle`, which includes waiting for {event}"),
            format!("such waits are normal, and depend on {setting}"),
        ))
    }

    /// Reports throttled clients.
    ///
    /// Since KIP-219, the broker responds at once and a throttled client pauses by itself. That
    /// pause is in no request's latency, so throttled responses are reported even without time in
    /// the throttle stage.
    fn throttling(&self) -> Option<Finding> {
        let summary = if let Some(percent) =
            self.percent_if_at_least(Stage::Throttle, NOTABLE_SHARE_MIN)
        {
            format!("{percent:.0}% of the time is spent throttling clients that exceed a quota")
        } else if self.shortages.contains_key(&Shortage::Quota) {
            "clients exceeded a quota and were told to pause, which these latencies do not include"
                .to_owned()
        } else {
            return None;
        };

        Some(Finding::new(
            "quota",
            summary,
            "`tailwater quotas list` shows the limits, and the users and client IDs that they \
             apply to",
        ))
    }

    /// Reports waits of *diskless* topics, which acknowledge records only once they are in object
    /// storage. The objects with the newest records are called the *journal*.
    fn journal_wait(&self) -> Option<Finding> {
        let percent = self.percent_if_at_least(Stage::Journal, MAIN_SHARE_MIN)?;
        Some(Finding::new(
            "journal",
            format!(
                "{percent:.0}% of the time is spent waiting for the journal of diskless topics"
            ),
            "such waits are normal, and depend on --remote-journal-interval and the bucket's \
             latency",
        ))
    }

    /// Reports waits for replication, and names the follower if mostly the same one is last.
    fn replication_wait(&self) -> Option<Finding> {
        let percent = self.percent_if_at_least(Stage::Replication, MAIN_SHARE_MIN)?;

        // Add up how long each follower was waited for. Merely counting the waits would mislead,
        // because some follower is last even when all are fast.
        let mut waits_ns: BTreeMap<i32, u64> = BTreeMap::new();
        for times in self.slow.iter().map(|slow| &slow.times) {
            if let Some(follower) = times.slowest_node()
                && let Some(wait_ns) = times.of(Stage::Replication)
            {
                *waits_ns.entry(follower).or_default() += wait_ns;
            }
        }

        let summary = format!("{percent:.0}% of the time is spent waiting for followers");
        Some(match dominant(waits_ns, SLOW_FOLLOWER_SHARE_MIN) {
            Some(Dominant { key: id, .. }) => Finding::new(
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

    /// Reports each volume that was at a limit, if the requests spent enough time waiting for a
    /// disk.
    fn disk_limits(&self, serving: &ServingState) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.share(DISK_STAGES) + self.share(INDIRECT_DISK_STAGES) < NOTABLE_SHARE_MIN {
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
                        usize::from(serving.log_shards),
                    ));
                }
            }
        }
        findings
    }

    /// Says where the time goes when no resource was short.
    fn longest_stages(&self) -> Finding {
        let summary = |share: f64, activity: &str| {
            let percent = 100.0 * share;
            format!("no overload was detected; {percent:.0}% of the time is spent {activity}")
        };

        let disk_share = self.share(DISK_STAGES);
        if disk_share >= MAIN_SHARE_MIN {
            return Finding::new(
                "disk_latency",
                summary(disk_share, "waiting for the disk"),
                "if that is too slow, put --wal-dir on a faster device, or set write.caching=true \
                 on topics that may lose their last records in a power cut",
            );
        }

        let network_share = self.share(&[Stage::Read, Stage::ResponseSend]);
        if network_share >= MAIN_SHARE_MIN {
            return Finding::new(
                "network",
                summary(
                    network_share,
                    "receiving the request and sending the response",
                ),
                "if that is too slow, check the network and the clients that `tailwater latency \
                 --slow` lists",
            );
        }

        Finding::new(
            "none",
            "no overload was detected",
            "`tailwater latency --slow` lists the slowest requests",
        )
    }
}

/// Describes a volume that was at its limit of `resource` for `duration`. The remedy offers one way
/// to need less of the resource and one way to get more.
fn disk_limit(
    device: &str,
    resource: IoResource,
    usage: ResourceUsage,
    duration: Duration,
    log_shards: usize,
) -> Finding {
    let (cause, name, flag) = match resource {
        IoResource::Operations => ("disk_iops", "IOPS", "--disk-iops"),
        IoResource::Bytes => ("disk_bandwidth", "bandwidth", "--disk-bandwidth"),
    };
    let limit = usage.limit.map(|limit| match resource {
        IoResource::Operations => limit.to_string(),
        IoResource::Bytes => format!("{} MiB/s", limit >> 20),
    });

    // The limit is either set by a flag, or the broker's estimate of what the volume allows.
    let limit_note = match &limit {
        Some(limit) if usage.is_configured => format!(" ({limit}, set by {flag})"),
        Some(limit) => format!(" (about {limit})"),
        None => String::new(),
    };
    let raise = if limit.is_some() && usage.is_configured {
        format!("raise {flag} if the volume allows more")
    } else {
        format!("provision more {name}")
    };

    let reduce = match resource {
        // Each log shard writes its own WAL, so fewer of them need fewer IOPS.
        IoResource::Operations => match usage.limit.map(shards_for_iops) {
            Some(fewer) if fewer < log_shards => format!("restart with --log-shards {fewer}"),
            _ => "batch more in the producers (linger.ms)".to_owned(),
        },
        IoResource::Bytes => {
            "send larger or compressed batches (batch.size, compression.type)".to_owned()
        }
    };

    Finding::new(
        cause,
        format!("the {device} volume was at its {name} limit{limit_note} for {duration:.1?}"),
        format!("{reduce}, or {raise}"),
    )
}

/// The key that accounts for most of a total.
struct Dominant<K> {
    key: K,
    /// The key's part of the total, from 0 to 1.
    share: f64,
}

/// Returns the key with at least `share_min` of the total, and its share.
fn dominant<K>(counts: BTreeMap<K, u64>, share_min: f64) -> Option<Dominant<K>> {
    let total: u64 = counts.values().sum();
    let (key, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    let share = count as f64 / total.max(1) as f64;
    (share >= share_min).then_some(Dominant { key, share })
}

/// Groups `rows` by their field `key`, and adds up their per-second field `rate`. Returns the name
/// and the share of the group that causes most of that load, if there is one.
fn main_source(rows: &[Value], key: &str, rate: &str) -> Option<Dominant<String>> {
    let mut totals: BTreeMap<String, u64> = BTreeMap::new();
    for row in rows {
        let name = row[key]
            .as_str()
            .unwrap_or_default()
            .escape_debug()
            .to_string();
        *totals.entry(name).or_default() += row["per_second"][rate].as_u64().unwrap_or(0);
    }

    dominant(totals, LOAD_SOURCE_SHARE_MIN)
}

/// Measures which partition and which client keep a shard busy, if the shard is still busy.
fn sources_of_load(state: &BrokerState, serving: &ServingState, shard: ShardId) -> Vec<Finding> {
    let mut findings = Vec::new();
    if serving.utilization(shard) < STILL_BUSY_FROM {
        return findings;
    }

    let partitions = rates::measure(state, RateSubject::Partitions).unwrap_or_default();
    let is_on_shard = |name: &str| {
        partitions
            .iter()
            .any(|row| row["partition"] == name && row["shard"] == shard.0)
    };
    if let Some(Dominant { key: name, share }) =
        main_source(&partitions, "partition", "bytes_in").filter(|source| is_on_shard(&source.key))
    {
        let percent = 100.0 * share;
        findings.push(Finding::new(
            "hot_partition",
            format!("its partition {name} now receives {percent:.0}% of this broker's bytes"),
            "if other shards are idle, spread its records over more partitions and keys",
        ));
    }

    let connections = rates::measure(state, RateSubject::Connections).unwrap_or_default();
    if let Some(Dominant { key: name, share }) = main_source(&connections, "client", "requests") {
        let percent = 100.0 * share;
        findings.push(Finding::new(
            "noisy_client",
            format!("client `{name}` now sends {percent:.0}% of this broker's requests"),
            "if it delays others, give it a request_percentage quota (`tailwater quotas`)",
        ));
    }
    findings
}
