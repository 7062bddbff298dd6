//! Shared code for the fuzz targets. `fuzz/run` builds, replays and fuzzes them.
//!
//! Every target checks that, for arbitrary input, the code returns without panicking, aborting or exceeding its
//! documented memory limit.

pub mod batch;
pub mod directory;
pub mod image;
pub mod memory;
pub mod request;
pub mod response;
pub mod seeds;
