use super::harness::*;
use super::transactions::{self, Producer};
use crate::fetch::FORWARDED_FETCHES_MAX;
use crate::fetch::{FetchOutcome, FetchPartition, FetchRequest, SessionCache};
use tailwater_metadata::{TopicKey, error_code as code};
use tailwater_partition::Isolation;

/// A consumer with a fetch session.
struct Consumer {
    shard: u16,
    id: i32,
    epoch: i32,
}

impl Consumer {
    /// Creates a session for `partitions`.
    fn begin(
        machine: &mut SimMachine,
        shard: u16,
        partitions: &[(&str, i32, i64)],
    ) -> (Self, FetchOutcome) {
        let request = FetchRequest {
            session_epoch: 0,
            ..fetch_request(partitions)
        };
        let outcome = machine.fetch(shard, request);
        let consumer = Self {
            shard,
            id: outcome.session_id,
            epoch: 1,
        };
        (consumer, outcome)
    }

    fn request(&mut self, changed: &[(&str, i32, i64)]) -> FetchRequest {
        let request = FetchRequest {
            session_id: self.id,
            session_epoch: self.epoch,
            ..fetch_request(changed)
        };
        self.epoch += 1;
        request
    }

    fn fetch(&mut self, machine: &mut SimMachine, changed: &[(&str, i32, i64)]) -> FetchOutcome {
        let request = self.request(changed);
        machine.fetch(self.shard, request)
    }
}

fn partitions_of(outcome: &FetchOutcome) -> Vec<i32> {
    assert_eq!(outcome.error, None);
    outcome
        .partitions
        .iter()
        .map(|fetched| fetched.partition)
        .collect()
}

fn code_of(outcome: &FetchOutcome) -> i16 {
    outcome.error.as_ref().map_or(0, |error| error.code())
}

const ALL: [(&str, i32, i64); 4] = [("t", 0, 0), ("t", 1, 0), ("t", 2, 0), ("t", 3, 0)];

#[test]
fn incremental_response_has_only_changed_partitions() {
    let mut machine = SimMachine::new(1, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, first) = Consumer::begin(&mut machine, 0, &ALL);
    assert!(consumer.id > 0);
    assert_eq!(partitions_of(&first), [0, 1, 2, 3]);
    assert_eq!(partitions_of(&consumer.fetch(&mut machine, &[])), [0; 0]);
    machine.produce(1, "t", 2, -1, batch(&["x"])).unwrap();
    let outcome = consumer.fetch(&mut machine, &[]);
    assert_eq!(partitions_of(&outcome), [2]);
    assert_eq!(values_of(&outcome.partitions[0].records), ["x"]);
    // The records are returned again until the client advances its fetch offset.
    assert_eq!(partitions_of(&consumer.fetch(&mut machine, &[])), [2]);
    assert_eq!(
        partitions_of(&consumer.fetch(&mut machine, &[("t", 2, 1)])),
        [0; 0]
    );
    assert_eq!(consumer.fetch(&mut machine, &[]).session_id, consumer.id);
}

#[test]
fn partition_readded_after_forget_is_watched() {
    let mut machine = SimMachine::new(3, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    consumer.fetch(&mut machine, &[]);
    for (place, all) in ALL.iter().enumerate() {
        let partition = all.1;
        let mut forgets = consumer.request(&[]);
        forgets.forgotten = vec![(TopicKey::Name("t".into()), partition)];
        let takes_back = consumer.request(&[*all]);
        // Run both fetches back to back, with no other task in between.
        machine.on(0, |broker| async move {
            broker.fetch(forgets).await;
            broker.fetch(takes_back).await;
        });
        machine
            .produce(1, "t", partition, -1, batch(&["x"]))
            .unwrap();
        let outcome = consumer.fetch(&mut machine, &[]);
        assert!(partitions_of(&outcome).contains(&partition), "{place}");
        consumer.fetch(&mut machine, &[("t", partition, 1)]);
    }
}

#[test]
fn log_start_change_is_in_incremental_response() {
    let mut machine = SimMachine::new(2, 2);
    machine.create("t", 4, &[]);
    machine.produce(1, "t", 3, -1, batch(&["x"])).unwrap();
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    consumer.fetch(&mut machine, &[("t", 3, 1)]);
    machine.on(0, |broker| async move {
        let topic = broker.image().resolve_name("t");
        let part = crate::offsets::DeleteRecords {
            topic,
            partition: 3,
            offset: 1,
        };
        broker
            .delete_records(vec![part], SECOND)
            .await
            .remove(0)
            .unwrap()
    });
    let outcome = consumer.fetch(&mut machine, &[]);
    assert_eq!(partitions_of(&outcome), [3]);
    assert_eq!(outcome.partitions[0].log_start_offset, 1);
}

#[test]
fn partitions_are_added_and_forgotten() {
    let mut machine = SimMachine::new(3, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL[..2]);
    assert_eq!(
        partitions_of(&consumer.fetch(&mut machine, &ALL[2..])),
        [2, 3]
    );
    let forget = |partition: i32| (TopicKey::Name("t".into()), partition);
    let request = FetchRequest {
        forgotten: vec![forget(0), forget(2)],
        ..consumer.request(&[])
    };
    assert_eq!(partitions_of(&machine.fetch(0, request)), [0; 0]);
    for partition in 0..4 {
        machine
            .produce(1, "t", partition, -1, batch(&["x"]))
            .unwrap();
    }
    assert_eq!(partitions_of(&consumer.fetch(&mut machine, &[])), [1, 3]);
    // Removing the last partitions closes the session.
    let request = FetchRequest {
        forgotten: vec![forget(1), forget(3)],
        ..consumer.request(&[])
    };
    assert_eq!(machine.fetch(0, request).session_id, 0);
    assert_eq!(
        code_of(&consumer.fetch(&mut machine, &[])),
        code::FETCH_SESSION_ID_NOT_FOUND
    );
}

#[test]
fn a_session_is_served_from_every_shard() {
    let mut machine = SimMachine::new(4, 3);
    machine.create("t", 4, &[]);
    for home in 0..3 {
        let (mut consumer, _) = Consumer::begin(&mut machine, home, &ALL);
        assert_eq!(SessionCache::shard_of(consumer.id, 3).0, home);
        for shard in 0..3 {
            consumer.shard = shard;
            assert_eq!(consumer.fetch(&mut machine, &[]).session_id, consumer.id);
        }
        // A full fetch on another shard closes the session.
        let request = FetchRequest {
            session_id: consumer.id,
            session_epoch: -1,
            ..fetch_request(&ALL)
        };
        let outcome = machine.fetch((home + 1) % 3, request);
        assert_eq!((outcome.session_id, partitions_of(&outcome).len()), (0, 4));
        assert_eq!(
            code_of(&consumer.fetch(&mut machine, &[])),
            code::FETCH_SESSION_ID_NOT_FOUND
        );
    }
}

#[test]
fn waiting_session_fetch_wakes_repeatedly_for_each_partition() {
    let mut machine = SimMachine::new(5, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    for round in 0..3 {
        for partition in 0..4 {
            let request = FetchRequest {
                max_wait: 60 * SECOND,
                ..consumer.request(&[])
            };
            let call = machine.begin_fetch(0, request);
            machine.sim.run_for(SECOND);
            assert!(!call.is_done());
            let before = machine.sim.now();
            machine
                .produce(1, "t", partition, -1, batch(&["x"]))
                .unwrap();
            let outcome = machine.finish(call);
            assert!(machine.sim.now() - before < SECOND);
            assert_eq!(partitions_of(&outcome), [partition]);
            assert_eq!(
                partitions_of(&consumer.fetch(&mut machine, &[("t", partition, round + 1)])),
                [0; 0]
            );
        }
    }
}

#[test]
fn rejects_wrong_session_epoch_or_id() {
    let mut machine = SimMachine::new(6, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    consumer.epoch = 5;
    assert_eq!(
        code_of(&consumer.fetch(&mut machine, &[])),
        code::INVALID_FETCH_SESSION_EPOCH
    );
    consumer.id += 2;
    assert_eq!(
        code_of(&consumer.fetch(&mut machine, &[])),
        code::FETCH_SESSION_ID_NOT_FOUND
    );
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    let request = FetchRequest {
        uses_topic_ids: true,
        ..consumer.request(&[])
    };
    assert_eq!(
        code_of(&machine.fetch(0, request)),
        code::FETCH_SESSION_TOPIC_ID_ERROR
    );
}

#[test]
fn deleted_topic_error_repeats_until_recreated() {
    let mut machine = SimMachine::new(7, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL[..1]);
    let request = FetchRequest {
        max_wait: 60 * SECOND,
        ..consumer.request(&[])
    };
    let call = machine.begin_fetch(0, request);
    machine.sim.run_for(SECOND);
    machine.delete("t").unwrap();
    for outcome in [machine.finish(call), consumer.fetch(&mut machine, &[])] {
        assert_eq!(
            outcome.partitions[0].error.as_ref().unwrap().code(),
            code::UNKNOWN_TOPIC_OR_PARTITION
        );
    }
    machine.create("t", 4, &[]);
    assert_eq!(consumer.fetch(&mut machine, &[]).partitions[0].error, None);
    let request = FetchRequest {
        max_wait: 60 * SECOND,
        ..consumer.request(&[])
    };
    let call = machine.begin_fetch(0, request);
    machine.sim.run_for(SECOND);
    assert!(!call.is_done());
    machine.produce(1, "t", 0, -1, batch(&["x"])).unwrap();
    assert_eq!(
        values_of(&machine.finish(call).partitions[0].records),
        ["x"]
    );
}

#[test]
fn session_with_topic_ids_reports_recreated_topic() {
    let mut machine = SimMachine::new(11, 2);
    machine.create("t", 2, &[]);
    let id = machine.on(0, |broker| async move {
        broker.image().topic("t").map(|topic| topic.id).unwrap()
    });
    let by_id = |machine: &mut SimMachine, session_id, session_epoch, partitions: &[i32]| {
        let wanted = partitions.iter().map(|partition| FetchPartition {
            topic: TopicKey::Id(id),
            ..fetch_partition("t", *partition, 0)
        });
        let request = FetchRequest {
            session_id,
            session_epoch,
            uses_topic_ids: true,
            partitions: wanted.collect(),
            ..fetch_request(&[])
        };
        let outcome = machine.fetch(0, request);
        let codes = outcome
            .partitions
            .iter()
            .map(|fetched| fetched.error.as_ref().map_or(0, |error| error.code()));
        (outcome.session_id, codes.collect::<Vec<i16>>())
    };
    let (session, codes) = by_id(&mut machine, 0, 0, &[0, 1]);
    assert_eq!(codes, [0, 0]);
    machine.delete("t").unwrap();
    let gone = code::UNKNOWN_TOPIC_OR_PARTITION;
    assert_eq!(by_id(&mut machine, session, 1, &[]).1, [gone, gone]);
    machine.create("t", 1, &[]);
    let another = code::INCONSISTENT_TOPIC_ID;
    assert_eq!(by_id(&mut machine, session, 2, &[]).1, [another, gone]);
    // A partition that is requested again keeps its session state.
    assert_eq!(by_id(&mut machine, session, 3, &[0]).1, [another, gone]);
    // Without the session, the topic ID is simply unknown.
    let unknown = code::UNKNOWN_TOPIC_ID;
    assert_eq!(by_id(&mut machine, 0, -1, &[0, 1]).1, [unknown, unknown]);
}

#[test]
fn partitions_are_served_round_robin_under_byte_limit() {
    let mut machine = SimMachine::new(8, 2);
    machine.create("t", 4, &[]);
    for partition in 0..4 {
        machine
            .produce(0, "t", partition, -1, batch(&["x"]))
            .unwrap();
    }
    let one = FetchRequest {
        session_epoch: 0,
        max_bytes: 1,
        ..fetch_request(&ALL)
    };
    let outcome = machine.fetch(0, one);
    let mut consumer = Consumer {
        shard: 0,
        id: outcome.session_id,
        epoch: 1,
    };
    let mut turns = Vec::new();
    for _ in 0..4 {
        let request = FetchRequest {
            max_bytes: 1,
            ..consumer.request(&[])
        };
        let outcome = machine.fetch(0, request);
        turns.extend(
            outcome
                .partitions
                .iter()
                .filter(|fetched| fetched.bytes() > 0)
                .map(|fetched| fetched.partition),
        );
    }
    assert_eq!(turns, [1, 2, 3, 0]);
}

#[test]
fn sessions_do_not_survive_restart() {
    let mut machine = SimMachine::new(9, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    machine.restart_after_kill(2);
    assert_eq!(
        code_of(&consumer.fetch(&mut machine, &[])),
        code::FETCH_SESSION_ID_NOT_FOUND
    );
}

#[test]
fn forwarded_fetch_above_limit_gets_session_not_found() {
    let mut machine = SimMachine::new(10, 2);
    machine.create("t", 4, &[]);
    let bound = usize::try_from(FORWARDED_FETCHES_MAX).unwrap();
    let mut calls = Vec::new();
    for _ in 0..=bound {
        let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
        let request = FetchRequest {
            max_wait: 60 * SECOND,
            ..consumer.request(&[])
        };
        calls.push(machine.begin_fetch(1, request));
    }
    machine.sim.run_for(SECOND);
    let rejected = calls.pop().unwrap();
    assert_eq!(
        code_of(&machine.finish(rejected)),
        code::FETCH_SESSION_ID_NOT_FOUND
    );
    assert!(calls.iter().all(|call| !call.is_done()));
    // Other requests still get mesh credits.
    for partition in 0..4 {
        machine
            .produce(1, "t", partition, -1, batch(&["x"]))
            .unwrap();
    }
    for call in calls {
        assert_eq!(code_of(&machine.finish(call)), 0);
    }
}

#[test]
fn forwarded_fetch_does_not_hold_records_while_response_memory_is_full() {
    let mut machine = SimMachine::new(10, 2);
    machine.create("t", 4, &[]);
    let (mut consumer, _) = Consumer::begin(&mut machine, 0, &ALL);
    consumer.shard = 1;
    let _held = machine.on(1, |broker| async move {
        let memory = broker.inner.fetches.memory();
        memory.reserve(memory.reply_bytes_max(), false).await
    });
    assert_eq!(code_of(&consumer.fetch(&mut machine, &[])), 0);
    machine.produce(0, "t", 0, -1, batch(&["x"])).unwrap();
    let outcome = consumer.fetch(&mut machine, &[]);
    assert_eq!(code_of(&outcome), code::FETCH_SESSION_ID_NOT_FOUND);
}

/// Creates a session for `t-0` on the shard that does not own it.
fn consumer_elsewhere(machine: &mut SimMachine) -> Consumer {
    let owner = machine.on(0, |broker| async move {
        broker.owner(broker.image().topic("t").unwrap(), 0)
    });
    Consumer::begin(machine, 1 - owner.0, &ALL[..1]).0
}

#[test]
fn caught_up_consumer_sends_no_cross_shard_reads() {
    let mut machine = transactions::machine(1);
    let mut consumer = consumer_elsewhere(&mut machine);
    let shard = consumer.shard;
    let sent = |machine: &mut SimMachine| {
        machine.on(shard, |broker| async move {
            broker.inner.mesh.stats().messages_sent
        })
    };
    machine
        .produce(1 - shard, "t", 0, -1, batch(&["x"]))
        .unwrap();
    let before = sent(&mut machine);
    for offset in 1..10 {
        let request = FetchRequest {
            max_wait: 10 * SECOND,
            ..consumer.request(&[("t", 0, offset)])
        };
        let parked = machine.begin_fetch(shard, request);
        let value = offset.to_string();
        machine
            .produce(1 - shard, "t", 0, -1, batch(&[&value]))
            .unwrap();
        assert_eq!(
            values_of(&machine.finish(parked).partitions[0].records),
            [value]
        );
    }
    assert_eq!(sent(&mut machine), before);
}

#[test]
fn tail_snapshot_matches_owner_response() {
    let mut machine = transactions::machine(2);
    let mut producer = Producer::new(&mut machine, "a");
    let mut consumer = consumer_elsewhere(&mut machine);
    let twists: [fn(&mut FetchRequest); 6] = [
        |_| (),
        |request| request.isolation = Isolation::ReadCommitted,
        |request| request.max_bytes = 1,
        |request| request.partitions[0].max_bytes = 1,
        |request| request.partitions[0].current_leader_epoch = 7,
        |request| request.partitions[0].last_fetched_epoch = 7,
    ];
    for step in 0..9 {
        match step {
            1 | 4 => drop(producer.produce(&mut machine, 0, "x")),
            3 | 5 => producer.end(&mut machine, step == 5),
            6 => drop(machine.produce(0, "t", 0, -1, batch(&[&"x".repeat(5000)]))),
            8 => machine.delete("t").unwrap(),
            _ => drop(machine.produce(0, "t", 0, -1, batch(&["x"]))),
        }
        machine.sim.run_for(SECOND);
        for (offset, mutate) in (0..10).flat_map(|offset| twists.map(|mutate| (offset, mutate))) {
            // Provoke an error, so that the next response includes the partition again.
            consumer.fetch(&mut machine, &[("t", 0, 99)]);
            let wanted = [("t", 0, offset)];
            let [posted, requested] =
                [consumer.request(&wanted), fetch_request(&wanted)].map(|mut request| {
                    mutate(&mut request);
                    format!("{:?}", machine.fetch(consumer.shard, request).partitions)
                });
            assert_eq!(posted, requested, "step {step}, offset {offset}");
        }
    }
}
