//! A Kafka-compatible broker that runs inside your process.
//!
//! A [`Builder`] starts a [`Broker`], which listens on a TCP port like any other, so every Kafka
//! client works with it. The broker stops when it is dropped.
//!
//! ```
//! use std::time::Duration;
//!
//! use tailwater::Broker;
//! use tailwater::client::{Consumer, Producer, ProducerConfig, Record, block_on};
//!
//! let broker = Broker::builder().in_memory().start()?;
//! println!("bootstrap.servers={}", broker.address());
//!
//! let topic = "greetings".into();
//! let record = Record { value: Some("hello".into()), timestamp: -1, ..Record::default() };
//! let mut producer = Producer::new(broker.client()?, ProducerConfig::default());
//! block_on(producer.send(&topic, Some(0), &record))?;
//! block_on(producer.flush())?;
//!
//! let mut consumer = Consumer::new(broker.client()?);
//! consumer.assign(&topic, 0, 0);
//! let fetched = block_on(consumer.poll(Duration::from_secs(5)))?;
//! assert_eq!(fetched[0].records[0].value, record.value);
//!
//! broker.shutdown()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The broker leaves the process to your program. It pins no threads unless `cpus` is set, installs
//! no signal handler, panic hook, allocator or log subscriber, changes no resource limit, and reads
//! no `TAILWATER_*` variable. A fatal error or a panic stops only that broker, and
//! [`Broker::health`] reports it; this needs the default `panic = "unwind"`. Any number of brokers
//! can run at once.
//!
//! The default feature `tools` adds only the client commands and services of the `tailwater`
//! binary, so depend on this crate with `default-features = false`.

mod embedded;

pub use embedded::{Broker, Builder, Error};
pub use tailwater_client as client;
pub use tailwater_shards::Engine;
