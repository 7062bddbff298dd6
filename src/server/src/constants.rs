//! The fixed limits and timeouts of this crate, each with its unit and the behaviour at the limit.
//! The configurable limits are in `config`.
//!
//! The comments use these terms:
//!
//! - A *shard* is one thread of the server. The *mesh* is the set of bounded queues between shards.
//! - A *frame* is the length-prefixed bytes of one request.
//! - To *charge* bytes is to reserve them from one of the shard's memory budgets. *Request memory*
//!   holds frames, *working memory* holds large requests in decoded form, and *response memory*
//!   holds responses until they are sent.
//! - The *cluster listener* is the port for traffic between nodes. A connection to that port begins
//!   with a *preamble*, a few bytes that name the shard that the other node wants to reach.

use std::time::Duration;

/// The maximum bytes per socket read between frames.
///
/// One buffer of this size serves the whole shard. Bytes that are read past the current frame are
/// charged to the shard's request memory. While less than half of the pool for large frames is
/// free, reads shrink to [`READ_STEP_UNCHARGED_BYTES`] and the rest stays in the socket. A
/// connection that waits for memory releases the charge but keeps the bytes.
pub(crate) const READ_STEP_BYTES: usize = 16 * 1024;

/// Bytes that a connection may read ahead without reserving request memory. A connection's only
/// other unaccounted memory is a small response ([`REPLY_UNCHARGED_BYTES`]), an incomplete frame
/// ([`SMALL_FRAME_BYTES_MAX`]) and 2 KiB per direction in the I/O engine.
pub(crate) const READ_STEP_UNCHARGED_BYTES: usize = 4 * 1024;

/// The initial size of a frame's buffer. For larger frames it grows by [`FRAME_GROWTH_FACTOR`] each
/// time the client has filled it, until the frame is charged.
pub(crate) const FRAME_FIRST_STEP_BYTES: usize = 4 * 1024;

/// The growth factor of an uncharged frame's buffer. Beyond its initial size, that buffer never
/// exceeds this multiple of the bytes received.
pub(crate) const FRAME_GROWTH_FACTOR: usize = 4;

/// The most bytes of a frame that one poll reads. The connection then yields, so that a fast client
/// with a very large frame does not stall the shard.
pub(crate) const FRAME_POLL_BYTES_MAX: usize = 512 * 1024;

/// The largest frame that is charged to request memory only once it is complete; until then it is
/// unaccounted. A larger frame is charged in full before its buffer grows past this size. If memory
/// is short, the frame waits unread, without a timeout.
pub(crate) const SMALL_FRAME_BYTES_MAX: usize = 16 * 1024;

/// The bytes allowed for the header, IDs and topic name of a Produce request when the batch size
/// limit is derived from the request memory.
pub(crate) const PRODUCE_OVERHEAD_BYTES: usize = 4 * 1024;

/// The fraction of request memory reserved for small frames, as a divisor.
pub(crate) const SMALL_FRAMES_DIVISOR: u64 = 16;

/// The fraction of request memory for fetches that wait for records, as a divisor. When it is full,
/// a fetch returns immediately with the available data.
pub(crate) const PARKED_DIVISOR: u64 = 16;

/// A shard's memory for frames above [`SMALL_FRAME_BYTES_MAX`] from clients that have not
/// authenticated, in bytes. It is separate from the request memory of users. A larger frame takes
/// all of it.
pub(crate) const UNAUTHENTICATED_FRAMES_BYTES: u64 = 1 << 20;

/// The most working memory that a large request may need before authentication, as a multiple of
/// its encoded size. Such a request reserves none. One that needs more closes its connection.
pub(crate) const UNAUTHENTICATED_WORKING_FACTOR: usize = 2;

/// The time after which a connection is closed if its incomplete frame has received less than
/// [`SLOW_PROGRESS_BYTES`].
pub(crate) const FRAME_STALL_MAX: Duration = Duration::from_secs(30);

/// The timeout for the TLS handshake, and again for SASL authentication. On expiry the connection
/// is closed.
pub(crate) const AUTH_TIMEOUT: Duration = Duration::from_secs(30);

/// The interval between checks for stalled frames.
pub(crate) const FRAME_STALL_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The cap on a fetch's `max_wait_ms`. A waiting fetch is exempt from the idle timeout, so without
/// a cap it could outlive a client whose host has vanished.
pub(crate) const FETCH_WAIT_MAX: Duration = Duration::from_mins(1);

/// The interval between checks for a disconnect when further requests are queued behind a waiting
/// fetch.
pub(crate) const DISCONNECT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum requests in flight per connection. At the limit the next frame stays unread in the
/// socket.
pub(crate) const IN_FLIGHT_COUNT_MAX: usize = 64;

/// The maximum bytes of requests in flight per connection. A larger request is admitted when
/// nothing else is in flight.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum iterations of a connection's state machine (roughly, requests) per poll, before it
/// yields to I/O polling and other tasks. Elapsed time is limited too, by
/// `tailwater_shards::poll_max`, because the kernel can take 250 µs per send to a peer that does
/// not read.
pub(crate) const ROUNDS_PER_POLL_MAX: u32 = 16;

/// The bytes that must be written within each [`SEND_STEP_MAX`].
pub(crate) const SEND_STEP_BYTES: usize = 1024 * 1024;

/// The timeout for writing [`SEND_STEP_BYTES`]. A slower reader's connection is closed, because its
/// unsent responses hold shared memory.
pub(crate) const SEND_STEP_MAX: Duration = Duration::from_secs(30);

/// The largest non-Fetch response that needs no memory reservation, in bytes. Larger ones are built
/// one at a time, and charged to the shard's response memory until they are sent.
pub(crate) const REPLY_UNCHARGED_BYTES: usize = 4 * 1024;

/// The bounds, in bytes, of the per-request limit on working memory (the decoded request and its
/// handler's lists). The limit is the size of the shard's working memory pool, clamped to this
/// range, which allows 16,000 to 32,000 array elements. A request that needs more closes its
/// connection.
pub(crate) const WORKING_BYTES_LIMIT: std::ops::RangeInclusive<usize> = 8 << 20..=16 << 20;

/// Bytes added to the per-request working memory limit for each partition in the cluster, so that a
/// request can always name every partition.
pub(crate) const WORKING_BYTES_PER_PARTITION: usize = 1280;

/// A request that needs more working memory than this, in bytes, is decoded on a worker thread.
pub(crate) const INLINE_DECODE_BYTES_MAX: usize = 1 << 20;

/// A response of more bytes than this is encoded and dropped on a worker thread. Encoding this
/// much of a Metadata response takes about 0.3 ms.
pub(crate) const INLINE_ENCODE_BYTES_MAX: usize = 64 * 1024;

/// The lower bound of the budget for broker state that is copied to build one response, in bytes.
pub(crate) const RESPONSE_BUILD_BYTES_MIN: usize = 4 << 20;

/// The lower bound of the size limit for an encoded response, in bytes. It is enough for a Metadata
/// response with the most partitions that a broker can hold. A response over the limit closes its
/// connection.
pub(crate) const RESPONSE_BYTES_LIMIT_MIN: usize = 8 << 20;

/// The shortest interval between a shard's warnings about requests or responses that exceed their
/// memory limits.
pub(crate) const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// A client counts as lagging (a slow reader) when it has yet to receive more than this many of the
/// bytes sent to it.
pub(crate) const LAG_BYTES: usize = 64 * 1024;

/// The stall timeout under memory pressure. While other connections wait for request or response
/// memory, a connection that holds such memory is closed if it transfers less than
/// [`SLOW_PROGRESS_BYTES`] in this time. The timeout shrinks when there are more than
/// [`STALL_TIMEOUT_WAITERS`] waiters, down to [`STALL_TIMEOUT_MIN`].
pub(crate) const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(1);

/// The shortest stall timeout under memory pressure.
pub(crate) const STALL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

/// The number of memory waiters above which the stall timeout shrinks in proportion.
pub(crate) const STALL_TIMEOUT_WAITERS: u32 = 8;

/// How long a user waits for request or response memory before the connections of a larger holder
/// are closed, even though they are making progress.
pub(crate) const FAIR_WAIT_MAX: Duration = Duration::from_secs(2);

/// The bytes that a peer must transfer to reset its stall timer.
pub(crate) const SLOW_PROGRESS_BYTES: usize = 64 * 1024;

/// If one socket poll transfers at least this many bytes, the scheduling delay before the poll is
/// not counted as a stall of the peer. A healthy peer transfers more than this during such a delay.
pub(crate) const QUEUED_PROGRESS_BYTES: usize = 4 * 1024;

/// A connection is judged to be stalled only if it has polled its socket within this time.
/// Connections are woken every [`STALL_CHECK_INTERVAL`] to poll. If a connection's task is delayed
/// for longer than this, the check is postponed.
pub(crate) const STALL_OBSERVATION_AGE_MAX: Duration = Duration::from_millis(100);

/// The interval between checks for stalled peers while others wait for memory.
pub(crate) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The longest interval between a shard's sweeps for idle connections.
pub(crate) const IDLE_SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The shortest interval between a shard's sweeps for idle connections.
pub(crate) const IDLE_SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The time slice of the accept loop; it always accepts at least one connection before it yields.
/// Each accept takes about 10 µs, during which established connections wait.
pub(crate) const ACCEPTING_MAX: Duration = Duration::from_micros(25);

/// The initial backoff after a failed accept, such as when file descriptors run out. It doubles up
/// to [`ACCEPT_BACKOFF_MAX`].
pub(crate) const ACCEPT_BACKOFF_MIN: Duration = Duration::from_millis(5);

/// The maximum backoff after a failed accept.
pub(crate) const ACCEPT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// The time that connections get to finish in-flight requests at shutdown.
pub(crate) const DRAIN_MAX: Duration = Duration::from_millis(300);

/// The maximum time that a drained shard waits for the other shards, which drain concurrently.
pub(crate) const DRAIN_BARRIER_MAX: Duration = Duration::from_millis(100);

/// The time that storage gets to flush and checkpoint after the connections have closed. On timeout
/// the shard exits anyway, and the next startup recovers from the WAL.
pub(crate) const STORAGE_SHUTDOWN_MAX: Duration = Duration::from_millis(450);

/// The capacity of this crate's message queue between two shards.
pub(crate) const MESH_CAPACITY: usize = 64;

/// The time for which startup retries binding an address that is in use, every
/// [`LISTEN_RETRY_INTERVAL`].
pub(crate) const LISTEN_RETRY_MAX: Duration = Duration::from_secs(2);

/// The interval between attempts to bind an address that is in use.
pub(crate) const LISTEN_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The interval between checks for changed certificates, stale JWKS keys and expired delegation
/// tokens.
pub(crate) const SECURITY_REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// The delay before reloading the JWKS after a failed load or a token with an unknown key.
pub(crate) const PROVIDER_RETRY: Duration = Duration::from_secs(10);

/// The maximum throttle time per response for the request-time quota, as in Kafka.
pub(crate) const REQUEST_QUOTA_WAIT_MAX: Duration = Duration::from_secs(1);

/// The interval between writes of the audit log.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// The interval at which the audit log summarizes allowed reads and writes.
pub(crate) const AUDIT_ACCESS_INTERVAL: Duration = Duration::from_secs(60);

/// The maximum number of distinct successful audit events per category that a shard buffers between
/// two audit log writes. Further events are dropped and counted.
pub(crate) const AUDIT_SUCCESSES_MAX: usize = 10_000;

/// The maximum number of distinct authorization denials, and separately of failed authentications,
/// that a shard buffers between two audit log writes.
pub(crate) const AUDIT_FAILURES_MAX: usize = 2_000;

/// The part of [`AUDIT_FAILURES_MAX`] that one user at one address may use, so that one client's
/// failures cannot crowd out those of other clients.
pub(crate) const AUDIT_FAILURES_PER_CLIENT_MAX: usize = 500;

/// The number of administrative changes awaiting a write to the audit log, per shard, at which
/// further administrative requests wait.
pub(crate) const AUDIT_CHANGES_MAX: usize = 1_000;

/// The maximum time that the response to an administrative request waits for its changes to be
/// written to the audit log.
pub(crate) const AUDIT_WRITE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The shortest interval between a shard's warnings about failed authentications and TLS
/// handshakes.
pub(crate) const AUTH_WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum size of a SCRAM or PLAIN message, in bytes. Names and nonces are short.
pub(crate) const SASL_MESSAGE_BYTES_MAX: usize = 4096;

/// The maximum password or token verifications that a shard has handed to the worker threads, and
/// separately the maximum steps of TLS handshakes. Others wait for as long as their clients stay
/// connected.
pub(crate) const AUTH_JOBS_MAX: u64 = 16;

/// The part of [`AUTH_JOBS_MAX`] that one client address or user may take: enough for the
/// connections of one shard to keep two worker threads busy.
pub(crate) const AUTH_JOBS_PER_OWNER_MAX: u64 = 2;

/// The maximum logins to the admin API that are checked at once, or are serving the delay after a
/// failure. Each is from another client address. Others wait for as long as their clients stay
/// connected.
pub(crate) const ADMIN_LOGINS_MAX: u64 = 4;

/// The maximum logins that the admin API has sent and shard 0 has not received yet. Further senders
/// wait.
pub(crate) const ADMIN_LOGINS_QUEUED_MAX: usize = 16;

/// The interval at which a cluster node looks for changed broker addresses, if its process wants to
/// know them.
pub(crate) const BROKER_ADDRESSES_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum time that shutdown waits for the last audit log entries before it logs an error.
pub(crate) const AUDIT_STOP_MAX: Duration = Duration::from_secs(2);

/// The maximum connections per shard on the cluster listener. At the limit, a new connection
/// replaces the oldest unauthenticated one, or one that has been idle for [`PEER_IDLE_MIN`]. If
/// there is none, it is closed.
pub(crate) const PEER_CONNECTIONS_MAX: usize = 2048;

/// The maximum unauthenticated connections to a node's cluster listener, which its shards divide
/// among themselves.
const PEER_UNAUTHENTICATED_MAX: usize = 512;

/// The smallest part of [`PEER_UNAUTHENTICATED_MAX`] that a shard gets, so that other nodes can
/// authenticate several connections to it at once.
const PEER_UNAUTHENTICATED_PER_SHARD_MIN: usize = 16;

/// Returns how many of a shard's [`PEER_CONNECTIONS_MAX`] connections may be unauthenticated, on a
/// node with `shards` shards. At the limit, the oldest unauthenticated connection is closed.
pub(crate) fn peer_unauthenticated_per_shard(shards: usize) -> usize {
    (PEER_UNAUTHENTICATED_MAX / shards).max(PEER_UNAUTHENTICATED_PER_SHARD_MIN)
}

/// The idle time after which another node's connection may be closed to admit a new one.
pub(crate) const PEER_IDLE_MIN: Duration = Duration::from_secs(60);

/// The maximum connections to the cluster listener whose preamble is incomplete. At the limit, the
/// oldest is closed.
pub(crate) const PREAMBLES_PENDING_MAX: usize = 512;

/// The first pause between attempts to read a preamble. It doubles up to [`PREAMBLE_PAUSE_MAX`].
pub(crate) const PREAMBLE_PAUSE_MIN: Duration = Duration::from_micros(100);

/// The longest pause between attempts to read a preamble.
pub(crate) const PREAMBLE_PAUSE_MAX: Duration = Duration::from_millis(50);

/// The timeout for the preamble of a connection to the cluster listener.
pub(crate) const PREAMBLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum ClusterRpc requests that a shard other than shard 0 forwards at a time. Each request
/// occupies a slot in the queue to shard 0, possibly for seconds. Further requests wait.
pub(crate) const FORWARDED_CLUSTER_RPCS_MAX: u64 = 16;

/// The interval at which a cluster node checks whether it is fenced, for `/readyz`.
pub(crate) const FENCED_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The delay before a cluster node retries creating the first user, which is the SCRAM user that
/// the configuration names for the first startup.
pub(crate) const FIRST_USER_RETRY: Duration = Duration::from_millis(500);

/// The time for which a Metadata request to a cluster node waits for the auto-creation of its
/// topics. The client then gets a retriable error.
pub(crate) const CLUSTER_AUTO_CREATE_WAIT_MAX: Duration = Duration::from_millis(500);

/// The time for which a shard auto-creates no topics after [`CLUSTER_AUTO_CREATE_WAIT_MAX`] has
/// expired. Such requests run one at a time, so without a quorum they would otherwise queue up.
pub(crate) const CLUSTER_AUTO_CREATE_PAUSE: Duration = Duration::from_secs(1);

/// The maximum age of a connection that is offered this node's replicas for reading while the node
/// has no quorum.
///
/// An older connection is closed instead. If this node is merely cut off from the others, the
/// client then reconnects to the majority.
pub(crate) const SURVIVOR_CONNECTION_AGE_MAX: Duration = Duration::from_secs(5);

/// Returns the number of file descriptors that a cluster node with `shards` shards must keep free
/// of client connections. They cover the unauthenticated connections that the cluster listener
/// allows, and as many again for connections to and from other nodes.
pub fn cluster_file_descriptors(shards: usize) -> usize {
    PREAMBLES_PENDING_MAX + 2 * shards * peer_unauthenticated_per_shard(shards)
}

/// The interval of the timer that detects pauses of a shard with producers, and the shortest pause
/// that it reports.
pub(crate) const SHARD_PAUSE_MIN: Duration = Duration::from_millis(20);

/// The longest time for which a connection holds its next request back in order to migrate. If its
/// earlier requests take longer, it stays on its shard.
pub(crate) const MIGRATION_PAUSE_MAX: Duration = Duration::from_millis(250);

/// The largest request that a connection takes along to another shard. The request is not charged
/// on the way. A connection with a larger next request tries again with the one after it.
pub(crate) const MIGRATION_FRAME_BYTES_MAX: usize = 2 << 20;
