//! Corruption injected while the broker is down: a flipped bit or an unreadable block.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use tailwater_shards::sim::Simulation;
use tailwater_shards::{BLOCK_BYTES, dir};
use uuid::Uuid;

use crate::choices::Rng;
use crate::event::Tp;
use crate::history::{Action, Step};
use crate::machine::DATA;

/// One in this many histories corrupts a recent WAL batch after a crash under load.
const UNDER_LOAD_ONE_IN: u64 = 6;
/// The number of batches at the end of a WAL that count as recent.
const LAST_WAL_BATCHES: usize = 6;

/// A corruption to inject.
#[derive(Clone, Copy, Debug)]
pub struct Corruption {
    /// The seed that selects the file and the byte.
    pub at: u64,
    /// Whether to make a whole block unreadable instead of flipping a bit.
    pub unreadable: bool,
    /// The files to choose from.
    pub target: CorruptionTarget,
}

/// The set of files that a corruption may affect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CorruptionTarget {
    /// Any file except group snapshots.
    AnyFile,
    /// A group coordinator snapshot.
    Snapshot,
    /// One of the last WAL batches that later batches prove to have been durable. Such a batch is
    /// so recent that the WAL may be the only record of which partitions it contained.
    LastWalBatches,
}

/// In some histories, corrupts a recent WAL batch at one restart that has no other corruption.
pub(crate) fn interleave(seed: u64, steps: &mut [Step]) {
    let mut choices = Rng::new(seed ^ 0x726f_7420_6c61_7374);
    if !choices.one_in(UNDER_LOAD_ONE_IN) {
        return;
    }
    // Skip restarts that also inject a crash during recovery. That crash could discard the later,
    // unsynced batches that prove the corrupted batch was durable, making the corruption
    // indistinguishable from a torn write.
    let ends = steps.iter_mut().filter_map(|step| match &mut step.what {
        Action::Ends(restart) if restart.corruption.is_none() && restart.again.is_empty() => {
            Some(restart)
        }
        _ => None,
    });
    let mut ends: Vec<_> = ends.collect();
    if ends.is_empty() {
        return;
    }
    let index = usize::try_from(choices.below(ends.len() as u64)).expect("an index");
    ends[index].corruption = Some(Corruption {
        at: choices.next(),
        unreadable: choices.one_in(2),
        target: CorruptionTarget::LastWalBatches,
    });
}

/// The type of a corrupted file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Root,
    Checkpoint,
    Wal,
    Segment,
    Index,
    /// A group coordinator snapshot.
    Snapshot,
}

const KINDS: [Kind; 5] = [
    Kind::Wal,
    Kind::Segment,
    Kind::Index,
    Kind::Checkpoint,
    Kind::Root,
];

/// A corruption that has been injected.
#[derive(Clone, Debug)]
pub(crate) struct InjectedCorruption {
    pub(crate) path: PathBuf,
    pub(crate) kind: Kind,
    /// The partition that the file belongs to, if any.
    pub(crate) tp: Option<Tp>,
    at: u64,
    /// The flipped bit, or `None` if the block was made unreadable.
    mask: Option<u8>,
    /// The original contents of the block.
    block: Vec<u8>,
}

impl InjectedCorruption {
    /// Injects a corruption. Returns `None` if no file of the chosen type has data to corrupt.
    pub(crate) fn choose(
        sim: &mut Simulation,
        corruption: Corruption,
    ) -> Option<InjectedCorruption> {
        let mut choices = Rng::new(corruption.at);
        let kind = match corruption.target {
            CorruptionTarget::AnyFile => choices.pick(&KINDS),
            CorruptionTarget::Snapshot => Kind::Snapshot,
            CorruptionTarget::LastWalBatches => Kind::Wal,
        };
        let all = sim.run(files());
        let of_kind = all.into_iter().filter(|path| kind_of(path) == Some(kind));
        let paths: Vec<PathBuf> = of_kind.collect();
        if paths.is_empty() {
            return None;
        }
        let (path, place) = match corruption.target {
            CorruptionTarget::LastWalBatches => {
                let places = last_wal_batches(sim, &paths);
                let places: Vec<_> = places.iter().collect();
                (!places.is_empty()).then(|| choices.pick(&places).clone())?
            }
            CorruptionTarget::AnyFile | CorruptionTarget::Snapshot => {
                let path = choices.pick(&paths.iter().collect::<Vec<_>>());
                (path.clone(), 0..usize::MAX)
            }
        };
        let bytes = sim.read_file(&path).ok()?;
        // Choose among nonzero bytes, because most of a WAL file is empty.
        let place = place.start..place.end.min(bytes.len());
        let used: Vec<usize> = place.filter(|at| bytes[*at] != 0).collect();
        if used.is_empty() {
            return None;
        }
        let at = choices.pick(&used);
        let mask = (!corruption.unreadable).then(|| 1 << choices.u8(8));
        let block = bytes.get(at / BLOCK_BYTES * BLOCK_BYTES..)?;
        let block = block.get(..BLOCK_BYTES).unwrap_or(block).to_vec();
        let corrupted = InjectedCorruption {
            tp: tp_of(&path),
            at: at as u64,
            mask,
            block,
            path,
            kind,
        };
        corrupted.inject(sim);
        Some(corrupted)
    }

    /// Creates an unreadable block in a WAL file, for tests.
    #[cfg(test)]
    pub(crate) fn wal(path: &str) -> InjectedCorruption {
        InjectedCorruption {
            path: path.into(),
            kind: Kind::Wal,
            tp: None,
            at: 0,
            mask: None,
            block: Vec::new(),
        }
    }

    pub(crate) fn is_one_bit(&self) -> bool {
        self.mask.is_some()
    }

    /// Undoes the corruption if the file still exists. This is safe because a failed startup
    /// changes no files except leftovers of earlier failed startups.
    pub(crate) fn repair(&self, sim: &Simulation) {
        let faults = sim.faults();
        let healed = match self.mask {
            Some(mask) => faults.corrupt(&self.path, self.at, mask),
            None => faults.restore(&self.path, self.at, &self.block),
        };
        drop(healed);
    }

    fn inject(&self, sim: &Simulation) {
        let faults = sim.faults();
        let struck = match self.mask {
            Some(mask) => faults.corrupt(&self.path, self.at, mask),
            None => faults.unreadable(&self.path, self.at),
        };
        struck.expect("a file that was just read");
    }

    /// Returns whether a message mentions the corrupted file.
    pub(crate) fn is_named(&self, message: &str) -> bool {
        let name = self.path.file_name().unwrap_or_default();
        message.contains(&*name.to_string_lossy())
    }
}

/// The position of the start LSN in a WAL file header.
const FILE_LSN: usize = 58;
/// The positions of the LSN, the durable LSN and the length in a WAL batch header.
const BATCH_LSN: usize = 16;
const BATCH_DURABLE_LSN: usize = 32;
const BATCH_LENGTH: usize = 44;
/// The byte position of the first entry's header within a WAL batch. The bytes there are zero if
/// the batch has no entries.
const BATCH_FIRST_ENTRY: usize = 96;

/// A batch in a WAL file.
struct WalBatch {
    lsn: u64,
    /// The durable LSN when this batch was built: all batches that start below it were durable.
    durable: u64,
    has_entry: bool,
    path: PathBuf,
    place: Range<usize>,
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Returns the batches written to a WAL file since it was last recycled.
fn wal_batches(path: &Path, bytes: &[u8]) -> Vec<WalBatch> {
    let mut found = Vec::new();
    let Some(blocks) = bytes.get(BLOCK_BYTES..) else {
        return found;
    };
    let mut lsn = u64_at(bytes, FILE_LSN);
    for (at, block) in (BLOCK_BYTES..)
        .step_by(BLOCK_BYTES)
        .zip(blocks.as_chunks::<BLOCK_BYTES>().0)
    {
        if block.starts_with(b"MCWT") && u64_at(block, BATCH_LSN) == lsn {
            let length = u64_at(block, BATCH_LENGTH) & u64::from(u32::MAX);
            let length = usize::try_from(length).expect("a u32");
            found.push(WalBatch {
                lsn,
                durable: u64_at(block, BATCH_DURABLE_LSN),
                has_entry: block[BATCH_FIRST_ENTRY] != 0,
                path: path.to_owned(),
                place: at..at + length,
            });
        }
        lsn += block.len() as u64;
    }
    found
}

/// Returns the file and byte range of the last non-empty WAL batches that later batches prove to
/// have been durable. Considers only the WALs of the latest broker run.
fn last_wal_batches(sim: &Simulation, paths: &[PathBuf]) -> Vec<(PathBuf, Range<usize>)> {
    // File names consist of the generation (startup counter), shard and sequence number, each with
    // a fixed width.
    let wal_of = |path: &Path| Some(path.file_name()?.to_str()?.rsplit_once('-')?.0.to_owned());
    let newest = paths.iter().filter_map(|path| wal_of(path)).max();
    let newest = newest.unwrap_or_default();
    let generation = newest.split('-').next().unwrap_or_default();
    let mut wals: BTreeMap<String, Vec<WalBatch>> = BTreeMap::new();
    for path in paths {
        let wal = wal_of(path).filter(|wal| wal.starts_with(generation));
        // A power loss may have left an unreadable block.
        if let Ok(bytes) = sim.read_file(path)
            && let Some(wal) = wal
        {
            wals.entry(wal)
                .or_default()
                .extend(wal_batches(path, &bytes));
        }
    }
    let mut last = Vec::new();
    for mut wal_batches in wals.into_values() {
        wal_batches.sort_by_key(|commit| commit.lsn);
        let durable = wal_batches.iter().map(|commit| commit.durable).max();
        wal_batches.retain(|commit| commit.has_entry && Some(commit.lsn) < durable);
        let from = wal_batches.len().saturating_sub(LAST_WAL_BATCHES);
        let places = wal_batches.drain(from..);
        last.extend(places.map(|commit| (commit.path, commit.place)));
    }
    last
}

async fn files() -> Vec<PathBuf> {
    let mut pending = vec![PathBuf::from(DATA)];
    let mut files = Vec::new();
    while let Some(next) = pending.pop() {
        for entry in dir::list(&next).await.unwrap_or_default() {
            let path = next.join(&entry.name);
            let list = if entry.is_dir {
                &mut pending
            } else {
                &mut files
            };
            list.push(path);
        }
    }
    files.sort();
    files
}

fn kind_of(path: &Path) -> Option<Kind> {
    let name = path.file_name()?.to_str()?;
    match path.extension().and_then(|end| end.to_str()) {
        Some("wal") => Some(Kind::Wal),
        Some("log") => Some(Kind::Segment),
        Some("index") => Some(Kind::Index),
        Some("a" | "b") => Some(Kind::Checkpoint),
        _ if name == "snapshot" => Some(Kind::Snapshot),
        _ => (name == "root").then_some(Kind::Root),
    }
}

fn tp_of(path: &Path) -> Option<Tp> {
    let partition = path.parent()?;
    let topic = partition.parent()?.file_name()?.to_str()?;
    let number = partition.file_name()?.to_str()?.parse().ok()?;
    Some((Uuid::try_parse(topic).ok()?, number))
}
