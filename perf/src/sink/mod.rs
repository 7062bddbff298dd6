//! The `discard` sink: a fake broker that implements enough of the protocol for a producer,
//! acknowledges every batch and drops it. A client's throughput against the sink is that client's
//! upper limit.
//!
//! The sink is single-threaded and stores only topic names and each partition's record count.

mod responses;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use anyhow::Context;
use bytes::Bytes;

use crate::clock;
use crate::load::Connection;
use crate::load::{Poller, WaitMode};
use crate::machine;
use responses::Topics;

/// Configuration of a sink.
#[derive(Clone, Debug)]
pub(crate) struct SinkPlan {
    pub(crate) listen: SocketAddr,
    pub(crate) cpu: Option<usize>,
    pub(crate) wait: WaitMode,
    /// An injected stall, for testing the load generator.
    pub(crate) stall: Option<Stall>,
}

/// A single stall of `duration_ns`, starting `after_ns` after the first produce request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stall {
    pub(crate) after_ns: u64,
    pub(crate) duration_ns: u64,
}

/// Timings recorded by a sink with an injected stall.
#[derive(Clone, Debug, Default)]
pub(crate) struct SinkLog {
    /// Start and end time of the stall.
    pub(crate) stalled: Option<(u64, u64)>,
    pub(crate) responded: Vec<HandledRecord>,
}

/// The times of one record, on the clock of [`clock::now_ns`].
#[derive(Clone, Copy, Debug)]
#[cfg_attr(not(test), expect(dead_code, reason = "only tests inject a stall"))]
pub(crate) struct HandledRecord {
    /// The timestamp that the client put in the record.
    pub(crate) stamp_ns: u64,
    /// The time at which the sink handled the record's request.
    pub(crate) handled_ns: u64,
}

/// A running sink, stopped on drop.
pub(crate) struct Sink {
    pub(crate) addr: SocketAddr,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<anyhow::Result<SinkLog>>>,
}

impl Sink {
    /// Starts a sink on its own thread.
    pub(crate) fn start(plan: SinkPlan) -> anyhow::Result<Self> {
        let listener = TcpListener::bind(plan.listen)
            .with_context(|| format!("listening on {}", plan.listen))?;
        listener.set_nonblocking(true)?;
        let addr = listener.local_addr()?;
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let work = move || {
            plan.cpu.map_or(Ok(()), machine::pin)?;
            Server::new(listener, addr, &plan)?.run(&stopped)
        };
        Ok(Self {
            addr,
            stop,
            thread: Some(std::thread::spawn(work)),
        })
    }

    /// Stops the sink and returns its recorded timings.
    #[cfg(test)]
    pub(crate) fn stop(mut self) -> anyhow::Result<SinkLog> {
        self.end()
    }

    /// Serves until the process exits.
    pub(crate) fn serve(mut self) -> anyhow::Result<()> {
        let thread = self.thread.take().context("the sink is not running")?;
        thread
            .join()
            .unwrap_or_else(|_| Err(anyhow::anyhow!("the sink panicked")))
            .map(drop)
    }

    fn end(&mut self) -> anyhow::Result<SinkLog> {
        self.stop.store(true, Ordering::Relaxed);
        match self.thread.take() {
            Some(thread) => thread
                .join()
                .unwrap_or_else(|_| Err(anyhow::anyhow!("the sink panicked"))),
            None => Ok(SinkLog::default()),
        }
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        // Callers that need the result use `stop`.
        let _ = self.end();
    }
}

/// A client's connection.
struct Client {
    connection: Connection,
    /// Response bytes that the socket has not accepted yet. No request is read until they are sent.
    outbox: Vec<u8>,
}

/// The event loop of a sink.
struct Server {
    listener: TcpListener,
    poller: Poller,
    clients: BTreeMap<usize, Client>,
    next_number: usize,
    topics: Topics,
    stall: Option<Stall>,
    first_produce_ns: Option<u64>,
    log: SinkLog,
}

/// The listener's socket number in the poller.
const LISTENER: usize = 0;
/// Interval at which an idle sink checks its stop flag.
const STOP_POLL_INTERVAL_NS: u64 = 50_000_000;
/// A socket count high enough that the poller always uses epoll.
const MANY: usize = 1 << 10;

impl Server {
    fn new(listener: TcpListener, addr: SocketAddr, plan: &SinkPlan) -> anyhow::Result<Self> {
        let mut poller = Poller::new(plan.wait, MANY)?;
        poller.add(listener.as_fd(), LISTENER)?;
        Ok(Self {
            listener,
            poller,
            clients: BTreeMap::new(),
            next_number: LISTENER + 1,
            topics: Topics::new(addr),
            stall: plan.stall,
            first_produce_ns: None,
            log: SinkLog::default(),
        })
    }

    fn run(mut self, stop: &AtomicBool) -> anyhow::Result<SinkLog> {
        while !stop.load(Ordering::Relaxed) {
            let count = self
                .poller
                .ready(clock::now_ns() + STOP_POLL_INTERVAL_NS)?
                .len();
            for at in 0..count {
                match self.poller.nth(at) {
                    LISTENER => self.accept()?,
                    number => self.serve(number)?,
                }
            }
        }
        Ok(self.log)
    }

    fn accept(&mut self) -> anyhow::Result<()> {
        while let Ok((stream, _)) = self.listener.accept() {
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            self.poller.add(stream.as_fd(), self.next_number)?;
            let client = Client {
                connection: Connection::of(stream),
                outbox: Vec::new(),
            };
            self.clients.insert(self.next_number, client);
            self.next_number += 1;
        }
        Ok(())
    }

    /// Serves one client. Drops the connection on an I/O error or an unsupported request.
    fn serve(&mut self, number: usize) -> anyhow::Result<()> {
        let Some(mut client) = self.clients.remove(&number) else {
            return Ok(());
        };
        match self.handle_requests(&mut client) {
            Ok(()) => {
                let blocked = !client.outbox.is_empty();
                self.poller
                    .blocked(&client.connection.stream, number, blocked)?;
                self.clients.insert(number, client);
            }
            Err(_) => drop(client),
        }
        Ok(())
    }

    /// Responds to the requests that have arrived, until none is left or the socket is full.
    fn handle_requests(&mut self, client: &mut Client) -> anyhow::Result<()> {
        flush(client)?;
        while client.outbox.is_empty() && client.connection.fill()? {
            while let Some(frame) = client.connection.take() {
                let frame = Bytes::copy_from_slice(frame);

                // Timestamps are logged only in tests, which inject a stall.
                let log = self.stall.map(|_| &mut self.log.responded);
                let produced = self.topics.respond(frame, &mut client.outbox, log)?;
                if produced {
                    self.stall_when_due();
                }
            }
            flush(client)?;
        }
        Ok(())
    }

    /// Blocks the sink's thread once, when the time for the injected stall has come.
    fn stall_when_due(&mut self) {
        let Some(stall) = self.stall else { return };
        let now_ns = clock::now_ns();
        let first_ns = *self.first_produce_ns.get_or_insert(now_ns);
        if self.log.stalled.is_none() && now_ns >= first_ns + stall.after_ns {
            while clock::now_ns() < now_ns + stall.duration_ns {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            self.log.stalled = Some((now_ns, clock::now_ns()));
        }
    }
}

/// Writes as much of a client's outbox as its socket accepts.
fn flush(client: &mut Client) -> anyhow::Result<()> {
    let Client { connection, outbox } = client;
    let mut written = 0;
    while written < outbox.len() {
        match connection.write(&outbox[written..])? {
            0 => break,
            count => written += count,
        }
    }
    outbox.drain(..written);
    Ok(())
}

#[cfg(test)]
mod validation;
