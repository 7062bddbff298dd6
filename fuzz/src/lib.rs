//! Shared code for the fuzz targets. `fuzz/run` builds, replays and fuzzes them.
//!
//! Every target checks that, for arbitrary input, the code returns without panicking, aborting or
//! exceeding its documented memory limit.

pub mod batch;
pub mod cbor;
pub mod controller;
pub mod controller_samples;
pub mod directory;
pub mod image;
pub mod memory;
pub mod parts;
pub mod raft;
pub mod request;
pub mod response;
pub mod schema;
pub mod seeds;
