//! Transforms: jobs that map each record to any number of records (docs/transforms.md).
//!
//! A `program` is a `jq` expression or a `wasm` module. It is untrusted, so `job_type` checks it in
//! a worker process, and `processor` runs it in another. Exactly-once delivery is the business of
//! `tailwater-jobs`.
//!
//! ```
//! use tailwater_analytics_api::TransformSpec;
//!
//! let spec = TransformSpec { jq: Some(".value += 1".into()), outputs: vec!["next".into()], ..TransformSpec::default() };
//! let mut transform = tailwater_transforms::load_locally(&spec, &[], None, |_| {})?;
//! assert_eq!(transform(&tailwater_client::Record::new("1"))?[0].1.value.as_deref(), Some(&b"2"[..]));
//! # Ok::<(), String>(())
//! ```

mod job_type;
mod jq;
mod processor;
mod program;
mod wasm;

pub use job_type::{CHECK_ROLE, Transforms, run_check};
pub use processor::{open, open_chain};
pub use program::load_locally;
