//! The decisions of a change, and the difference that a switch writes.

use std::sync::Arc;

use datafusion::arrow::datatypes::DataType;
use datafusion::datasource::empty::EmptyTable;
use datafusion::logical_expr::LogicalPlan;
use datafusion::prelude::SessionContext;
use tailwater_client::Record;
use tailwater_dataflow::StateStore;
use tailwater_table::{TableSchema, TopicTypes};

use super::drift::{keeps_meaning, reads_values};
use super::ledger::Ledger;
use super::staging;
use crate::dialect::rewrite_statement;
use crate::streaming::Execution;
use crate::views::ViewPlan;
use crate::{parser, planner};

/// Plans a query over the table `t`, whose types are those of some JSON values.
async fn plan(sql: &str, values: &[&'static str]) -> LogicalPlan {
    let records = Vec::from_iter(values.iter().map(|value| Record::new(*value)));
    let types = TopicTypes::discover("t", None, &records, None).unwrap();
    let table = EmptyTable::new(Arc::clone(TableSchema::for_query(&types).arrow()));

    let session = SessionContext::new_with_state(planner::template().unwrap());
    session.register_table("t", Arc::new(table)).unwrap();
    let mut statement = parser::parse(sql).unwrap();
    rewrite_statement(&mut statement).unwrap();
    let logical =
        planner::plan_rewritten(&session, Box::new(statement), Execution::Continuous).await;
    session.state().optimize(&logical.expect(sql)).unwrap()
}

#[tokio::test]
async fn state_is_kept_unless_earlier_records_would_mean_something_else() {
    let before = r#"{"g": "a", "x": 10, "z": null, "o": {"n": 1}}"#;
    let after = r#"{"g": "a", "x": 10.5, "z": 9, "o": {"n": 1, "new": true}}"#;
    let cases = [
        (
            "SELECT g, sum(x), min(x), round(avg(x), 2) FROM t GROUP BY g",
            true,
        ),
        ("SELECT x + 1, o FROM t WHERE x > 2.5", true),
        ("SELECT count(z), sum(z), max(z), stddev(x) FROM t", true),
        ("SELECT o.n, o->>'n', o->>'new' FROM t", true),
        ("SELECT x / 4 FROM t", false),
        ("SELECT to_json(o) FROM t", false),
        ("SELECT coalesce(z, '0') FROM t", false),
        ("SELECT max(x * 0.1) FROM t", false),
        (
            "SELECT g, sum(x * 1.2), avg(x * 0.1) FROM t GROUP BY g",
            true,
        ),
        ("SELECT sum(DISTINCT x * 1.2) FROM t", false),
    ];

    for (sql, is_kept) in cases {
        let old = plan(sql, &[before]).await;
        let new = plan(sql, &[before, after]).await;
        assert_eq!(
            keeps_meaning(&old, &new, true).unwrap(),
            is_kept,
            "{sql}\n{old}\n{new}"
        );
    }
}

#[test]
fn dependant_reads_wider_numbers_but_not_another_kind_of_value() {
    let reads = |old, new| reads_values(&old, &new, false);
    assert!(reads(DataType::Int64, DataType::Float64));
    assert!(reads(DataType::Decimal128(38, 18), DataType::Float64));
    assert!(!reads(DataType::Float64, DataType::Int64));
    assert!(!reads(DataType::Utf8, DataType::Int64));
    assert!(!reads(DataType::Int64, DataType::Utf8));
}

/// Parses records of the form `key=value`, or `key=` for a tombstone.
fn records(text: &'static str) -> Vec<Record> {
    let parse = |record: &'static str| {
        let (key, value) = record.split_once('=').unwrap();
        Record {
            key: Some(key.into()),
            value: (!value.is_empty()).then(|| value.into()),
            ..Record::default()
        }
    };
    text.split(' ').map(parse).collect()
}

fn difference(staged: &'static str, topic: &'static str, is_append_only: bool) -> Vec<Record> {
    let mut store = StateStore::in_memory().unwrap();
    staging::stage(&mut store, &records(staged), is_append_only).unwrap();

    // A crash repeats the comparison.
    for record in records(topic).iter().take(2).chain(&records(topic)) {
        staging::compare(&mut store, record).unwrap();
    }

    let mut written = Vec::new();
    assert!(staging::drain(&mut store, |record| written.push(record)).unwrap());
    assert!(store.changes().all(|(_, value)| value.is_none()));
    written
}

#[test]
fn switch_writes_tombstones_and_then_only_the_rows_that_differ() {
    let written = difference(
        "a=1 b=2 d=4 e=5 e= f=6",
        "a=0 b=2 b=7 a=1 c=3 g=8 g= f=6 f=",
        false,
    );
    assert_eq!(written, records("c= b=2 d=4 f=6"));
}

#[test]
fn append_only_view_is_written_again_in_its_order() {
    assert_eq!(
        difference("9=a 10=b", "9=a 11=c", true),
        records("11= 9= 9=a 10=b")
    );
}

#[test]
fn plan_and_state_of_a_newer_release_are_rejected_by_name() {
    let newer = serde_json::json!({"format_version": 2, "current": "unknown"});
    let error = ViewPlan::parse(&newer.to_string()).unwrap_err();
    assert!(error.message.contains("view's plan has format version 2"));

    let mut store = StateStore::in_memory().unwrap();
    store.save(b"versions".into(), Some(newer)).unwrap();
    let error = Ledger::load(&store).err().unwrap().to_string();
    assert!(
        error.contains("view's state has format version 2"),
        "{error}"
    );
}
