//! Tests of what a producer's requests get after the coordinator has aborted its transaction.

use super::*;

const FENCED: TransactionError = TransactionError::ProducerFenced;

/// The last epoch in which a producer can begin a transaction.
const LAST_EPOCH: i16 = i16::MAX - 1;

/// Opens a transaction in `epoch`.
fn opened(epoch: i16) -> (Harness, ProducerIdAndEpoch) {
    let mut harness = Harness::new();
    let producer = ProducerIdAndEpoch::new(harness.init(None).unwrap().id, epoch);
    let entry = harness.coordinator.ids.get_mut("id").unwrap();
    entry.metadata.epoch = epoch;
    harness.add(producer, &[0]).unwrap();
    (harness, producer)
}

fn assert_fenced(harness: &mut Harness, producer: ProducerIdAndEpoch) {
    for version in [0, 2] {
        assert_eq!(harness.end(producer, true, version), Err(FENCED));
    }
    assert_eq!(harness.add(producer, &[0]), Err(FENCED));
    let verify = Request::Verify(add_request(producer, &[0]));
    assert_eq!(harness.call(verify), Reply::Added(Err(FENCED)));
}

#[test]
fn producer_is_fenced_after_a_timeout() {
    for epoch in [0, LAST_EPOCH] {
        let (mut harness, producer) = opened(epoch);
        harness.advance(Duration::from_mins(1));

        // This commit arrives while the abort markers are being written.
        let request = harness.end_request(producer, true, 2);
        let early = harness.send(request);
        harness.write_markers();
        assert_eq!(harness.replies[&early], Reply::Ended(Err(FENCED)));

        assert_fenced(&mut harness, producer);
        harness.restart();
        assert_fenced(&mut harness, producer);
    }
}

#[test]
fn commit_is_fenced_after_an_abort_that_changed_the_producer_id() {
    let (mut harness, producer) = opened(LAST_EPOCH);
    let takeover = harness.init_request(None);
    let takeover = harness.send(takeover);
    harness.coordinator.cancel(ReplyTo(takeover));
    harness.write_markers();
    assert_eq!(harness.end(producer, true, 2), Err(FENCED));
}

#[test]
fn producer_that_aborts_after_a_timeout_continues_and_can_be_fenced_again() {
    for epoch in [0, LAST_EPOCH] {
        let (mut harness, producer) = opened(epoch);
        harness.advance(Duration::from_mins(1));
        harness.write_markers();
        let next = harness.end(producer, false, 2).unwrap();
        assert_eq!(harness.end(producer, false, 2), Ok(next));
        assert_eq!(harness.end(producer, true, 2), Err(FENCED));

        harness.add(next, &[0]).unwrap();
        harness.advance(Duration::from_mins(1));
        harness.write_markers();
        assert_fenced(&mut harness, next);
    }
}

#[test]
fn commit_of_a_later_producer_does_not_confirm_an_aborted_transaction() {
    let (mut harness, first) = opened(0);
    harness.end(first, false, 0).unwrap();
    harness.write_markers();

    let second = harness.init(None).unwrap();
    harness.add(second, &[0]).unwrap();
    harness.end(second, true, 0).unwrap();
    harness.write_markers();
    assert_fenced(&mut harness, first);
}

#[test]
fn commit_can_be_repeated_in_an_older_version() {
    for epoch in [0, LAST_EPOCH] {
        let (mut harness, producer) = opened(epoch);
        harness.end(producer, true, 2).unwrap();
        harness.write_markers();
        assert!(harness.end(producer, true, 0).is_ok());
        assert!(harness.end(producer, false, 0).is_err());
    }
}
