//! Tests of the mesh's guarantees, run in the simulator.

use std::cell::{Cell, RefCell};
use std::future::{Future, pending, poll_fn};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};

use super::{Mesh, MeshClosed, MeshReply, MeshStats, ReadyMarker, ReadySet, UnattachedMesh, mesh};
use crate::sim::{Process, ProcessExit, Simulation};
use crate::{ShardId, Shutdown, shard, sleep, spawn, yield_now};

const ZERO: ShardId = ShardId(0);
const ONE: ShardId = ShardId(1);

type Plain = Mesh<u32, u32>;

/// Runs `main` on each shard with its mesh handle. All shards stay in the mesh until shard 0's
/// `main` returns.
fn run<F>(shards: u16, capacity: usize, main: impl Fn(Plain) -> F + 'static)
where
    F: Future<Output = ()> + 'static,
{
    run_with_ends(shards, capacity, move |ends| {
        let mesh = ends.attach();
        let main = main(mesh.clone());
        async move {
            main.await;
            mesh
        }
    });
}

/// Like [`run`], with unattached endpoints. Each result of `main` is kept alive until shard 0's
/// `main` returns.
fn run_with_ends<F: Future + 'static>(
    shards: u16,
    capacity: usize,
    main: impl Fn(UnattachedMesh<u32, u32>) -> F + 'static,
) {
    let mut sim = Simulation::new(7);
    let process = boot(&mut sim, shards, capacity, main);
    assert_eq!(sim.run_until_ended(process), ProcessExit::Returned);
}

fn boot<F: Future + 'static>(
    sim: &mut Simulation,
    shards: u16,
    capacity: usize,
    main: impl Fn(UnattachedMesh<u32, u32>) -> F + 'static,
) -> Process {
    let ends: Vec<_> = mesh(shards, capacity).into_iter().map(Some).collect();
    let ends = RefCell::new(ends);
    let over = Shutdown::new();
    sim.boot(shards, move |id| {
        let end = ends.borrow_mut()[usize::from(id.0)].take();
        let main = main(end.expect("each shard is booted once"));
        let over = over.clone();
        async move {
            let kept = main.await;
            if id == ZERO {
                over.trigger();
            }
            over.triggered().await;
            drop(kept);
        }
    })
}

/// Installs a handler that immediately replies with the request plus 100.
fn serve_sums(mesh: &Plain) {
    mesh.serve_replies(|_, q| MeshReply::Now(q + 100));
}

/// Polls `future` once.
async fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    poll_fn(|cx| Poll::Ready(future.poll_unpin(cx))).await
}

/// Runs all ready tasks.
async fn run_ready_tasks() {
    sleep(Duration::from_millis(1)).await;
}

#[test]
fn every_shard_calls_every_shard_including_itself() {
    run(4, 2, |mesh| async move {
        let me = mesh.shard();
        mesh.serve(move |from, q| {
            assert_eq!(shard(), me);
            async move {
                sleep(Duration::from_millis(u64::from(q % 7))).await;
                q * 100 + u32::from(from.0 * 10 + me.0)
            }
            .boxed_local()
        });
        let mesh = &mesh;
        let me = u32::from(me.0);
        let calls = (0..200).map(|q| async move {
            let to = ShardId((q % 4) as u16);
            assert_eq!(mesh.call(to, q).await, Ok(q * 100 + me * 10 + q % 4));
        });
        join_all(calls).await;
        run_ready_tasks().await;
    });
}

#[test]
fn handles_requests_in_send_order() {
    run(2, 3, |mesh| async move {
        if mesh.shard() == ONE {
            let next = Cell::new(0);
            // Replies complete out of order, which must not affect the handling order.
            mesh.serve(move |_, q| {
                assert_eq!(q, next.replace(q + 1));
                async move {
                    sleep(Duration::from_millis(u64::from(5 - q % 5))).await;
                    q
                }
                .boxed_local()
            });
            return;
        }
        // The simulator picks the task order, so number the requests as they are sent.
        let sent = Rc::new(Cell::new(0));
        let tasks = (0..100).map(|_| {
            let mesh = mesh.clone();
            let sent = Rc::clone(&sent);
            spawn("sender", async move {
                let q = sent.replace(sent.get() + 1);
                assert_eq!(mesh.call(ONE, q).await, Ok(q));
            })
        });
        assert!(join_all(tasks).await.into_iter().all(|task| task.is_ok()));
        assert_eq!(mesh.stats().credit_waits, 97);
    });
}

#[test]
fn mutually_full_rings_do_not_deadlock() {
    run(2, 1, |mesh| async move {
        let (me, peer) = if mesh.shard() == ZERO {
            (0, ONE)
        } else {
            (1, ZERO)
        };
        mesh.serve(move |_, q| {
            async move {
                yield_now().await;
                q + me
            }
            .boxed_local()
        });
        let calls = (0..500).map(|q| mesh.call(peer, q));
        let replies = join_all(calls).await;
        assert!(
            (0..500)
                .zip(replies)
                .all(|(q, reply)| reply == Ok(q + 1 - me))
        );
        run_ready_tasks().await;
    });
}

#[test]
fn queues_requests_in_order_until_handler_is_installed() {
    run(2, 4, |mesh| async move {
        if mesh.shard() == ONE {
            sleep(Duration::from_secs(1)).await;
            let handled = Cell::new(0);
            mesh.serve_replies(move |_, _| MeshReply::Now(handled.replace(handled.get() + 1)));
            return;
        }
        let replies = join_all((0..4).map(|q| mesh.call(ONE, q))).await;
        assert_eq!(replies, [Ok(0), Ok(1), Ok(2), Ok(3)]);
    });
}

#[test]
fn local_request_is_handled_before_send_returns() {
    run(1, 1, |mesh| async move {
        let handled = Rc::new(Cell::new(0));
        let count = Rc::clone(&handled);
        mesh.serve(move |from, q| {
            assert_eq!(from, ZERO);
            count.set(count.get() + 1);
            let later = async move {
                yield_now().await;
                q + 100
            };
            later.boxed_local()
        });
        // Send more requests than there are credits, because local requests need none.
        let pending: Vec<_> = (0..5).map(|q| mesh.try_send(ZERO, q)).collect();
        assert_eq!(handled.get(), 5);
        for (q, reply) in (0..).zip(pending) {
            assert_eq!(reply.expect("no credit needed").await, Ok(q + 100));
        }
        assert_eq!(mesh.stats(), MeshStats::default());
    });
}

#[test]
fn slow_handler_does_not_block_other_requests() {
    run(2, 4, |mesh| async move {
        if mesh.shard() == ONE {
            mesh.serve(|_, q| {
                async move {
                    sleep(Duration::from_millis(u64::from(q))).await;
                    q
                }
                .boxed_local()
            });
            return;
        }
        let mut slow = mesh.send(ONE, 1000).await;
        assert_eq!(mesh.call(ONE, 0).await, Ok(0));
        assert!(poll_once(&mut slow).await.is_pending());
        assert_eq!(slow.await, Ok(1000));
    });
}

#[test]
fn dropped_reply_releases_credit() {
    run(2, 1, |mesh| async move {
        if mesh.shard() == ONE {
            return serve_sums(&mesh);
        }
        for q in 0..50 {
            drop(mesh.send(ONE, q).await);
        }
        assert_eq!(mesh.call(ONE, 50).await, Ok(150));
        // A reply that arrived but was never read also releases its credit.
        let unread = mesh.send(ONE, 51).await;
        run_ready_tasks().await;
        assert_eq!(mesh.call(ONE, 52).await, Ok(152));
        drop(unread);
        assert_eq!(mesh.handle.replies_in_use(), 0);
    });
}

#[test]
fn without_credit_try_send_fails_and_send_queues() {
    run(2, 1, |mesh| async move {
        if mesh.shard() == ONE {
            return serve_sums(&mesh);
        }
        let first = mesh.send(ONE, 1).await;
        assert_eq!(mesh.try_send(ONE, 2).expect_err("no credit"), 2);
        let mut second = Box::pin(mesh.send(ONE, 2));
        let mut cancelled = Box::pin(mesh.send(ONE, 3));
        let mut fourth = Box::pin(mesh.send(ONE, 4));
        assert!(poll_once(&mut second).await.is_pending());
        assert!(poll_once(&mut cancelled).await.is_pending());
        assert!(poll_once(&mut fourth).await.is_pending());
        assert_eq!(first.await, Ok(101));
        // The credit is free, but other senders are waiting for it.
        assert_eq!(
            mesh.try_send(ONE, 5)
                .expect_err("earlier senders are waiting"),
            5
        );
        assert!(poll_once(&mut fourth).await.is_pending());
        drop(cancelled);
        assert_eq!(second.await.await, Ok(102));
        assert_eq!(fourth.await.await, Ok(104));
        assert_eq!(mesh.stats().credit_waits, 3);
    });
}

#[test]
fn cancelled_sender_wakes_next_waiter() {
    run(2, 1, |mesh| async move {
        if mesh.shard() == ONE {
            return serve_sums(&mesh);
        }
        let first = mesh.send(ONE, 1).await;
        let mut second = Box::pin(mesh.send(ONE, 2));
        assert!(poll_once(&mut second).await.is_pending());
        let mut third = spawn("third", {
            let mesh = mesh.clone();
            async move { mesh.call(ONE, 3).await }
        });
        run_ready_tasks().await;
        assert_eq!(first.await, Ok(101));
        assert!(
            poll_once(&mut third).await.is_pending(),
            "the second sender is first in the queue and blocks the third"
        );
        drop(second);
        assert_eq!(third.await, Ok(Ok(103)));
    });
}

#[test]
fn handler_panic_fails_only_its_request() {
    let mut sim = Simulation::new(7);
    sim.expect_panics();
    let process = boot(&mut sim, 2, 4, |ends| async move {
        let mesh = ends.attach();
        if mesh.shard() == ONE {
            mesh.serve(|_, q| {
                assert_ne!(q, 1, "at once");
                async move {
                    assert_ne!(q, 2, "at the first poll");
                    yield_now().await;
                    assert_ne!(q, 3, "in its own task");
                    q
                }
                .boxed_local()
            });
            return mesh;
        }
        for q in 1..=3 {
            assert_eq!(mesh.call(ONE, q).await, Err(MeshClosed));
        }
        assert_eq!(mesh.call(ONE, 4).await, Ok(4));
        mesh
    });
    assert_eq!(sim.run_until_ended(process), ProcessExit::Returned);
    assert_eq!(sim.panics(), 3, "caught and counted");
}

#[test]
fn calls_fail_when_peer_leaves() {
    run(3, 1, |mesh| async move {
        if mesh.shard() == ONE {
            mesh.serve(|_, _| pending().boxed_local());
            sleep(Duration::from_secs(1)).await;
            mesh.close();
            return;
        }
        serve_sums(&mesh);
        let awaiting = mesh.send(ONE, 1).await;
        let waiting = mesh.send(ONE, 2);
        let (reply, rejected) = futures_util::join!(awaiting, waiting);
        assert_eq!(reply, Err(MeshClosed));
        assert_eq!(rejected.await, Err(MeshClosed));
        assert_eq!(mesh.call(ONE, 3).await, Err(MeshClosed));
        let tried = mesh
            .try_send(ONE, 4)
            .expect("accepted, with an error as the reply");
        assert_eq!(tried.await, Err(MeshClosed));
        // The remaining shards still work.
        let other = if mesh.shard() == ZERO {
            ShardId(2)
        } else {
            ZERO
        };
        assert_eq!(mesh.call(other, 1).await, Ok(101));
        run_ready_tasks().await;
    });
}

#[test]
fn calls_to_dropped_unattached_endpoint_fail() {
    run_with_ends(2, 4, |ends| async move {
        if ends.shard() == ONE {
            sleep(Duration::from_secs(1)).await;
            return None;
        }
        let mesh = ends.attach();
        assert_eq!(mesh.call(ONE, 1).await, Err(MeshClosed));
        Some(mesh)
    });
}

#[test]
fn close_fails_calls_and_drops_handler() {
    run(2, 4, |mesh| async move {
        let captured = Rc::new(());
        let held = Rc::clone(&captured);
        let in_handler = mesh.clone();
        mesh.serve(move |_, q| {
            let _keep = (&held, &in_handler);
            let never: LocalBoxFuture<'static, u32> = pending().boxed_local();
            if q == 0 {
                async { 0 }.boxed_local()
            } else {
                never
            }
        });
        if mesh.shard() == ONE {
            return run_ready_tasks().await;
        }
        let from_peer = mesh.send(ONE, 1).await;
        let from_self = mesh.send(ZERO, 1).await;
        mesh.close();
        assert_eq!(Rc::strong_count(&captured), 1);
        assert_eq!(from_peer.await, Err(MeshClosed));
        assert_eq!(from_self.await, Err(MeshClosed));
        assert_eq!(mesh.call(ONE, 0).await, Err(MeshClosed));
        assert_eq!(mesh.call(ZERO, 0).await, Err(MeshClosed));
    });
}

#[test]
fn killed_process_drops_in_flight_requests() {
    let alive = Rc::new(());
    let mut sim = Simulation::new(7);
    let held = Rc::clone(&alive);
    let process = boot(&mut sim, 2, 4, move |ends| {
        let held = Rc::clone(&held);
        async move {
            let mesh = ends.attach();
            mesh.serve(move |_, _| {
                let held = Rc::clone(&held);
                async move {
                    let _held = held;
                    pending().await
                }
                .boxed_local()
            });
            let to = if mesh.shard() == ZERO { ONE } else { ZERO };
            drop(join_all((0..8).map(|q| mesh.call(to, q))).await);
        }
    });
    sim.run_until_idle();
    assert!(Rc::strong_count(&alive) >= 8, "handlers are running");
    sim.kill(process);
    drop(sim);
    assert_eq!(Rc::strong_count(&alive), 1);
}

#[test]
fn burst_needs_one_wakeup_and_yields_to_other_tasks() {
    const BURST: u32 = 1000;
    run(2, BURST as usize, |mesh| async move {
        if mesh.shard() == ONE {
            let handled = Rc::new(Cell::new(0));
            let count = Rc::clone(&handled);
            mesh.serve_replies(move |_, q| {
                count.set(count.get() + 1);
                MeshReply::Now(q)
            });
            let mut polls = 0;
            while handled.get() < BURST {
                polls += u32::from(handled.get() > 0);
                yield_now().await;
            }
            assert!(
                polls >= 3,
                "this task ran only {polls} times during the burst"
            );
            return;
        }
        run_ready_tasks().await;
        let replies = join_all((0..BURST).map(|q| mesh.call(ONE, q))).await;
        assert!((0..BURST).zip(replies).all(|(q, reply)| reply == Ok(q)));
        let stats = mesh.stats();
        assert_eq!(stats.messages_sent, u64::from(BURST));
        assert_eq!(stats.wakes, 1);
        assert_eq!(stats.credit_waits, 0);
    });
}

#[test]
fn ring_polls_per_message_do_not_grow_with_shard_count() {
    // With 70 shards, the set of active senders has two words.
    for shards in [2, 8, 70] {
        run(shards, 1, move |mesh| async move {
            if mesh.shard() != ZERO {
                return serve_sums(&mesh);
            }
            const CALLS: u16 = 140;
            for call in 0..CALLS {
                let to = ShardId(1 + call % (shards - 1));
                assert_eq!(mesh.call(to, 1).await, Ok(101));
            }
            // The sender's ring is polled three times, and the previous sender's at most twice.
            let polls = mesh.stats().ring_polls;
            let expected = u64::from(CALLS)..=5 * u64::from(CALLS);
            assert!(expected.contains(&polls), "{polls} with {shards} shards");
        });
    }
}

#[test]
fn remote_marks_coalesce_and_wake_at_threshold() {
    let markers = Rc::new(RefCell::new(Vec::<ReadyMarker>::new()));
    run(3, 4, move |mesh| {
        let markers = Rc::clone(&markers);
        async move {
            if mesh.shard() != ZERO {
                sleep(Duration::from_millis(10)).await;
                let marker = markers.borrow()[usize::from(mesh.shard().0)].clone();
                for _ in 0..5 {
                    marker.mark(10);
                    run_ready_tasks().await;
                }
                return;
            }
            let made = ReadySet::new(130);
            made.set_needed(95);
            *markers.borrow_mut() = vec![made.marker(0), made.marker(63), made.marker(129)];
            made.wait().await;
            let mut slots = Vec::new();
            made.take(|slot| slots.push(slot));
            assert_eq!(slots, [63, 129]);
            assert_eq!(made.total(), 100);
            made.reset_total();
            assert_eq!(made.total(), 0);
            let wait = Box::pin(made.wait()).now_or_never();
            assert!(wait.is_none());
            markers.borrow()[0].mark_urgent();
            made.wait().await;
            drop(made);
            assert!(markers.borrow()[1].is_dead());
        }
    });
}
