use tailwater_record::BatchHeader;

use super::*;
use crate::ErrorCode;
use crate::producer::queue::Sequence;

const SECOND: Duration = Duration::from_secs(1);

fn partition() -> TopicPartition {
    TopicPartition::new("t", 0)
}

fn error(code: ErrorCode) -> Result<Accepted, Error> {
    Error::check(code.code(), None, String::new).map(|()| Accepted::default())
}

/// Returns an accumulator with `records` numbered records for broker 1, each in a batch of its own.
fn accumulator(batch_bytes_max: usize, records: u32) -> Accumulator<u32> {
    let config = ProducerConfig {
        batch_bytes_max,
        ..ProducerConfig::default()
    };
    let mut accumulator = Accumulator::new(&config, false);
    accumulator.set_producer_id(ProducerId { id: 7, epoch: 0 });
    for number in 0..records {
        accumulator.append(partition(), &Record::new("x"), number, Duration::ZERO);
    }
    accumulator.set_leader(&partition(), 1);
    accumulator
}

/// Sends all that the window allows, and returns the producer ID and sequence number of each batch.
fn send(accumulator: &mut Accumulator<u32>, leader: i32) -> Vec<(i64, i32)> {
    std::iter::from_fn(|| accumulator.take_request(leader, 1).into_values().next())
        .map(|batch| BatchHeader::parse(&batch).unwrap())
        .map(|header| (header.producer_id, header.base_sequence))
        .collect()
}

fn completed(accumulator: &mut Accumulator<u32>) -> Vec<(u32, bool)> {
    let completions = accumulator.completions.drain(..);
    completions
        .map(|it| (it.waiters[0], it.result.is_ok()))
        .collect()
}

/// Returns an accumulator whose first batch is acknowledged, with five in flight and two unsent.
fn pipelining() -> Accumulator<u32> {
    let mut accumulator = accumulator(1, 8);
    assert_eq!(send(&mut accumulator, 1), [(7, 0)]);
    accumulator.handle_response(&partition(), Ok(Accepted::default()));
    assert_eq!(completed(&mut accumulator), [(0, true)]);
    let window: Vec<_> = (1..=5).map(|sequence| (7, sequence)).collect();
    assert_eq!(send(&mut accumulator, 1), window);
    accumulator
}

#[test]
fn resends_in_order_to_a_new_leader_once_the_old_one_has_responded() {
    let mut accumulator = pipelining();
    accumulator.handle_response(&partition(), error(ErrorCode::NotLeaderOrFollower));
    accumulator.set_leader(&partition(), 2);
    for _ in 0..4 {
        assert_eq!(send(&mut accumulator, 2), []);
        accumulator.handle_response(&partition(), error(ErrorCode::OutOfOrderSequenceNumber));
    }
    assert_eq!(completed(&mut accumulator), []);
    assert_eq!(send(&mut accumulator, 2), [(7, 1)]);
    accumulator.handle_response(&partition(), Ok(Accepted::default()));
    assert_eq!(send(&mut accumulator, 2).len(), 5);
}

#[test]
fn rejected_batch_fails_those_sent_after_it_and_starts_a_new_sequence() {
    let mut accumulator = pipelining();
    accumulator.handle_response(&partition(), error(ErrorCode::MessageTooLarge));
    let failed: Vec<_> = (1..=5).map(|number| (number, false)).collect();
    assert_eq!(completed(&mut accumulator), failed);
    for _ in 0..4 {
        accumulator.handle_response(&partition(), error(ErrorCode::OutOfOrderSequenceNumber));
    }
    accumulator.set_leader(&partition(), 1);
    assert_eq!(send(&mut accumulator, 1), []);
    accumulator.set_producer_id(ProducerId { id: 8, epoch: 0 });
    assert_eq!(send(&mut accumulator, 1), [(8, 0)]);
}

#[test]
fn batch_lingers_until_it_is_flushed() {
    let mut accumulator = accumulator(1_000, 3);
    assert_eq!(accumulator.next_due(1, SECOND), Some(SECOND));
    let mark = accumulator.flush();
    assert_eq!(accumulator.next_due(1, SECOND), Some(Duration::ZERO));
    assert_eq!(send(&mut accumulator, 1).len(), 1);
    accumulator.append(partition(), &Record::new("x"), 3, SECOND);
    assert!(!accumulator.is_flushed(mark));
    accumulator.handle_response(&partition(), Ok(Accepted::default()));
    assert!(accumulator.is_flushed(mark));
    assert_eq!(accumulator.completions[0].waiters, [0, 1, 2]);
}

#[test]
fn batch_expires_with_the_last_error_but_not_while_in_flight() {
    let mut accumulator = accumulator(1, 2);
    send(&mut accumulator, 1);
    accumulator.expire(SECOND, SECOND);
    assert_eq!(completed(&mut accumulator), []);
    accumulator.handle_response(&partition(), error(ErrorCode::NotEnoughReplicas));
    accumulator.expire(SECOND, SECOND);
    assert!(accumulator.is_empty() && accumulator.lacks_producer_id());
    let error = accumulator.completions[1].result.as_ref().unwrap_err();
    assert_eq!(error.error_code(), Some(ErrorCode::NotEnoughReplicas));
}

#[test]
fn sequence_numbers_wrap_to_zero() {
    let mut accumulator = accumulator(1, 2);
    accumulator.queue(&partition()).sequence = Some(Sequence {
        producer: ProducerId { id: 7, epoch: 0 },
        next: i32::MAX,
    });
    assert_eq!(send(&mut accumulator, 1), [(7, i32::MAX)]);
    accumulator.handle_response(&partition(), Ok(Accepted::default()));
    assert_eq!(send(&mut accumulator, 1), [(7, 0)]);
}
