//! Tests of tasks, timers and cross-shard signals.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use tailwater_shards::{self as shards, Elapsed, Listener, ShardId, Shutdown, Stream};

use super::support::on_shards;

#[test]
fn every_shard_runs_main_with_its_own_id() {
    let sum = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&sum);
    on_shards(3, move |id| {
        let seen = Arc::clone(&seen);
        async move {
            assert_eq!((shards::shard(), shards::shard_count()), (id, 3));
            seen.fetch_add(1 << id.0, Ordering::SeqCst);
        }
    })
    .unwrap();
    assert_eq!(sum.load(Ordering::SeqCst), 0b111);
}

#[test]
fn panic_ends_only_its_task_and_is_reported() {
    on_shards(1, |_| async {
        let bad = shards::spawn("bad", async { panic!("broke {}", 7) });
        let good = shards::spawn("good", async { 5 });
        let reported = bad.await.unwrap_err();
        assert_eq!((reported.task, &*reported.message), ("bad", "broke 7"));
        assert_eq!(good.await, Ok(5));
        assert_eq!(shards::caught_panics(), 1);
    })
    .unwrap();
}

#[test]
fn catches_panic_in_cancelled_task_destructor() {
    struct PanicOnDrop;
    impl Drop for PanicOnDrop {
        fn drop(&mut self) {
            panic!("dropped");
        }
    }
    on_shards(1, |_| async {
        let task = shards::spawn("bomb", async {
            let _guard = PanicOnDrop;
            std::future::pending::<()>().await;
        });
        shards::yield_now().await;
        drop(task);
        while shards::caught_panics() == 0 {
            shards::yield_now().await;
        }
    })
    .unwrap();
}

#[test]
fn join_returns_panic_of_main() {
    let error = on_shards(2, |id| async move {
        if id == ShardId(1) {
            panic!("no main");
        }
    })
    .unwrap_err();
    assert_eq!((error.shard, &*error.message), (ShardId(1), "no main"));
}

#[test]
fn join_returns_at_first_panic() {
    let stop = Shutdown::new();
    let waits = stop.clone();
    let error = on_shards(2, move |id| {
        let stop = waits.clone();
        async move {
            assert_eq!(id, ShardId(0), "not this one");
            stop.triggered().await;
        }
    })
    .unwrap_err();
    assert_eq!(error.shard, ShardId(1));
    stop.trigger();
}

#[test]
fn task_is_not_polled_before_spawn_returns() {
    on_shards(1, |_| async {
        let polled = Rc::new(Cell::new(false));
        let seen = Rc::clone(&polled);
        let task = shards::spawn("later", async move { seen.set(true) });
        assert!(!polled.get());
        task.await.unwrap();
        assert!(polled.get());
    })
    .unwrap();
}

#[test]
fn drop_cancels_task_and_detach_lets_it_run() {
    on_shards(1, |_| async {
        let held = Rc::new(());
        let inside = Rc::clone(&held);
        let cancelled = shards::spawn("cancelled", async move {
            std::future::pending::<()>().await;
            drop(inside);
        });
        let done = Rc::new(Cell::new(false));
        let sets = Rc::clone(&done);
        shards::spawn("detached", async move { sets.set(true) }).detach();
        drop(cancelled);
        while !done.get() || Rc::strong_count(&held) > 1 {
            shards::yield_now().await;
        }
    })
    .unwrap();
}

#[test]
fn shard_exit_drops_remaining_tasks() {
    let held = Arc::new(());
    let holds = Arc::clone(&held);
    on_shards(1, move |_| {
        let held = Arc::clone(&holds);
        async move {
            shards::spawn("holds", async move {
                std::future::pending::<()>().await;
                drop(held);
            })
            .detach();
            shards::yield_now().await;
        }
    })
    .unwrap();
    // `on_shards` has dropped `main`, so the test holds the only remaining reference.
    assert_eq!(Arc::strong_count(&held), 1);
}

#[test]
fn timers_fire_in_order_and_never_early() {
    on_shards(1, |_| async {
        let order = Rc::new(Cell::new(Vec::new()));
        let tasks: Vec<_> = [3, 1, 2]
            .into_iter()
            .map(|ms| {
                let order = Rc::clone(&order);
                shards::spawn("timer", async move {
                    let wanted = Duration::from_millis(ms * 2);
                    let began = shards::now();
                    shards::sleep(wanted).await;
                    assert!(began.elapsed() >= wanted);
                    let mut seen = order.take();
                    seen.push(ms);
                    order.set(seen);
                })
            })
            .collect();
        for task in tasks {
            task.await.unwrap();
        }
        assert_eq!(order.take(), [1, 2, 3]);
    })
    .unwrap();
}

#[test]
fn timeout_fails_only_slow_futures() {
    on_shards(1, |_| async {
        let never = std::future::pending::<()>();
        assert_eq!(
            shards::timeout(Duration::from_millis(1), never).await,
            Err(Elapsed)
        );
        let soon = shards::sleep(Duration::from_millis(1));
        assert_eq!(shards::timeout(Duration::from_secs(60), soon).await, Ok(()));
    })
    .unwrap();
}

#[test]
fn shutdown_reaches_all_shards_and_late_waiters() {
    let stop = Shutdown::new();
    on_shards(3, move |id| {
        let stop = stop.clone();
        async move {
            if id == ShardId(2) {
                stop.trigger();
            }
            stop.triggered().await;
            stop.triggered().await;
            assert!(stop.is_triggered());
        }
    })
    .unwrap();
}

#[test]
fn uuids_are_version_four_and_differ() {
    on_shards(1, |_| async {
        let a = shards::random_uuid();
        let b = shards::random_uuid();
        assert_ne!(a, b);
        assert_eq!((a[6] >> 4, a[8] >> 6), (4, 0b10));
    })
    .unwrap();
}

#[test]
fn yielding_task_does_not_starve_timers_or_sockets() {
    on_shards(1, |_| async {
        let busy = shards::spawn("busy", async {
            let mut rounds = 0u64;
            loop {
                rounds += 1;
                shards::yield_now().await;
                assert!(rounds < 100_000, "nothing else gets to run");
            }
        });
        let listener = Listener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let addr = listener.local_addr().unwrap();
        let server = shards::spawn("echo", async move {
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            let mut byte = [0];
            while stream.read(&mut byte).await.unwrap() == 1 {
                let response = [Bytes::copy_from_slice(&byte)];
                stream.write_vectored_all(&response).await.unwrap();
            }
        });
        let client = Stream::connect(addr).await.unwrap();
        for round in 0..100 {
            let sent = [Bytes::copy_from_slice(&[round])];
            client.write_vectored_all(&sent).await.unwrap();
            let mut byte = [0];
            assert_eq!(client.read(&mut byte).await.unwrap(), 1);
            assert_eq!(byte, [round]);
        }
        shards::sleep(Duration::from_millis(1)).await;
        drop(client);
        server.await.unwrap();
        assert!(busy.now_or_never().is_none());
    })
    .unwrap();
}

#[test]
fn client_with_one_task_gets_as_many_turns_as_one_with_hundreds() {
    on_shards(1, |_| async {
        let work = |turns: Rc<Cell<u32>>, turns_max| async move {
            while turns.get() < turns_max {
                let began = shards::now();
                while began.elapsed() < Duration::from_micros(100) {}
                turns.update(|count| count + 1);
                shards::yield_now().await;
            }
        };
        let crowd_turns = Rc::new(Cell::new(0));
        let spawn = |_| {
            shards::spawn_for(
                [10, 0, 0, 1].into(),
                "crowd",
                work(Rc::clone(&crowd_turns), u32::MAX),
            )
        };
        let crowd: Vec<_> = (0..300).map(spawn).collect();
        let single = || shards::spawn_for([10, 0, 0, 2].into(), "single", work(Rc::default(), 100));
        single().await.unwrap();
        // FIFO order would give them 30,000.
        assert!(crowd_turns.get() < 10_000, "{crowd_turns:?}");
        // Most of these are queued.
        drop(crowd);
        single().await.unwrap();
    })
    .unwrap();
}

#[test]
fn worker_threads_are_not_confined_to_a_shards_cpu() {
    let count = || shards::usable_cpus().unwrap().len();
    let expected = count();
    on_shards(1, move |_| async move {
        assert_eq!(shards::offload(count).await, expected)
    })
    .unwrap();
}

#[test]
fn tasks_that_wake_themselves_do_not_starve_timers() {
    on_shards(1, |_| async {
        let spin = |cx: &mut std::task::Context<'_>| {
            cx.waker().wake_by_ref();
            std::task::Poll::<()>::Pending
        };
        let _tasks = [(); 3].map(|()| shards::spawn("spin", std::future::poll_fn(spin)));
        shards::sleep(Duration::from_millis(5)).await;
    })
    .unwrap();
}
