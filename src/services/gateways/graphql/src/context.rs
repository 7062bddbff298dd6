//! One GraphQL operation's budget of Kafka calls and memory.
//!
//! Resolvers fetch data with [`Context::load`], and call one of the `spend` methods for what they
//! return. Once a limit is exceeded, every later attempt to spend fails, which ends the operation's
//! work. Memory is estimated from the number of *values*, the nodes of the result that the GraphQL
//! library, juniper, builds.
//!
//! juniper executes a repeated field again instead of merging it, so queries cache their Kafka
//! calls.

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use futures_util::future::BoxFuture;
use serde::Serialize;
use tailwater_feed::api::error::ApiError;
use tailwater_service::{Caller, MemoryReservation, lock, reserve_memory};
use tokio::sync::{OnceCell, Semaphore};

use crate::analysis::{Cost, count_json_values};
use crate::error::too_large;
use crate::gateway::Session;

/// The limit on an operation's calls. A call is one function of `tailwater_feed::api`, which makes
/// a few Kafka requests.
const CALLS_MAX: usize = 200;
const CONCURRENT_CALLS_MAX: usize = 4;
const MEMORY_BYTES_MAX: usize = 128 << 20;
/// The approximate memory of one of juniper's values with its name.
pub(crate) const VALUE_BYTES: usize = 256;

type Loaded = Result<Arc<dyn Any + Send + Sync>, ApiError>;

/// The context of an operation's resolvers.
pub(crate) struct Context {
    pub(crate) session: Arc<Session>,
    pub(crate) cost: Cost,
    spent: Mutex<Spent>,
    concurrent_calls: Semaphore,
    /// The result of each call, by the key that was given to [`Self::load`].
    loaded: Mutex<HashMap<String, Arc<OnceCell<Loaded>>>>,
}

#[derive(Default)]
struct Spent {
    calls: usize,
    bytes: usize,
    memory: Vec<MemoryReservation>,
    /// The first limit that was reached. Nothing can be spent afterwards.
    exceeded: Option<ApiError>,
}

impl juniper::Context for Context {}

impl Context {
    pub(crate) fn new(session: Arc<Session>, cost: Cost) -> Self {
        Self {
            session,
            cost,
            spent: Mutex::default(),
            concurrent_calls: Semaphore::new(CONCURRENT_CALLS_MAX),
            loaded: Mutex::default(),
        }
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.session.caller
    }

    /// Counts Kafka calls, and memory that the operation keeps. Fails if the operation's budget or
    /// the user's memory is exhausted.
    pub(crate) fn spend(&self, calls: usize, bytes: usize) -> Result<(), ApiError> {
        let mut spent = lock(&self.spent);
        spent.calls += calls;
        spent.bytes += bytes;
        if let Some(error) = &spent.exceeded {
            return Err(error.clone());
        }

        let reserved = if spent.calls > CALLS_MAX {
            Err(too_large(CALLS_MAX, "Kafka calls"))
        } else if spent.bytes > MEMORY_BYTES_MAX {
            Err(too_large(
                MEMORY_BYTES_MAX,
                "bytes of memory for its result",
            ))
        } else if bytes == 0 {
            return Ok(());
        } else {
            reserve_memory(&self.session.principal, bytes).map_err(ApiError::from)
        };

        match reserved {
            Ok(memory) => {
                spent.memory.push(memory);
                Ok(())
            }
            Err(error) => {
                spent.exceeded = Some(error.clone());
                Err(error)
            }
        }
    }

    /// Counts data that a resolver returns, as often as the operation may select it.
    pub(crate) fn spend_on_output(&self, values: usize, text_bytes: usize) -> Result<(), ApiError> {
        self.spend(0, (values * VALUE_BYTES + text_bytes) * self.cost.repeats)
    }

    /// Like [`Context::spend_on_output`], for data that has the shape of its JSON.
    pub(crate) fn spend_on(&self, data: &impl Serialize) -> Result<(), ApiError> {
        self.check()?;
        let json = to_json(data);
        self.spend_on_output(count_json_values(&json), 2 * json.len())
    }

    /// Renews the budget, as for a subscription's next event.
    pub(crate) fn reset(&self) {
        *lock(&self.spent) = Spent::default();
    }

    /// Fails if the budget has been exceeded.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        self.spend(0, 0)
    }

    /// Makes a call once for each key, and returns the same result whenever the key is repeated.
    ///
    /// juniper resolves a field again wherever it is repeated, and merges lists by index. Two
    /// separate calls could therefore pair one record's key with another record's value.
    pub(crate) async fn load<'a, T>(
        &self,
        key: String,
        call: impl FnOnce() -> BoxFuture<'a, Result<T, ApiError>>,
    ) -> Result<Arc<T>, ApiError>
    where
        T: Serialize + Send + Sync + 'static,
    {
        self.check()?;
        let cell = Arc::clone(lock(&self.loaded).entry(key).or_default());

        let loaded = cell.get_or_init(|| async move {
            // Count one call, and wait until fewer than `CONCURRENT_CALLS_MAX` are running.
            self.spend(1, 0)?;
            let _turn = self.concurrent_calls.acquire().await;

            // The budget may have run out while this call waited for its turn.
            self.check()?;
            let data = call().await?;
            self.spend(0, 2 * to_json(&data).len())?;
            Loaded::Ok(Arc::new(data))
        });

        Ok(loaded
            .await
            .clone()?
            .downcast()
            .expect("a key determines its type"))
    }
}

pub(crate) fn to_json(data: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(data).expect("all keys are strings")
}
