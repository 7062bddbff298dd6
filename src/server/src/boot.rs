//! Recovers the data directory and starts storage and the broker on each shard.

use std::time::Duration;

use tailwater_broker::metadata::MetadataState;
use tailwater_broker::{Broker, BrokerConfig, BrokerMesh, BrokerSeed, BrokerSettings};
use tailwater_storage::{
    MetadataReplay, RecoveryReport, ShardSeed, Storage, StorageConfig, recover as recover_storage,
};
use uuid::Uuid;

use crate::config::ServerConfig;
use crate::error::StartError;
use crate::memory::MemoryPlan;
use crate::program::Program;

/// Startup reports its wait for the previous process's writes if it took at least this many ms.
const WAITED_MS_TOLD: u64 = 500;

/// The recovered state that one shard starts from.
pub(crate) struct Seed {
    storage: ShardSeed,
    broker: BrokerSeed,
}

/// The result of recovery.
pub(crate) struct Recovery {
    pub(crate) cluster_id: Uuid,
    /// The recovery summary for the startup banner.
    pub(crate) told: String,
    /// The recovered state of each shard, in shard order.
    pub(crate) seeds: Vec<Seed>,
}

/// A shard's storage and the broker on top of it.
pub(crate) struct Booted {
    pub(crate) broker: Broker,
    pub(crate) storage: Storage,
}

/// Recovers the data directory. Runs on shard 0, before anything else.
pub(crate) async fn recover(program: &Program) -> Result<Recovery, StartError> {
    let settings = program.settings.clone();
    let mut state: Option<MetadataState> = None;
    let known_topics = |replay: &MetadataReplay| {
        let replayed = MetadataState::replay(settings, replay.snapshot.as_deref(), &replay.entries)
            .map_err(|error| error.to_string())?;
        Ok(state.insert(replayed).topic_eras())
    };
    let config = storage_config(&program.config, &program.settings);
    let recovered = recover_storage(
        &config,
        program.config.node_id,
        program.shards,
        known_topics,
    )
    .await
    .map_err(|error| StartError::Storage(error.to_string()))?;
    let metadata = state.expect("recovery replays the metadata log");
    let mut told = tell(&recovered.report);
    if let Some(sentence) = metadata.too_large_batches() {
        tracing::warn!("{sentence}");
        told += &format!("; {sentence}");
    }
    let broker = BrokerSeed {
        generation: recovered.generation,
        cluster_id: recovered.cluster_id,
        metadata,
    };
    let seeds = recovered.seeds.into_iter();
    let seeds = seeds.map(|storage| Seed {
        storage,
        broker: broker.clone(),
    });
    Ok(Recovery {
        cluster_id: recovered.cluster_id,
        told,
        seeds: seeds.collect(),
    })
}

/// Derives the storage configuration from the server and broker settings.
pub(crate) fn storage_config(config: &ServerConfig, settings: &BrokerSettings) -> StorageConfig {
    let memory = MemoryPlan::of(config).caches_bytes;
    let defaults = StorageConfig::new(&config.data_dir);
    StorageConfig {
        wal_dir: config.wal_dir.clone(),
        staging_dir: config.staging_dir.clone(),
        wal_bytes: config.wal_bytes,
        wal_file_bytes: defaults.wal_file_bytes.min(config.wal_bytes / 4),
        commit_bytes_max: config.commit_bytes_max,
        commits_in_flight_max: config.commits_in_flight_max,
        disk_reserve_bytes: config.disk_reserve_bytes,
        memory_bytes: usize::try_from(memory).unwrap_or(usize::MAX),
        retention_interval_ms: settings.retention_check_interval_ms,
        ..defaults
    }
}

/// Formats the recovery summary for the startup banner.
fn tell(report: &RecoveryReport) -> String {
    if report.new_directory {
        return "none (new data directory)".to_owned();
    }
    let mut told = format!(
        "{} partitions; {} WAL batches, {} KiB replayed",
        report.partitions,
        report.commits,
        report.replayed_bytes.div_ceil(1024),
    );
    if report.waited_ms >= WAITED_MS_TOLD {
        let waited = Duration::from_millis(report.waited_ms);
        told += &format!("; waited {waited:?} for the previous process's writes to complete");
    }
    if report.torn_tails > 0 {
        told += &format!("; {} torn tails truncated", report.torn_tails);
    }
    for damage in &report.damage {
        told += &format!("; {damage}");
    }
    for partition in &report.out_of_service {
        told += &format!("; {partition} is offline");
    }
    if report.unknown_losses {
        told += "; some partitions may have lost their last records";
    }
    for kept in &report.kept_directories {
        told += &format!(
            "; {} belongs to no known topic; kept because its metadata may be lost",
            kept.display()
        );
    }
    told
}

/// Starts a shard's storage and the broker on top.
pub(crate) async fn start(
    program: &Program,
    mesh: BrokerMesh,
    seed: Seed,
) -> Result<Booted, StartError> {
    let config = storage_config(&program.config, &program.settings);
    let storage = Storage::start(seed.storage, &config)
        .await
        .map_err(|error| StartError::Storage(error.to_string()))?;
    let shard_addrs = program.shard_addrs.get().map_or(&[][..], |addrs| addrs);
    let config = BrokerConfig {
        nodes: program.config.broker_nodes(shard_addrs),
        data_dir: program.config.data_dir.display().to_string(),
    };
    let broker = Broker::start(seed.broker, storage.clone(), mesh, &config)
        .map_err(|error| StartError::Storage(error.to_string()))?;
    broker.bound_coordinators(MemoryPlan::of(&program.config).coordinators_bytes);
    Ok(Booted { broker, storage })
}
