//! Models of the whole mesh between two shards: links, credits, replies and drain tasks.

use std::cell::RefCell;
use std::rc::Rc;

use super::check;
use crate::mesh::builder::{UnattachedMesh, mesh};
use crate::mesh::endpoint::MeshReply;
use crate::mesh::reply::MeshClosed;
use crate::{ShardId, run_shard};

type Ends = UnattachedMesh<u32, u32>;

fn two_shards(capacity: usize) -> (Ends, Ends) {
    let mut ends = mesh(2, capacity);
    let second = ends.pop().unwrap();
    (ends.pop().unwrap(), second)
}

const ZERO: ShardId = ShardId(0);
const ONE: ShardId = ShardId(1);

/// Handles `requests` requests and then leaves the mesh. Returns them in handling order.
fn serve(ends: Ends, requests: usize) -> Vec<u32> {
    run_shard(ends.shard(), async move {
        let handled = Rc::new(RefCell::new(Vec::new()));
        let mesh = ends.attach();
        let log = Rc::clone(&handled);
        mesh.serve_replies(move |_, q| {
            log.borrow_mut().push(q);
            MeshReply::Now(q + 100)
        });
        let done = Rc::clone(&handled);
        std::future::poll_fn(move |_| {
            if done.borrow().len() == requests {
                std::task::Poll::Ready(())
            } else {
                std::task::Poll::Pending
            }
        })
        .await;
        handled.take()
    })
}

#[test]
fn call_completes_when_both_sides_sleep() {
    check(2, || {
        let (ends, other) = two_shards(1);
        let serving = loom::thread::spawn(move || serve(other, 1));
        let reply = run_shard(ZERO, async move { ends.attach().call(ONE, 1).await });
        assert_eq!(reply, Ok(101));
        assert_eq!(serving.join().unwrap(), [1]);
    });
}

#[test]
fn sends_wait_for_credit_and_stay_ordered() {
    check(1, || {
        let (ends, other) = two_shards(1);
        let serving = loom::thread::spawn(move || serve(other, 2));
        run_shard(ZERO, async move {
            let mesh = ends.attach();
            // Dropping a pending reply still releases its credit.
            drop(mesh.send(ONE, 0).await);
            drop(mesh.send(ONE, 1).await);
        });
        assert_eq!(serving.join().unwrap(), [0, 1]);
    });
}

#[test]
fn mutual_calls_with_one_credit_do_not_deadlock() {
    check(1, || {
        let (first, second) = two_shards(1);
        let ask = |ends: Ends, to: ShardId| {
            run_shard(ends.shard(), async move {
                let mesh = ends.attach();
                mesh.serve_replies(|_, q| MeshReply::Now(q + 100));
                mesh.call(to, 1).await
            })
        };
        let other = loom::thread::spawn(move || ask(second, ZERO));
        // The shard that finishes first leaves the mesh, so the other may get no reply.
        let replies = [ask(first, ONE), other.join().unwrap()];
        assert!(replies.contains(&Ok(101)), "{replies:?}");
        assert!(
            replies
                .iter()
                .all(|r| matches!(r, Ok(101) | Err(MeshClosed)))
        );
    });
}

#[test]
fn calls_fail_when_peer_leaves() {
    check(2, || {
        let (ends, other) = two_shards(1);
        let leaving = loom::thread::spawn(move || drop(other));
        let replies = run_shard(ZERO, async move {
            let mesh = ends.attach();
            [mesh.call(ONE, 1).await, mesh.call(ONE, 2).await]
        });
        assert_eq!(replies, [Err(MeshClosed), Err(MeshClosed)]);
        leaving.join().unwrap();
    });
}
