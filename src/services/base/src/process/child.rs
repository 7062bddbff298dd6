//! The code that runs inside a *worker*, a child process in which a service runs untrusted work.
//!
//! The worker calls [`WorkerChannel::open`] at startup, limits its own memory, and then exchanges
//! length-prefixed CBOR messages with the service over the socket that is its standard input.

use std::ffi::CStr;
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::sync::mpsc::{Receiver, sync_channel};
use std::{panic, process, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{buffer, decode, encode};
use crate::lock;

/// A worker's connection to its service. Its methods block, so a slow service pauses the worker.
pub struct WorkerChannel {
    socket: Mutex<UnixStream>,
    received: Mutex<Receiver<Vec<u8>>>,
}

impl WorkerChannel {
    /// Takes over a process that a [`ProcessPool`](super::ProcessPool) has started, and gives it
    /// `name`. From now on the process exits when the service is gone or a thread panics.
    ///
    /// # Errors
    /// Fails if standard input cannot be used.
    pub fn open(name: &CStr) -> io::Result<Self> {
        // Make this process the OOM killer's first choice, and name it. A sandbox may forbid both,
        // and the worker is limited without them.
        let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
        let _ = rustix::thread::set_name(name);

        // A panic in any task must fail the work, and never look like the end of that task's
        // output.
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |panic| {
            report(panic);
            process::exit(1);
        }));

        // Standard input is a socket to the service. A thread reads it all the time, so that the
        // worker exits when the service closes it, even during a computation.
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let reader = socket.try_clone()?;
        let (sender, received) = sync_channel(1);
        thread::Builder::new().spawn(move || {
            while read_message(&reader).is_ok_and(|message| sender.send(message).is_ok()) {}
            process::exit(0)
        })?;
        Ok(Self {
            socket: Mutex::new(socket),
            received: Mutex::new(received),
        })
    }

    /// Limits the process's heap and thread stacks to `bytes` (`RLIMIT_DATA`). Beyond the limit,
    /// the process aborts without a core dump.
    ///
    /// # Errors
    /// Fails if the kernel rejects the limit.
    pub fn limit_memory(&self, bytes: usize) -> io::Result<()> {
        for (resource, limit) in [(Resource::Data, bytes as u64), (Resource::Core, 0)] {
            let inherited = getrlimit(resource).current;
            let limit = Some(inherited.map_or(limit, |inherited| inherited.min(limit)));
            setrlimit(
                resource,
                Rlimit {
                    current: limit,
                    maximum: limit,
                },
            )?;
        }
        Ok(())
    }

    /// Sends a message.
    ///
    /// # Errors
    /// [`io::ErrorKind::OutOfMemory`] if it exceeds 64 MiB, and otherwise the service is gone.
    pub fn send(&self, message: &impl Serialize) -> io::Result<()> {
        let bytes = encode(message)?;
        lock(&self.socket).write_all(&bytes)
    }

    /// Waits for a message.
    ///
    /// # Errors
    /// Fails if it is not a `T`.
    pub fn receive<T: DeserializeOwned>(&self) -> io::Result<T> {
        decode(&lock(&self.received).recv().map_err(io::Error::other)?)
    }
}

fn read_message(mut socket: &UnixStream) -> io::Result<Vec<u8>> {
    let mut prefix = [0; 4];
    socket.read_exact(&mut prefix)?;
    let mut bytes = buffer(prefix)?;
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}
