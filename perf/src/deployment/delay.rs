//! Emulates the latency of a cloud volume and of the network between nodes in user space, because
//! not every kernel has netem.
//!
//! A [`DelayQueue`] runs actions after a delay. [`distant`] starts a TCP proxy that passes each
//! direction of a connection through such a queue.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

/// The maximum number of actions in a queue. `push` blocks at the limit.
const QUEUED_MAX: usize = 1024;
const ONE_WAY: Duration = Duration::from_micros(500);

/// A thread that runs actions in order, each after its delay. The thread ends when the queue is
/// dropped.
pub(super) struct DelayQueue(SyncSender<(Instant, Box<dyn FnOnce() + Send>)>);

/// Raises the priority of the calling thread, which emulates hardware, above that of brokers and
/// clients. Does nothing without the privilege.
pub(super) fn raise_priority() {
    _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), -20);
}

impl DelayQueue {
    pub(super) fn start() -> Self {
        let (sender, actions) = sync_channel(QUEUED_MAX);
        let queue = Self(sender);
        thread::spawn(move || {
            raise_priority();
            for (due, action) in actions {
                thread::sleep(due - Instant::now());
                action();
            }
        });
        queue
    }

    pub(super) fn push(&self, delay: Duration, action: impl FnOnce() + Send + 'static) {
        _ = self.0.send((Instant::now() + delay, Box::new(action)));
    }
}

/// Returns an address that reaches `target` with a round trip of 1 ms, until this process ends.
pub(super) fn distant(target: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind((target.ip(), 0))?;
    let addr = listener.local_addr()?;
    thread::spawn(move || {
        raise_priority();
        for client in listener.incoming().flatten().map(Arc::new) {
            if let Ok(server) = TcpStream::connect(target).map(Arc::new) {
                let replies_from = Arc::clone(&server);
                let replies_to = Arc::clone(&client);
                thread::spawn(move || forward(&client, server));
                thread::spawn(move || forward(&replies_from, replies_to));
            }
        }
    });
    Ok(addr)
}

/// Copies one direction of a connection until it closes, delaying all bytes by [`ONE_WAY`].
fn forward(mut from: &TcpStream, to: Arc<TcpStream>) {
    let queue = DelayQueue::start();
    let mut buffer = vec![0; 64 << 10];
    _ = to.set_nodelay(true);
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        let bytes = buffer[..count].to_vec();
        let to = Arc::clone(&to);
        queue.push(ONE_WAY, move || _ = (&*to).write_all(&bytes));
    }
    queue.push(ONE_WAY, move || _ = to.shutdown(Shutdown::Both));
}
