//! Console queries that need the Kafka protocol: topics, groups and, if enabled, records. They run one at a time
//! through an ordinary client, on a thread with lower priority than the shards.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use tailwater_client::{Client, Committed, Config, Consumer, Error, OffsetQuery, Thread, block_on};

/// The console's client ID.
const CONSOLE: &str = "tailwater-console";

/// Timeout of one query.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum records shown per partition, and maximum bytes shown per key or value.
const SHOWN_RECORDS: i64 = 20;
const SHOWN_BYTES: usize = 1_000;

/// The console's client-side view of the broker.
#[derive(Debug)]
pub(crate) struct Cluster {
    client: Config,
    /// Whether the console may show record contents.
    shows_messages: bool,
    /// Serializes queries.
    query_lock: Mutex<()>,
}

/// A console query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ConsoleQuery {
    Topics,
    Groups,
    Messages(String),
}

type QueryResult<T> = Result<T, Error>;

impl Cluster {
    /// Creates a view that connects with the given client configuration.
    pub(crate) fn new(mut client: Config, shows_messages: bool) -> Self {
        CONSOLE.clone_into(&mut client.client_id);
        (client.timeout, client.request_timeout) = (REQUEST_TIMEOUT, REQUEST_TIMEOUT);
        Self {
            client,
            shows_messages,
            query_lock: Mutex::default(),
        }
    }

    /// Runs a query, blocking until it completes. Returns JSON or an error message.
    pub(crate) fn execute(&self, query: &ConsoleQuery) -> Result<Value, String> {
        if matches!(query, ConsoleQuery::Messages(_)) && !self.shows_messages {
            let message = "Record viewing is disabled. Start the broker with --console-messages to enable it; anyone who can open this page can then read records.";
            return Err(message.to_owned());
        }
        let _permit = self
            .query_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        // Failing to lower the priority only affects latency.
        let _ = tailwater_shards::lower_thread_priority();
        let config = self.client.clone();
        let responded = block_on(async {
            let mut client = Client::connect(Thread::default(), config).await?;
            match query {
                ConsoleQuery::Topics => topics(&mut client).await,
                ConsoleQuery::Groups => groups(client).await,
                ConsoleQuery::Messages(topic) => messages(client, topic).await,
            }
        });
        responded.map_err(|error| error.to_string())
    }
}

async fn topics(client: &mut Client<Thread>) -> QueryResult<Value> {
    let cluster = client.describe(None).await?;
    let mut rows = Vec::new();
    for topic in cluster.topics.values().filter(|topic| !topic.is_internal) {
        let bounds = client.bounds(topic).await?;
        let records = bounds.values().map(|(first, next)| next - first);
        rows.push(json!({
            "topic": &*topic.name,
            "partitions": topic.partitions.len(),
            "records": records.sum::<i64>(),
        }));
    }
    Ok(json!({"topics": rows}))
}

/// Lists each group with its approximate lag in records and the age in seconds of its oldest unconsumed record.
async fn groups(client: Client<Thread>) -> QueryResult<Value> {
    const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
    let mut consumer = Consumer::new(client);
    consumer.reset = Some(OffsetQuery::Earliest);
    let mut rows = Vec::new();
    for group in consumer.client().list_groups().await? {
        let lag = consumer.client().lag(&group.group).await?;
        let lagging = lag.iter().filter(|(_, lag)| lag.offsets() > 0);
        let lagging: Committed = lagging
            .map(|(partition, lag)| (partition.clone(), lag.committed))
            .collect();
        let times = consumer.timestamps_at(&lagging, REQUEST_TIMEOUT).await?;
        let first = times.into_values().filter(|ms| *ms > 0).min();
        let behind = first.map(|ms| (unix_ms() - ms).max(0) as f64 / 1e3);
        let records: i64 = lag.values().map(|lag| lag.offsets()).sum();
        rows.push((
            records,
            json!({"group": group.group, "state": group.state, "lag": records, "lag_seconds": behind}),
        ));
    }
    rows.sort_by_key(|(lag, _)| std::cmp::Reverse(*lag));
    let rows: Vec<Value> = rows.into_iter().map(|(_, row)| row).collect();
    Ok(json!({"groups": rows}))
}

fn unix_ms() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}

fn preview(bytes: Option<&[u8]>) -> Value {
    let bytes = bytes.map(|bytes| bytes.get(..SHOWN_BYTES).unwrap_or(bytes));
    bytes.map_or(Value::Null, |bytes| json!(String::from_utf8_lossy(bytes)))
}

/// Returns the last records of each partition.
async fn messages(mut client: Client<Thread>, topic: &str) -> QueryResult<Value> {
    let topic = client.topic(topic).await?;
    let bounds = client.bounds(&topic).await?;
    let mut consumer = Consumer::new(client);
    for (index, (first, next)) in bounds.iter().filter(|(_, (first, next))| next > first) {
        let from = (next - SHOWN_RECORDS).max(*first);
        consumer.assign(&topic.name, *index, from);
    }
    let mut rows = Vec::new();
    while !consumer.positions().is_empty() {
        for fetched in consumer.poll(Duration::from_millis(100)).await? {
            for record in &fetched.records {
                rows.push(json!({
                    "partition": fetched.partition,
                    "offset": record.offset,
                    "timestamp": record.timestamp,
                    "key": preview(record.key.as_deref()),
                    "value": preview(record.value.as_deref()),
                }));
            }
            let end = bounds.get(&fetched.partition);
            if end.is_none_or(|(_, end)| fetched.next_offset >= *end) {
                consumer.drop_partition(&fetched.topic, fetched.partition);
            }
        }
    }
    Ok(json!({"records": rows}))
}
