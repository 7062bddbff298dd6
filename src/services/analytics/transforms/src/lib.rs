//! Transforms: jobs that map each record to any number of records (docs/transforms.md).
//!
//! A *program* is a `jq` expression or a `wasm` module, and a `chain` is the programs through which
//! a record passes: one in a transform, and several in a pipeline. Programs are untrusted, so
//! `job_type` checks them in one worker process, and `processor` runs them in another, where
//! `lookahead` spreads the partitions over threads. `tailwater-jobs` commits the results exactly
//! once.
//!
//! ```
//! use tailwater_analytics_api::TransformSpec;
//! use tailwater_client::Record;
//!
//! let spec = TransformSpec {
//!     jq: Some(".value += 1".into()),
//!     outputs: vec!["next".into()],
//!     ..TransformSpec::default()
//! };
//! let mut transform = tailwater_transforms::load_locally(&spec, &[], None, |_| {})?;
//!
//! let (_output, result) = &transform(&Record::new("1"))?[0];
//! assert_eq!(result.value.as_deref(), Some(&b"2"[..]));
//! # Ok::<(), String>(())
//! ```

mod batch;
mod chain;
mod error;
mod job_type;
mod jq;
mod local;
mod log;
mod lookahead;
mod processor;
mod program;
mod stored_modules;
mod wasm;

pub use job_type::{CHECK_ROLE, Transforms, run_check};
pub use local::load_locally;
pub use processor::{open, open_chain};
