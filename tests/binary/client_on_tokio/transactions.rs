//! The transactional producer.

use tailwater_client::{
    Error, ErrorCode, GroupConfig, GroupConsumer, Record, TransactionConfig, TransactionalProducer,
};
use tokio::task::block_in_place;

use super::fixture::{Fixture, WAIT, numbers, record, run};

async fn init(fixture: &Fixture, id: &str) -> TransactionalProducer {
    let config = TransactionConfig::new(id);
    let producer = TransactionalProducer::init(fixture.client().await, config);
    producer.await.unwrap()
}

#[test]
fn new_producer_fences_the_old_one_and_aborts_its_transaction() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("fenced", 1).await;
        let mut old = init(&fixture, "fenced").await;
        old.begin().unwrap();
        let delivery = old.send(&topic, None, record(0)).await.unwrap();
        delivery.await.unwrap();
        let mut new = init(&fixture, "fenced").await;
        old.send(&topic, None, record(1)).await.unwrap();
        let error = old.commit().await.unwrap_err();
        assert!(error.is_fatal() && error.is_fenced(), "{error}");
        assert!(old.abort().await.unwrap_err().is_fatal());
        new.begin().unwrap();
        new.send(&topic, None, record(2)).await.unwrap();
        new.commit().await.unwrap();
        assert_eq!(fixture.read(&topic, 0, 2).await, [2]);
    });
}

#[test]
fn failed_record_requires_an_abort_after_which_the_producer_continues() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("abortable", 1).await;
        let mut producer = init(&fixture, "abortable").await;
        assert!(matches!(producer.commit().await, Err(Error::Usage(_))));
        producer.begin().unwrap();
        producer.commit().await.unwrap();
        producer.begin().unwrap();
        producer.send(&topic, None, record(0)).await.unwrap();
        let large = Record::new(vec![0; 2 << 20]);
        producer.send(&topic, None, large).await.unwrap();
        let error = producer.commit().await.unwrap_err();
        assert!(error.requires_abort() && !error.is_fatal(), "{error}");
        assert_eq!(error.error_code(), Some(ErrorCode::MessageTooLarge));
        producer.abort().await.unwrap();
        producer.begin().unwrap();
        producer.send(&topic, None, record(1)).await.unwrap();
        producer.abort().await.unwrap();
        producer.begin().unwrap();
        producer.send(&topic, None, record(2)).await.unwrap();
        producer.commit().await.unwrap();
        assert_eq!(fixture.read(&topic, 0, 2).await, [2]);
    });
}

#[test]
fn copies_a_topic_exactly_once_across_an_abort_and_a_crash() {
    run(async {
        let mut fixture = Fixture::start();
        let topics = [fixture.topic("from", 1).await];
        let to = fixture.topic("to", 1).await;
        let mut config = GroupConfig::new("copy");
        config.auto_commit = false;
        let joining = GroupConsumer::join(fixture.client().await, config, &topics);
        let mut consumer = joining.await.unwrap();
        let mut producer = init(&fixture, "copy").await;
        for round in 0..3 {
            fixture.write(&topics[0], round * 10..round * 10 + 10).await;
            let mut read = Vec::new();
            while read.last() != Some(&(round * 10 + 9)) {
                read.extend(numbers(&consumer.poll(WAIT).await.unwrap()));
            }
            producer.begin().unwrap();
            for number in read {
                producer.send(&to, None, record(number)).await.unwrap();
            }
            let member = consumer.group_metadata();
            let sent = producer.send_offsets(&member, consumer.positions());
            sent.await.unwrap();
            if round == 1 {
                producer.abort().await.unwrap();
                consumer.rewind().await.unwrap();
                continue;
            }
            if round == 2 {
                block_in_place(|| fixture.crash());
            }
            producer.commit().await.unwrap();
        }
        assert_eq!(fixture.read(&to, 0, 29).await, Vec::from_iter(0..30));
        consumer.rewind().await.unwrap();
        assert_eq!(Vec::from_iter(consumer.positions().values()), [&30]);

        let mut stale = consumer.group_metadata();
        stale.generation += 1;
        producer.begin().unwrap();
        let sent = producer.send_offsets(&stale, consumer.positions()).await;
        assert!(sent.unwrap_err().requires_abort());
        producer.abort().await.unwrap();
    });
}
