//! The handle that shares a producer, consumers and an admin client.

use std::time::Duration;

use tailwater_client::{
    Error, ErrorCode, GroupConfig, PipelineConfig, ProducerConfig, Record, SharedClient,
};
use tailwater_kit::DEADLINE;

use super::fixture::{Fixture, WAIT, record, run};

#[test]
fn close_delivers_the_buffer_and_leaves_groups_without_committing() {
    run(async {
        let fixture = Fixture::start();
        let topics = [fixture.topic("shared", 1).await];
        let pipeline = PipelineConfig {
            linger: Duration::from_secs(3600),
            ..PipelineConfig::default()
        };
        let kafka =
            SharedClient::connect_with(fixture.config.clone(), ProducerConfig::default(), pipeline)
                .await
                .unwrap();
        let group = GroupConfig::new("shared");
        let consumer = kafka.consumer(group.clone(), &topics).await.unwrap();
        for number in 0..2 {
            consumer.lock().await.unwrap().commit().await.unwrap();
            fixture.write(&topics[0], number..number + 1).await;
            while consumer
                .lock()
                .await
                .unwrap()
                .poll(WAIT)
                .await
                .unwrap()
                .is_empty()
            {}
        }
        let producer = kafka.producer();
        producer.send(&topics[0], None, record(2)).await.unwrap();
        assert!(kafka.health(DEADLINE).await.unwrap().is_healthy());

        kafka.clone().close().await.unwrap();
        assert_eq!(fixture.read(&topics[0], 0, 2).await, [0, 1, 2]);
        let mut client = fixture.client().await;
        assert!(
            client
                .describe_group("shared")
                .await
                .unwrap()
                .members
                .is_empty()
        );
        assert_eq!(
            Vec::from_iter(client.committed("shared").await.unwrap().into_values()),
            [1]
        );
        assert!(matches!(
            producer.send(&topics[0], None, record(3)).await,
            Err(Error::Closed)
        ));
        assert!(matches!(consumer.lock().await, Err(Error::Closed)));
        assert!(matches!(kafka.admin().await, Err(Error::Closed)));
        assert!(matches!(
            kafka.consumer(group, &topics).await,
            Err(Error::Closed)
        ));
        assert!(matches!(kafka.health(DEADLINE).await, Err(Error::Closed)));
        kafka.close().await.unwrap();
    });
}

#[test]
fn close_reports_an_undelivered_record() {
    run(async {
        let fixture = Fixture::start_own("127.0.0.1:0", |it| it.set("message.max.bytes", "100"));
        let topic = fixture.topic("small", 1).await;
        let kafka = SharedClient::connect(fixture.config.clone()).await.unwrap();
        let large = String::from_iter((0..500).map(|it| it.to_string()));
        kafka
            .producer()
            .send(&topic, None, Record::new(large))
            .await
            .unwrap();
        assert_eq!(
            kafka.close().await.unwrap_err().error_code(),
            Some(ErrorCode::MessageTooLarge)
        );
    });
}

#[test]
fn health_reports_an_unreachable_broker_while_the_admin_client_is_locked() {
    run(async {
        let mut fixture = Fixture::start_own("127.0.0.1:0", |it| {
            it.set("advertised.listeners", "PLAINTEXT://127.0.0.1:1")
        });
        fixture.config.timeout = WAIT;
        let kafka = SharedClient::connect(fixture.config.clone()).await.unwrap();
        let _admin = kafka.admin().await.unwrap();
        let health = kafka.health(DEADLINE).await.unwrap();
        assert!(!health.is_healthy() && health.brokers.values().any(Result::is_err));
        assert!(matches!(kafka.close().await, Err(Error::Usage(_))));
    });
}
