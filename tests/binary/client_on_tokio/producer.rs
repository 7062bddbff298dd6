//! The background producer.

use std::time::Duration;

use futures_util::FutureExt;
use tailwater_client::{
    Acks, BackgroundProducer, Error, ErrorCode, PipelineConfig, ProducerConfig, Record,
};
use tokio::task::block_in_place;

use super::fixture::{Fixture, record, run};

#[test]
fn writes_each_record_once_and_in_order_across_broker_crashes() {
    const RECORDS: usize = 9_000;
    run(async {
        let mut fixture = Fixture::start();
        let topic = fixture.topic("crashes", 3).await;
        // Small batches fill the window, and a small buffer keeps the sender just ahead of the
        // broker.
        let config = ProducerConfig {
            batch_bytes_max: 400,
            ..ProducerConfig::default()
        };
        let pipeline = PipelineConfig {
            buffer_bytes_max: 256 << 10,
            ..PipelineConfig::default()
        };
        let producer = BackgroundProducer::start(fixture.client().await, config, pipeline).unwrap();
        let mut deliveries = Vec::new();
        for number in 0..RECORDS {
            let sent = producer.send(&topic, Some(number as i32 % 3), record(number));
            deliveries.push(sent.await.unwrap());
            if number == RECORDS / 3 || number == 2 * RECORDS / 3 {
                block_in_place(|| fixture.crash());
            }
        }
        drop(producer);
        for (number, delivery) in (0..).zip(deliveries) {
            assert_eq!(delivery.await.unwrap().offset, Some(number / 3));
        }
        for partition in 0..3 {
            let read = fixture.read(&topic, partition as i32, RECORDS - 3 + partition);
            assert!(read.await.into_iter().eq((partition..RECORDS).step_by(3)));
        }
    });
}

#[test]
fn full_buffer_blocks_send_until_records_expire() {
    run(async {
        let mut fixture = Fixture::start_own("127.0.0.1:0", |options| options);
        let topic = fixture.topic("t", 1).await;
        fixture.config.timeout = Duration::from_secs(2);
        let pipeline = PipelineConfig {
            buffer_bytes_max: 10_000,
            ..PipelineConfig::default()
        };
        let producer = fixture.producer(pipeline).await;
        let send = |bytes| producer.send(&topic, None, Record::new(vec![0; bytes]));
        assert!(matches!(send(10_000).await, Err(Error::Usage(_))));
        drop(fixture);
        let first = send(6_000).await.unwrap();
        assert!(send(6_000).now_or_never().is_none());
        send(6_000).await.unwrap();
        let error = first.now_or_never().unwrap().unwrap_err();
        assert!(matches!(error, Error::DeliveryTimedOut { .. }), "{error}");
    });
}

#[test]
fn continues_after_a_rejected_batch() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("rejected", 1).await;
        let pipeline = PipelineConfig {
            linger: Duration::from_secs(3_600),
            ..PipelineConfig::default()
        };
        let producer = fixture.producer(pipeline).await;
        producer.send(&topic, None, record(0)).await.unwrap();
        producer.flush().await.unwrap();
        let large = producer.send(&topic, None, Record::new(vec![0; 2 << 20]));
        let error = large.await.unwrap().await.unwrap_err();
        assert_eq!(error.error_code(), Some(ErrorCode::MessageTooLarge));
        producer.send(&topic, None, record(1)).await.unwrap();
        for handle in [&producer.clone(), &producer] {
            assert_eq!(handle.flush().await.unwrap_err().code(), error.code());
            handle.flush().await.unwrap();
        }
        producer.clone().flush().await.unwrap();

        let config = ProducerConfig {
            acks: Acks::None,
            is_idempotent: false,
            ..ProducerConfig::default()
        };
        let client = fixture.client().await;
        let producer = BackgroundProducer::start(client, config, Default::default()).unwrap();
        let delivery = producer.send(&topic, None, record(2)).await.unwrap();
        assert_eq!(delivery.await.unwrap().offset, None);
        assert_eq!(fixture.read(&topic, 0, 2).await, [0, 1, 2]);
    });
}
