//! The schema IDs that are registered in `_schemas`, for topics with schema ID validation.
//!
//! A produce request calls [`unregistered`], which looks its IDs up in the shard's index. A
//! background task ([`follow`]) builds the index from the log. The task starts when the shard first
//! validates a batch, and stops when no topic has validation enabled.
//!
//! The task reads in *passes*, each of which tries to reach the log end offset that its first read
//! saw. An ID may have been registered a moment ago, so it counts as unregistered only once a pass
//! that began after the ID arrived has succeeded. All waiting requests share the passes, so invalid
//! IDs add no state, and cause at most one pass per [`PASS_INTERVAL_MIN`].

mod index;
mod log;

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::request::CreateTopicsRequest;
use tailwater_metadata::{MetadataImage, NO_LEADER, Requester, Topic};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Instant, YieldBudget, now, sleep, spawn, timeout};
use uuid::Uuid;

use crate::broker::BrokerShard;
use crate::{BrokerError, PeerCallError};
use index::SchemaIndex;
pub use log::{SchemaLogChunk, SchemaLogClient, SchemaLogPosition, SchemaLogRead};

/// The registry's topic. Only its partition 0 is read.
const SCHEMAS_TOPIC: &str = "_schemas";
/// The longest that one Produce request waits for the log to be read.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// The pause between passes while requests are waiting.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The pause after a pass that failed or asked the controller.
const BACKOFF: Duration = Duration::from_millis(100);
/// The additional pause while no request is waiting. A deletion takes about this long to take
/// effect.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The most reads in one pass. The next pass continues from there.
const PASS_READS_MAX: usize = 256;
/// The memory limit of one shard's index.
const INDEX_BYTES_MAX: usize = 32 << 20;
/// The most reads of the log that a shard has in flight, for itself and for other brokers. Further
/// reads wait.
const READS_MAX: u64 = 2;

/// One shard's view of the registered schema IDs.
pub(crate) struct SchemaIds {
    state: RefCell<LogState>,
    /// Whether the task that follows the log is running.
    is_following: Cell<bool>,
    /// The number of the latest pass that has begun.
    started_pass: Cell<u64>,
    /// The number of the latest pass that reached the log end offset.
    completed_pass: Cell<u64>,
    /// Asks for a pass.
    demand: Notify,
    /// Notified after each pass.
    progress: Notify,
    reads: Semaphore,
    /// Present in a cluster only.
    client: OnceCell<Rc<dyn SchemaLogClient>>,
}

/// What has been read from one incarnation of the topic.
struct LogState {
    /// `None` if there is no such topic.
    topic_id: Option<Uuid>,
    position: SchemaLogPosition,
    /// Whether the last stable offset has been reached. Until then the index may have IDs that were
    /// deleted later.
    is_loaded: bool,
    index: SchemaIndex,
}

impl LogState {
    fn new(topic_id: Option<Uuid>) -> Self {
        Self {
            topic_id,
            position: SchemaLogPosition::START,
            is_loaded: topic_id.is_none(),
            index: SchemaIndex::new(INDEX_BYTES_MAX),
        }
    }
}

/// What the lookups of one request have in common.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SchemaWait {
    /// The first pass that begins after the request arrived.
    pass: u64,
    deadline: Instant,
}

impl SchemaIds {
    pub(crate) fn new() -> Self {
        Self {
            state: RefCell::new(LogState::new(None)),
            is_following: Cell::new(false),
            started_pass: Cell::new(0),
            completed_pass: Cell::new(0),
            demand: Notify::new(),
            progress: Notify::new(),
            reads: Semaphore::new(READS_MAX),
            client: OnceCell::new(),
        }
    }

    /// Begins the lookups of a request that has been received in full.
    pub(crate) fn begin_wait(&self) -> SchemaWait {
        SchemaWait {
            pass: self.started_pass.get() + 1,
            deadline: now() + WAIT_MAX,
        }
    }

    /// Ends the pause of the task that follows the log, so that it notices a shutdown.
    pub(crate) fn wake(&self) {
        self.demand.notify_all();
    }

    /// Empties the index, and starts over with the topic `topic_id`.
    fn reset(&self, topic_id: Option<Uuid>) {
        self.state.replace(LogState::new(topic_id));
        self.completed_pass.set(0);
    }
}

/// A schema ID under one subject.
pub(crate) struct SubjectId<'a> {
    /// The subject, such as `orders-value`.
    pub(crate) subject: &'a str,
    /// The schema ID.
    pub(crate) id: i32,
}

/// Returns the items of `wanted` whose subject and ID, as given by `key`, are not registered.
///
/// # Errors
/// `SchemasUnavailable` if that is not known by the deadline of `wait`.
pub(crate) async fn unregistered<'a, T: Copy>(
    broker: &Rc<BrokerShard>,
    wait: SchemaWait,
    wanted: &[T],
    key: impl Fn(T) -> SubjectId<'a>,
) -> Result<Vec<T>, BrokerError> {
    let ids = &broker.schema_ids;
    if !ids.is_following.replace(true) {
        spawn("schema IDs", Box::pin(follow(Rc::clone(broker)))).detach();
    }

    loop {
        // Look the IDs up, if the index reflects the current topic. The block ends the borrow
        // before the wait.
        {
            let state = ids.state.borrow();
            let topic_id = broker
                .image
                .borrow()
                .topic(SCHEMAS_TOPIC)
                .map(|topic| topic.id);
            if state.is_loaded && state.topic_id == topic_id {
                let is_missing = |item: &T| {
                    let SubjectId { subject, id } = key(*item);
                    !state.index.contains(subject, id)
                };
                let missing: Vec<T> = wanted.iter().copied().filter(is_missing).collect();

                // A hit is final. A miss is final only if the index is both current and complete.
                let is_current = ids.completed_pass.get() >= wait.pass;
                if missing.is_empty() || (is_current && state.index.is_complete()) {
                    return Ok(missing);
                }
                if is_current {
                    let reason = "it has more schemas than the broker can index";
                    return Err(BrokerError::SchemasUnavailable(reason));
                }
            }
        }

        // Ask for another pass, and wait for it.
        let time = now();
        if time >= wait.deadline {
            let reason = "the broker has not read it to its end yet";
            return Err(BrokerError::SchemasUnavailable(reason));
        }
        ids.demand.notify_one();
        let _ = timeout(wait.deadline - time, ids.progress.notified()).await;
    }
}

/// Follows the log for as long as a topic has validation enabled.
async fn follow(broker: Rc<BrokerShard>) {
    let ids = &broker.schema_ids;
    let mut validated = None;
    let mut is_failing = false;
    while !broker.is_stopping() {
        validated = validated_topic(&broker.image(), validated);
        if validated.is_none() {
            break;
        }

        let pass = ids.started_pass.get() + 1;
        ids.started_pass.set(pass);
        let result = run_pass(&broker).await;

        // `Ok(false)` means that the pass ended before the log end offset.
        match &result {
            Ok(true) => ids.completed_pass.set(pass),
            // Log only the first failure of a series.
            Err(error) if !is_failing => {
                let error = error.to_string();
                tracing::warn!(error, "cannot read the registered schema IDs; retrying");
            }
            Ok(false) | Err(_) => {}
        }
        is_failing = result.is_err();
        ids.progress.notify_all();

        // Pause for the minimum time, and then until a request asks for a pass or the poll is due.
        let has_log = ids.state.borrow().topic_id.is_some();
        let pause = if has_log && !is_failing {
            PASS_INTERVAL_MIN
        } else {
            BACKOFF
        };
        sleep(pause).await;
        if !broker.is_stopping() {
            let _ = timeout(POLL_INTERVAL, ids.demand.notified()).await;
        }
    }

    ids.reset(None);
    ids.is_following.set(false);
}

/// Returns a topic that has validation enabled. Tries `previous` first, which usually saves the
/// search.
fn validated_topic(image: &MetadataImage, previous: Option<Uuid>) -> Option<Uuid> {
    let previous = previous.and_then(|id| image.topic_by_id(id));
    let mut topics = previous.into_iter().chain(image.topics());
    let found = topics.find(|topic| topic.config.schema_validation.is_some());
    found.map(|topic| topic.id)
}

/// The reason why a pass over the schema log has failed.
#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error("{}", .0.log_message())]
    Local(BrokerError),
    #[error(transparent)]
    Leader(#[from] PeerCallError),
    #[error("the log was truncated at offset {0}")]
    Truncated(i64),
    #[error("no records found at offset {0}")]
    NoRecords(i64),
    #[error("the partition has no leader")]
    NoLeader,
    #[error("the node is starting")]
    Starting,
}

/// Runs one pass. Returns whether the index now has every registration that was acknowledged before
/// the call.
async fn run_pass(broker: &Rc<BrokerShard>) -> Result<bool, PassError> {
    let ids = &broker.schema_ids;
    let find_topic = || broker.image().topic(SCHEMAS_TOPIC).cloned();
    let mut is_metadata_current = !broker.is_cluster_node;
    if !is_metadata_current && ids.progress.waiters() > 0 && find_topic().is_none() {
        // The topic may just have been created through another node, and a produce is waiting. Send
        // an empty request to the controller. It changes nothing, but returns only after this node
        // has applied the committed metadata.
        let request = CreateTopicsRequest {
            topics: Vec::new(),
            validate_only: true,
            requester: Requester::Administrator,
        };
        let response = broker.send_to_controller(request).await;
        response.map_err(PassError::Local)?;
        is_metadata_current = true;
    }

    // Start over if the topic has been created, deleted or recreated.
    let topic = find_topic();
    let topic_id = topic.as_ref().map(|topic| topic.id);
    if ids.state.borrow().topic_id != topic_id {
        ids.reset(topic_id);
    }
    match topic {
        Some(topic) => catch_up(broker, &topic).await,
        None => Ok(is_metadata_current),
    }
}

/// Reads and applies the log. Returns whether the index has reached the log end offset that the
/// first read saw.
///
/// The target is not the last stable offset, because EndTxn is acknowledged before the
/// transaction's marker is written. A schema that was registered in a transaction can thus be
/// acknowledged while it is still above the last stable offset.
async fn catch_up(broker: &Rc<BrokerShard>, topic: &Topic) -> Result<bool, PassError> {
    let ids = &broker.schema_ids;
    let mut target = i64::MAX;
    let mut work = YieldBudget::default();
    for _ in 0..PASS_READS_MAX {
        let from = ids.state.borrow().position;
        let Some(chunk) = Box::pin(read(broker, topic, from)).await? else {
            ids.reset(Some(topic.id));
            return Err(PassError::Truncated(from.offset));
        };

        for change in chunk.changes {
            ids.state.borrow_mut().index.apply(change);
            work.spend(1).await;
        }

        // Note the progress, and decide whether the pass is over.
        let is_stable_end = chunk.next.offset >= chunk.last_stable_offset;
        let mut state = ids.state.borrow_mut();
        state.position = chunk.next;
        state.is_loaded |= is_stable_end;
        target = target.min(chunk.log_end);
        if state.is_loaded && chunk.next.offset >= target {
            return Ok(true);
        }

        // An open transaction keeps the reads from reaching the target.
        if is_stable_end {
            return Ok(false);
        }
        if chunk.next.offset <= from.offset {
            return Err(PassError::NoRecords(from.offset));
        }
    }
    Ok(false)
}

/// Reads one chunk from the partition's leader, which may be this broker. Returns `None` if the log
/// has been truncated below `from`.
async fn read(
    broker: &Rc<BrokerShard>,
    topic: &Topic,
    from: SchemaLogPosition,
) -> Result<Option<SchemaLogChunk>, PassError> {
    let state = topic.state(0);
    let request = SchemaLogRead {
        topic_id: topic.id,
        leader_epoch: state.map_or(-1, |state| state.leader_epoch),
        from,
    };

    let leader = state.map(|state| state.leader);
    match leader.filter(|leader| *leader != broker.broker_id()) {
        None => {
            let chunk = log::read_on_owner(broker, request).await;
            chunk.map_err(PassError::Local)
        }
        Some(NO_LEADER) => Err(PassError::NoLeader),
        Some(leader) => {
            let client = broker.schema_ids.client.get();
            let client = client.ok_or(PassError::Starting)?;
            Ok(client.read(leader, request).await?)
        }
    }
}
