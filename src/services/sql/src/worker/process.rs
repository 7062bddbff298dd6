//! The service's side of a worker.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::task::{JoinHandle, spawn_blocking};

use super::{WorkerCommand, protocol};
use crate::error::{ErrorKind, QueryError, memory_error};

/// How much of a worker's standard error is kept.
const STDERR_BYTES_MAX: u64 = 8 << 10;

/// A running worker. It exits when its socket is closed, so it cannot outlive the service.
pub(crate) struct WorkerProcess {
    child: Child,
    socket: UnixStream,
    stderr: JoinHandle<Vec<u8>>,
}

fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
    ours.set_nonblocking(true)?;
    Ok((UnixStream::from_std(ours)?, theirs.into()))
}

impl WorkerProcess {
    pub(crate) fn spawn(command: &WorkerCommand) -> io::Result<Self> {
        let ((socket, stdin), (diagnostics, stderr)) = (socket_pair()?, socket_pair()?);
        // This path is the running binary even after an upgrade has replaced its file.
        let child = Command::new("/proc/self/exe")
            .arg0("tailwater")
            .args(command.arguments)
            // A backtrace needs memory, which a failing worker may not have.
            .env("RUST_BACKTRACE", "0")
            .process_group(0)
            .stdin(stdin)
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()?;
        let stderr = tokio::spawn(async move {
            let mut text = Vec::new();
            // After an error, the text so far is all there is.
            let _ = diagnostics
                .take(STDERR_BYTES_MAX)
                .read_to_end(&mut text)
                .await;
            text
        });
        Ok(Self {
            child,
            socket,
            stderr,
        })
    }

    pub(crate) async fn send(&mut self, message: &(impl Serialize + Sync)) -> io::Result<()> {
        self.socket
            .write_all(&protocol::encode(message).map_err(io::Error::other)?)
            .await
    }

    pub(crate) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let mut bytes = protocol::buffer(self.socket.read_u32().await?.to_be_bytes())?;
        self.socket.read_exact(&mut bytes).await?;
        protocol::decode(&bytes)
    }

    /// Returns a function that measures the worker's resident anonymous memory in bytes.
    pub(crate) fn memory_probe(&self) -> impl Fn() -> Option<usize> + use<> {
        let path = format!("/proc/{}/status", self.child.id());
        move || {
            let status = std::fs::read_to_string(&path).ok()?;
            let kibibytes: usize = status
                .split_once("RssAnon:")?
                .1
                .split_whitespace()
                .next()?
                .parse()
                .ok()?;
            Some(kibibytes << 10)
        }
    }

    /// Kills the worker unless it has exited, and waits until its memory is free.
    pub(crate) async fn stop(self) -> WorkerExit {
        let Self {
            mut child,
            socket: _open,
            stderr,
        } = self;
        let status = spawn_blocking(move || child.kill().and_then(|()| child.wait())).await;
        WorkerExit {
            signal: status.ok().and_then(|status| status.ok()?.signal()),
            stderr: String::from_utf8_lossy(&stderr.await.unwrap_or_default()).into_owned(),
        }
    }
}

/// How a worker has ended.
pub(crate) struct WorkerExit {
    signal: Option<i32>,
    stderr: String,
}

impl WorkerExit {
    /// Explains why the socket failed with `error` before the worker was done. Rust aborts with the same signal for a failed
    /// allocation and for a stack overflow, so only the message tells them apart.
    pub(crate) fn explain(&self, error: &io::Error) -> QueryError {
        let Self { signal, stderr } = self;
        if [
            "memory allocation of",
            "allocate memory",
            "capacity overflow",
        ]
        .iter()
        .any(|text| stderr.contains(text))
        {
            return memory_error();
        }
        if stderr.contains("overflowed its stack") || *signal == Some(Signal::SEGV.as_raw()) {
            return ErrorKind::TooComplex.error("the query is nested too deeply");
        }
        tracing::warn!(%error, signal, stderr, "query worker ended unexpectedly");
        ErrorKind::Internal.error("the query's process ended unexpectedly; see the service's log")
    }
}
