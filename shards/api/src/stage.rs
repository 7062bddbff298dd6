//! The stages into which a request's latency is divided, such as reading the request or fsyncing
//! the WAL.
//!
//! The broker records how long each request spends in each stage, and the metrics and `tailwater
//! latency` report those times. The macro generates the enum and the stages' names from one list.

macro_rules! stages {
    ($($(#[$doc:meta])+ $variant:ident => $name:literal,)+) => {
        /// A stage of request processing. The times of a request's stages add up to its total
        /// latency.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Stage {
            $($(#[$doc])+ $variant,)+
        }

        impl Stage {
            /// All stages, in processing order.
            pub const ALL: &'static [Stage] = &[$(Stage::$variant,)+];

            /// Visits all stages in order. Unrolled, because a loop would double the instructions
            /// needed to record a request.
            #[inline(always)]
            pub fn each(mut visit: impl FnMut(Stage)) {
                $(visit(Stage::$variant);)+
            }

            /// Returns the stage's name in metrics.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Stage::$variant => $name,)+
                }
            }
        }
    };
}

stages! {
    /// Waiting in the socket, from the kernel's receive timestamp until the shard read the request.
    SocketQueue => "socket_queue",
    /// Receiving the request, from its length prefix to its last byte.
    Read => "read",
    /// Waiting because the client has exceeded a quota.
    Throttle => "throttle",
    /// Waiting for earlier requests on the same connection.
    RequestQueue => "request_queue",
    /// Decoding the request and, for Produce, validating its record batches.
    Validate => "validate",
    /// The round trip to the shard that owns the requested data.
    CrossShard => "cross_shard",
    /// Appending in memory, including any wait for WAL capacity.
    Append => "append",
    /// Waiting to be included in a WAL batch.
    WalQueue => "wal_queue",
    /// Writing the WAL batch.
    WalWrite => "wal_write",
    /// Fsyncing the WAL batch.
    WalFsync => "wal_fsync",
    /// Waiting for other nodes to acknowledge the data, after the local WAL has it.
    Replication => "replication",
    /// Waiting until a diskless topic's records are committed in the object store.
    Journal => "journal",
    /// Waiting for the request's task to resume after the awaited event.
    Wakeup => "wakeup",
    /// Handling a request other than Produce, including its waits. Includes a fetch's long poll,
    /// but not its wait for other shards.
    Handle => "handle",
    /// Encoding the response and writing it to the socket, after earlier responses.
    ResponseSend => "response_send",
}
