//! Incremental execution of DataFusion plans (docs/views.md).
//!
//! The `compiler` turns a logical plan into `operators`, which pass on [`Changes`]: rows with
//! weights. All their state is in one [`StateStore`]. A [`Dataflow`] runs them, and gives each the
//! `watermark` of the `event_time` that it uses. The watermark decides when state is dropped, and
//! with `EMIT ON WINDOW CLOSE` when results appear. [`functions`] has the SQL functions that views
//! and batch queries share.
//!
//! **Invariant:** the sum of all emitted changes is the plan's result over the records of all
//! successful steps, once the dataflow has no work left. A step that fails changes nothing. The
//! exceptions are [`failed_rows`], windows that are awaited or were closed, and state with a TTL.
//!
//! ```no_run
//! # use tailwater_dataflow::*;
//! # fn run(mut dataflow: Dataflow, input: Input<'_>, now_us: i64) -> Result<()> {
//! let print = |_: &mut StateStore, changes: Changes| Ok(println!("{:?}", changes.weights));
//! let mut store = StateStore::in_memory()?;
//!
//! dataflow.start(&mut store, now_us, print)?;
//! while dataflow.has_work() {
//!     dataflow.work(&mut store, print)?;
//! }
//! dataflow.step(&mut store, input, print)?;
//!
//! dataflow.save(&mut store)?;
//! store.commit()
//! # }
//! ```

mod changes;
pub mod closing_index;
mod compiler;
mod dataflow;
mod encoding;
mod error;
mod event_time;
mod explain;
pub mod functions;
mod layout;
mod node;
mod operators;
mod progress;
mod store;
mod stored_layout;
mod temporal_join;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod watermark;

pub use changes::Changes;
pub use compiler::{PlanContext, SourceTable, TopicRoles, plan_temporal_filters};
pub use dataflow::{Dataflow, Input, Removal, UNORDERED_TRUNCATE};
pub use encoding::RowCodec;
pub use error::{DataflowError, Result};
pub use layout::keeps_bytes;
pub use operators::failed_rows::failed_rows;
pub use store::{Namespace, StateReader, StateSnapshot, StateStore};
pub use stored_layout::StoredLayout;
pub use temporal_join::{AsOfTimes, TemporalJoin, Version};
pub use watermark::{InputProgress, PartitionId, WatermarkPolicy};
