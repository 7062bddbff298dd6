//! Limits of the admin server, and the behaviour at each limit.

use std::time::Duration;

/// Maximum open connections. At the limit the longest-idle one of the address that has the most is
/// closed, so neither idle clients nor one busy host can lock others out.
pub(crate) const CONNECTIONS_MAX: usize = 16;

/// Time allowed for the headers of each request to arrive. The connection is closed after that.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time allowed for the broker to check a Kafka user, including the wait behind other logins from
/// the same address. The request then gets status 504.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(8);

/// Maximum lifetime of a connection. It is then closed even in mid-response, which limits how long
/// a slow reader can hold a response in memory.
pub(crate) const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(30);

/// Size of the request buffer. Longer headers get status 431. Request bodies are never read;
/// sending one closes the connection.
pub(crate) const REQUEST_BYTES_MAX: usize = 16 * 1024;

/// Maximum headers per request. More get status 431.
pub(crate) const HEADERS_MAX: usize = 64;

/// Maximum percentiles per request. A request for more is rejected.
pub(crate) const PERCENTILES_MAX: usize = 16;

/// For how long `/v1/latency` measures the requests of a selected topic or client.
pub(crate) const SELECTION_TIME: Duration = Duration::from_secs(5);

/// Maximum concurrent measurements of a topic or client. Further requests get status 429.
pub(crate) const SELECTIONS_MAX: usize = 2;

/// Retention of the latency history.
pub(crate) const HISTORY_MAX: Duration = Duration::from_hours(1);

/// Length of one history interval.
pub(crate) const HISTORY_INTERVAL: Duration = Duration::from_secs(10);

/// Memory limit of the latency history. An interval takes a few hundred bytes per active API and
/// shard; at the limit the history covers less than an hour.
pub(crate) const HISTORY_BYTES_MAX: usize = 8 << 20;

/// Delay after a failed accept, for example when out of file descriptors.
pub(crate) const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Interval at which shard activity is sampled.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// Cache lifetime of the rendered metrics. Rendering takes CPU time that the shards may need.
pub(crate) const METRICS_AGE_MAX: Duration = Duration::from_secs(1);

/// The broker is reported as unhealthy once a shard (broker thread) has run no task in this many
/// consecutive samples. A healthy shard runs a task at least once per [`SAMPLE_INTERVAL`].
pub(crate) const STALLED_SAMPLES_UNHEALTHY: u32 = 10;

/// The broker is reported as not ready once a shard has run no task in this many consecutive
/// samples. One sample is not enough: an idle shard wakes once a second, which can fall just
/// outside a sampling interval.
pub(crate) const STALLED_SAMPLES_NOT_READY: u32 = 2;
