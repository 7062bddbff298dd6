//! One operation's budget of Kafka calls and memory.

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

/// A call is one function of `tailwater_feed::api`, which makes a few Kafka requests.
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

    /// Counts Kafka calls, and memory that the operation keeps.
    pub(crate) fn spend(&self, calls: usize, bytes: usize) -> Result<(), ApiError> {
        let mut spent = lock(&self.spent);
        spent.calls += calls;
        spent.bytes += bytes;
        let reserved = match &spent.exceeded {
            Some(error) => Err(error.clone()),
            None if spent.calls > CALLS_MAX => Err(too_large(CALLS_MAX, "Kafka calls")),
            None if spent.bytes > MEMORY_BYTES_MAX => Err(too_large(
                MEMORY_BYTES_MAX,
                "bytes of memory for its result",
            )),
            None if bytes == 0 => return Ok(()),
            None => reserve_memory(&self.session.principal, bytes).map_err(ApiError::from),
        };
        spent.exceeded = reserved.as_ref().err().cloned();
        spent.memory.push(reserved?);
        Ok(())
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

    /// Makes a call once for each key, and keeps its result.
    ///
    /// juniper resolves a field again wherever it is repeated, and merges lists by index. Two calls could therefore pair
    /// one record's key with another's value.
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
            self.spend(1, 0)?;
            let _turn = self.concurrent_calls.acquire().await;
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
