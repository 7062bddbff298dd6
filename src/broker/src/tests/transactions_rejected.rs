//! Operations that would keep a transaction from completing or becoming visible are rejected or
//! have no effect.

use std::time::Duration;

use tailwater_metadata::MetadataError;

use super::harness::*;
use super::transactions::{Producer, committed, machine};
use crate::BrokerError;
use crate::offsets::DeleteRecords;
use tailwater_record::TxnMarker;

#[test]
fn coordinator_state_cannot_be_deleted() {
    let mut machine = machine(20);
    Producer::new(&mut machine, "a");
    for name in ["__transaction_state", "__consumer_offsets"] {
        let deleted = machine.on(0, move |broker| async move {
            let part = DeleteRecords {
                topic: broker.image().resolve_name(name),
                partition: 0,
                offset: -1,
            };
            broker.delete_records(vec![part], SECOND).await.remove(0)
        });
        assert!(
            matches!(
                deleted,
                Err(BrokerError::Metadata(MetadataError::InvalidTopic(_)))
            ),
            "{name}"
        );
    }
    let deleted = machine.delete("__transaction_state");
    assert!(matches!(
        deleted,
        Err(BrokerError::Metadata(MetadataError::InvalidTopic(_)))
    ));
}

#[test]
fn external_marker_does_not_block_later_commits() {
    let mut machine = machine(21);
    let mut producer = Producer::new(&mut machine, "a");
    producer.produce(&mut machine, 0, "x");
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let stranger = TxnMarker {
        producer_id: producer.given.id,
        producer_epoch: producer.given.epoch,
        commits: true,
        coordinator_epoch: i32::MAX,
        transaction_version: 2,
        decision_end: 0,
    };
    let written = machine.on(1, move |broker| async move {
        broker
            .write_txn_marker(stranger, &[tailwater_codec::TopicPartition::new("t", 0)])
            .await
    });
    assert_eq!(written, [Ok(())]);
    producer.produce(&mut machine, 0, "y");
    producer.end(&mut machine, true);
    machine.sim.run_for(Duration::from_millis(100));
    let (values, stable) = committed(&mut machine, 0);
    assert_eq!(values, ["x", "y"]);
    assert_eq!(stable, machine.list_offset("t", 0, -1).unwrap().offset);
}
