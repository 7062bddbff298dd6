//! Recovers the data directory, and starts storage and the broker on each *shard* (one thread of
//! the server).
//!
//! Shard 0 calls [`recover`] once, which yields a [`ShardBootState`] for every shard. Each shard
//! then passes its state to [`start`].
//!
//! A standalone broker keeps its metadata in a log in the data directory, which recovery replays. A
//! cluster node gets its metadata from the Raft quorum later. A node that *converts* a standalone
//! directory into the first node of a cluster replays the log too, and hands that metadata to the
//! new quorum.

use std::time::Duration;

use tailwater_broker::{Broker, BrokerConfig, BrokerMesh, RecoveredMetadata, recovery_topics};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{MetadataImage, MetadataState};
use tailwater_shards::{ShardId, shard};
use tailwater_storage::{
    ClusterPlan, Generation, MetadataReplay, RecoveredShard, RecoveryReport, Storage,
    StorageConfig, StorageError, TornWrites, is_standalone_directory, recover as recover_storage,
    recover_cluster_node,
};
use uuid::Uuid;

use crate::config::ServerConfig;
use crate::error::StartError;
use crate::lifecycle::server_context::ServerContext;

/// Startup reports its wait for the previous process's writes if it took at least this many ms.
const REPORTED_WAIT_MS_MIN: u64 = 500;

/// The recovered state that one shard starts from.
pub(crate) struct ShardBootState {
    storage: RecoveredShard,
    broker: RecoveredMetadata,
}

/// The result of recovery.
pub(crate) struct Recovery {
    /// The data directory's ID, which is also the cluster ID of a standalone broker.
    pub(crate) directory: Uuid,
    /// The number of startups on this data directory, including this startup.
    pub(crate) generation: Generation,
    /// Whether any partition has a recovered log.
    pub(crate) has_logs: bool,
    /// The metadata of a standalone data directory that a cluster node is to convert.
    pub(crate) metadata_to_convert: Option<MetadataState>,
    /// The recovery summary for the startup banner.
    pub(crate) summary: String,
    /// The torn writes whose topics cannot be named until the node has joined its cluster.
    pub(crate) unnamed_torn_writes: TornWrites,
    /// The recovered state of each shard, in shard order.
    pub(crate) shard_states: Vec<ShardBootState>,
}

/// A shard's storage and the broker on top of it.
#[derive(Clone)]
pub(crate) struct Booted {
    pub(crate) broker: Broker,
    pub(crate) storage: Storage,
}

/// Recovers the data directory. Runs on shard 0, before anything else.
pub(crate) async fn recover(context: &ServerContext) -> Result<Recovery, StartError> {
    let config = storage_config(&context.config, &context.settings, ShardId(0));
    let failed = |error: StorageError| StartError::Storage(error.to_string());
    let is_standalone = recovers_as_standalone(&context.config, &config).await?;
    let node_id = context.config.node_id;
    let shards = context.shards;
    let settings = context.settings.clone();

    // Recovery of a standalone directory calls `known_topics` to replay the metadata log, which
    // leaves the result in `state`. A cluster node gets its metadata from the control plane later.
    let mut state: Option<MetadataState> = None;
    let known_topics = |replay: &MetadataReplay| {
        let replayed =
            MetadataState::replay(settings, replay.snapshot.as_deref(), &replay.entries)?;
        Ok(recovery_topics(state.insert(replayed)))
    };
    let recovered = if is_standalone {
        recover_storage(&config, node_id, shards, known_topics).await
    } else {
        recover_cluster_node(&config, node_id, shards).await
    };
    let mut recovered = recovered.map_err(failed)?;

    let mut summary = describe_recovery(&recovered.report);

    // A cluster node warns with topic IDs now, because it may never get the names.
    let torn_writes = std::mem::take(&mut recovered.report.torn_writes);
    let unnamed_torn_writes = if let Some(state) = &state {
        warn_of_torn_writes(&torn_writes, Some(state.image()));
        TornWrites::default()
    } else {
        warn_of_torn_writes(&torn_writes, None);
        torn_writes
    };

    // Check the replayed metadata against the current configuration. A tiered topic without a
    // bucket is an error, whereas a limit that had to be lowered is only a warning.
    if let Some(state) = &state {
        state
            .image()
            .check_remote_storage()
            .map_err(|error| StartError::Config(error.to_string()))?;
        if let Some(warning) = state.image().clamped_limits_warning() {
            tracing::warn!("{warning}");
            summary += &format!("; {warning}");
        }
    }

    let (metadata, metadata_to_convert) = match context.config.cluster {
        // A cluster node starts with empty metadata. Old metadata could make it act as the leader
        // of a partition that has since moved to another node.
        Some(_) => (MetadataState::new(context.settings.clone()), state),
        None => (state.expect("recovery replays the metadata log"), None),
    };
    let log_shards = context.config.log_shard_count();
    let broker = RecoveredMetadata::new(&mut recovered, metadata, log_shards);
    let shard_states = recovered.shard_states.into_iter();
    let shard_states = shard_states.map(|storage| ShardBootState {
        storage,
        broker: broker.clone(),
    });
    Ok(Recovery {
        directory: recovered.cluster_id,
        generation: recovered.generation,
        has_logs: recovered.report.partitions > 0,
        metadata_to_convert,
        summary,
        unnamed_torn_writes,
        shard_states: shard_states.collect(),
    })
}

/// Returns whether the server is standalone, or has a standalone data directory that it is to
/// convert.
async fn recovers_as_standalone(
    server: &ServerConfig,
    config: &StorageConfig,
) -> Result<bool, StartError> {
    // A restore from a backup with `--cluster` leaves a `ClusterPlan` in the directory. Ignore a
    // read error here, because recovery reports it with a better message.
    let is_restored_cluster = matches!(ClusterPlan::load(&config.data_dir).await, Ok(Some(_)));
    match &server.cluster {
        None if is_restored_cluster => Err(StartError::Config(format!(
            "{} was restored with --cluster; pass --voters to start it",
            config.data_dir.display()
        ))),
        None => Ok(true),
        Some(cluster) if cluster.convert || is_restored_cluster => needs_conversion(config).await,
        Some(_) => Ok(false),
    }
}

/// Returns whether the data directory is still a standalone directory. Returns `false` if it has
/// been converted already, and fails if it is neither.
async fn needs_conversion(config: &StorageConfig) -> Result<bool, StartError> {
    let is_standalone = is_standalone_directory(config).await;
    let is_standalone = is_standalone.map_err(|error| StartError::Storage(error.to_string()))?;
    if is_standalone {
        return Ok(true);
    }

    let cluster_dir = config.data_dir.join(tailwater_storage::CLUSTER_DIR_NAME);
    if tailwater_shards::dir::exists(&cluster_dir)
        .await
        .unwrap_or(false)
    {
        return Ok(false);
    }
    Err(StartError::Config(format!(
        "--convert-to-cluster found no data in {}; correct --data-dir, or to replace a node, omit \
         the flag and list all voters in --voters",
        config.data_dir.display()
    )))
}

/// Derives a shard's storage configuration from the server and broker settings.
pub(crate) fn storage_config(
    config: &ServerConfig,
    settings: &BrokerSettings,
    shard: ShardId,
) -> StorageConfig {
    let memory = config.memory_plan_of(shard).caches_bytes;
    let defaults = StorageConfig::new(&config.data_dir);
    let storage = StorageConfig {
        wal_dir: config.wal_dir.clone(),
        staging_dir: config.staging_dir.clone(),
        wal_bytes: config.wal_bytes,
        wal_file_bytes: defaults.wal_file_bytes.min(config.wal_bytes / 4),
        wal_batch_bytes_max: config.wal_batch_bytes_max,
        wal_in_flight_max: config.wal_in_flight_max,
        bypass_bytes_min: config.wal_bypass_bytes_min,
        disk_limits: config.disk_limits,
        disk_reserve_bytes: config.disk_reserve_bytes,
        in_memory_bytes: config.in_memory_bytes,
        encryption: config.encryption.clone(),
        memory_bytes: usize::try_from(memory).unwrap_or(usize::MAX),
        retention_interval_ms: settings.retention_check_interval_ms,
        scrub_bytes_per_s: settings.number("log.scrub.bytes.per.second"),
        feature_level_max: settings.metadata_level_max().cast_unsigned(),
        ..defaults
    };

    if config.is_log_shard(shard) {
        storage
    } else {
        storage.with_smallest_wal()
    }
}

/// Logs what recovery has dropped with the torn writes, if anything. Topics that `image` does not
/// have appear with their IDs.
pub(super) fn warn_of_torn_writes(torn_writes: &TornWrites, image: Option<&MetadataImage>) {
    if torn_writes.is_empty() {
        return;
    }
    let topic_name = |id| Some(image?.topic_by_id(id)?.name.to_string());
    tracing::warn!(
        dropped = torn_writes.describe(topic_name),
        "recovery dropped an incomplete or damaged last write; if the disk damaged it, it may have \
         been acknowledged, and only other replicas still have it"
    );
}

/// Formats the recovery summary for the startup banner.
fn describe_recovery(report: &RecoveryReport) -> String {
    if report.new_directory {
        return "none (new data directory)".to_owned();
    }

    let mut summary = format!(
        "{} partition{}; {} WAL batch{}, {} KiB replayed",
        report.partitions,
        if report.partitions == 1 { "" } else { "s" },
        report.wal_batches,
        if report.wal_batches == 1 { "" } else { "es" },
        report.replayed_bytes.div_ceil(1024),
    );

    // Append everything unusual that recovery met.
    if report.waited_ms >= REPORTED_WAIT_MS_MIN {
        let waited = Duration::from_millis(report.waited_ms);
        summary += &format!("; waited {waited:?} for the previous process's writes to complete");
    }
    match report.torn_tails {
        0 => {}
        1 => summary += "; 1 torn tail truncated",
        count => summary += &format!("; {count} torn tails truncated"),
    }
    for corruption in &report.corruption {
        summary += &format!("; {corruption}");
    }
    for partition in &report.offline_partitions {
        summary += &format!("; {partition} is offline");
    }
    if report.unknown_losses {
        summary += "; some partitions may have lost their last records";
    }
    for kept in &report.kept_directories {
        summary += &format!(
            "; {} belongs to no known topic; kept because its metadata may be lost",
            kept.display()
        );
    }
    summary
}

/// Loads the object storage bucket of another cluster, which a read-only broker serves. Fails if
/// the broker would not enforce the ACLs that it finds there.
pub(crate) async fn load_read_only_bucket(broker: &Broker) -> Result<(), StartError> {
    let loaded = broker.follow_bucket().await;
    loaded.map_err(|error| StartError::Config(format!("cannot serve --read-only: {error}")))
}

/// Starts a shard's storage and the broker on top.
pub(crate) async fn start(
    context: &ServerContext,
    mesh: BrokerMesh,
    state: ShardBootState,
) -> Result<Booted, StartError> {
    let config = storage_config(&context.config, &context.settings, shard());
    let storage = Storage::start(state.storage, &config)
        .await
        .map_err(|error| StartError::Storage(error.to_string()))?;

    let shard_addrs = context.shard_addrs.get().map_or(&[][..], |addrs| addrs);
    let config = BrokerConfig {
        remote: context.config.shard_remote_config(shard()),
        is_cluster_node: context.config.cluster.is_some(),
        nodes: context.config.broker_nodes(shard_addrs),
        data_dir: context.config.data_dir.display().to_string(),
    };
    let broker = Broker::start(state.broker, storage.clone(), mesh, &config)
        .map_err(|error| StartError::Storage(error.to_string()))?;
    broker.set_coordinator_memory_limit(context.config.memory_plan_of(shard()).coordinators_bytes);
    broker.set_producer_memory_limit(context.config.memory_plan_of(shard()).producers_bytes);
    Ok(Booted { broker, storage })
}
