//! Tests of the mesh between real threads.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tailwater_shards::{self as shards, Mesh, MeshClosed, PollMode, ShardId, UnattachedMesh, mesh};

use super::support::on_polling_shards;

type Ends = Arc<Vec<Mutex<Option<UnattachedMesh<u64, u64>>>>>;

fn ends(shards: u16, capacity: usize) -> Ends {
    let ends = mesh(shards, capacity).into_iter();
    Arc::new(ends.map(|end| Mutex::new(Some(end))).collect())
}

fn attach(ends: &Ends, id: ShardId) -> Mesh<u64, u64> {
    let end = ends[usize::from(id.0)].lock().unwrap().take();
    end.unwrap().attach()
}

/// Has every shard call every other, with fewer credits than calls and handlers that sometimes
/// yield or sleep. A lost wakeup or credit would hang the test, and a lost or duplicate reply would
/// fail it.
fn all_to_all_calls(shards: u16, poll: PollMode) {
    const ROUNDS: u64 = 40;
    const CALLS: u64 = 50;
    const END: u64 = 1 << 60;
    let ends = ends(shards, 8);
    on_polling_shards(usize::from(shards), poll, move |id| {
        let ends = Arc::clone(&ends);
        async move {
            let mesh = attach(&ends, id);
            let reported = mesh.clone();
            let finished = std::rc::Rc::new(std::cell::Cell::new(0));
            let heard = std::rc::Rc::clone(&finished);
            mesh.serve(move |from, q| {
                if q == END {
                    heard.set(heard.get() + 1);
                    return std::future::ready(0).boxed_local();
                }
                async move {
                    if q % 3 == 1 {
                        shards::yield_now().await;
                    }
                    if q % 97 == 2 {
                        shards::sleep(Duration::from_micros(50)).await;
                    }
                    q * 2 + u64::from(from.0)
                }
                .boxed_local()
            });
            let mesh = &reported;
            let me = u64::from(id.0);
            for round in 0..ROUNDS {
                join_all((0..CALLS).map(|call| async move {
                    let to = (me + 1 + call % u64::from(shards - 1)) % u64::from(shards);
                    let q = round * CALLS + call;
                    assert_eq!(mesh.call(ShardId(to as u16), q).await, Ok(q * 2 + me));
                }))
                .await;
                if round % 10 == 0 {
                    shards::sleep(Duration::from_micros(200)).await;
                }
            }
            // Stay in the mesh until all other shards have finished.
            for to in (0..shards).filter(|to| *to != id.0) {
                mesh.send(ShardId(to), END).await.await.unwrap();
            }
            while finished.get() < u64::from(shards - 1) {
                shards::sleep(Duration::from_micros(100)).await;
            }
            mesh.close();
        }
    })
    .unwrap();
}

#[test]
fn slow_messages_yield_to_other_tasks() {
    const MESSAGES: u64 = 200;
    let ends = ends(2, 256);
    on_polling_shards(2, PollMode::Park, move |id| {
        let ends = Arc::clone(&ends);
        async move {
            let mesh = attach(&ends, id);
            let handled = std::rc::Rc::new(std::cell::Cell::new(0));
            let heard = std::rc::Rc::clone(&handled);
            mesh.serve(move |_, _| {
                let began = shards::now();
                while shards::now() - began < Duration::from_micros(500) {}
                heard.set(heard.get() + 1);
                std::future::ready(0).boxed_local()
            });
            if id == ShardId(0) {
                let requested = (0..MESSAGES).map(|q| mesh.call(ShardId(1), q));
                assert!(join_all(requested).await.iter().all(Result::is_ok));
            } else {
                let mut polls = 0;
                while handled.get() < MESSAGES {
                    // Count how often this task runs between messages. Without yielding, it would
                    // run once for all of them.
                    shards::yield_now().await;
                    polls += u64::from(handled.get() > 0);
                }
                assert!(polls > MESSAGES / 2, "this task ran only {polls} times");
            }
            mesh.close();
        }
    })
    .unwrap();
}

#[test]
fn parking_shards_call_each_other() {
    all_to_all_calls(2, PollMode::Park);
}

#[test]
fn spinning_shards_call_each_other() {
    all_to_all_calls(2, PollMode::Spin);
}

#[test]
fn mesh_works_with_more_shards_than_cpus() {
    all_to_all_calls(4, PollMode::Park);
}

#[test]
fn shard_leaves_mesh_when_main_returns() {
    let ends = ends(2, 4);
    on_polling_shards(2, PollMode::Park, move |id| {
        let ends = Arc::clone(&ends);
        async move {
            let mesh = attach(&ends, id);
            if id == ShardId(0) {
                assert_eq!(mesh.call(ShardId(1), 1).await, Err(MeshClosed));
            }
        }
    })
    .unwrap();
}
