//! Materialized views and followed queries (docs/views.md).
//!
//! `statement` and `service` run in the service's process, and the rest in workers. A `plan` fixes the columns of a view's
//! tables. A `continuous` query decodes their records for `tailwater-dataflow`. `follow` sends its changes to a client, and a
//! view's `processor` turns them into `rows` of a topic, in which `lookup` finds keys.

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

/// The header with the view's name that each of its records has.
const VIEW_HEADER: &str = "tailwater.view";
pub(crate) const FOREIGN_RECORD: &str =
    "another producer has written to the view's topic; create the view again";

pub(crate) fn is_written_by(view: &str, record: &tailwater_client::Record) -> bool {
    record
        .headers
        .iter()
        .any(|it| it.key == VIEW_HEADER && it.value.as_deref() == Some(view.as_bytes()))
}

fn settings(spec: &JobSpec) -> &ViewSpec {
    let JobOutput::View(view) = &spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    view
}
