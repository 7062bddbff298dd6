//! Implements `crate::File` in the simulator. Each method submits an [`Op`] to the simulated disk
//! of the current machine, which performs it after a random latency in virtual time.

use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;

use super::Shard;
use crate::buf::SharedBuf;
use crate::sim::disk::{Fd, Op, Output, SyncScope};

/// An open file; clones share the descriptor.
#[derive(Clone)]
pub(crate) struct File {
    descriptor: Rc<Descriptor>,
}

struct Descriptor {
    shard: Shard,
    fd: Fd,
}

impl Drop for Descriptor {
    fn drop(&mut self) {
        self.shard.on_machine(|machine| machine.disk.close(self.fd));
    }
}

fn unexpected(output: &Output) -> ! {
    unreachable!("unexpected result type for this disk operation: {output:?}")
}

impl File {
    pub(crate) async fn open(path: &Path, create_new: bool, write: bool) -> io::Result<File> {
        let shard = Shard::current();
        let op = Op::Open {
            path: path.to_owned(),
            create_new,
            write,
        };
        match shard.submit(op).await? {
            Output::Fd(fd) => Ok(File {
                descriptor: Rc::new(Descriptor { shard, fd }),
            }),
            other => unexpected(&other),
        }
    }

    async fn submit(&self, op: Op) -> io::Result<Output> {
        self.descriptor.shard.submit(op).await
    }

    /// Submits an operation that has no output, and waits for it.
    async fn run(&self, op: Op) -> io::Result<()> {
        match self.submit(op).await? {
            Output::Done => Ok(()),
            other => unexpected(&other),
        }
    }

    /// Returns `self`, which implements the descriptor calls directly in the simulator.
    pub(crate) fn descriptor(&self) -> &Self {
        self
    }

    pub(crate) fn try_lock(&self) -> io::Result<bool> {
        self.descriptor
            .shard
            .on_machine(|machine| machine.disk.try_lock(self.descriptor.fd))
    }

    pub(crate) async fn write(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        let fd = self.descriptor.fd;
        self.run(Op::Write {
            fd,
            pos,
            data: buf.bytes(),
            then_sync: None,
        })
        .await
    }

    pub(crate) async fn sync(&self) -> io::Result<()> {
        // The sync covers only the writes that are complete now, so record the disk's current
        // sequence number.
        let covers = self
            .descriptor
            .shard
            .on_machine(|machine| machine.disk.seq());
        self.run(Op::Sync {
            fd: self.descriptor.fd,
            covers,
            only: false,
        })
        .await
    }

    pub(crate) async fn write_durable(
        &self,
        pos: u64,
        buf: &SharedBuf,
        written: impl FnOnce(u64),
    ) -> io::Result<()> {
        let fd = self.descriptor.fd;
        let data = buf.bytes();
        self.run(Op::Write {
            fd,
            pos,
            data,
            then_sync: Some(SyncScope::File),
        })
        .await?;
        written(self.descriptor.shard.now_nanos());
        Ok(())
    }

    pub(crate) async fn write_dsync(&self, pos: u64, buf: &SharedBuf) -> io::Result<()> {
        self.run(Op::Write {
            fd: self.descriptor.fd,
            pos,
            data: buf.bytes(),
            then_sync: Some(SyncScope::Write),
        })
        .await
    }

    pub(crate) async fn has_fast_dsync(&self) -> io::Result<bool> {
        let shared = &self.descriptor.shard.shared;
        Ok(shared.world(|world| world.disks_have_fua))
    }

    pub(crate) async fn read(&self, pos: u64, len: usize) -> io::Result<Bytes> {
        let fd = self.descriptor.fd;
        match self.submit(Op::Read { fd, pos, len }).await? {
            Output::Bytes(bytes) => Ok(bytes),
            other => unexpected(&other),
        }
    }

    pub(crate) async fn size(&self) -> io::Result<u64> {
        let fd = self.descriptor.fd;
        match self.submit(Op::Size { fd }).await? {
            Output::Number(bytes) => Ok(bytes),
            other => unexpected(&other),
        }
    }

    pub(crate) async fn truncate(&self, len: u64) -> io::Result<()> {
        self.run(Op::Truncate {
            fd: self.descriptor.fd,
            bytes: len,
        })
        .await
    }

    pub(crate) async fn preallocate(&self, len: u64) -> io::Result<()> {
        self.run(Op::Preallocate {
            fd: self.descriptor.fd,
            bytes: len,
        })
        .await
    }

    /// Closes this handle. Dropping the last handle closes the descriptor, which takes no time.
    pub(crate) async fn close(self) {}
}
