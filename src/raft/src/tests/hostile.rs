//! Malformed and impossible messages. A panic in any task fails these tests.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::join;
use openraft::EntryPayload;
use tailwater_shards::{random_u64, sleep, timeout};

use super::harness::{ms, others, run};
use crate::message::{Body, Request, Response, SnapshotChunk};
use crate::types::{Entry, LogId, Membership, SnapshotMeta, StoredMembership, Vote, log_id};
use crate::{MemberId, RaftError, RaftNode};

fn pick(below: u64) -> u64 {
    random_u64() % below
}

fn blank(log_id: LogId) -> Entry {
    let payload = EntryPayload::Blank;
    Entry { log_id, payload }
}

fn append(previous: Option<LogId>, committed: u64, entries: Vec<Entry>) -> Body {
    Body::Append {
        previous,
        committed,
        entries,
    }
}

fn membership(voters: &[MemberId]) -> Membership {
    Membership::new_with_defaults(vec![BTreeSet::from_iter(voters.iter().copied())], [])
}

fn snapshot(last: LogId, voters: &[MemberId], data: &'static [u8]) -> Body {
    Body::Snapshot(SnapshotChunk {
        meta: SnapshotMeta {
            last_log_id: Some(last),
            last_membership: StoredMembership::new(Some(last), membership(voters)),
        },
        total_bytes: data.len(),
        offset: 0,
        data: Bytes::from_static(data),
    })
}

async fn send(node: &RaftNode, vote: Vote, body: Body) -> Result<Bytes, RaftError> {
    let target = node.id();
    node.handle(Request { target, vote, body }.encode()).await
}

#[test]
fn impossible_requests_are_rejected_without_effect() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let [n, other] = others(leader);
        q.propose("a").await;
        q.caught_up(n).await;
        let node = q.node(n);
        let ids = [q.node(leader).id()];
        let term = node.status().term;
        let end = node.status().applied;
        let vote = Vote::new(term, ids[0]);
        let last = Some(log_id(term, end - 1));
        let no_voters = Entry {
            log_id: log_id(term, end),
            payload: EntryPayload::Membership(membership(&[])),
        };
        let later = Vote::new(term + 1, ids[0]);
        let requests = [
            (vote, append(last, 0, vec![blank(log_id(term, end + 1))])),
            (vote, append(last, 0, vec![blank(log_id(term + 1, end))])),
            (vote, append(last, 0, vec![blank(log_id(term - 1, end))])),
            (vote, append(last, 0, vec![no_voters])),
            (vote, append(Some(log_id(term, u64::MAX)), 0, vec![])),
            (later, append(Some(log_id(term + 1, 1)), 0, vec![])),
            (later, append(None, 0, vec![blank(log_id(term + 1, 0))])),
            (Vote::new(u64::MAX, ids[0]), append(last, 0, vec![])),
            (Vote::new(1 << 61, ids[0]), append(last, 0, vec![])),
            (Vote::new(term + 1, node.id()), append(last, 0, vec![])),
            (Vote::new(term, q.node(other).id()), append(last, 0, vec![])),
            (vote, snapshot(log_id(term, 99), &ids, b"undecodable")),
            (vote, snapshot(log_id(term + 1, 99), &ids, &[0; 4])),
            (later, snapshot(log_id(term + 1, 1), &ids, &[0; 4])),
        ];
        for (index, (vote, body)) in requests.into_iter().enumerate() {
            let result = send(&node, vote, body).await;
            assert!(
                matches!(result, Err(RaftError::InvalidRequest(_))),
                "request {index}: {result:?}"
            );
        }
        q.propose("b").await;
        q.caught_up(n).await;
        assert_eq!(node.status().term, term);
    });
}

#[test]
fn vote_request_of_a_transfer_names_the_leader_as_its_followers_know_it() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let [successor, voter] = others(leader);
        q.propose("a").await;
        q.caught_up(voter).await;
        let voter = q.node(voter);
        let status = voter.status();
        let vote = Vote::new(status.term + 1, q.node(successor).id());

        // The leader's lease has not expired, so only its own authorization gets the vote.
        for (authorizer, is_granted) in [(successor, false), (leader, true)] {
            let body = Body::Vote {
                last: Some(log_id(status.term, status.applied - 1)),
                transfer_from: Some(Vote::new_committed(status.term, q.node(authorizer).id())),
            };
            let response = Response::decode(&send(&voter, vote, body).await.unwrap()).unwrap();
            assert!(matches!(response, Response::Ballot { granted, .. } if granted == is_granted));
        }
    });
}

/// Returns a request with small random terms and indexes, so that it often passes the first checks.
fn random_request(term: u64, end: u64, ids: &[MemberId]) -> (Vote, Body) {
    let term = (term + pick(3)).saturating_sub(1);
    let mut id = log_id(
        term.saturating_sub(pick(3)),
        (end + pick(5)).saturating_sub(2),
    );
    let last = (pick(8) > 0).then_some(id);
    let voters = &ids[pick(3) as usize..];
    let entries = (0..pick(4)).map(|_| {
        id = log_id(term.min(id.leader_id.term + pick(2)), id.index + 1);
        let mut entry = blank(id);
        if pick(3) == 0 {
            entry.payload = EntryPayload::Membership(membership(voters));
        }
        entry
    });
    let entries = entries.collect();
    let committed = end + pick(4);
    let body = match pick(10) {
        0 => snapshot(id, voters, &[0; 4]),
        1 => Body::PreVote { last },
        2 => Body::Vote {
            last,
            transfer_from: (pick(2) == 0)
                .then(|| Vote::new_committed(term - pick(2), ids[pick(3) as usize])),
        },
        3 => Body::Transfer {
            successor: ids[pick(3) as usize],
            last,
        },
        4 => Body::Heartbeat {
            previous: last,
            committed,
        },
        _ => append(last, committed * pick(2), entries),
    };
    (Vote::new(term, ids[pick(3) as usize]), body)
}

#[test]
fn random_requests_neither_stop_a_member_nor_corrupt_its_files() {
    for seed in 0..20 {
        run(seed, async |q| {
            q.entries_per_snapshot.set(6);
            q.form(3).await;
            let node = q.node(2);
            let ids = [1, 2, 3].map(|n| q.node(n).id());
            q.isolate(2);
            for _ in 0..150 {
                let status = node.status();
                let [a, b] = [(); 2].map(|()| random_request(status.term, status.applied, &ids));
                let both = join(send(&node, a.0, a.1), send(&node, b.0, b.1));
                timeout(ms(500), Box::pin(both)).await.ok();
            }
            assert!(timeout(ms(500), node.failed()).await.is_err());
            q.stop(2).await;
            q.start(2).await;
        });
    }
}

#[test]
fn mutated_requests_do_not_stop_a_member() {
    for seed in 0..5 {
        run(seed, async |q| {
            q.entries_per_snapshot.set(4);
            q.captured.replace(Some(Vec::new()));
            let leader = q.form(3).await;
            for _ in 0..8 {
                q.propose("a").await;
            }
            q.add_learner(4).await;
            q.caught_up(4).await;
            q.node(leader).resign().await;
            let captured = q.captured.take().unwrap();
            for _ in 0..1000 {
                let (n, request) = &captured[pick(captured.len() as u64) as usize];
                let mut bytes = request.to_vec();
                let at = pick(bytes.len() as u64) as usize;
                match pick(4) {
                    0 => bytes.truncate(at),
                    1 => bytes[at..].iter_mut().take(8).for_each(|byte| *byte = 0xff),
                    _ => bytes[at] ^= 1 << pick(8),
                }
                timeout(ms(500), q.node(*n).handle(bytes.into())).await.ok();
            }
            for n in 1..=4 {
                assert!(timeout(ms(100), q.node(n).failed()).await.is_err());
            }
        });
    }
}

#[test]
fn impossible_responses_do_not_affect_the_leader() {
    run(1, async |q| {
        let leader = q.form(3).await;
        let (node, [n, _]) = (q.node(leader), others(leader));
        let term = node.ready_leader_term().unwrap();
        for response in [
            Response::Conflict,
            Response::Superseded(Vote::new(term, q.node(n).id())),
            Response::Superseded(Vote::new(term + 1, node.id())),
            Response::Superseded(Vote::new(1 << 61, q.node(n).id())),
        ] {
            q.caught_up(n).await;
            sleep(ms(100)).await;
            q.forged_response.replace(Some((n, response.encode())));
            q.propose("a").await;
            sleep(ms(500)).await;
            q.forged_response.take();
        }
        assert_eq!(node.ready_leader_term(), Some(term));
    });
}
