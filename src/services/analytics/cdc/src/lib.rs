//! Change data capture: jobs that copy the rows and changes of database tables to topics
//! (docs/cdc.md).
//!
//! `postgres` and `mysql` read a database, and describe its rows in Kafka Connect's data model
//! (`schema`). `envelope` makes Debezium's records of them, as `json` or `avro`. `job_type` is the
//! part that runs in the service.
//!
//! ```no_run
//! # fn main() -> std::io::Result<()> {
//! # let load: tailwater_jobs::SettingsLoader = |_| Err("no settings".into());
//! tailwater_jobs::run_processor(load, tailwater_cdc::open)
//! # }
//! ```

mod avro;
mod endpoint;
mod envelope;
mod format;
mod job_type;
mod json;
mod mysql;
mod postgres;
mod schema;
mod store;
mod table_state;
mod topic;
mod transport;
mod verify;

pub use job_type::{Captures, open};
pub use postgres::{Connection as PostgresConnection, Database as PostgresDatabase};
pub use transport::Transport;

type Result<T, E = tailwater_jobs::JobError> = std::result::Result<T, E>;
