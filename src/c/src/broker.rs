//! Implements the broker handle of the C library in safe Rust. The exported C functions check their
//! pointers and then call [`TailwaterBroker`].
//!
//! The handle owns a broker that runs in this process. To produce or fetch, it connects to that
//! broker as an ordinary Kafka client. Each call takes a client from a small pool, so that several
//! threads can make calls at once.

use std::ffi::{CStr, CString};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tailwater::Broker;
use tailwater::client::{
    self, Client, Consumer, Producer, ProducerConfig, Record, Thread, block_on,
};
use tailwater_client::now_ms;

use crate::error::CallError;

/// The time for which a request is retried.
const RETRY_MAX: Duration = Duration::from_secs(10);

/// The maximum number of idle clients of each kind. Any further client is closed after its call.
const IDLE_MAX: usize = 8;

/// The result of one fetch.
pub(crate) struct FetchedRecords {
    pub(crate) records: Vec<Record>,
    /// The offset to fetch next.
    pub(crate) next_offset: i64,
}

/// A running broker. Any number of threads may use it at once.
pub struct TailwaterBroker {
    broker: Broker,
    address: CString,
    producers: Mutex<Vec<Producer<Thread>>>,
    consumers: Mutex<Vec<Consumer<Thread>>>,
}

// Assert that the handle is `Send` and `Sync`. C programs share it between threads, where the
// compiler cannot check that.
const _: () = is_send_and_sync::<TailwaterBroker>();
const fn is_send_and_sync<T: Send + Sync>() {}

impl TailwaterBroker {
    pub(crate) fn new(broker: Broker) -> Self {
        Self {
            address: CString::new(broker.address().to_string()).expect("an address has no NUL"),
            broker,
            producers: Mutex::default(),
            consumers: Mutex::default(),
        }
    }

    pub(crate) fn address(&self) -> &CStr {
        &self.address
    }

    pub(crate) fn health(&self) -> Result<(), CallError> {
        Ok(self.broker.health()?)
    }

    /// Appends one record and returns its offset.
    pub(crate) fn produce(
        &self,
        topic: &str,
        partition: i32,
        key: Option<Vec<u8>>,
        value: Option<Vec<u8>>,
    ) -> Result<i64, CallError> {
        let record = Record {
            timestamp: now_ms(),
            key: key.map(Into::into),
            value: value.map(Into::into),
            ..Record::default()
        };

        let create = |client| Producer::new(client, ProducerConfig::default());
        self.with_client(&self.producers, create, |producer| {
            let mut delivered = block_on(producer.send(&topic.into(), Some(partition), &record))?;
            delivered.extend(block_on(producer.flush())?);
            let batch = delivered.last().expect("a flush delivers the record");
            Ok(batch.base_offset)
        })
    }

    /// Fetches once, and returns the records and the offset to fetch next.
    pub(crate) fn fetch(
        &self,
        topic: &str,
        partition: i32,
        offset: i64,
        wait: Duration,
    ) -> Result<FetchedRecords, CallError> {
        self.with_client(&self.consumers, Consumer::new, |consumer| {
            // Look the topic up first, because a poll would retry a missing topic until the
            // timeout.
            block_on(consumer.client().topic(topic))?;

            // A pooled consumer still has the assignment of its previous call.
            consumer.clear();
            consumer.assign(&topic.into(), partition, offset);
            let fetched = block_on(consumer.poll(wait))?.pop();
            Ok(match fetched {
                Some(fetched) => FetchedRecords {
                    records: fetched.records,
                    next_offset: fetched.next_offset,
                },
                None => FetchedRecords {
                    records: Vec::new(),
                    next_offset: offset,
                },
            })
        })
    }

    /// Runs `call` with a client from `idle`, or with a new one. A client is not reused after an
    /// error.
    fn with_client<C, T>(
        &self,
        idle: &Mutex<Vec<C>>,
        create: impl FnOnce(Client<Thread>) -> C,
        call: impl FnOnce(&mut C) -> Result<T, client::Error>,
    ) -> Result<T, CallError> {
        self.health()?;

        let lock = || idle.lock().unwrap_or_else(PoisonError::into_inner);
        let reused = lock().pop();
        let client = reused.map_or_else(|| self.connect().map(create), Ok);
        let called = client.and_then(|mut client| {
            let value = call(&mut client)?;
            let mut idle = lock();
            if idle.len() < IDLE_MAX {
                idle.push(client);
            }
            Ok(value)
        });

        // If the broker has failed, report that, because it says more than the lost connection.
        called.or_else(|error| {
            self.health()?;
            Err(error.into())
        })
    }

    fn connect(&self) -> Result<Client<Thread>, client::Error> {
        let mut config = self.broker.client_config();
        config.timeout = RETRY_MAX;
        config.request_timeout = RETRY_MAX;
        block_on(Client::connect(Thread::default(), config))
    }

    pub(crate) fn stop(self) -> Result<(), CallError> {
        drop(self.producers);
        drop(self.consumers);
        Ok(self.broker.shutdown()?)
    }
}
