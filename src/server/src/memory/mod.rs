//! Memory accounting: how `--memory` is divided, the pools for requests, and what each request and
//! connection holds.
//!
//! This module only counts and waits. `net` closes stalled connections under memory pressure, and
//! `request` decides when a response needs a reservation.

pub(crate) mod admission;
pub(crate) mod connection_usage;
pub(crate) mod plan;
pub(crate) mod request_memory;
