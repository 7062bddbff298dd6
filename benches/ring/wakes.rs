//! Compares two ways to wake a sleeping shard: an eventfd that its ring polls, and a message from
//! another ring.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use io_uring::IoUring;
use io_uring::opcode::{MsgRingData, PollAdd};
use io_uring::types::Fd;
use rustix::event::{EventfdFlags, eventfd};

use crate::{compare as compare_variants, pin, ring};

const WAKES: usize = 500;

/// State shared by the sleeping and the waking thread.
struct WakeState {
    began: Instant,
    woken_nanos: AtomicU64,
    is_over: AtomicBool,
}

pub(crate) fn compare() {
    let wake_fd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK).unwrap();
    let state = WakeState {
        began: Instant::now(),
        woken_nanos: AtomicU64::new(0),
        is_over: AtomicBool::new(false),
    };
    let (tell, reported) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| {
            pin(0);
            let ring = ring();
            tell.send(ring.as_raw_fd()).unwrap();
            sleep(ring, &wake_fd, &state);
        });
        let sleeper = reported.recv().unwrap();
        pin(1);
        let mut own = ring();
        let variants = [
            ("wake by eventfd: until the sleeper runs", (false, false)),
            ("  the same by MSG_RING", (true, false)),
            ("wake by eventfd: the waker's system call", (false, true)),
            ("  the same by MSG_RING", (true, true)),
        ];
        compare_variants(&variants, |(by_ring, counts_call)| {
            let mut wake = || {
                if by_ring {
                    message(&mut own, sleeper)
                } else {
                    assert_eq!(rustix::io::write(&wake_fd, &1u64.to_ne_bytes()), Ok(8))
                }
            };
            let times = (0..WAKES).map(|_| wake_once(&state, &mut wake, counts_call));
            let mut times: Vec<Duration> = times.collect();
            times.sort_unstable();
            times[WAKES / 2].as_secs_f64() * 1e6
        });
        state.is_over.store(true, Ordering::Release);
        message(&mut own, sleeper);
    });
    pin(0);
}

fn wake_once(state: &WakeState, wake: &mut impl FnMut(), counts_call: bool) -> Duration {
    state.woken_nanos.store(0, Ordering::Release);
    // Give the other thread time to go back to sleep.
    let quiet = Instant::now();
    while quiet.elapsed() < Duration::from_micros(50) {
        std::hint::spin_loop();
    }
    let began = state.began.elapsed();
    wake();
    let called = state.began.elapsed();
    let woken = loop {
        match state.woken_nanos.load(Ordering::Acquire) {
            0 => std::hint::spin_loop(),
            nanos => break Duration::from_nanos(nanos),
        }
    };
    let end = if counts_call { called } else { woken };
    end.saturating_sub(began)
}

fn message(own: &mut IoUring, sleeper: i32) {
    let entry = MsgRingData::new(Fd(sleeper), 0, 1, None).build();
    // SAFETY: the entry contains no pointers.
    unsafe { own.submission().push(&entry) }.unwrap();
    own.submit_and_wait(1).unwrap();
    assert_eq!(own.completion().next().unwrap().result(), 0);
}

fn sleep(mut ring: IoUring, wake_fd: &OwnedFd, state: &WakeState) {
    let poll = PollAdd::new(Fd(wake_fd.as_raw_fd()), libc::POLLIN as u32);
    // SAFETY: the entry contains no pointers, and the eventfd outlives the ring.
    unsafe { ring.submission().push(&poll.multi(true).build()) }.unwrap();
    while !state.is_over.load(Ordering::Acquire) {
        ring.submit_and_wait(1).unwrap();
        let woken = state.began.elapsed().as_nanos() as u64;
        for completion in ring.completion() {
            assert!(completion.result() >= 0);
        }
        state.woken_nanos.store(woken, Ordering::Release);
    }
}
