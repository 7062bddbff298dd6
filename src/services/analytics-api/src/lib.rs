//! Requests and responses of the analytics service (SQL, sinks and search), and a blocking client
//! for it.
//!
//! The command line and the console use this crate, so it depends on none of the service's engines.
//!
//! ```
//! use tailwater_analytics_api::{JobKind, JobSpec};
//!
//! let spec: JobSpec = serde_json::from_str(r#"{"name": "orders-index", "topic": "orders", "index": {}}"#)?;
//! assert_eq!(spec.kind(), JobKind::Index);
//! # Ok::<(), serde_json::Error>(())
//! ```

mod capture;
mod cdc;
mod client;
mod connector;
pub mod dead_letter;
mod index;
mod job;
mod lineage;
mod marker;
mod pipeline;
mod query;
mod search;
mod settings;
mod sink;
mod template;
mod transform;
mod view;

pub use capture::*;
pub use cdc::*;
pub use client::{AnalyticsClient, AnalyticsError, QueryEvents};
pub use connector::*;
pub use index::*;
pub use job::*;
pub use lineage::*;
pub use marker::*;
pub use pipeline::*;
pub use query::*;
pub use search::*;
pub use settings::{JobSettings, setting_text};
pub use sink::*;
pub use template::{TemplateError, ValueTemplate};
pub use transform::*;
pub use view::*;
