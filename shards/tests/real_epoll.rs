//! Integration tests of the epoll engine with real threads, files and sockets.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    missing_docs,
    reason = "these tests cover the crate that wraps the disallowed APIs"
)]

mod real {
    /// The engine that these tests run on.
    const ENGINE: tailwater_shards::Engine = tailwater_shards::Engine::Epoll;

    pub(crate) mod support;

    mod boot;
    mod buffers;
    mod files;
    mod half_closed;
    mod mesh;
    mod parking;
    mod polling;
    mod sockets;
    mod staging;
    mod stalls;
    mod tasks;
    mod without_rings;
}
