//! Elections, partitions and changes of voters.

use futures_util::future::join;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{now, sleep, spawn, timeout};

use super::harness::{Quorum, ms, others, run, until};
use crate::RaftError;

#[test]
fn members_wait_until_one_of_them_is_initialized() {
    run(1, async |q| {
        let node = q.start(1).await;
        sleep(ms(2000)).await;
        assert!(node.is_empty() && node.status().members.is_empty());
        assert_eq!(node.propose("a".into()).await, Err(RaftError::NotLeader));
        node.initialize(vec![q.member(1)]).await.unwrap();
        while node.ready_leader_term().is_none() {
            node.changed().await;
        }
        sleep(ms(2000)).await;
        node.propose("a".into()).await.unwrap();
        assert_eq!(q.entries(1), ["a"]);
        let again = node.initialize(vec![q.member(1)]).await;
        assert!(matches!(again, Err(RaftError::Membership(_))));
    });
}

#[test]
fn failover_usually_takes_less_than_650_ms() {
    let (sender, durations) = std::sync::mpsc::channel();
    for seed in 0..10 {
        let sender = sender.clone();
        run(seed, async move |q| {
            let leader = q.form(3).await;
            q.propose("a").await;
            let began = now();
            q.stop(leader).await;
            let next = q.leader().await;
            sender.send(began.elapsed()).unwrap();
            assert_eq!(q.entries(next), ["a"]);
        });
    }
    // A split vote takes another round.
    let mut durations: Vec<_> = durations.try_iter().collect();
    durations.sort();
    assert!(
        durations[7] < ms(650) && durations[9] < ms(1500),
        "{durations:?}"
    );
}

#[test]
fn leader_without_a_majority_fails_its_proposals() {
    run(1, async |q| {
        let old = q.form(3).await;
        q.isolate(old);
        let proposed = timeout(ms(500), q.node(old).propose("lost".into())).await;
        assert_eq!(proposed, Ok(Err(RaftError::NotLeader)));
        assert!(!q.node(old).status().is_ready_leader);
        q.propose("kept").await;
        q.heal();
        q.caught_up(old).await;
        assert_eq!(q.entries(old), ["kept"]);
    });
}

#[test]
fn leader_that_cannot_receive_is_replaced() {
    run(1, async |q| {
        let old = q.form(3).await;
        q.blocked.borrow_mut().extend(others(old).map(|n| (n, old)));
        until("another leader", || {
            q.ready_leader().is_some_and(|n| n != old)
        })
        .await;
    });
}

#[test]
fn voter_with_a_bad_link_does_not_depose_the_leader() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let (term, [voter, _]) = (q.node(leader).ready_leader_term(), others(leader));
        for round in 0..6 {
            if round % 2 == 0 {
                q.isolate(voter);
            }
            q.blocked.borrow_mut().insert((leader, voter));
            sleep(ms(1500)).await;
            q.heal();
            sleep(ms(200)).await;
            assert_eq!(q.node(leader).ready_leader_term(), term);
        }
    });
}

#[test]
fn leader_is_elected_although_connecting_outlasts_the_election_timeout() {
    run(1, async |q| {
        q.connect_delay.set(ms(200));
        let leader = q.form(3).await;
        q.stop(leader).await;
        q.leader().await;
        sleep(ms(1000)).await;
        q.propose("a").await;
    });
}

#[test]
fn resigning_hands_over_without_an_election_timeout() {
    run(1, async |q| {
        let old = q.form(3).await;
        q.propose("a").await;
        let began = now();
        q.node(old).resign().await;
        assert_ne!(q.leader().await, old);
        assert!(began.elapsed() < ms(150));
    });
}

/// Returns whether a voter that lacks a committed entry is elected with the help of one that lost
/// its disk.
async fn stale_voter_is_elected(q: Quorum) -> bool {
    let leader = q.form(3).await;
    let [stale, wiped] = others(leader);
    q.caught_up(stale).await;
    q.stop(stale).await;
    q.propose("a").await;
    q.stop(leader).await;
    q.replace_disk(wiped).await;
    q.start(stale).await;
    // Outlast the wait for the third voter.
    sleep(ms(13_000)).await;
    q.ready_leader().is_some()
}

#[test]
fn voter_with_an_empty_disk_cannot_elect_a_stale_leader() {
    run(1, async |q| assert!(!stale_voter_is_elected(q).await));
    mutant::set(Some(Mutant::RaftTargetNotChecked));
    run(1, async |q| assert!(stale_voter_is_elected(q).await));
}

#[test]
fn voter_with_an_empty_disk_replaces_its_old_identity() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let (node, [wiped, _]) = (q.node(leader), others(leader));
        let old = q.node(wiped).id();
        q.propose("a").await;
        q.replace_disk(wiped).await;
        let voters: Vec<_> = (1..=3).map(|n| q.node(n).id()).collect();
        for invalid in [
            node.set_voters(voters.clone()).await,
            node.set_voters(Vec::new()).await,
            node.remove_learner(old).await,
        ] {
            assert!(matches!(invalid, Err(RaftError::Membership(_))));
        }
        node.set_member(q.member(wiped)).await.unwrap();
        node.set_voters(voters.clone()).await.unwrap();
        node.remove_learner(old).await.unwrap();
        let members = node.status().members;
        assert!(members.iter().map(|it| it.member.id).eq(voters));
        q.stop(leader).await;
        q.propose("b").await;
        q.caught_up(wiped).await;
    });
}

#[test]
fn leader_that_is_no_longer_a_voter_resigns() {
    run(1, async |q| {
        let old = q.form(3).await;
        let voters = others(old).map(|n| q.node(n).id());
        q.node(old).set_voters(voters.into()).await.unwrap();
        until("another leader", || {
            q.ready_leader().is_some_and(|n| n != old)
        })
        .await;
        q.propose("a").await;
        q.caught_up(old).await;
    });
}

#[test]
fn new_leader_finishes_a_change_of_voters() {
    run(1, async |q| {
        let old = q.form(3).await;
        q.add_learner(4).await;
        q.caught_up(4).await;
        let [a, b] = others(old);
        let node = q.node(old);
        let voters = [a, b, 4].map(|n| q.node(n).id());
        q.blocked.borrow_mut().extend([a, b, 4].map(|n| (n, old)));
        let change = spawn(
            "change",
            async move { node.set_voters(voters.into()).await },
        );
        let voter_count = |n| {
            q.node(n)
                .status()
                .members
                .iter()
                .filter(|it| it.is_voter)
                .count()
        };
        until("the joint configuration", || {
            voter_count(a) == 4 && voter_count(b) == 4
        })
        .await;
        let (result, ()) = join(change, q.stop(old)).await;
        assert!(result.unwrap().is_err());
        until("the final configuration", || voter_count(a) == 3).await;
        assert!(
            q.node(a)
                .status()
                .members
                .iter()
                .all(|it| it.is_voter != (it.member.id.node_id == old))
        );
    });
}

#[test]
fn same_seed_gives_the_same_trace() {
    let trace = |seed| {
        let sim = run(seed, async |q| {
            q.entries_per_snapshot.set(4);
            let leader = q.form(3).await;
            q.isolate(leader);
            sleep(ms(400)).await;
            for _ in 0..10 {
                q.propose("a").await;
            }
            q.heal();
            q.caught_up(leader).await;
        });
        sim.trace_hash()
    };
    assert_eq!(trace(1), trace(1));
    assert_ne!(trace(1), trace(2));
}
