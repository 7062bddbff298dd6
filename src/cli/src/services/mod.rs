//! Services: Kafka clients, such as the web console, that are part of this binary but run in a process of their own
//! (docs/decisions/services.md).
//!
//! `serve --services` validates the settings and binds the services' ports (`plan`), and then keeps a child process
//! running (`supervisor`), to which it hands both (`handoff`). `tailwater services` is that child, and also runs alone
//! (`command`). In both cases `process` runs the services.
//!
//! To add a service, write a crate in `src/services/`, add its keys to `settings/keys.rs` and to `command::KEY_NAMES`,
//! and add a variant to [`config::Service`]. `plan::service` parses it and `process::start` starts it.
#![allow(clippy::disallowed_types, reason = "services run outside the shards")]

mod command;
mod config;
mod handoff;
mod plan;
mod process;
mod supervisor;

pub(crate) use command::{ServicesCommand, command};
pub(crate) use plan::{NO_SERVICES, ServicesPlan};
