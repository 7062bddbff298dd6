//! Incremental execution of DataFusion plans (docs/decisions/processing.md).
//!
//! The `compiler` turns a logical plan into `operators`, which pass on [`Changes`]: rows with
//! weights. All their state is in one [`StateStore`]. A `watermark` decides only when state is
//! dropped; results never wait for it. [`functions`] has the SQL functions that views and batch
//! queries share.
//!
//! **Invariant:** the sum of all emitted changes is the plan's result over the records of all
//! successful steps. A step that fails changes nothing. The exception is [`failed_rows`].
//!
//! ```no_run
//! # use tailwater_dataflow::*;
//! # fn run(mut dataflow: Dataflow, input: Input<'_>) -> Result<()> {
//! let mut store = StateStore::in_memory()?;
//! for input in [None, Some(input)] {
//!     dataflow.step(&mut store, input, |_, changes| Ok(println!("{:?}", changes.weights)))?;
//! }
//! store.commit()
//! # }
//! ```

mod changes;
mod compiler;
mod dataflow;
mod encoding;
mod error;
pub mod functions;
mod operators;
mod store;
mod watermark;

pub use changes::Changes;
pub use compiler::{PlanContext, SourceTable};
pub use dataflow::{Dataflow, Input, Removal, UNORDERED_TRUNCATE};
pub use encoding::RowCodec;
pub use error::{DataflowError, Result};
pub use operators::failed_rows::failed_rows;
pub use store::{StateReader, StateStore};
pub use watermark::{PartitionId, WatermarkPolicy};
