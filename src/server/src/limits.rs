//! Every bound of this crate that nobody configures, with its unit, and what happens at it.

use std::time::Duration;

/// Bytes one read from a socket takes at most while it looks for frames. One buffer of this
/// size serves a whole shard; what a read brings beyond the current frame is charged to the shard's
/// request memory. While less than half of what large frames have of that is free, a read takes
/// [`READ_STEP_UNCHARGED_BYTES`] and the rest stays in the socket. A connection that waits for memory
/// gives the charge back, and keeps the bytes.
pub(crate) const READ_STEP_BYTES: usize = 16 * 1024;

/// Bytes that a connection may read ahead without a charge: with what replies may have
/// ([`REPLY_UNCHARGED_BYTES`]) and a frame that is not all there ([`SMALL_FRAME_BYTES_MAX`]) all that a
/// connection holds which no budget counts, but for 2 KiB each way in the engine.
pub(crate) const READ_STEP_UNCHARGED_BYTES: usize = 4 * 1024;

/// The first step of a frame's buffer. A frame that announces more gets the rest in steps of
/// [`FRAME_GROWTH_FACTOR`], each only when the step before has been filled by the client.
pub(crate) const FRAME_FIRST_STEP_BYTES: usize = 4 * 1024;

/// How much larger each step of a frame's buffer makes it: a frame never holds more than this
/// many times what its client has sent (and the first step).
pub(crate) const FRAME_GROWTH_FACTOR: usize = 4;

/// The largest frame that is charged to the request memory only once it is there. Half of such a
/// frame is memory of a connection that no budget counts; a larger frame is charged whole before
/// it grows beyond this. Without room it waits, unread, for as long as it takes.
pub(crate) const SMALL_FRAME_BYTES_MAX: usize = 16 * 1024;

/// The share of the request memory, as a divisor, that is kept for small frames.
pub(crate) const SMALL_FRAMES_DIVISOR: u64 = 16;

/// The share of the request memory, as a divisor, that fetches hold while they wait for records. A fetch
/// that finds no room there does not wait: it is answered with what there is.
pub(crate) const PARKED_DIVISOR: u64 = 16;

/// How long a frame that has begun may stand still, which is to bring less than
/// [`SLOW_PROGRESS_BYTES`] and not its end. Then its connection is closed.
pub(crate) const FRAME_STILL_MAX: Duration = Duration::from_secs(30);

/// How long a connection may take to shake hands, and then to log in. After that it is closed.
pub(crate) const LOGIN_MAX: Duration = Duration::from_secs(30);

/// How often frames that stand still are looked for.
pub(crate) const FRAME_LOOK_INTERVAL: Duration = Duration::from_secs(5);

/// The longest that a fetch waits for records, whatever its client says; then it is answered without.
/// A fetch that waits is not idle, and of a client whose machine is gone nothing is ever heard.
pub(crate) const FETCH_WAIT_MAX: Duration = Duration::from_mins(1);

/// How often it is asked whether a client has gone that has sent more behind a fetch that waits.
pub(crate) const GONE_LOOK: Duration = Duration::from_secs(1);

/// Requests of one connection that may be in flight. At the bound the next frame stays unread
/// in the socket.
pub(crate) const IN_FLIGHT_COUNT_MAX: usize = 64;

/// Bytes of one connection's requests that may be in flight. A single larger request is let in
/// when nothing else is in flight.
pub(crate) const IN_FLIGHT_BYTES_MAX: usize = 32 * 1024 * 1024;

/// Rounds through a connection's steps before the shard looks at its sockets and files, and others have
/// their turns, however much more its client has sent: about as many requests. What they cost is not ours
/// alone to say (sending to a peer that reads nothing can take the kernel a quarter of a millisecond each
/// time), so that is looked at, too: `tailwater_shards::poll_max`.
pub(crate) const ROUNDS_PER_POLL_MAX: u32 = 16;

/// Bytes a write hands over before its progress is looked at again.
pub(crate) const SEND_STEP_BYTES: usize = 1024 * 1024;

/// How long one step of [`SEND_STEP_BYTES`] may take. A slower reader's connection is closed:
/// what waits to be sent to it holds the memory of others.
pub(crate) const SEND_STEP_MAX: Duration = Duration::from_secs(30);

/// Bytes that a reply which is no fetch may have without a charge. A larger one is charged to the
/// shard's reply memory until it has left; until then it waits in a line in which one reply is made
/// at a time.
pub(crate) const REPLY_UNCHARGED_BYTES: usize = 4 * 1024;

/// The working memory that one request may need, in bytes: the size of the shard's pool, clamped to this range.
/// That is 16,000 to 32,000 array elements. A request that needs more closes its connection.
pub(crate) const WORKING_BYTES_LIMIT: std::ops::RangeInclusive<usize> = 8 << 20..=16 << 20;

/// Bytes added to that limit for each partition in the cluster, so that a request can always name all of them.
pub(crate) const WORKING_BYTES_PER_PARTITION: usize = 1280;

/// A request that needs more working memory than this, in bytes, is decoded on a worker thread.
pub(crate) const INLINE_DECODE_BYTES_MAX: usize = 1 << 20;

/// A response of more bytes than this is encoded and dropped on a worker thread.
pub(crate) const INLINE_ENCODE_BYTES_MAX: usize = 128 * 1024;

/// The least that a response may copy of the broker's state while it is built, in bytes.
pub(crate) const RESPONSE_BUILD_BYTES_MIN: usize = 4 << 20;

/// The limit for an encoded response is never below this, in bytes. Metadata for the most partitions that a broker
/// can hold fits. A larger response closes its connection.
pub(crate) const RESPONSE_BYTES_LIMIT_MIN: usize = 8 << 20;

/// The shortest interval between two warnings of a shard about requests or responses that exceed these limits.
pub(crate) const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// A reader lags when its peer has not taken this much of what was sent to it.
pub(crate) const LAG_BYTES: usize = 64 * 1024;

/// While others wait for reply or request memory, a connection that holds some, and whose peer
/// takes, or sends of a frame, less than [`SLOW_PROGRESS_BYTES`] for this long, is closed. Shorter when more than
/// [`SLOW_WAITERS_PATIENTLY`] wait, but never below [`SLOW_PATIENCE_MIN`].
pub(crate) const SLOW_PATIENCE_MAX: Duration = Duration::from_secs(1);

/// See [`SLOW_PATIENCE_MAX`].
pub(crate) const SLOW_PATIENCE_MIN: Duration = Duration::from_millis(100);

/// See [`SLOW_PATIENCE_MAX`].
pub(crate) const SLOW_WAITERS_PATIENTLY: u32 = 8;

/// See [`SLOW_PATIENCE_MAX`].
pub(crate) const SLOW_PROGRESS_BYTES: usize = 64 * 1024;

/// What has to pass when a connection looks at its socket, so that the time for which others went before it
/// does not count as the peer's. Less than what a peer that is not slow has sent, or taken, meanwhile.
pub(crate) const LINE_PROGRESS_BYTES: usize = 4 * 1024;

/// A peer is judged by a look at its socket that is no older: as long as its connection, which is woken for it
/// each [`SLOW_LOOK_INTERVAL`], may stand in line. One that does not come to it is judged another time.
pub(crate) const SEEN_MAX: Duration = Duration::from_millis(100);

/// How often peers that stand still are looked for while others wait.
pub(crate) const SLOW_LOOK_INTERVAL: Duration = Duration::from_millis(50);

/// How often a shard looks for idle connections at most.
pub(crate) const IDLE_SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// How often a shard looks for idle connections at least apart.
pub(crate) const IDLE_SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How long connections are accepted between two looks of the shard at its sockets and files; what
/// takes longer is one at a time. To take one costs some 10 us, and those that are served wait.
pub(crate) const ACCEPTING_MAX: Duration = Duration::from_micros(25);

/// The first pause after an accept that failed (no descriptors left, say); it doubles up to
/// [`ACCEPT_BACKOFF_MAX`].
pub(crate) const ACCEPT_BACKOFF_MIN: Duration = Duration::from_millis(5);

/// The longest pause after an accept that failed.
pub(crate) const ACCEPT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// How long connections may take to answer what is in flight once the server stops.
pub(crate) const DRAIN_MAX: Duration = Duration::from_millis(300);

/// How long a shard that has drained waits for the others, which drain at the same time.
pub(crate) const DRAIN_GATE_MAX: Duration = Duration::from_millis(100);

/// How long the storage may take to write its tails and checkpoint once the connections are
/// gone. Past it the shard ends as it is: the next start recovers from the log.
pub(crate) const STORAGE_SHUTDOWN_MAX: Duration = Duration::from_millis(450);

/// Messages between two shards of this crate's own mesh that may wait.
pub(crate) const MESH_CAPACITY: usize = 64;

/// How long a start waits for its address to be free, looking every [`LISTEN_RETRY_INTERVAL`].
pub(crate) const LISTEN_RETRY_MAX: Duration = Duration::from_secs(2);

/// See [`LISTEN_RETRY_MAX`].
pub(crate) const LISTEN_RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How often it is looked whether certificates, the keys of identity providers or tokens have to be renewed.
pub(crate) const UPKEEP_INTERVAL: Duration = Duration::from_secs(3);

/// How long after a failure, or a key that nobody knew, the keys of an identity provider are read again.
pub(crate) const PROVIDER_RETRY: Duration = Duration::from_secs(10);

/// What an answer holds its client up at most for the time that its requests took, as in Kafka.
pub(crate) const REQUEST_QUOTA_WAIT_MAX: Duration = Duration::from_secs(1);

/// How often the audit log is written.
pub(crate) const AUDIT_INTERVAL: Duration = Duration::from_secs(1);

/// How often the audit log summarizes allowed reads and writes.
pub(crate) const AUDIT_ACCESS_INTERVAL: Duration = Duration::from_secs(60);

/// Distinct successful events of one category that a shard holds between two writes. The excess is counted.
pub(crate) const AUDIT_SUCCESSES_MAX: usize = 10_000;

/// The same for denials, and for failed authentications.
pub(crate) const AUDIT_FAILURES_MAX: usize = 2_000;

/// The share of [`AUDIT_FAILURES_MAX`] for one user at one address, so that one client cannot hide the others.
pub(crate) const AUDIT_FAILURES_PER_CLIENT_MAX: usize = 500;

/// Unwritten changes of a shard at which further administrative requests wait for the audit log.
pub(crate) const AUDIT_CHANGES_MAX: usize = 1_000;

/// How long the response to an administrative request waits for its changes to be written to the audit log.
pub(crate) const AUDIT_WRITE_WAIT_MAX: Duration = Duration::from_secs(1);

/// How often operators are told that somebody did not come in.
pub(crate) const MISTAKES_TOLD_EVERY: Duration = Duration::from_secs(1);

/// What the first message of a password's login may have, in bytes: names and nonces are short.
pub(crate) const LOGIN_MESSAGE_BYTES_MAX: usize = 4096;

/// Logins of a shard whose passwords or tokens are proven at once. The others wait, as long as their clients do.
pub(crate) const LOGINS_MAX: u64 = 16;

/// How long a stop waits for the last entries of the audit log; then it says that they are lost.
pub(crate) const AUDIT_STOP_MAX: Duration = Duration::from_secs(2);
