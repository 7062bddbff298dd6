//! Services: Kafka clients, such as the schema registry, that are part of this binary but run in a process of their own
//! (docs/decisions/services.md).
//!
//! `serve --services` validates the settings (`settings`) and binds the services' ports (`plan`), and then keeps a child process
//! running (`supervisor`), to which it hands both (`handoff`). `tailwater services` is that child, and also runs alone
//! (`command`). In both cases `process` runs the services.
//!
//! To add a service, write a crate in `src/services/` on `tailwater-service`, and add a line to `apis`.
#![allow(clippy::disallowed_types, reason = "services run outside the shards")]

mod analytics;
mod apis;
mod command;
mod config;
mod handoff;
mod plan;
mod process;
mod settings;
mod supervisor;

pub(crate) use command::{ServicesCommand, command};
pub(crate) use plan::{NO_SERVICES, ServicesPlan};
pub(crate) use settings::is_services_key;
