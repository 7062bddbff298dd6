//! Reads the checkpoints and WALs of previous generations into the replay state.
//!
//! [`read_previous_generations`] has three steps:
//!
//! 1. Merge all checkpoints. They give the *LSN* (byte position) at which the replay of each
//!    write-ahead log (WAL) starts, and how far that WAL was durable.
//! 2. Open the WALs, and complete them from the *staging buffers*, the memory-mapped files in which
//!    unwritten WAL batches survive a process crash.
//! 3. Scan the WALs, oldest generation first, and pass their entries to the [`Replay`].
//!
//! A *generation* is one run of the broker. It has one WAL and one series of checkpoints per shard,
//! so a [`WalId`] identifies both. It is *retired* once a checkpoint says that its files are no
//! longer needed.
//!
//! Two more sources tell the scan how far a WAL must be valid. A *seal* is a later generation's
//! record of the LSN at which the WAL ends. The *end marker* is a small file beside the WAL that
//! records how far the WAL and each log were durable.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};

use tailwater_shards::mutant::{self, Mutant};

use super::dir_lock::{self, DirLock, timed};
use super::handoff::OldFileInfo;
use super::open::{self, HeaderlessFile};
use super::replay::{FileLocation, Replay};
use super::rewrite_tail::UnsyncedTail;
use super::scan::{KnownBounds, OldWal};
use super::torn::TornEntries;
use super::{RecoveryReport, checkpoint_validation, seal, staging_replay};
use crate::checkpoint::format::Seal;
use crate::checkpoint::reader::{self, CheckpointFile, InvalidCheckpoint};
use crate::config::StorageConfig;
use crate::dir_meta::DataDirMeta;
use crate::error::{Corrupt, StorageError};
use crate::ids::{Generation, WalId};
use crate::wal::end_marker::{self, WalEndMarker};

/// The shard whose WAL holds the metadata.
const METADATA_SHARD: u16 = 0;

/// The merged checkpoints of all generations.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// Known LSN bounds of each WAL, by generation and shard.
    pub(super) known: BTreeMap<WalId, KnownBounds>,
    /// The seal of each WAL that a later generation has sealed.
    pub(super) seals: BTreeMap<WalId, Seal>,
    /// Files of generations below this one are obsolete, and are ignored.
    pub(super) retired_below: Generation,
    pub(super) end_markers: BTreeMap<WalId, WalEndMarker>,
    pub(super) invalid_checkpoints: Vec<InvalidCheckpoint>,
    /// Number of the last valid checkpoint of each generation and shard.
    pub(super) last_valid: BTreeMap<WalId, u64>,
    /// Number of the last checkpoint that a WAL batch references as durable.
    pub(super) last_referenced: BTreeMap<WalId, u64>,
}

/// Everything read from the previous generations' checkpoints and WALs.
pub(super) struct PreviousState {
    pub(super) replay: Replay,
    pub(super) checkpoints: Checkpoints,
    pub(super) wals: Vec<OldWal>,
    pub(super) previous: PreviousGenerations,
    /// Whether any valid checkpoint file exists.
    pub(super) has_checkpoints: bool,
}

/// Locks, syncs and reads checkpoints and WALs.
pub(super) async fn read_previous_generations(
    config: &StorageConfig,
    dir_meta: &mut DataDirMeta,
    held: &mut DirLock,
    report: &mut RecoveryReport,
) -> Result<PreviousState, StorageError> {
    let mut replay = Replay::new(dir_meta.mode);

    // Read the checkpoints, once the previous process can no longer write them.
    timed(
        &mut report.waited_ms,
        dir_lock::lock_checkpoints(config, held),
    )
    .await?;
    let (checkpoint_files, invalid_checkpoints) =
        reader::read_all(&config.data_dir, dir_meta.cluster_id).await?;
    let has_checkpoints = !checkpoint_files.is_empty();
    let mut checkpoints = merge_checkpoints(checkpoint_files, &mut replay);
    checkpoints.invalid_checkpoints = invalid_checkpoints;

    // Open the WALs, and complete them from the staging buffers.
    let retired_below = checkpoints.retired_below;
    let wal_dir = config.wal_path();
    checkpoints.end_markers =
        end_marker::read_all(&wal_dir, dir_meta.cluster_id, retired_below).await?;
    let opened = open::open_wals(config, dir_meta, retired_below, Some(held));
    let (mut wals, headerless) = timed(&mut report.waited_ms, Box::pin(opened)).await?;
    report.staging_replayed_bytes =
        staging_replay::replay_staging_rings(dir_meta, &mut wals).await?;
    dir_meta.has_wal |= !wals.is_empty();

    let previous = Box::pin(scan_all(
        config,
        &mut wals,
        &headerless,
        &mut checkpoints,
        &mut replay,
        report,
    ))
    .await?;

    Ok(PreviousState {
        replay,
        checkpoints,
        wals,
        previous,
        has_checkpoints,
    })
}

/// Puts the newest checkpoint entry of each partition into `replay`, and returns the known bounds
/// of the WALs. `checkpoint_files` are the current files of all generations and shards, oldest
/// generation first.
pub(super) fn merge_checkpoints(
    checkpoint_files: Vec<CheckpointFile>,
    replay: &mut Replay,
) -> Checkpoints {
    let mut all = Checkpoints::default();

    // Find the generation below which everything is retired, so that those files are skipped.
    for file in &checkpoint_files {
        for checkpoint_record in &file.checkpoint_records {
            all.retired_below = all.retired_below.max(checkpoint_record.retired_below);
        }
    }

    // Apply the records oldest first, so that newer entries replace older ones.
    for file in checkpoint_files {
        if file.generation < all.retired_below {
            continue;
        }
        all.last_valid
            .insert(WalId::new(file.generation, file.shard), file.number());
        let known = all
            .known
            .entry(WalId::new(file.generation, file.shard))
            .or_default();
        for checkpoint_record in file.checkpoint_records {
            known.from_lsn = known.from_lsn.max(checkpoint_record.replay_lsn);
            known.durable_lsn = known.durable_lsn.max(checkpoint_record.durable_lsn);
            for seal in checkpoint_record.seals {
                add_seal(&mut all.seals, seal);
            }

            // Keep the metadata snapshot that covers the most metadata entries.
            if let Some((upto, bytes)) = checkpoint_record.metadata {
                let is_newest = replay
                    .metadata_snapshot
                    .as_ref()
                    .is_none_or(|(previous_upto, _)| *previous_upto <= upto);
                if is_newest {
                    replay.metadata_snapshot = Some((upto, bytes));
                }
            }

            for record in checkpoint_record.partitions {
                replay.take_checkpoint_entry(record, WalId::new(file.generation, file.shard));
            }
        }
    }
    all
}

/// Adds a seal, which records the end LSN of a previous run's WAL. If two later runs sealed the
/// same WAL at different LSNs, which should not happen, the lower LSN wins, because no data beyond
/// it was served.
pub(super) fn add_seal(seals: &mut BTreeMap<WalId, Seal>, seal: Seal) {
    let end_lsn = seal.end_lsn;
    let known = seals.entry(seal.wal()).or_insert(seal);
    known.end_lsn = known.end_lsn.min(end_lsn);
}

impl Checkpoints {
    /// Returns the seal that a later broker run recorded for this WAL, if any.
    pub(super) fn seal_of(&self, wal: &WalId) -> Option<&Seal> {
        if mutant::is_injected(Mutant::StaleBatchPastSeal) {
            return None;
        }
        self.seals.get(wal)
    }
}

/// Result of scanning the WALs of previous generations.
#[derive(Default)]
pub(super) struct PreviousGenerations {
    /// The end of each scanned WAL, to be sealed by the new generation.
    pub(super) seals: Vec<Seal>,
    /// The files of all WALs. Recovered extents refer to them by index.
    pub(super) files: Vec<OldFileInfo>,
    pub(super) unsynced_tails: Vec<UnsyncedTail>,
    pub(super) torn: TornEntries,
}

/// Scans all WALs, and classifies invalid WAL batches and checkpoints.
pub(super) async fn scan_all(
    config: &StorageConfig,
    wals: &mut [OldWal],
    headerless: &[HeaderlessFile],
    checkpoints: &mut Checkpoints,
    replay: &mut Replay,
    report: &mut RecoveryReport,
) -> Result<PreviousGenerations, StorageError> {
    seal::read_seals(wals, checkpoints).await?;
    open::reject_headerless(headerless, checkpoints)?;

    let mut previous = PreviousGenerations::default();
    for (index, wal) in wals.iter_mut().enumerate() {
        previous
            .scan_wal(index, wal, checkpoints, replay, report)
            .await;
    }

    report.corruption.append(&mut replay.harmless_corruption);
    checkpoint_validation::classify(&config.data_dir, wals, checkpoints, replay, report)?;

    // Unless a corrupt checkpoint explains them, losses without a known location are reported
    // against the WAL directory.
    replay
        .fallback_location
        .get_or_insert_with(|| FileLocation::new(config.wal_path(), 0));
    report_missing_wals(wals, checkpoints, replay);
    Ok(previous)
}

impl PreviousGenerations {
    /// Scans the WAL with this index into `replay`, and records its files and its end.
    async fn scan_wal(
        &mut self,
        index: usize,
        wal: &mut OldWal,
        checkpoints: &mut Checkpoints,
        replay: &mut Replay,
        report: &mut RecoveryReport,
    ) {
        // Collect what the checkpoints, the seals and the end marker say about this WAL.
        let key = wal.id();
        let mut known = checkpoints.known.get(&key).copied().unwrap_or_default();
        let seal = checkpoints.seal_of(&key);
        known.seal = seal.map(|seal| seal.end_lsn);
        let cancelled = seal.map(|seal| seal.cancelled.clone());
        let end_marker = checkpoints.end_markers.get(&key);
        if let Some(end_marker) = end_marker {
            known.durable_lsn = known.durable_lsn.max(end_marker.durable_lsn);
            known.marker_coverage = Some(end_marker.lsn_range());
        }

        // Report the corrupt headers of files that are still needed.
        for file in wal
            .files
            .iter()
            .filter(|file| file.end_lsn() > known.from_lsn)
        {
            if let Some(what) = file.header_corruption {
                report.corruption.push(Corrupt {
                    file: file.path.clone(),
                    position: 0,
                    what: what.to_owned(),
                });
            }
        }

        // Tell the replay which WAL the entries come from, and scan it. Then let the replay note
        // each log's end offset from the end marker, so that it can detect missing records.
        replay.file_base = self.files.len();
        replay.wal = key;
        replay.has_metadata = wal.shard == METADATA_SHARD;
        replay.cancelled = cancelled.clone().map(BTreeSet::from_iter);
        let scanned = wal.scan(known, replay, &mut self.torn).await;
        replay.end_unconfirmed(end_marker.map_or(0, |end_marker| end_marker.durable_lsn));
        replay.apply_end_marker(end_marker, known.from_lsn);

        // If the WAL's last batches may never have been fsynced, recovery must copy them later.
        if let Some(from_lsn) = scanned.unsynced_lsn {
            self.unsynced_tails.push(UnsyncedTail {
                wal: index,
                file_base: replay.file_base,
                from_lsn,
                end_lsn: scanned.end_lsn,
            });
        }
        checkpoints.last_referenced.insert(key, scanned.checkpoint);
        report.wal_batches += scanned.wal_batches;
        report.torn_tails += usize::from(scanned.torn);
        self.seals.push(Seal {
            generation: wal.generation,
            shard: wal.shard,
            end_lsn: scanned.end_lsn,
            cancelled: cancelled.unwrap_or_default(),
        });
        self.files.extend(wal.files.iter().map(|file| OldFileInfo {
            name: file.name,
            bytes: file.bytes,
            start_lsn: file.start_lsn,
        }));
    }
}

/// Reports WALs that have no files although a seal, checkpoint or end marker shows that they hold
/// needed data.
fn report_missing_wals(wals: &[OldWal], checkpoints: &Checkpoints, replay: &mut Replay) {
    // Each of the three sources gives an LSN that a WAL is known to have reached.
    let sealed = checkpoints
        .seals
        .iter()
        .map(|(key, seal)| (*key, seal.end_lsn));
    let checkpointed = checkpoints
        .known
        .iter()
        .map(|(key, known)| (*key, known.durable_lsn));
    let marked = checkpoints
        .end_markers
        .iter()
        .map(|(key, end_marker)| (*key, end_marker.durable_lsn));

    for (key, end) in sealed.chain(checkpointed).chain(marked) {
        let WalId { generation, shard } = key;
        let known = checkpoints.known.get(&key);
        let is_needed = end > known.map_or(0, |known| known.from_lsn);
        let exists = wals.iter().any(|wal| wal.id() == key);
        if !is_needed || exists || generation < checkpoints.retired_below {
            continue;
        }

        let what = "all files of a WAL that is still needed are missing".to_owned();
        replay.unattributed_losses.push(Corrupt {
            file: format!("WAL of generation {generation}, shard {shard}").into(),
            position: end,
            what,
        });
    }
}
