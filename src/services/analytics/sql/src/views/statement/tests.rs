//! Tests of the statements for views, as docs/views.md describes them.

use serde_json::{Value, json};

use super::ViewStatement;
use crate::error::ErrorKind;
use crate::views::settings;

fn parse(sql: &str) -> ViewStatement {
    ViewStatement::parse(sql).expect(sql).expect(sql)
}

#[test]
fn reads_the_name_and_the_condition() {
    let cases = [
        (
            "CREATE MATERIALIZED VIEW Totals AS SELECT 1",
            "totals",
            false,
        ),
        (
            r#"create materialized view "Page-Views" as select 1"#,
            "Page-Views",
            false,
        ),
        (
            "CREATE MATERIALIZED VIEW IF NOT EXISTS public.v AS SELECT 1",
            "v",
            true,
        ),
        ("DROP MATERIALIZED VIEW v;", "v", false),
        (
            "DROP /* it */ MATERIALIZED\nVIEW IF EXISTS public.v",
            "v",
            true,
        ),
    ];
    for (sql, name, is_conditional) in cases {
        let statement = parse(sql);
        assert_eq!(statement.name, name, "{sql}");
        assert_eq!(statement.is_conditional, is_conditional, "{sql}");
        assert_eq!(
            statement.created.is_none(),
            sql.starts_with("DROP"),
            "{sql}"
        );
    }
}

#[test]
fn keeps_the_text_of_the_query() {
    let cases = [
        ("AS SELECT 1; ", "SELECT 1"),
        (r#"AS SELECT 'A;' AS "B""#, r#"SELECT 'A;' AS "B""#),
        (
            "/* é */ AS\n  SELECT a -- b\n  FROM t",
            "SELECT a -- b\n  FROM t",
        ),
        (
            "WITH (late_topic = 'l') AS SELECT count(*) AS n",
            "SELECT count(*) AS n",
        ),
        (
            "AS WITH w(a) AS (SELECT 1) SELECT a FROM w",
            "WITH w(a) AS (SELECT 1) SELECT a FROM w",
        ),
    ];
    for (rest, expected) in cases {
        let spec = parse(&format!("CREATE MATERIALIZED VIEW v {rest}"))
            .created
            .unwrap();
        assert_eq!(settings(&spec).sql, expected);
    }
}

/// Each row has the options, a JSON pointer into the job's specification, and the value there.
#[test]
#[rustfmt::skip]
fn converts_options_to_settings() {
    let cases: [(&str, &str, Value); 10] = [
        ("lateness = '5 minutes'", "/view/lateness_ms", json!(300_000)),
        ("LATENESS = INTERVAL '1 day'", "/view/lateness_ms", json!(86_400_000)),
        ("lateness = '0 seconds'", "/view/lateness_ms", json!(0)),
        ("start = 'latest', idle_timeout = '10 seconds'", "/view/idle_timeout_ms", json!(10_000)),
        ("late_topic = 'Orders-late'", "/view/late_topic", json!("Orders-late")),
        ("start = 'latest'", "/start", json!("latest")),
        ("start_over = true", "/start_over", json!(true)),
        ("dead_letter_topic = 'd'", "/dead_letter_topic", json!("d")),
        ("dead_letter_topic = 'd'", "/on_error", json!("dead-letter")),
        ("on_error = 'skip', dead_letter_topic = 'd'", "/on_error", json!("skip")),
    ];
    for (options, pointer, expected) in cases {
        let statement = parse(&format!("CREATE MATERIALIZED VIEW v WITH ({options}) AS SELECT 1"));
        assert_eq!(json!(statement.created).pointer(pointer), Some(&expected), "{options}");
    }
}

#[test]
fn leaves_other_statements_alone() {
    for sql in [
        "",
        "SELECT 'create materialized view v as select 1'",
        "WITH w AS MATERIALIZED (SELECT 1) SELECT * FROM w",
        "CREATE VIEW materialized AS SELECT 1",
    ] {
        assert_eq!(ViewStatement::parse(sql).expect(sql), None, "{sql}");
    }
}

#[test]
#[rustfmt::skip]
fn rejects_malformed_and_unsupported_statements() {
    use ErrorKind::{Syntax, Unsupported};
    let cases = [
        ("CREATE MATERIALIZED VIEW", Syntax),
        ("CREATE MATERIALIZED VIEW v", Syntax),
        ("CREATE MATERIALIZED VIEW v AS ;", Syntax),
        ("CREATE MATERIALIZED VIEW v SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW IF EXISTS v AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW other.v AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH () AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (start = 'latest' AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (start = 'latest',) AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (start = 'soon') AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (colour = 'red') AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (lateness = 'soon') AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (lateness = '-1 hour') AS SELECT 1", Syntax),
        ("CREATE MATERIALIZED VIEW v WITH (start_over = 'maybe') AS SELECT 1", Syntax),
        ("DROP MATERIALIZED VIEW IF EXISTS", Syntax),
        ("DROP MATERIALIZED VIEW a, b", Syntax),
        ("CREATE OR REPLACE MATERIALIZED VIEW IF NOT EXISTS v AS SELECT 1", Syntax),
        ("ALTER MATERIALIZED VIEW v RENAME TO w", Unsupported),
        ("REFRESH MATERIALIZED VIEW v", Unsupported),
    ];
    for (sql, expected) in cases {
        assert_eq!(ViewStatement::parse(sql).expect_err(sql).kind, expected, "{sql}");
    }
}
