//! Runs a broker, as its own process or inside another program. Also implements the commands that
//! work directly on a broker's host, data directory or object storage bucket.
//!
//! The `boot` module converts settings to the server's configuration. [`Node`] runs that
//! configuration for `tailwater serve`, and [`embedded`] runs it in another program. This crate
//! does not depend on the client commands, or on the *services* that can run beside a broker, such
//! as the console and the schema registry.
//!
//! ```no_run
//! let line = tailwater_settings::CommandLine::default();
//! let running = tailwater_node::Node::configure(&line)?.start()?;
//! running.print_banner();
//! running.join(|| ())?;
//! # Ok::<(), anyhow::Error>(())
//! ```
#![allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "this crate runs outside the shards"
)]

mod admin_views;
pub mod arguments;
mod banner;
mod boot;
mod broker_metrics;
mod child_process;
mod cpu_claims;
mod diagnostics;
mod doctor;
pub mod embedded;
mod encryption;
mod link_secrets;
mod machine;
mod monitoring;
mod offline;
mod panic_hook;
mod quickstart;
mod recover;
mod remote_storage;
mod report_format;
mod restore;
mod restore_topic;
mod secure;
mod serve;
mod topology;
mod tune;
mod verify;
mod verify_bucket;
mod verify_ends;

pub use boot::{cpus_by_preference, settings};
pub use child_process::{CHILD_MARKER, exit_with_parent};
pub use cpu_claims::CpuClaims;
pub use encryption::key_variables;
pub use quickstart::Quickstart;
pub use recover::Recover;
pub use restore::Restore;
pub use serve::{Node, RunningNode};
pub use tune::ProducerCounter;

/// The admin API's usual address, at which the commands look for it.
pub const ADMIN_DEFAULT: &str = "127.0.0.1:9644";
