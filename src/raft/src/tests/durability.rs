//! Crashes and damaged files.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{CutKind, CutMoment, Simulation};
use tailwater_shards::{BLOCK_BYTES, File, OpenOptions, dir, sleep};

use super::harness::{Quorum, boot, dir_of, ms, others, run};
use crate::message::{Body, Request, Response};
use crate::types::Vote;
use crate::{Member, MemberId, RaftError, RaftNode};

/// What was reported before a crash.
#[derive(Default)]
struct Reported {
    members: RefCell<Vec<Member>>,
    entries: RefCell<Vec<Bytes>>,
    is_finished: Cell<bool>,
}

/// Elects two leaders, truncates an entry, takes snapshots and installs one.
async fn workload(q: Quorum, reported: Rc<Reported>) {
    q.entries_per_snapshot.set(4);
    let old = q.form(3).await;
    reported
        .members
        .replace((1..=3).map(|n| q.member(n)).collect());
    q.isolate(old);
    q.node(old).propose("lost".into()).await.unwrap_err();
    for i in 0..6 {
        let entry = Bytes::from(vec![i; 3000 * usize::from(i)]);
        q.propose(entry.clone()).await;
        reported.entries.borrow_mut().push(entry);
    }
    sleep(ms(3200)).await;
    q.heal();
    q.caught_up(old).await;
    sleep(ms(100)).await;
    assert_eq!(q.state(old).restores.get(), 1);
    reported.is_finished.set(true);
}

async fn verify(q: Quorum, reported: Rc<Reported>, absent: i32) {
    for n in 1..=3 {
        q.start(n).await;
    }
    if reported.members.borrow().is_empty() {
        return;
    }
    assert!((1..=3).map(|n| q.member(n)).eq(reported.members.take()));
    // Every majority must have every acknowledged entry.
    q.stop(absent).await;
    q.propose("last").await;
    q.start(absent).await;
    for n in 1..=3 {
        q.caught_up(n).await;
        let mut entries = q.entries(n);
        entries.retain(|entry| entry != "lost");
        assert!(entries.starts_with(&reported.entries.borrow()));
    }
}

#[test]
fn crash_at_each_io_loses_nothing_acknowledged() {
    for nth in 1.. {
        let mut sim = Simulation::new(7);
        let reported = Rc::<Reported>::default();
        let moment = [CutMoment::Submitted, CutMoment::Completed][nth % 2];
        let kind = [CutKind::PowerCut, CutKind::PowerCut, CutKind::Kill][nth % 3];
        sim.cut_at_io(nth as u64, moment, kind);
        let shared = reported.clone();
        let process = boot(&mut sim, async |q| workload(q, shared).await);
        sim.run_until_ended(process);
        if reported.is_finished.get() {
            return assert!(nth > 100);
        }
        let absent = (nth / 3 % 3 + 1) as i32;
        let process = boot(&mut sim, async move |q| verify(q, reported, absent).await);
        sim.run_until_ended(process);
    }
}

async fn grants_vote(node: &RaftNode, node_id: i32) -> bool {
    let candidate = MemberId {
        node_id,
        ..MemberId::default()
    };
    let request = Request {
        target: node.id(),
        vote: Vote::new(5, candidate),
        body: Body::Vote {
            last: None,
            transfer_from: None,
        },
    };
    let response = Response::decode(&node.handle(request.encode()).await.unwrap());
    matches!(response, Ok(Response::Ballot { granted: true, .. }))
}

fn votes_twice_after_a_power_cut(seed: u64) -> bool {
    let mut sim = run(seed, async |q| {
        assert!(grants_vote(&q.start(1).await, 2).await)
    });
    sim.power_cut();
    let granted = Rc::new(Cell::new(false));
    let shared = granted.clone();
    let process = boot(&mut sim, async move |q| {
        shared.set(grants_vote(&q.start(1).await, 3).await);
    });
    sim.run_until_ended(process);
    granted.get()
}

#[test]
fn vote_survives_a_power_cut() {
    assert!(!(0..30).any(votes_twice_after_a_power_cut));
    mutant::set(Some(Mutant::RaftVoteNotSynced));
    assert!((0..30).any(votes_twice_after_a_power_cut));
}

#[test]
fn vote_survives_damage_to_any_header_block() {
    for block in 0..4 {
        run(1, async move |q| {
            assert!(grants_vote(&q.start(1).await, 2).await);
            q.stop(1).await;
            let offset = block * BLOCK_BYTES as u64 + 20;
            q.faults.corrupt(&dir_of(1).join("log"), offset, 1).unwrap();
            assert!(!grants_vote(&q.start(1).await, 3).await);
        });
    }
}

/// Leaves a stopped follower with a snapshot and later entries, and returns it.
async fn stopped_follower(q: &Quorum) -> i32 {
    q.entries_per_snapshot.set(8);
    let [follower, _] = others(q.form(3).await);
    for _ in 0..11 {
        q.propose("a").await;
        sleep(ms(30)).await;
    }
    q.stop(follower).await;
    follower
}

async fn assert_corrupt(q: &Quorum, n: i32) {
    let error = q.try_start(n).await.err();
    assert!(matches!(error, Some(RaftError::Corrupt(_))), "{error:?}");
}

#[test]
fn damage_to_any_frame_is_reported_as_corruption() {
    run(1, async |q| {
        let n = stopped_follower(&q).await;
        for (name, first_block) in [("log", 4), ("snapshot", 0)] {
            let path = dir_of(n).join(name);
            let file = File::open(&path, OpenOptions::READ).await.unwrap();
            let blocks = file.size().await.unwrap() / BLOCK_BYTES as u64;
            assert!(blocks >= first_block + 2);
            for block in first_block..blocks {
                for offset in [0, 3, 5, 9].map(|it| block * BLOCK_BYTES as u64 + it) {
                    q.faults.corrupt(&path, offset, 0x40).unwrap();
                    assert_corrupt(&q, n).await;
                    q.faults.corrupt(&path, offset, 0x40).unwrap();
                }
            }
        }
        q.start(n).await;
        q.caught_up(n).await;
    });
}

#[test]
fn unreadable_frame_is_reported_as_corruption() {
    run(1, async |q| {
        let n = stopped_follower(&q).await;
        let first_frame = 4 * BLOCK_BYTES as u64;
        q.faults
            .unreadable(&dir_of(n).join("log"), first_frame)
            .unwrap();
        assert_corrupt(&q, n).await;
    });
}

#[test]
fn missing_or_shortened_file_is_corrupt_until_it_is_discarded() {
    for (name, is_removed) in [
        ("log", true),
        ("log", false),
        ("snapshot", true),
        ("snapshot", false),
    ] {
        run(1, async move |q| {
            let n = stopped_follower(&q).await;
            let path = dir_of(n).join(name);
            if is_removed {
                dir::remove_file(&path).await.unwrap();
            } else {
                let file = File::open(&path, OpenOptions::WRITE).await.unwrap();
                let len = file.size().await.unwrap() - BLOCK_BYTES as u64;
                file.truncate(len).await.unwrap();
            }
            assert_corrupt(&q, n).await;
            RaftNode::discard(&dir_of(n)).await.unwrap();
            let node = q.start(n).await;
            let members = q.node(q.leader().await).status().members;
            assert!(node.is_empty() && members.iter().all(|it| it.member.id != node.id()));
        });
    }
}
