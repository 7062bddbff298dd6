//! Blocking Kafka clients, with which the benchmarks prepare topics, check results and time single
//! requests. Sustained loads come from the load generator in `crate::load` instead.

mod control;
mod probe_state;
mod prober;
mod requests;

use std::net::SocketAddr;

use anyhow::Result;

pub(crate) use self::control::{ControlClient, NewTopic};
pub(crate) use self::prober::Prober;
pub(crate) use self::requests::{BrokerClient, check, text};
use crate::deployment::Topic;
use crate::load::frames::{FetchFrame, ProduceFrame};
use crate::load::{RequestShape, responses};

/// The client ID of all requests.
pub(crate) const CLIENT_ID: &str = "tailwater-perf";

/// A producer that sends the same acks=all request again and again: one record for each partition
/// of a topic.
pub(crate) struct SyncProducer {
    client: BrokerClient,
    frame: ProduceFrame,
}

impl SyncProducer {
    pub(crate) fn new(topic: &Topic, value_bytes: usize) -> Result<Self> {
        let shape = RequestShape {
            value_bytes,
            key_bytes: 0,
            records: 1,
            batches: topic.partitions,
        };

        // Encode the request once, with acks=all (-1). Its batches go to the partitions from 0 on,
        // and its correlation ID and send time stay 0.
        let mut frame = ProduceFrame::new(CLIENT_ID, &topic.name, -1, shape, 0)?;
        frame.stamp(0, 0, topic.partitions, 0);
        let client = BrokerClient::new(topic.leader);
        Ok(Self { client, frame })
    }

    /// Busy-polls for responses, so that the client's wakeup is not part of a measurement.
    pub(crate) fn spinning(mut self) -> Self {
        self.client.spins = true;
        self
    }

    /// Sends the request and waits until all records are acknowledged.
    pub(crate) fn produce(&mut self) -> Result<()> {
        self.client.send_frame(self.frame.bytes())?;
        responses::produced(&self.client.receive_frame()?)
    }
}

/// A consumer of one partition, which fetches 1 MiB at a time as a default consumer does.
pub(crate) struct SyncConsumer {
    client: BrokerClient,
    pub(crate) frame: FetchFrame,
    /// The next offset to fetch.
    pub(crate) offset: i64,
}

impl SyncConsumer {
    pub(crate) fn new(addr: SocketAddr, topic: &str, partition: usize, wait_ms: i32) -> Self {
        Self {
            client: BrokerClient::new(addr),
            frame: FetchFrame::new(CLIENT_ID, topic, &[partition], wait_ms, 1 << 20),
            offset: 0,
        }
    }

    /// Sends a fetch.
    pub(crate) fn send(&mut self) -> Result<()> {
        self.frame.set_offset(0, self.offset);
        self.client.send_frame(self.frame.bytes())
    }

    /// Waits for the response, and returns whether it has a batch other than transaction markers.
    pub(crate) fn receive(&mut self) -> Result<bool> {
        let mut has_records = false;
        responses::fetched(&self.client.receive_frame()?, |fetched| {
            for batch in tailwater_record::batches(fetched.records).map_while(Result::ok) {
                self.offset = batch.header.next_offset();
                has_records |= !batch.header.attributes.is_control();
            }
            Ok(())
        })?;
        Ok(has_records)
    }
}
