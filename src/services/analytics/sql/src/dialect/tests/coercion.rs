//! The common types of comparisons and alternatives, and the types of parameters.

use super::{TestSession, assert_errors, assert_results};
use crate::dialect::infer_parameter_types;
use crate::formats::type_name;

/// 10.2 "Operators" and 10.5 "UNION, CASE, and Related Constructs".
#[tokio::test]
#[rustfmt::skip]
async fn compares_in_the_common_type() {
    assert_results(&[
        ("1 = 1.0, 1 < 1.5, 0.1::float8 = 0.1", "t|t|t"),
        ("9007199254740993 = 9007199254740992.0", "f"),
        ("1e-20::float8 > 0.0", "t"),
        ("10 > '9', '10' > '9'", "t|f"),
        ("2 BETWEEN 1.5 AND '3', 1 IN (1.0, 2.5)", "t|t"),
        ("date '2024-01-01' = timestamp '2024-01-01 00:00'", "t"),
        ("date '2024-01-02' > '2024-01-01'", "t"),
        ("coalesce(NULL, 1, 2.5::float8), greatest(1, 2.5), least(10, '9')", "1|2.5|9"),
        ("CASE WHEN true THEN 1 ELSE 0.5::float8 END / 2", "0.5"),
        ("SELECT 1e-20::float8 UNION ALL SELECT 2.5 ORDER BY 1", "1e-20; 2.5"),
        ("SELECT 1 WHERE 1.0 IN (SELECT 1)", "1"),
        ("SELECT x FROM (VALUES (1), (2)) t(x) ORDER BY x LIMIT '1'", "1"),
    ])
    .await;
}

/// docs/sql.md, "Differences from PostgreSQL": a text column converts like a literal, and to
/// `timestamptz`.
#[tokio::test]
#[rustfmt::skip]
async fn converts_text_columns() {
    assert_results(&[
        ("SELECT x > 9 FROM (VALUES ('10')) t(x)", "t"),
        ("SELECT x > 1 FROM (VALUES ('1.5')) t(x)", "t"),
        ("SELECT x = timestamp '2024-01-01 10:00' FROM (VALUES ('2024-01-01 12:00+02')) t(x)", "t"),
        (
            "SELECT x - timestamp '2024-01-01 10:00' FROM (VALUES ('2024-01-01 13:00+02')) t(x)",
            "01:00:00",
        ),
        ("SELECT extract(hour FROM x) FROM (VALUES ('2024-01-01 12:00+02')) t(x)", "10"),
        (
            "SELECT x = ANY(ARRAY[timestamp '2024-01-01']) FROM (VALUES ('2024-01-01 02:00+02')) t(x)",
            "t",
        ),
        // As in PostgreSQL, the offset of a literal is ignored beside a time without a zone.
        ("timestamp '2024-01-01 12:00' = '2024-01-01 12:00+02'", "t"),
    ])
    .await;
}

/// 8.5.4 "Interval Input" and 8.14 "JSON Types": equal values can have different forms.
#[tokio::test]
#[rustfmt::skip]
async fn compares_intervals_and_json_by_value() {
    assert_results(&[
        ("interval '1 day' = interval '24 hours', interval '1 month' = interval '30 days'", "t|t"),
        ("interval '25 hours' > interval '1 day'", "t"),
        (
            "SELECT x::interval AS i FROM (VALUES ('25 hours'), ('1 day')) t(x) ORDER BY i",
            "1 day; 25:00:00",
        ),
        ("SELECT count(*) FROM (VALUES ('24 hours'), ('1 day')) t(x) GROUP BY x::interval", "2"),
        ("SELECT count(DISTINCT x::interval) FROM (VALUES ('24 hours'), ('1 day')) t(x)", "1"),
        (r#"'{"a": 1, "b": 2}'::jsonb = '{"b":2.0,"a":1}'::jsonb"#, "t"),
        (r#"'[1, 2]'::jsonb = '[2, 1]'::jsonb, '"\u0061"'::jsonb = '"a"'"#, "f|t"),
        ("SELECT count(*) FROM (VALUES ('[1]'), ('[ 1.0 ]')) t(x) GROUP BY x::jsonb", "2"),
        (
            "SELECT count(*) FROM (SELECT DISTINCT x::jsonb FROM (VALUES ('[1]'), ('[ 1 ]')) t(x)) s",
            "1",
        ),
    ])
    .await;
}

/// docs/sql.md, "Columns" and "Differences from PostgreSQL".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_values_without_a_common_type_or_order() {
    assert_errors(&[
        ("1 = 'one'", "cannot convert"),
        ("'1'::json < '2'::json", "JSON values have no order"),
        ("greatest('1'::json, '2'::json)", "JSON values have no order"),
        ("SELECT x::json FROM (VALUES ('1'), ('2')) t(x) ORDER BY 1", "JSON values have no order"),
        ("SELECT max(x::json) FROM (VALUES ('1')) t(x)", "JSON values have no order"),
        (r#"'"a"'::json = 1"#, "cannot convert"),
        ("'[1]'::json = 1", "the JSON value [1] is not"),
        ("ARRAY[ARRAY[1]]", "multidimensional arrays"),
        ("SELECT array_agg(ARRAY[x]) FROM (VALUES (1)) t(x)", "multidimensional arrays"),
        ("true = ANY(ARRAY[1])", "can be compared"),
    ])
    .await;
}

/// PREPARE: a parameter without a declared type gets it from the context in which it is first used.
#[tokio::test]
async fn infers_the_types_of_parameters() {
    let cases = [
        ("n = $1", "bigint"),
        ("$1 < s", "text"),
        ("n BETWEEN $1 AND 5", "bigint"),
        ("n + $1 > 0", "bigint"),
        ("d > $1", "numeric"),
        ("$1::date IS NULL", "date"),
        ("upper($1) = s", "text"),
        ("n = ANY($1)", "bigint[]"),
        ("coalesce($1, n) = 1", "bigint"),
        ("true LIMIT $1", "bigint"),
    ];
    let session = TestSession::new();
    for (clause, expected) in cases {
        let sql = format!("SELECT n FROM (VALUES (1, 'a', 1.5)) t(n, s, d) WHERE {clause}");
        let plan = session.plan(&sql).await.expect(clause);
        let types = infer_parameter_types(&plan).expect(clause);
        assert_eq!(
            types.get("$1").map(type_name).as_deref(),
            Some(expected),
            "{clause}"
        );
    }
}
