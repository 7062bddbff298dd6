//! Shows that `tailwater-client` is runtime-independent by running it on tokio with a minimal adapter.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{
    Address, Client, Config, Consumer, NewTopic, Producer, ProducerConfig, Record, Runtime, Stream,
};
use tailwater_kit::{Options, scratch};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

#[derive(Clone)]
struct Tokio {
    began: Instant,
}

struct Socket(TcpStream);

impl Runtime for Tokio {
    type Stream = Socket;

    async fn connect(&self, to: &Address, at_most: Duration) -> io::Result<Socket> {
        let connecting = TcpStream::connect((to.host.as_str(), to.port));
        Ok(Socket(timeout(at_most, connecting).await??))
    }

    async fn sleep(&self, pause: Duration) {
        sleep(pause).await;
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }
}

impl Stream for Socket {
    async fn send(&mut self, mut bytes: &[u8], at_most: Duration) -> io::Result<()> {
        let sending = async {
            while !bytes.is_empty() {
                self.0.writable().await?;
                match self.0.try_write(bytes) {
                    Ok(count) => bytes = &bytes[count..],
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        timeout(at_most, sending).await?
    }

    async fn receive(&mut self, into: &mut [u8], at_most: Duration) -> io::Result<usize> {
        let receiving = async {
            loop {
                self.0.readable().await?;
                match self.0.try_read(into) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    received => return received,
                }
            }
        };
        timeout(at_most, receiving).await?
    }
}

#[test]
fn produces_and_consumes_on_tokio() {
    let dir = scratch();
    let broker = Options::new(dir.path()).start();
    let bootstrap = Address {
        host: broker.addr.ip().to_string(),
        port: broker.addr.port(),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .build()
        .expect("a runtime");
    let value = runtime.block_on(async {
        let tokio = Tokio {
            began: Instant::now(),
        };
        let connect = || Client::connect(tokio.clone(), Config::new(vec![bootstrap.clone()]));
        let topic = NewTopic {
            name: "t".to_owned(),
            ..NewTopic::default()
        };
        let mut client = connect().await?;
        client.create_topic(&topic, false).await?;
        let topic: Arc<str> = Arc::from("t");
        let record = Record {
            value: Some(Bytes::from_static(b"there and back")),
            ..Record::default()
        };
        let mut producer = Producer::new(client, ProducerConfig::default());
        producer.send(&topic, Some(0), &record).await?;
        producer.flush().await?;
        let mut consumer = Consumer::new(connect().await?);
        consumer.assign(&topic, 0, 0);
        let fetched = consumer.poll(Duration::from_secs(10)).await?;
        Ok::<_, tailwater_client::Error>(fetched[0].records[0].value.clone())
    });
    assert_eq!(
        value.expect("the round trip succeeds").as_deref(),
        Some(&b"there and back"[..])
    );
    broker.stop_cleanly();
}
