//! Materialized views and followed queries (docs/views.md).
//!
//! Both keep a query's result up to date as records arrive. A *view* runs as a background job and
//! writes the result to a topic. A *followed* query sends the changes of the result to its client.
//!
//! `statement` and `service` run in the service's process, and the other modules run in worker
//! processes. A `plan` has the columns of a view's tables, and a `continuous` query decodes their
//! records for `tailwater-dataflow`. The query's changes then go to one of two places: `follow`
//! sends them to a client, or a view's `processor` writes them as `rows` of the view's topic.
//! `lookup` finds such rows by key. A `version` is a view's query with its state, and `change`
//! moves a view to another version when its query is replaced or its types must widen.

mod avro;
mod cache;
mod change;
mod continuous;
pub(crate) mod explain;
pub(crate) mod final_lookup;
pub(crate) mod flink;
pub(crate) mod follow;
mod lookup;
pub(crate) mod plan;
pub(crate) mod processor;
mod rows;
pub(crate) mod service;
pub(crate) mod statement;
mod version;

use tailwater_analytics_api::{JobOutput, JobSpec, ViewSpec};
use tailwater_client::{Header, Record};

pub(crate) use self::change::dependants::check_dependant;
pub(crate) use self::plan::{StoredTable, ViewPlan};

/// The header in which each record of a view has the view's name.
const VIEW_HEADER: &str = "tailwater.view";
/// The header with the [version](StoredTable::version) of the view's columns, unless that is 0.
const VERSION_HEADER: &str = "tailwater.view.version";
pub(crate) const FOREIGN_RECORD: &str =
    "another producer has written to the view's topic; create the view again";

/// Returns whether a record has the header of `view`.
pub(crate) fn is_written_by(view: &str, record: &Record) -> bool {
    record
        .headers
        .iter()
        .any(|header| header.key == VIEW_HEADER && header.value.as_deref() == Some(view.as_bytes()))
}

/// Returns the headers of a record that this version of `view` writes.
fn view_headers(view: &str, version: u32) -> Vec<Header> {
    let header = |key: &'static str, value: String| Header {
        key: key.into(),
        value: Some(value.into()),
    };

    let mut headers = vec![header(VIEW_HEADER, view.to_owned())];
    if version > 0 {
        headers.push(header(VERSION_HEADER, version.to_string()));
    }
    headers
}

/// Returns the version of the view that has written a record.
fn version_of(record: &Record) -> u32 {
    let header = record
        .headers
        .iter()
        .find(|header| header.key == VERSION_HEADER);
    let text = header.and_then(|header| str::from_utf8(header.value.as_deref()?).ok());
    text.and_then(|text| text.parse().ok()).unwrap_or(0)
}

fn settings(spec: &JobSpec) -> &ViewSpec {
    let JobOutput::View(view) = &spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    view
}
