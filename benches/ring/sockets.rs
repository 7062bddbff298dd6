//! Measures a shard's CPU time per request and per accepted connection over loopback.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::thread;

use io_uring::opcode::{AcceptMulti, PollAdd, RecvMulti, Send};
use io_uring::types::{BufRingEntry, Fd};
use io_uring::{IoUring, cqueue, squeue};
use rustix::net::{RecvFlags, SendFlags, SocketFlags};

use crate::{compare as compare_variants, cpu_time, pin, ring};

const REQUEST: usize = 1100;
const RESPONSE: [u8; 60] = [7; 60];
const REQUESTS: usize = 20_000;
const ACCEPTS: usize = 1000;

/// Number of provided buffers for receives. Their ring entries fill one page.
const BUFFERS: usize = 256;
const BUFFER_BYTES: usize = 4096;
const GROUP: u16 = 0;

/// Flag in `user_data` that marks the completion of a response send.
const SENT: u64 = 1 << 32;

#[derive(Clone, Copy)]
struct Variant {
    receives_by_ring: bool,
    sends_by_ring: bool,
}

pub(crate) fn compare_requests(connections: usize) {
    let names = [
        "multishot poll, recv, send",
        "multishot receive, send",
        "multishot poll, recv, io_uring send",
        "multishot receive, io_uring send",
    ];
    let names = names.map(|name| format!("1 KiB, {connections} clients: {name}"));
    let variant = |number: usize| Variant {
        receives_by_ring: number & 1 != 0,
        sends_by_ring: number & 2 != 0,
    };
    let variants = names.iter().enumerate();
    let variants: Vec<_> = variants
        .map(|(number, name)| (name.as_str(), variant(number)))
        .collect();
    compare_variants(&variants, |variant| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| run_clients(address, connections, &is_over));
            let streams = (0..connections).map(|_| listener.accept().unwrap().0);
            let mut server = Server::new(streams.collect(), variant);
            server.serve(REQUESTS / 10);
            let began = cpu_time();
            server.serve(REQUESTS);
            let took = cpu_time() - began;
            is_over.store(true, Ordering::Release);
            took.as_secs_f64() * 1e6 / REQUESTS as f64
        })
    });
}

/// Runs clients on a separate core, each with one request in flight.
fn run_clients(address: SocketAddr, connections: usize, is_over: &AtomicBool) {
    pin(1);
    let streams = (0..connections).map(|_| TcpStream::connect(address).unwrap());
    let mut streams: Vec<_> = streams.collect();
    for stream in &mut streams {
        stream.set_nodelay(true).unwrap();
        stream.set_nonblocking(true).unwrap();
        stream.write_all(&[1; REQUEST]).unwrap();
    }
    let mut response = [0; RESPONSE.len()];
    while !is_over.load(Ordering::Acquire) {
        for stream in &mut streams {
            match stream.read(&mut response) {
                Ok(len) => assert_eq!(len, RESPONSE.len()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                Err(_) => return,
            }
            if stream.write_all(&[1; REQUEST]).is_err() {
                return;
            }
        }
    }
}

struct Server {
    ring: IoUring,
    streams: Vec<TcpStream>,
    variant: Variant,
    /// Bytes received so far of each stream's next request.
    received: Vec<usize>,
    buffers: Buffers,
    frame: Vec<u8>,
}

impl Server {
    fn new(streams: Vec<TcpStream>, variant: Variant) -> Self {
        let ring = ring();
        let buffers = Buffers::registered(&ring);
        let mut server = Server {
            received: vec![0; streams.len()],
            ring,
            streams,
            variant,
            buffers,
            frame: vec![0; BUFFER_BYTES],
        };
        for index in 0..server.streams.len() {
            server.streams[index].set_nodelay(true).unwrap();
            server.listen_to(index);
        }
        server
    }

    fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: the streams, the buffers and the constant response outlive the ring's use of
        // them.
        let pushed = unsafe { self.ring.submission().push(entry) };
        pushed.unwrap();
    }

    fn listen_to(&mut self, index: usize) {
        let fd = Fd(self.streams[index].as_raw_fd());
        let entry = if self.variant.receives_by_ring {
            RecvMulti::new(fd, GROUP).build()
        } else {
            PollAdd::new(fd, libc::POLLIN as u32).multi(true).build()
        };
        self.push(&entry.user_data(index as u64));
    }

    fn serve(&mut self, requests: usize) {
        let mut served = 0;
        let mut completions = Vec::new();
        while served < requests {
            self.ring.submit_and_wait(1).unwrap();
            completions.extend(self.ring.completion());
            for completion in completions.drain(..) {
                if completion.user_data() & SENT == 0 {
                    served += usize::from(self.take(&completion));
                }
            }
        }
    }

    /// Handles a receive or poll completion. Returns true if it completed a request, in which case
    /// the response has been sent.
    fn take(&mut self, completion: &cqueue::Entry) -> bool {
        let index = completion.user_data() as usize;
        let len = match cqueue::buffer_select(completion.flags()) {
            Some(buffer) => {
                let len = completion.result() as usize;
                self.frame[..len].copy_from_slice(&self.buffers.bytes(buffer)[..len]);
                self.buffers.recycle(buffer);
                len
            }
            None if self.variant.receives_by_ring => 0,
            None => {
                let stream = &self.streams[index];
                let got = rustix::net::recv(stream, &mut self.frame[..], RecvFlags::DONTWAIT);
                got.map_or(0, |(len, _)| len)
            }
        };
        if !cqueue::more(completion.flags()) {
            self.listen_to(index);
        }
        self.received[index] += len;
        let is_whole = self.received[index] >= REQUEST;
        if is_whole {
            self.received[index] -= REQUEST;
            self.response(index);
        }
        is_whole
    }

    fn response(&mut self, index: usize) {
        if self.variant.sends_by_ring {
            let fd = Fd(self.streams[index].as_raw_fd());
            let send = Send::new(fd, RESPONSE.as_ptr(), RESPONSE.len() as u32);
            self.push(&send.build().user_data(SENT));
        } else {
            let sent = rustix::net::send(&self.streams[index], &RESPONSE, SendFlags::DONTWAIT);
            assert_eq!(sent, Ok(RESPONSE.len()));
        }
    }
}

#[repr(C, align(4096))]
struct Page([u8; BUFFERS * size_of::<BufRingEntry>()]);

impl Drop for Server {
    fn drop(&mut self) {
        // Stops the kernel from using the buffers.
        self.ring.submitter().unregister_buf_ring(GROUP).unwrap();
    }
}

/// A provided-buffer ring that the kernel receives into.
struct Buffers {
    page: Box<Page>,
    memory: Vec<u8>,
    tail: u16,
}

impl Buffers {
    fn registered(ring: &IoUring) -> Self {
        let mut buffers = Buffers {
            page: Box::new(Page([0; BUFFERS * size_of::<BufRingEntry>()])),
            memory: vec![0; BUFFERS * BUFFER_BYTES],
            tail: 0,
        };
        let page = buffers.page.0.as_ptr() as u64;
        // SAFETY: the page stays alive until the server is dropped, which unregisters it.
        let registered = unsafe {
            ring.submitter()
                .register_buf_ring_with_flags(page, BUFFERS as u16, GROUP, 0)
        };
        registered.unwrap();
        for buffer in 0..BUFFERS as u16 {
            buffers.recycle(buffer);
        }
        buffers
    }

    fn bytes(&self, buffer: u16) -> &[u8] {
        &self.memory[usize::from(buffer) * BUFFER_BYTES..][..BUFFER_BYTES]
    }

    fn recycle(&mut self, buffer: u16) {
        let address = self.bytes(buffer).as_ptr() as u64;
        let entries: *mut BufRingEntry = self.page.0.as_mut_ptr().cast();
        let place = usize::from(self.tail) % BUFFERS;
        // SAFETY: the page holds `BUFFERS` entries, and `place` is below that.
        let entry = unsafe { entries.add(place) };
        // SAFETY: the kernel does not read the entry until the tail is advanced.
        let entry = unsafe { &mut *entry };
        entry.set_addr(address);
        entry.set_len(BUFFER_BYTES as u32);
        entry.set_bid(buffer);
        self.tail = self.tail.wrapping_add(1);
        // SAFETY: the page begins with the first entry, which holds the tail.
        let tail = unsafe { BufRingEntry::tail(entries) };
        // SAFETY: the tail is aligned, and only this thread writes it.
        let tail = unsafe { AtomicU16::from_ptr(tail.cast_mut()) };
        tail.store(self.tail, Ordering::Release);
    }
}

/// Measures accepting connections as fast as another core can open them.
pub(crate) fn compare_accepts() {
    let variants = [
        ("one connection: poll, then accept", false),
        ("  the same by a multishot accept", true),
    ];
    compare_variants(&variants, |by_ring| {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        thread::scope(|scope| {
            scope.spawn(|| {
                pin(1);
                let streams = (0..ACCEPTS).map(|_| TcpStream::connect(address).unwrap());
                drop(streams.collect::<Vec<_>>());
            });
            let began = cpu_time();
            let accepted = accept_all(&listener, by_ring);
            let took = cpu_time() - began;
            drop(accepted);
            took.as_secs_f64() * 1e6 / ACCEPTS as f64
        })
    });
}

fn accept_all(listener: &TcpListener, by_ring: bool) -> Vec<std::os::fd::OwnedFd> {
    use std::os::fd::{FromRawFd, OwnedFd};
    let mut ring = ring();
    let fd = Fd(listener.as_raw_fd());
    let entry = if by_ring {
        AcceptMulti::new(fd).flags(libc::SOCK_CLOEXEC).build()
    } else {
        PollAdd::new(fd, libc::POLLIN as u32).build()
    };
    let mut accepted = Vec::new();
    let mut is_on = false;
    while accepted.len() < ACCEPTS {
        if !is_on {
            // SAFETY: the entry contains no pointers, and the listener outlives the ring.
            unsafe { ring.submission().push(&entry) }.unwrap();
        }
        ring.submit_and_wait(1).unwrap();
        for completion in ring.completion() {
            is_on = cqueue::more(completion.flags());
            if by_ring {
                // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
                accepted.push(unsafe { OwnedFd::from_raw_fd(completion.result()) });
            }
        }
        while !by_ring && let Ok(socket) = rustix::net::accept_with(listener, SocketFlags::CLOEXEC)
        {
            accepted.push(socket);
        }
    }
    accepted
}
