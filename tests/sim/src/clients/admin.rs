//! The admin client: creates, deletes and alters topics, deletes records and lists offsets.

use std::rc::Rc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_broker::offsets::{DeleteRecords, OffsetQuery};
use tailwater_metadata::config::{
    Alteration, ConfigChange, ConfigOperation, ConfigResource, ResourceKind,
};
use tailwater_metadata::{CreatePartitions, CreateTopic, Requester, Topic, TopicKey, TopicTarget};
use tailwater_partition::Isolation;
use tailwater_shards::wall_clock_ms;

use super::{Client, name, tp_of};
use crate::event::Event;
use crate::history::Command;

const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn execute(broker: &Broker, client: &Rc<Client>, command: &Command) {
    match command {
        Command::Create {
            topic,
            partitions,
            configs,
        } => {
            create(broker, client, *topic, *partitions, configs).await;
        }
        Command::Delete { topic } => {
            if let Some(topic) = client.topic(broker, *topic) {
                delete(broker, client, &topic).await;
            }
        }
        Command::Grow { topic } => {
            if let Some(topic) = client.topic(broker, *topic) {
                grow(broker, client, &topic).await;
            }
        }
        Command::Configure { topic, name, value } => {
            if let Some(topic) = client.topic(broker, *topic) {
                configure(broker, client, &topic, name, value).await;
            }
        }
        Command::DeleteRecords {
            topic,
            partition,
            upto,
        } => {
            if let Some(topic) = client.topic(broker, *topic) {
                delete_records(broker, client, &topic, *partition, *upto).await;
            }
        }
        Command::ListOffsets { topic, partition } => {
            if let Some(topic) = client.topic(broker, *topic) {
                list_offsets(broker, client, &topic, *partition).await;
            }
        }
        Command::Produce(_)
        | Command::SendAgain
        | Command::RequestProducerId
        | Command::LeaveGap { .. }
        | Command::Fetch(_)
        | Command::ProduceKeyed(_)
        | Command::ReadKeyed(_)
        | Command::Group(_)
        | Command::Transact(_) => {
            unreachable!("not an admin command")
        }
    }
}

async fn create(
    broker: &Broker,
    client: &Client,
    topic: u8,
    partitions: u8,
    configs: &[(&'static str, &'static str)],
) {
    let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let configs: Vec<(String, String)> = configs.iter().map(own).collect();
    let some = |(name, value): &(String, String)| (name.clone(), Some(value.clone()));
    let request = CreateTopic {
        name: name(topic),
        num_partitions: i32::from(partitions),
        replication_factor: 1,
        assignments: Vec::new(),
        configs: configs.iter().map(some).collect(),
    };
    let outcome = broker
        .create_topics(Requester::Administrator, vec![request], false, TIMEOUT)
        .await;
    if let Some((name, Ok(created))) = outcome.into_iter().next() {
        client.world().report(Event::Created {
            id: created.id,
            name,
            partitions: created.partitions,
            configs,
        });
    }
}

async fn delete(broker: &Broker, client: &Client, topic: &Topic) {
    let id = topic.id;
    if let Some(bucket) = client.world().bucket() {
        bucket.mark_deleted([id]);
    }
    client.world().report(Event::DeleteBegan { id });
    client
        .world()
        .model
        .borrow_mut()
        .apply(&Event::DeleteBegan { id });
    let outcome = broker
        .delete_topics(Requester::Administrator, vec![TopicKey::Id(id)], TIMEOUT)
        .await;
    if outcome
        .first()
        .is_some_and(|deleted| deleted.result.is_ok())
    {
        client.world().report(Event::Deleted { id });
    }
}

async fn grow(broker: &Broker, client: &Client, topic: &Topic) {
    let partitions = (topic.partitions + 1).min(4);
    let request = CreatePartitions {
        name: topic.name.to_string(),
        count: partitions,
        assignments: None,
    };
    let outcome = broker
        .create_partitions(Requester::Administrator, vec![request], false, TIMEOUT)
        .await;
    if outcome.first().is_some_and(|(_, grown)| grown.is_ok()) {
        client.world().report(Event::Grown {
            id: topic.id,
            partitions,
        });
    }
}

async fn configure(
    broker: &Broker,
    client: &Client,
    topic: &Topic,
    name: &'static str,
    value: &'static str,
) {
    let id = topic.id;
    let began = Event::ConfigureBegan { id, name, value };
    client.world().model.borrow_mut().apply(&began);
    client.world().report(began);
    let change = ConfigChange {
        resource: ConfigResource {
            kind: ResourceKind::Topic,
            name: topic.name.to_string(),
        },
        alteration: Alteration::Operations(vec![ConfigOperation::set(name, value)]),
    };
    let outcome = broker
        .alter_configs(Requester::Administrator, vec![change], false)
        .await;
    if outcome.first().is_some_and(|(_, altered)| altered.is_ok()) {
        client.world().report(Event::Configured { id, name, value });
    }
}

async fn delete_records(broker: &Broker, client: &Client, topic: &Topic, partition: u8, upto: u8) {
    let tp = tp_of(topic, partition);
    let known = client.world().model.borrow().known_span(tp);
    let offset = known.0 + (known.1 - known.0) * i64::from(upto) / 256;
    client
        .world()
        .report(Event::LogStartRequested { tp, offset });
    client
        .world()
        .model
        .borrow_mut()
        .apply(&Event::LogStartRequested { tp, offset });
    let part = DeleteRecords {
        topic: TopicTarget::Known(tp.0),
        partition: tp.1,
        offset,
    };
    let outcome = broker.delete_records(vec![part], TIMEOUT).await;
    if let Some(Ok(low_watermark)) = outcome.first() {
        let low_watermark = *low_watermark;
        client
            .world()
            .report(Event::LogStartMoved { tp, low_watermark });
    }
}

async fn list_offsets(broker: &Broker, client: &Client, topic: &Topic, partition: u8) {
    let tp = tp_of(topic, partition);
    let asked = wall_clock_ms() - 30_000;
    let query = OffsetQuery {
        topic: TopicTarget::Known(tp.0),
        partition: tp.1,
        current_leader_epoch: -1,
        timestamp: asked,
    };
    let outcome = broker
        .list_offsets(Isolation::ReadUncommitted, vec![query])
        .await;
    if let Some(Ok(found)) = outcome.first() {
        client.world().report(Event::TimeFound {
            tp,
            asked,
            offset: found.offset,
            timestamp: found.timestamp,
        });
    }
}
