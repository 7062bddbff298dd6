//! Integration tests of the glommio engine with real threads, io_uring, files and sockets.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    missing_docs,
    reason = "these tests cover the crate that wraps the disallowed APIs"
)]

mod real {
    /// The engine that these tests run on.
    const ENGINE: tailwater_shards::Engine = tailwater_shards::Engine::Glommio;

    pub(crate) mod support;

    mod boot;
    mod buffers;
    mod files;
    mod half_closed;
    mod mesh;
    mod parking;
    mod polling;
    mod rings;
    mod sockets;
    mod staging;
    mod stalls;
    mod tasks;
}
