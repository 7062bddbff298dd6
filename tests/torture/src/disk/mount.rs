//! Mounts the simulated disk with FUSE. Kernel caching is disabled, so every operation reaches the
//! disk.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    BackgroundSession, Config, Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, Mode, MountOption, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, SecurityContext, SetAttr, WriteFlags,
};
use rustix::mount::{UnmountFlags, unmount};

use super::entries::EntryKey;
use super::{Disk, ROOT};
use crate::failure::{Failure, fail};

const BLOCK_BYTES: u32 = 4096;
/// Duration of a sync, long enough that some I/O is always in flight at a power cut.
const SYNC_TIME: Duration = Duration::from_micros(300);

type Shared = Arc<Mutex<Disk>>;

/// A sync in flight.
struct PendingSync {
    inode: u64,
    /// The sequence number below which the sync makes changes durable.
    number: u64,
    reply: SyncReply,
}

/// The request that completes with a sync.
enum SyncReply {
    Fsync(ReplyEmpty),
    /// A write of this many bytes to a write-through disk.
    Write(ReplyWrite, u32),
}

impl SyncReply {
    fn succeed(self) {
        match self {
            Self::Fsync(reply) => reply.ok(),
            Self::Write(reply, bytes) => reply.written(bytes),
        }
    }

    fn fail(self) {
        match self {
            Self::Fsync(reply) => reply.error(Errno::EIO),
            Self::Write(reply, _) => reply.error(Errno::EIO),
        }
    }
}

struct FuseDisk {
    disk: Shared,
    /// The disk's power cut count at mount time.
    cuts: u64,
    /// Queue of the syncs in flight, which complete in order.
    syncs: Sender<PendingSync>,
}

/// A mount of the simulated disk, unmounted on drop.
pub(crate) struct Mount {
    at: PathBuf,
    _session: BackgroundSession,
}

impl Mount {
    pub(crate) fn new(disk: &Shared, at: &Path) -> Result<Self, Failure> {
        let (syncs, requested) = channel::<PendingSync>();
        let theirs = Arc::clone(disk);
        let cuts = lock(disk).cuts;
        std::thread::spawn(move || {
            for sync in requested {
                std::thread::sleep(SYNC_TIME);
                let mut disk = lock(&theirs);
                if disk.cuts != cuts {
                    sync.reply.fail();
                    continue;
                }
                disk.sync(sync.inode, sync.number);
                drop(disk);
                sync.reply.succeed();
            }
        });
        let served = FuseDisk {
            disk: Arc::clone(disk),
            cuts,
            syncs,
        };
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName("powercut".to_owned()),
            MountOption::DefaultPermissions,
        ];
        match fuser::spawn_mount(served, at, &config) {
            Ok(session) => Ok(Self {
                at: at.to_owned(),
                _session: session,
            }),
            Err(error) => fail(format!(
                "cannot mount the simulated disk at {}: {error}. This needs /dev/fuse \
                 (`modprobe fuse`; in a container `--device /dev/fuse --cap-add SYS_ADMIN`) and root",
                at.display()
            )),
        }
    }
}

impl Drop for Mount {
    /// Aborts the FUSE connection and detaches the mount. The kernel may still hold files open, for
    /// a killed process or a loop device, but their I/O fails from now on.
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.at, UnmountFlags::FORCE | UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", self.at.display());
        }
    }
}

fn lock(disk: &Shared) -> MutexGuard<'_, Disk> {
    disk.lock().expect("the lock is not poisoned")
}

fn slot(parent: INodeNo, name: &OsStr) -> EntryKey {
    (parent.0, name.to_owned())
}

fn attr(disk: &Disk, inode: u64) -> Option<FileAttr> {
    let held = disk.inodes.get(&inode)?;
    let size = held.content.as_ref().map_or(0, |c| c.now.len()) as u64;
    Some(FileAttr {
        ino: INodeNo(inode),
        size,
        blocks: size.div_ceil(512),
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: match held.content {
            Some(_) => FileType::RegularFile,
            None => FileType::Directory,
        },
        perm: held.mode,
        nlink: 1,
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    })
}

impl FuseDisk {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        lock(&self.disk)
    }

    /// Returns the disk, or `None` if there has been a power cut since it was mounted.
    fn powered(&self) -> Option<MutexGuard<'_, Disk>> {
        let disk = self.disk();
        (disk.cuts == self.cuts).then_some(disk)
    }

    fn entry(disk: &Disk, inode: Option<u64>, reply: ReplyEntry) {
        match inode.and_then(|inode| attr(disk, inode)) {
            Some(attr) => reply.entry(&Duration::ZERO, &attr, Generation(0)),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn synced(&self, inode: INodeNo, reply: SyncReply) {
        let requested = self.powered().and_then(|mut disk| disk.begin_sync(inode.0));
        let Some(number) = requested else {
            return reply.fail();
        };
        let sync = PendingSync {
            inode: inode.0,
            number,
            reply,
        };
        if let Err(unsent) = self.syncs.send(sync) {
            unsent.0.reply.fail();
        }
    }
}

fn done(found: Option<u64>, reply: ReplyEmpty) {
    match found {
        Some(_) => reply.ok(),
        None => reply.error(Errno::ENOENT),
    }
}

impl Filesystem for FuseDisk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let disk = self.disk();
        Self::entry(&disk, disk.find(&slot(parent, name)), reply);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match attr(&self.disk(), ino.0) {
            Some(attr) => reply.attr(&Duration::ZERO, &attr),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _kill_suid_gid: bool,
        reply: ReplyAttr,
    ) {
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let number = disk.arrive();
        if let Some(content) = disk.content(ino.0)
            && let Some(size) = changes.size
        {
            content.resize(number, usize::try_from(size).expect("64 bits"));
        }
        match attr(&disk, ino.0) {
            Some(attr) => reply.attr(&Duration::ZERO, &attr),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let made = disk.make(slot(parent, name), mode.bits().into(), true);
        Self::entry(&disk, Some(made), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(
            self.powered()
                .and_then(|mut disk| disk.unlink(slot(parent, name))),
            reply,
        );
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let slot = slot(parent, name);
        let inode = disk.find(&slot);
        if inode.is_some_and(|inode| disk.children(inode).next().is_some()) {
            return reply.error(Errno::ENOTEMPTY);
        }
        done(disk.unlink(slot), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        newparent: INodeNo,
        newname: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let from = slot(parent, name);
        let to = slot(newparent, newname);
        done(
            self.powered().and_then(|mut disk| disk.rename(from, to)),
            reply,
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        _umask: Mode,
        _: OpenFlags,
        _kill_suid_gid: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let slot = slot(parent, name);
        let inode = disk.find(&slot);
        let inode = inode.unwrap_or_else(|| disk.make(slot, mode.bits().into(), false));
        match attr(&disk, inode) {
            Some(attr) => {
                reply.created(&Duration::ZERO, &attr, Generation(0), FileHandle(0), DIRECT)
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), DIRECT);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let Some(content) = disk.content(ino.0) else {
            return reply.error(Errno::ENOENT);
        };
        let from = usize::try_from(offset)
            .expect("64 bits")
            .min(content.now.len());
        let end = (from + size as usize).min(content.now.len());
        reply.data(&content.now[from..end]);
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let at = usize::try_from(offset).expect("64 bits");
        let bytes = u32::try_from(data.len()).expect("at most 16 MiB");
        let Some(mut disk) = self.powered() else {
            return reply.error(Errno::EIO);
        };
        let written = disk.write(ino.0, at, data);
        let is_write_through = disk.is_write_through;
        drop(disk);

        match written {
            Some(true) if is_write_through => self.synced(ino, SyncReply::Write(reply, bytes)),
            Some(true) => reply.written(bytes),
            Some(false) => reply.error(Errno::ENOSPC),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.synced(ino, SyncReply::Fsync(reply));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        self.synced(ino, SyncReply::Fsync(reply));
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let disk = self.disk();
        let dots = [(OsStr::new("."), ino.0), (OsStr::new(".."), ROOT)];
        let all = dots.into_iter().chain(disk.children(ino.0));
        for (at, (name, inode)) in all.enumerate().skip(usize::try_from(offset).expect("few")) {
            let file = disk.inodes.get(&inode).is_some_and(|i| i.content.is_some());
            let kind = if file {
                FileType::RegularFile
            } else {
                FileType::Directory
            };
            if reply.add(INodeNo(inode), at as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let disk = self.disk();
        let blocks = disk.capacity_bytes / u64::from(BLOCK_BYTES);
        let free = disk.free_bytes() / u64::from(BLOCK_BYTES);
        drop(disk);
        reply.statfs(
            blocks,
            free,
            free,
            1 << 20,
            1 << 20,
            BLOCK_BYTES,
            255,
            BLOCK_BYTES,
        );
    }

    fn fallocate(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _offset: u64,
        _length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        // A loop device uses these modes to zero a range. Without them, the kernel writes zeros.
        let zeroing = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_ZERO_RANGE;
        if mode.intersects(zeroing) {
            return reply.error(Errno::EOPNOTSUPP);
        }

        // Allocation is a no-op: the simulated disk need not reserve space, and KEEP_SIZE leaves
        // the file size unchanged.
        reply.ok();
    }
}

/// Open flags that bypass the page cache and allow parallel writes to one file.
const DIRECT: FopenFlags =
    FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_failure_explains_requirements() {
        let disk = Arc::new(Mutex::new(Disk::new()));
        let Err(Failure(message)) = Mount::new(&disk, Path::new("/nowhere/to/be/found")) else {
            panic!("the mount unexpectedly succeeded");
        };
        assert!(message.contains("modprobe fuse"), "{message}");
    }
}
