//! Materialized views and followed queries (docs/views.md).
//!
//! Both keep a query's result up to date as records arrive. A *view* runs as a background job and
//! writes the result to a topic. A *followed* query sends the changes of the result to its client.
//!
//! `statement` and `service` run in the service's process, and the other modules run in worker
//! processes. A `plan` fixes the columns of a view's tables, and a `continuous` query decodes their
//! records for `tailwater-dataflow`. The query's changes then go to one of two places: `follow`
//! sends them to a client, or a view's `processor` writes them as `rows` of the view's topic.
//! `lookup` finds such rows by key.

mod continuous;
pub(crate) mod flink;
pub(crate) mod follow;
mod lookup;
pub(crate) mod plan;
pub(crate) mod processor;
mod rows;
pub(crate) mod service;
pub(crate) mod statement;

use tailwater_analytics_api::{JobOutput, JobSpec, ViewSpec};

pub(crate) use self::plan::{StoredTable, ViewPlan};

/// The header in which each record of a view has the view's name.
const VIEW_HEADER: &str = "tailwater.view";
pub(crate) const FOREIGN_RECORD: &str =
    "another producer has written to the view's topic; create the view again";

/// Returns whether a record has the header of `view`.
pub(crate) fn is_written_by(view: &str, record: &tailwater_client::Record) -> bool {
    record
        .headers
        .iter()
        .any(|header| header.key == VIEW_HEADER && header.value.as_deref() == Some(view.as_bytes()))
}

fn settings(spec: &JobSpec) -> &ViewSpec {
    let JobOutput::View(view) = &spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    view
}
