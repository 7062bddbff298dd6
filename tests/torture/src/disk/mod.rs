//! A simulated disk with only the minimum durability guarantees: synced changes survive a power
//! cut, and any other change may be lost, torn or reordered.
//!
//! A file's data and size are durable once the file is synced. A new name, rename or unlink is
//! durable once the directory is synced. A sync covers the changes that arrived before it was
//! requested.

mod content;
mod entries;
mod mount;

use std::collections::BTreeMap;
use std::ffi::OsStr;

pub(crate) use content::PowerCutStats;
pub(crate) use mount::Mount;

use crate::rng::Rng;
use content::Content;
use entries::{DirEntries, EntryKey};

/// The probabilities, in percent, that each kind of unsynced change survives or is torn. Chosen
/// randomly for each power cut.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SurvivalOdds {
    data: u64,
    torn: u64,
    sizes: u64,
    names: u64,
}

impl SurvivalOdds {
    pub(crate) fn random(rng: &mut Rng) -> Self {
        let chances = [0, 20, 50, 80, 100];
        Self {
            data: *rng.pick(&chances),
            torn: *rng.pick(&[0, 10, 30]),
            sizes: *rng.pick(&chances),
            names: *rng.pick(&chances),
        }
    }

    const fn all(percent: u64) -> Self {
        Self {
            data: percent,
            torn: 0,
            sizes: percent,
            names: percent,
        }
    }
}

/// The kind of sync that the simulated disk deliberately acknowledges but skips. This fault mimics
/// a missing fsync in the broker, to check that the test would detect one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum InjectedBug {
    /// Skip syncs of WAL files.
    Wal,
    /// Skip syncs of directories.
    Directory,
    /// Skip syncs of segments.
    Segment,
    /// Skip syncs of checkpoints.
    Checkpoint,
    /// Skip all syncs once the load has started, like a device that ignores cache flushes, and lose
    /// all writes since then.
    Flush,
}

impl InjectedBug {
    fn hits(self, path: &str, directory: bool) -> bool {
        match self {
            Self::Flush => true,
            Self::Directory => directory,
            Self::Wal => !directory && path.ends_with(".wal"),
            Self::Segment => !directory && path.ends_with(".log"),
            Self::Checkpoint => !directory && path.contains("/checkpoint/"),
        }
    }
}

/// Default capacity, which is more than any run writes.
const CAPACITY_BYTES: u64 = 16 << 30;

/// The FUSE inode number of the root directory.
pub(crate) const ROOT: u64 = 1;

#[derive(Debug)]
struct Inode {
    /// The file's contents, or `None` for a directory.
    content: Option<Content>,
    mode: u16,
    /// The path at which the inode was created, or to which it was last renamed.
    path: String,
}

/// The in-memory simulated disk.
#[derive(Debug)]
pub(crate) struct Disk {
    inodes: BTreeMap<u64, Inode>,
    names: DirEntries,
    next_inode: u64,
    /// Sequence counter for changes and syncs, in arrival order.
    arrivals: u64,
    pub(crate) injected_bug: Option<InjectedBug>,
    /// Whether each write is synced before it completes, as on a device without a volatile cache.
    pub(crate) is_write_through: bool,
    /// Number of power cuts so far.
    cuts: u64,
    /// Maximum total size of all files.
    pub(crate) capacity_bytes: u64,
    /// Number of writes rejected because the disk was full.
    pub(crate) rejected: u64,
    pub(crate) syncs: u64,
    pub(crate) syncs_skipped: u64,
}

impl Disk {
    pub(crate) fn new() -> Self {
        let root = Inode {
            content: None,
            mode: 0o755,
            path: String::new(),
        };
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            names: DirEntries::default(),
            next_inode: ROOT + 1,
            arrivals: 0,
            injected_bug: None,
            is_write_through: false,
            cuts: 0,
            capacity_bytes: CAPACITY_BYTES,
            rejected: 0,
            syncs: 0,
            syncs_skipped: 0,
        }
    }

    /// Creates a durable file of `bytes` zeros in the root directory.
    pub(crate) fn create_image(&mut self, name: &str, bytes: usize) {
        let inode = self.make((ROOT, name.into()), 0o600, false);
        *self.content(inode).expect("a file") = Content::zeroed(bytes);

        let number = self.arrive();
        self.sync(ROOT, number);
    }

    pub(crate) fn free_bytes(&self) -> u64 {
        let held = self
            .inodes
            .iter()
            .filter(|(inode, _)| self.is_named(**inode));
        let contents = held.filter_map(|(_, inode)| inode.content.as_ref());
        let used: u64 = contents.map(|content| content.now.len() as u64).sum();
        self.capacity_bytes.saturating_sub(used)
    }

    fn is_named(&self, inode: u64) -> bool {
        self.names.now.values().any(|named| *named == inode)
    }

    /// Writes `bytes` if there is enough free space. Returns whether the bytes were written, or
    /// `None` for an unknown file.
    fn write(&mut self, inode: u64, at: usize, bytes: &[u8]) -> Option<bool> {
        let number = self.arrive();
        let length = self.content(inode)?.now.len();
        let grows = (at + bytes.len()).saturating_sub(length) as u64;
        if grows > 0 && self.capacity_bytes < CAPACITY_BYTES && grows > self.free_bytes() {
            self.rejected += 1;
            return Some(false);
        }
        self.content(inode)?.write(number, at, bytes);
        Some(true)
    }

    fn arrive(&mut self) -> u64 {
        self.arrivals += 1;
        self.arrivals
    }

    fn find(&self, slot: &EntryKey) -> Option<u64> {
        self.names.now.get(slot).copied()
    }

    fn path(&self, slot: &EntryKey) -> String {
        let parent = self.inodes.get(&slot.0).map_or("", |inode| &inode.path);
        format!("{parent}/{}", slot.1.to_string_lossy())
    }

    fn make(&mut self, slot: EntryKey, mode: u32, directory: bool) -> u64 {
        let inode = self.next_inode;
        let number = self.arrive();
        self.next_inode += 1;
        let made = Inode {
            content: (!directory).then(Content::default),
            mode: u16::try_from(mode & 0o777).expect("nine bits"),
            path: self.path(&slot),
        };
        self.inodes.insert(inode, made);
        self.names.link(number, slot, inode);
        inode
    }

    fn rename(&mut self, from: EntryKey, to: EntryKey) -> Option<u64> {
        let inode = self.find(&from)?;
        let number = self.arrive();
        let path = self.path(&to);
        self.inodes.get_mut(&inode)?.path = path;
        self.names.rename(number, from, to, inode);
        Some(inode)
    }

    fn unlink(&mut self, slot: EntryKey) -> Option<u64> {
        let inode = self.find(&slot)?;
        let number = self.arrive();
        self.names.unlink(number, slot, inode);
        Some(inode)
    }

    fn children(&self, directory: u64) -> impl Iterator<Item = (&OsStr, u64)> {
        let all = self.names.now.iter();
        all.filter(move |((parent, _), _)| *parent == directory)
            .map(|((_, name), inode)| (name.as_os_str(), *inode))
    }

    fn content(&mut self, inode: u64) -> Option<&mut Content> {
        self.inodes.get_mut(&inode)?.content.as_mut()
    }

    /// Starts a sync and returns the sequence number below which it makes changes durable. Returns
    /// 0 if the disk is configured to skip this kind of sync.
    fn begin_sync(&mut self, inode: u64) -> Option<u64> {
        let requested = self.inodes.get(&inode)?;
        let directory = requested.content.is_none();
        let skipped = self
            .injected_bug
            .is_some_and(|p| p.hits(&requested.path, directory));
        self.syncs += 1;
        self.syncs_skipped += u64::from(skipped);
        let number = self.arrive();
        Some(if skipped { 0 } else { number })
    }

    fn sync(&mut self, inode: u64, number: u64) {
        match self.content(inode) {
            Some(content) => content.sync(number),
            None => self.names.sync(inode, number),
        }
    }

    /// Simulates a power cut.
    pub(crate) fn cut(&mut self, rng: &mut Rng) -> PowerCutStats {
        self.cuts += 1;
        let odds = match self.injected_bug {
            // A random part of the writes would corrupt ext4 or XFS, and the broker would not run.
            Some(InjectedBug::Flush) => SurvivalOdds::all(0),
            _ => SurvivalOdds::random(rng),
        };
        let mut stats = PowerCutStats::default();
        self.names.cut(rng, &odds, &mut stats);
        let held: std::collections::BTreeSet<u64> = self.names.now.values().copied().collect();
        self.inodes
            .retain(|inode, _| *inode == ROOT || held.contains(inode));
        for inode in self.inodes.values_mut() {
            if let Some(content) = &mut inode.content {
                content.cut(rng, &odds, &mut stats);
            }
        }
        stats
    }
}
