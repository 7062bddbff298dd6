//! An emulated AWS gp3 volume, for benchmarks of a broker on a slow cloud disk.
//!
//! [`mount`] creates a FUSE file, and the caller puts a loop device on that file. The contents are
//! in memory, so each read or write is done at once. Its response is then delayed by the latency
//! that `VolumeModel`, the simulator's model of such a volume, computes.

use std::io;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result};
use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    INodeNo, InitFlags, KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyOpen,
    ReplyWrite, Request, WriteFlags,
};
use tailwater_shards::sim::{VolumeLimits, VolumeModel};

use super::delay::{DelayQueue, raise_priority};
use crate::clock::now_ns;

/// The volume's size. Only the blocks that were written take memory.
const BYTES: usize = 8 << 30;
const QUEUE_DEPTH: u16 = 1024;

struct CloudVolume {
    /// The volume's contents, and the model that computes its latencies.
    state: Mutex<(Vec<u8>, VolumeModel)>,
    responses: DelayQueue,
}

/// Creates the volume as the file `path`.
pub(super) fn mount(path: &Path) -> Result<BackgroundSession> {
    std::fs::write(path, [])?;
    let volume = CloudVolume {
        state: Mutex::new((vec![0; BYTES], VolumeModel::new(VolumeLimits::GP3))),
        responses: DelayQueue::start(),
    };
    fuser::spawn_mount(volume, path, &Config::default())
        .context("cannot emulate a volume, which needs root and /dev/fuse")
}

impl CloudVolume {
    /// Calls `access` with a range of the volume, if that exists, and returns its result with the
    /// transfer's latency.
    fn transfer<T>(
        &self,
        offset: u64,
        len: usize,
        access: impl FnOnce(&mut [u8]) -> T,
    ) -> Option<(T, Duration)> {
        let (contents, model) = &mut *self.state.lock().ok()?;
        let result = access(contents.get_mut(offset as usize..)?.get_mut(..len)?);
        Some((result, model.transfer(now_ns(), len)))
    }
}

impl Filesystem for CloudVolume {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let is_concurrent = config.add_capabilities(InitFlags::FUSE_ASYNC_DIO).is_ok()
            && config.set_max_background(QUEUE_DEPTH).is_ok();
        if !is_concurrent {
            return Err(io::Error::other("FUSE lacks asynchronous direct I/O"));
        }
        Ok(())
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let attr = FileAttr {
            ino,
            size: BYTES as u64,
            blocks: 0,
            atime: UNIX_EPOCH,
            mtime: UNIX_EPOCH,
            ctime: UNIX_EPOCH,
            crtime: UNIX_EPOCH,
            kind: FileType::RegularFile,
            perm: 0o600,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            blksize: 4096,
            flags: 0,
        };
        reply.attr(&Duration::from_secs(3600), &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _kill_suid_gid: bool, reply: ReplyOpen) {
        raise_priority();
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.transfer(offset, size as usize, |range| range.to_vec()) {
            Some((data, latency)) => self.responses.push(latency, move || reply.data(&data)),
            None => reply.error(Errno::EIO),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let len = data.len();
        match self.transfer(offset, len, |range| range.copy_from_slice(data)) {
            Some(((), latency)) => self
                .responses
                .push(latency, move || reply.written(len as u32)),
            None => reply.error(Errno::EIO),
        }
    }
}
