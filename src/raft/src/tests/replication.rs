//! Entries, snapshots, and slow or failing disks.

use std::cell::Cell;
use std::rc::Rc;

use tailwater_shards::sim::{EIO, IoKind, Matching, Simulation};
use tailwater_shards::{dir, sleep};

use super::harness::{boot, dir_of, ms, others, run, until};
use crate::{ENTRY_BYTES_MAX, RaftError};

#[test]
fn followers_and_learners_apply_an_entry_before_the_next_heartbeat() {
    run(1, async |q| {
        let leader = q.form(3).await;
        q.add_learner(4).await;
        q.caught_up(4).await;
        for count in 1..=10 {
            q.propose("a").await;
            // A member that is still writing an entry learns of its commit after that write.
            let node = q.node(leader);
            let is_matched = |it: &crate::MemberStatus| it.matched == Some(node.status().applied);
            until("acknowledgements", || {
                node.status().members.iter().all(is_matched)
            })
            .await;
            sleep(ms(3)).await;
            assert!((1..=4).all(|n| q.entries(n).len() == count));
        }
        let contact = q.node(4).status().last_leader_contact;
        assert_eq!(contact.unwrap().leader, q.node(leader).id());
    });
}

#[test]
fn idle_quorum_of_thirty_members_does_no_disk_io() {
    let mut sim = Simulation::new(1);
    let formed = Rc::new(Cell::new(false));
    let signal = formed.clone();
    boot(&mut sim, async move |q| {
        q.form(3).await;
        for n in 4..=30 {
            q.add_learner(n).await;
        }
        sleep(ms(500)).await;
        assert!((1..=30).all(|n| q.node(n).status().members.len() == 30));
        signal.set(true);
        std::future::pending().await
    });
    sim.run_until(|| formed.get());
    let before = sim.io_counts().submitted;
    sim.run_for(ms(2000));
    assert_eq!(sim.io_counts().submitted, before);
}

#[test]
fn lagging_member_catches_up_from_a_snapshot() {
    run(1, async |q| {
        q.entries_per_snapshot.set(8);
        let [lagging, _] = others(q.form(3).await);
        q.stop(lagging).await;
        for i in 0..40 {
            q.propose(format!("entry {i}")).await;
        }
        sleep(ms(200)).await;
        for _ in 0..2 {
            q.start(lagging).await;
            q.caught_up(lagging).await;
            assert_eq!(q.state(lagging).restores.get(), 1);
            q.stop(lagging).await;
        }
    });
}

#[test]
fn large_entries_cause_a_snapshot_that_is_sent_in_chunks() {
    run(1, async |q| {
        let leader = q.node(q.form(1).await);
        let too_large = leader.propose(vec![0; ENTRY_BYTES_MAX + 1].into()).await;
        assert!(matches!(too_large, Err(RaftError::InvalidRequest(_))));
        q.add_learner(2).await;
        for byte in 1..=2 {
            q.propose(vec![byte; ENTRY_BYTES_MAX]).await;
        }
        q.caught_up(2).await;
        while !dir::exists(&dir_of(1).join("snapshot")).await.unwrap() {
            sleep(ms(100)).await;
        }
        sleep(ms(1000)).await;
        q.add_learner(3).await;
        q.caught_up(3).await;
        assert_eq!(q.state(3).restores.get(), 1);
    });
}

#[test]
fn slow_fsyncs_do_not_change_the_leader() {
    run(1, async |q| {
        let leader = q.node(q.form(3).await);
        let term = leader.ready_leader_term();
        q.faults.slow(Matching::kind(IoKind::Sync), 100, ms(2000));
        for _ in 0..2 {
            leader.propose("a".into()).await.unwrap();
        }
        assert_eq!(leader.ready_leader_term(), term);
    });
}

#[test]
fn proposal_fails_when_a_majority_of_disks_stall() {
    run(1, async |q| {
        let leader = q.node(q.form(3).await);
        q.faults
            .slow(Matching::kind(IoKind::Sync), 100, ms(600_000));
        assert_eq!(leader.propose("a".into()).await, Err(RaftError::NotLeader));
    });
}

#[test]
fn member_is_reached_at_its_new_address() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let [moved, _] = others(leader);
        q.set_address(moved, "elsewhere");
        q.node(leader).set_member(q.member(moved)).await.unwrap();
        q.propose("a").await;
        q.caught_up(moved).await;
    });
}

#[test]
fn log_keeps_working_on_a_full_disk() {
    run(1, async |q| {
        q.entries_per_snapshot.set(8);
        q.form(3).await;
        let space = dir::free_bytes(&dir_of(1)).await.unwrap();
        q.faults.disk_bytes(space.total_bytes - space.free_bytes);
        for _ in 0..30 {
            q.propose("a").await;
        }
        q.stop(1).await;
        q.start(1).await;
        q.caught_up(1).await;
        q.faults.disk_bytes(space.total_bytes);
        sleep(ms(2000)).await;
        assert!(dir::exists(&dir_of(2).join("snapshot")).await.unwrap());
    });
}

#[test]
fn failed_write_stops_the_member() {
    run(1, async |q| {
        let [broken, _] = others(q.form(3).await);
        let writes = Matching::kind(IoKind::Write).on(&format!("node{broken}"));
        q.faults.fail_all(writes, EIO);
        q.propose("a").await;
        assert!(matches!(
            q.node(broken).failed().await,
            RaftError::Storage(_)
        ));
        q.stop(broken).await;
    });
}
