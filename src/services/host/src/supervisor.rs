//! Keeps the *services process* running, which is the broker's child that runs services such as the
//! console. It starts the child, restarts it with backoff, and stops it.
//!
//! A thread of the broker runs one child at a time, and holds one end of a socket whose other end
//! is the child's standard input. It sends the [`Handoff`] (the configuration and the listening
//! sockets) over that socket. The thread learns of the child's exit when the socket closes, and
//! dropping the [`Supervisor`] shuts the socket down to make the child exit.

use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, ExitStatus};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, sched_setaffinity};
use tailwater_backoff::Backoff;
use tailwater_shards_api::{lower_thread_priority, usable_cpus};

use crate::handoff::{Handoff, wait_until_closed};

/// The delay before a restart doubles from the minimum to the maximum. It starts over when a
/// process has run for longer than the maximum.
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// The time that the child gets to read its configuration.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that the child gets to exit before it is killed, and the interval at which that is
/// checked.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The supervisor of the services process. Dropping it stops that process and waits for it.
pub struct Supervisor {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    stopping: Condvar,
    /// The environment variables that the child inherits.
    variables: Vec<String>,
}

#[derive(Default)]
struct State {
    is_stopping: bool,
    /// The socket to the current child.
    socket: Option<Arc<UnixStream>>,
}

impl Supervisor {
    /// Starts the services process, on other CPUs than `shard_cpus` if there are any.
    pub(crate) fn start(
        handoff: Handoff,
        variables: Vec<String>,
        shard_cpus: Vec<usize>,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            variables,
            ..Shared::default()
        });
        let own = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("supervisor".to_owned())
            .spawn(move || {
                lower_priority(&shard_cpus);
                own.supervise(&handoff);
            })?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let mut state = self.shared.state();
        state.is_stopping = true;
        if let Some(socket) = state.socket.take() {
            // The child may have exited already.
            let _closed = socket.shutdown(Shutdown::Both);
        }

        drop(state);
        self.shared.stopping.notify_all();
        // A panic of the thread has already been printed.
        let _ended = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs one child after another, until the supervisor is dropped.
    fn supervise(&self, handoff: &Handoff) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        loop {
            let began = Instant::now();
            let ended = self.run_child(handoff);
            if self.state().is_stopping {
                return;
            }

            let delay = restart_delay(&mut backoff, began.elapsed());
            let restart_in_ms = delay.as_millis() as u64;
            match ended {
                Ok(status) => tracing::warn!(%status, restart_in_ms, "services process exited"),
                Err(error) => {
                    tracing::warn!(%error, restart_in_ms, "cannot run the services process")
                }
            }

            // Wait for the delay, or until the supervisor is dropped.
            let waited = self
                .stopping
                .wait_timeout_while(self.state(), delay, |state| !state.is_stopping);
            let (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            if state.is_stopping {
                return;
            }
        }
    }

    /// Runs one child until it exits or the supervisor is dropped.
    fn run_child(&self, handoff: &Handoff) -> io::Result<ExitStatus> {
        let (socket, child_socket) = UnixStream::pair()?;
        socket.set_write_timeout(Some(HANDOFF_TIMEOUT))?;
        let socket = Arc::new(socket);

        // Publish the socket under the lock, so that a concurrent drop either closes it or is
        // noticed here.
        {
            let mut state = self.state();
            if state.is_stopping {
                return Ok(ExitStatus::default());
            }
            state.socket = Some(Arc::clone(&socket));
        }

        // This path is the running binary even after an upgrade has replaced its file.
        let mut command = Command::new("/proc/self/exe");
        let variables = self.variables.iter();
        let variables = variables.filter_map(|name| Some((name, std::env::var_os(name)?)));
        let mut child = command
            .env_clear()
            .envs(variables)
            .arg0("tailwater")
            .args(["services", "--supervised"])
            .stdin(OwnedFd::from(child_socket))
            .spawn()?;
        // Drop the command, which holds the child's end of the socket. That end must close when the
        // child exits.
        drop(command);

        let sent = handoff.send(&socket);
        if sent.is_ok() {
            wait_until_closed(&socket);
        }
        let status = reap(&mut child);
        sent.and(status)
    }
}

/// Waits for the child to exit, and kills it if it does not.
fn reap(child: &mut Child) -> io::Result<ExitStatus> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while Instant::now() < deadline {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    tracing::warn!(
        pid = child.id(),
        "killing the services process, which did not exit in time"
    );
    child.kill()?;
    child.wait()
}

/// Lowers this thread's priority and moves it off the CPUs of the shards, the broker's pinned
/// threads. Its child processes inherit both from their first instruction.
fn lower_priority(shard_cpus: &[usize]) {
    if let Err(error) = lower_thread_priority() {
        tracing::warn!(%error, "cannot lower the priority of the services process");
    }

    let mut free = CpuSet::new();
    for cpu in usable_cpus().unwrap_or_default() {
        if !shard_cpus.contains(&cpu) {
            free.set(cpu);
        }
    }
    if free.count() > 0
        && let Err(error) = sched_setaffinity(None, &free)
    {
        tracing::warn!(%error, "cannot move the services process off the shards' CPUs");
    }
}

/// Returns the delay before the next start, after a process that has run for `uptime`.
fn restart_delay(backoff: &mut Backoff, uptime: Duration) -> Duration {
    if uptime > BACKOFF_MAX {
        backoff.reset();
    }
    backoff.next_delay()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_delay_grows_until_a_process_has_run_for_long() {
        let backoff = &mut Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let quick = Duration::from_secs(1);
        assert_eq!(restart_delay(backoff, quick), BACKOFF_MIN);
        assert_eq!(restart_delay(backoff, quick), 2 * BACKOFF_MIN);
        assert_eq!(restart_delay(backoff, BACKOFF_MAX + quick), BACKOFF_MIN);
    }
}
