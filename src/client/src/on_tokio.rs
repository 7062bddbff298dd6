//! The client's [`Runtime`] on tokio: TCP connections, timers, and a thread pool for CPU-heavy
//! work.
#![allow(
    clippy::disallowed_methods,
    reason = "this runtime uses the system clock outside of shards"
)]

use std::io;
use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::{Address, Config, Connection, Error, Runtime, Stream};

/// The current tokio runtime, which must have I/O and time enabled. The client's futures are `Send`
/// on this runtime, so they can be passed to `tokio::spawn`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tokio;

/// Returns the Unix time in milliseconds.
pub fn now_ms() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(elapsed.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

impl Runtime for Tokio {
    type Stream = TcpStream;

    async fn connect(&self, to: &Address, time_limit: Duration) -> io::Result<TcpStream> {
        let connecting = TcpStream::connect((to.host.as_str(), to.port));
        let stream = timeout(time_limit, connecting).await??;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn sleep(&self, pause: Duration) {
        sleep(pause).await;
    }

    fn now(&self) -> Duration {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        ORIGIN.elapsed()
    }

    fn open<'a>(
        &'a self,
        to: &'a Address,
        config: &'a Config,
    ) -> impl Future<Output = Result<Connection<TcpStream>, Error>> {
        // Box this future and the next, so that the handshakes are compiled only in this crate.
        Connection::open(self, to, config).boxed()
    }

    fn reauthenticate(
        &self,
        connection: &mut Connection<TcpStream>,
    ) -> impl Future<Output = Result<(), Error>> {
        connection.reauthenticate_if_due(self.now()).boxed()
    }
}

impl Stream for TcpStream {
    async fn send(&mut self, bytes: &[u8], time_limit: Duration) -> io::Result<()> {
        timeout(time_limit, self.write_all(bytes)).await?
    }

    async fn receive(&mut self, into: &mut [u8], time_limit: Duration) -> io::Result<usize> {
        timeout(time_limit, self.read(into)).await?
    }

    async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        match spawn_blocking(work)
            .await
            .map_err(|error| error.try_into_panic())
        {
            Ok(output) => output,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down and is about to drop this task.
            Err(Err(_cancelled)) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Config, Consumer, Member, OffsetQuery, Producer, ProducerConfig};

    /// Returns a placeholder argument for a call that is only type-checked.
    fn any<T>() -> T {
        unreachable!("the future is never polled")
    }

    /// Fails to compile if a call's future is not `Send`.
    #[test]
    fn futures_are_send() {
        fn assert_send(_: impl Future<Output = Result<(), crate::Error>> + Send) {}
        assert_send(async {
            let mut client = Client::connect(Tokio, Config::new(Vec::new())).await?;
            client.supports_api(any(), any()).await?;
            client.describe(any()).await?;
            client.describe_at(any(), any()).await?;
            client.topic(any()).await?;
            client.topic_to_write(any()).await?;
            client.offsets(any()).await?;
            client.offsets_or_end(any()).await?;
            client.bounds(any()).await?;
            client.create_topic(any(), any()).await?;
            client.delete_topic(any()).await?;
            client.add_partitions(any(), any(), any()).await?;
            client.configs(any()).await?;
            client.configs_of(any()).await?;
            client.cluster_configs(any()).await?;
            client.alter_configs(any(), any(), any()).await?;
            client.alter_broker_configs(any(), any()).await?;
            client.broker_configs(any(), any()).await?;
            client.topic_config_values(any(), any()).await?;
            client.trim(any(), any(), any()).await?;
            client.disk_usage(any()).await?;
            client.broker_runtime(any()).await?;
            client.sizes().await?;
            client.acls().await?;
            client.add_acls(any()).await?;
            client.remove_acls(any()).await?;
            client.quotas().await?;
            client.set_quotas(any(), any()).await?;
            client.batches(any(), any(), any()).await?;
            client.list_groups().await?;
            client.describe_group(any()).await?;
            client.committed(any()).await?;
            client.commits(any()).await?;
            client.lag(any()).await?;
            client.commit(any(), any()).await?;
            client.delete_group(any()).await?;
            client.fenced_brokers().await?;
            client.quorum().await?;
            client.add_voter(any()).await?;
            client.remove_voter(any()).await?;
            client.unregister_broker(any()).await?;
            client.reassignments().await?;
            client.reassign(any()).await?;
            client.elect_preferred_leaders(any()).await?;
            client.replica_sizes(any(), any()).await?;
            client.replica_end_offsets(any(), any()).await?;
            client.credentials().await?;
            client.set_password(any(), any(), any(), any()).await?;
            client.delete_credentials(any(), any()).await?;
            client.create_token(any(), any()).await?;
            client.tokens().await?;
            client.expire_token(any()).await?;
            client.topic_operations(any()).await?;
            client.cluster_operations().await?;
            client.create_token_for(any(), any(), any()).await?;
            let background: crate::BackgroundProducer = any();
            background.send(any(), None, any()).await?.await?;
            background.flush().await?;
            let mut transactional = crate::TransactionalProducer::init(any(), any()).await?;
            transactional.send(any(), None, any()).await?;
            transactional.send_offsets(any(), any()).await?;
            transactional.commit().await?;
            transactional.abort().await?;
            let mut group = crate::GroupConsumer::join(any(), any(), any()).await?;
            group.poll(any()).await?;
            group.rewind().await?;
            group.commit().await?;
            group.close().await?;
            let mut producer = Producer::new(client, ProducerConfig::default());
            producer.send(any(), None, any()).await?;
            producer.flush().await?;
            let mut consumer = Consumer::<Tokio>::new(any());
            consumer.poll(any()).await?;
            consumer.timestamps_at(any(), any()).await?;
            let mut member = Member::<Tokio>::join(any(), "", &[], OffsetQuery::Latest).await?;
            member.poll(any()).await?;
            member.leave().await
        });
    }
}
