//! One handle for an application's producer, consumers and admin client.
//!
//! Tasks clone a [`SharedClient`] freely. The admin client and each consumer serve one task at a
//! time, so each sits in a *slot*: an async mutex around an `Option`. [`SharedClient::close`]
//! empties the slots, and a task that later locks an empty slot gets [`Error::Closed`].

use std::sync::{Arc, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use tokio::sync::{self, MappedMutexGuard, Mutex};

use crate::{
    BackgroundProducer, Client, Config, Error, GroupConfig, GroupConsumer, Health, PipelineConfig,
    ProducerConfig, Tokio,
};

/// A client that one task at a time can lock. It holds `None` once the client is closed.
type Slot<T> = Mutex<Option<T>>;

/// A handle to one producer, one admin client and any number of group consumers, which all its
/// clones share.
///
/// Each of them has its own connections, so that a waiting fetch delays nothing else.
///
/// # Examples
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use std::time::Duration;
/// use tailwater_client::{Config, GroupConfig, Record, SharedClient};
///
/// let kafka = SharedClient::connect(Config::new(vec!["localhost:9092".parse()?])).await?;
/// assert!(kafka.health(Duration::from_secs(2)).await?.is_healthy());
///
/// let topic = kafka.admin().await?.topic("orders").await?.name.clone();
/// kafka.producer().send(&topic, None, Record::new("2 pizzas")).await?;
///
/// let kitchen = kafka.consumer(GroupConfig::new("kitchen"), &[topic]).await?;
/// {
///     let mut consumer = kitchen.lock().await?;
///     println!("{} partitions have records", consumer.poll(Duration::from_secs(1)).await?.len());
///     consumer.commit().await?;
/// }
/// kafka.close().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct SharedClient(Arc<Clients>);

/// The state that all clones of a [`SharedClient`] share.
struct Clients {
    config: Config,
    producer: BackgroundProducer,
    admin: Slot<Client<Tokio>>,
    consumers: std::sync::Mutex<Consumers>,
}

/// The consumers that [`SharedClient::close`] must remove from their groups.
#[derive(Default)]
struct Consumers {
    all: Vec<Weak<Slot<GroupConsumer>>>,
    is_closed: bool,
}

/// A group consumer of a [`SharedClient`]. Dropping its last clone drops the [`GroupConsumer`].
#[derive(Clone)]
pub struct SharedConsumer(Arc<Slot<GroupConsumer>>);

impl SharedConsumer {
    /// Waits for exclusive use of the consumer. Keep it from a poll until the records are
    /// processed: the next poll may commit them.
    ///
    /// # Errors
    /// [`Error::Closed`] after [`SharedClient::close`].
    pub async fn lock(&self) -> Result<MappedMutexGuard<'_, GroupConsumer>, Error> {
        lock_open(&self.0).await
    }
}

/// Locks a slot. Fails with [`Error::Closed`] if the slot is empty.
async fn lock_open<T>(slot: &Slot<T>) -> Result<MappedMutexGuard<'_, T>, Error> {
    sync::MutexGuard::try_map(slot.lock().await, Option::as_mut).map_err(|_| Error::Closed)
}

impl SharedClient {
    /// Connects, with the default producer settings.
    ///
    /// # Errors
    /// Fails like [`Client::connect`].
    pub async fn connect(config: Config) -> Result<Self, Error> {
        Self::connect_with(config, ProducerConfig::default(), PipelineConfig::default()).await
    }

    /// Connects. The producer opens its connections on first use.
    ///
    /// # Errors
    /// Fails like [`Client::connect`] and [`BackgroundProducer::start`].
    pub async fn connect_with(
        config: Config,
        producer: ProducerConfig,
        pipeline: PipelineConfig,
    ) -> Result<Self, Error> {
        let admin = Box::pin(Client::connect(Tokio, config.clone())).await?;
        Ok(Self(Arc::new(Clients {
            producer: BackgroundProducer::start(
                Client::unconnected(Tokio, config.clone()),
                producer,
                pipeline,
            )?,
            admin: Mutex::new(Some(admin)),
            consumers: std::sync::Mutex::default(),
            config,
        })))
    }

    /// Returns a clone of the producer. To learn of every failure, flush the clone that sent the
    /// records.
    #[must_use]
    pub fn producer(&self) -> BackgroundProducer {
        self.0.producer.clone()
    }

    /// Waits for exclusive use of the admin client.
    ///
    /// # Errors
    /// [`Error::Closed`] after [`Self::close`].
    pub async fn admin(&self) -> Result<MappedMutexGuard<'_, Client<Tokio>>, Error> {
        lock_open(&self.0.admin).await
    }

    /// Joins a group with a new member.
    ///
    /// # Errors
    /// Fails like [`GroupConsumer::join`], or with [`Error::Closed`].
    pub async fn consumer(
        &self,
        group: GroupConfig,
        topics: &[Arc<str>],
    ) -> Result<SharedConsumer, Error> {
        // Lock the slot before registering it, so that a concurrent `close` waits for the join and
        // then removes the member.
        let slot = Arc::new(Mutex::new(None));
        let mut joining = slot.lock().await;
        {
            let mut consumers = self.consumers();
            if consumers.is_closed {
                return Err(Error::Closed);
            }
            consumers.all.retain(|consumer| consumer.strong_count() > 0);
            consumers.all.push(Arc::downgrade(&slot));
        }

        let client = Client::unconnected(Tokio, self.0.config.clone());
        *joining = Some(GroupConsumer::join(client, group, topics).await?);
        Ok(SharedConsumer(Arc::clone(&slot)))
    }

    /// Checks the cluster with a new connection to every broker, and so also the credentials and
    /// advertised addresses. Each connection and request gets `timeout`, and none is retried.
    ///
    /// # Errors
    /// Fails if no bootstrap server returns the metadata, or with [`Error::Closed`].
    pub fn health(&self, timeout: Duration) -> BoxFuture<'_, Result<Health, Error>> {
        Box::pin(async move {
            if self.consumers().is_closed {
                return Err(Error::Closed);
            }
            Health::check(self.0.config.clone(), timeout).await
        })
    }

    /// Closes all clones: the consumers leave their groups, the producer delivers its buffer, and
    /// all disconnect.
    ///
    /// It waits for tasks that have locked a consumer, which can still produce and commit. It
    /// commits no offsets itself, because it cannot know which records were processed.
    ///
    /// # Errors
    /// Fails if a record was not delivered and no flush has reported that, if a consumer could not
    /// leave, or if a lock was not released within [`Config::timeout`]. Everything else is closed
    /// nevertheless, and the call may be repeated.
    pub fn close(&self) -> BoxFuture<'_, Result<(), Error>> {
        Box::pin(async move {
            // Reject new consumers, and make the existing ones leave their groups.
            let mut leaving = Vec::new();
            {
                let mut consumers = self.consumers();
                consumers.is_closed = true;
                for slot in consumers.all.iter().filter_map(Weak::upgrade) {
                    leaving.push(self.leave(slot));
                }
            }
            let left: Result<(), Error> = join_all(leaving).await.into_iter().collect();

            // Close the producer only now, because a task that had locked a consumer could still
            // produce.
            let flushed = self.producer().close().await;
            let admin = self.take(&self.0.admin, "the admin client").await;
            flushed.and(left).and(admin.map(drop))
        })
    }

    async fn leave(&self, slot: Arc<Slot<GroupConsumer>>) -> Result<(), Error> {
        match self.take(&slot, "a consumer").await? {
            Some(consumer) => consumer.abandon().await,
            None => Ok(()),
        }
    }

    /// Waits for a slot's lock and empties the slot. `name` describes its client in the timeout
    /// error.
    async fn take<T>(&self, slot: &Slot<T>, name: &str) -> Result<Option<T>, Error> {
        let limit = self.0.config.timeout;
        match tokio::time::timeout(limit, slot.lock()).await {
            Ok(mut client) => Ok(client.take()),
            Err(_) => Err(Error::Usage(format!(
                "cannot close {name}: it is still locked after {limit:?}"
            ))),
        }
    }

    fn consumers(&self) -> MutexGuard<'_, Consumers> {
        self.0
            .consumers
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}
