//! Tests of internals that the public API hides: cancellation, and resources held until completion.
//! They run on both io_uring and epoll.

use std::future::{Future, poll_fn};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::poll;

use super::Shard;
use super::event_loop::AdaptiveSpin;
use super::op::Op;
use super::operations::{FinishedOp, InFlightOp, OpEvent};
use crate::engine::EngineHandle;
use crate::{DmaBuf, Engine, File, IoClass, OpenOptions, RunConfig};
use crate::{context, run, spawn, usable_cpus, yield_now};

const CREATE: OpenOptions = OpenOptions {
    create_new: true,
    write: true,
};

/// Runs `test` on a shard of each engine in turn.
fn on_a_shard<F: Future<Output = ()> + 'static>(test: fn() -> F) {
    for engine in [Engine::Uring, Engine::Epoll] {
        let cpus = usable_cpus().unwrap();
        let mut config = RunConfig::new(cpus[..1].to_vec());
        config.engine = Some(engine);
        run(config, move |_| test()).unwrap().join().unwrap();
    }
}

fn this_shard() -> Shard {
    context::with(|context| match &context.engine {
        EngineHandle::Native(shard) => shard.clone(),
        _ => unreachable!("the test runs on the native executor"),
    })
}

fn operations() -> usize {
    this_shard().inner.operations.count()
}

/// Waits until no operation is in flight.
async fn wait_until_idle() {
    while operations() > 0 {
        yield_now().await;
    }
}

/// Creates a temporary directory on the same disk as the build.
fn scratch() -> tempfile::TempDir {
    let test = std::env::current_exe().unwrap();
    tempfile::tempdir_in(test.parent().unwrap()).unwrap()
}

/// Returns a socket that never becomes readable.
fn silent() -> Rc<OwnedFd> {
    let (fd, _addr) = crate::engine::sockets::listen(
        SocketAddr::from(([127, 0, 0, 1], 0)),
        rustix::net::SocketFlags::NONBLOCK,
    )
    .unwrap();
    Rc::new(fd)
}

fn wait_for(fd: &Rc<OwnedFd>, events: i16) -> InFlightOp {
    let socket = Rc::clone(fd);
    let events = u32::from(events.unsigned_abs());
    let operations = &this_shard().inner.operations;
    operations.begin(Op::Wait { socket, events })
}

#[test]
fn dropped_wait_is_cancelled_and_releases_socket() {
    on_a_shard(|| async {
        let socket = silent();
        for round in 0..50 {
            let mut wait = Box::pin(wait_for(&socket, libc::POLLIN).end());
            assert!(poll!(&mut wait).is_pending());
            if round % 2 == 0 {
                // Cover both submitted and not yet submitted operations.
                yield_now().await;
            }
            drop(wait);
            wait_until_idle().await;
            assert_eq!(Rc::strong_count(&socket), 1);
        }
    });
}

#[test]
fn multishot_poll_reports_each_event_and_releases_socket_on_drop() {
    on_a_shard(|| async {
        let flags = rustix::event::EventfdFlags::NONBLOCK;
        let eventfd = Rc::new(rustix::event::eventfd(0, flags).unwrap());
        let socket = Rc::clone(&eventfd);
        let mut watch = this_shard().inner.operations.begin(Op::Watch {
            socket,
            events: libc::POLLIN as u32,
        });
        for _ in 0..100 {
            let mut next = Box::pin(poll_fn(|cx| watch.poll_event(cx)));
            assert!(poll!(&mut next).is_pending());
            // Yield, so that the operation is submitted.
            yield_now().await;
            rustix::io::write(&eventfd, &1u64.to_ne_bytes()).unwrap();
            assert!(matches!(next.await, OpEvent::Events(events) if events & 1 != 0));
        }
        drop(watch);
        wait_until_idle().await;
        assert_eq!(Rc::strong_count(&eventfd), 1);
    });
}

#[test]
fn late_cancellation_does_not_affect_reused_slot() {
    on_a_shard(|| async {
        let flags = rustix::event::EventfdFlags::NONBLOCK;
        let ready = Rc::new(rustix::event::eventfd(0, flags).unwrap());
        let silent = silent();
        for _ in 0..200 {
            let operations = Rc::clone(&this_shard().inner.operations);
            // The operation completes in the kernel, is then abandoned, and only then is reaped.
            let completes = wait_for(&ready, libc::POLLOUT);
            operations.kernel().enter_without_waiting();
            drop(completes);
            operations.reap();
            assert_eq!(operations.count(), 0);
            // This operation reuses the slot before the cancellation is submitted.
            let mut next = Box::pin(wait_for(&silent, libc::POLLIN).end());
            for _ in 0..3 {
                yield_now().await;
            }
            assert!(
                poll!(&mut next).is_pending(),
                "a stale cancellation hit the new operation"
            );
            drop(next);
            wait_until_idle().await;
        }
    });
}

#[test]
fn completes_more_operations_than_queue_capacity() {
    on_a_shard(|| async {
        let socket = silent();
        let waits = (0..5000).map(|_| wait_for(&socket, libc::POLLIN).end());
        let waits = spawn("waits", join_all(waits.collect::<Vec<_>>()));
        for _ in 0..100 {
            yield_now().await;
        }
        assert_eq!(operations(), 5000);
        rustix::net::shutdown(&socket, rustix::net::Shutdown::Both).unwrap();
        assert_eq!(waits.await.unwrap().len(), 5000);
        assert_eq!(operations(), 0);
    });
}

#[test]
fn dropped_operation_keeps_buffer_until_completion() {
    on_a_shard(|| async {
        let dir = scratch();
        let file = File::open(&dir.path().join("log"), CREATE).await.unwrap();
        let buf = DmaBuf::zeroed(1 << 20).freeze();
        file.write(IoClass::Wal, 0, &buf).await.unwrap();
        for _ in 0..20 {
            let mut read = Box::pin(file.read(IoClass::ColdRead, 0, 1 << 20));
            assert!(poll!(&mut read).is_pending());
            drop(read);
            assert_eq!(operations(), 1, "the read is still in flight");
            wait_until_idle().await;
        }
        let mut write = Box::pin(file.write(IoClass::Wal, 0, &buf));
        assert!(poll!(&mut write).is_pending());
        drop(write);
        assert_eq!(
            buf.strong_refs(),
            2,
            "the in-flight write holds a reference"
        );
        wait_until_idle().await;
        assert_eq!(buf.strong_refs(), 1);
    });
}

#[test]
fn dropped_open_leaks_no_descriptor() {
    on_a_shard(|| async {
        let dir = scratch();
        let path = dir.path().join("log");
        for round in 0..20 {
            let path = path.with_extension(round.to_string());
            let mut open = Box::pin(File::open(&path, CREATE));
            assert!(poll!(&mut open).is_pending());
            drop(open);
        }
        wait_until_idle().await;
        let open = std::fs::read_dir("/proc/self/fd").unwrap();
        let names = open.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        assert_eq!(names.filter(|name| name.starts_with(dir.path())).count(), 0);
    });
}

#[test]
fn adaptive_spin_stops_on_long_gaps_and_resumes_on_short_ones() {
    let spin = Duration::from_micros(50);
    let spinning = AdaptiveSpin::default();
    assert_eq!(spinning.budget(spin), 50_000);
    for _ in 0..100 {
        spinning.record_gap(10_000_000, spin);
    }
    assert_eq!(spinning.budget(spin), 0);
    let needed = (1..).find(|_| {
        spinning.record_gap(10_000, spin);
        spinning.budget(spin) > 0
    });
    assert!(
        needed.unwrap() < 20,
        "a few short gaps should resume busy-polling"
    );
}

#[test]
fn backlog_is_submitted_before_sleeping() {
    // No timer is set, so only the last operation can wake the shard.
    let (done, is_done) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        on_a_shard(|| async {
            let never_ready = silent();
            let others: Vec<_> = (0..1_000)
                .map(|_| wait_for(&never_ready, libc::POLLIN))
                .collect();
            let (near, far) = std::os::unix::net::UnixStream::pair().unwrap();
            drop(far);
            let FinishedOp { result, .. } = wait_for(&Rc::new(OwnedFd::from(near)), libc::POLLIN)
                .end()
                .await;
            assert!(result > 0);
            drop(others);
        });
        done.send(()).unwrap();
    });
    let waited = is_done.recv_timeout(Duration::from_secs(20));
    waited.expect("the shard slept with unsubmitted operations");
}
