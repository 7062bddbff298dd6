//! The rewrites of special forms, clauses and subqueries.

use super::{TestSession, assert_errors, assert_results};
use crate::dialect::output_name;

/// 4.1.3 "Operators", 4.1.6 "Operator Precedence", and the special forms of chapter 9.
#[tokio::test]
#[rustfmt::skip]
async fn parses_operators_and_special_forms() {
    assert_results(&[
        ("1>-1, 2*-3", "t|-6"),
        ("-2 ^ 2", "4"),
        ("1 IS DISTINCT FROM 1 OR true, NULL IS NOT DISTINCT FROM NULL AND false", "t|f"),
        ("substring('Thomas' FROM 2 FOR 3), substring('Thomas' FOR 2)", "hom|Th"),
        ("substring('Thomas' FROM '...$')", "mas"),
        ("'abc' SIMILAR TO 'a', 'abc' SIMILAR TO '%(b|d)%'", "f|t"),
        ("'abc' NOT SIMILAR TO '(b|c)%', 'abc' SIMILAR TO 'a.c'", "t|f"),
        ("'a%' LIKE 'a!%' ESCAPE '!', 'ab' LIKE 'a!%' ESCAPE '!'", "t|f"),
        (r#"'a' < 'B' COLLATE "C""#, "f"),
        ("timestamp '2001-02-16 20:38:40' AT TIME ZONE 'America/Denver'", "2001-02-17 03:38:40+00"),
        (
            "timestamptz '2001-02-16 20:38:40-05' AT TIME ZONE 'America/Denver'",
            "2001-02-16 18:38:40",
        ),
        ("timestamptz '2001-02-16 12:00+00' AT TIME ZONE 'UTC+2'", "2001-02-16 10:00:00"),
    ])
    .await;
}

/// 9.24 "Row and Array Comparisons".
#[tokio::test]
#[rustfmt::skip]
async fn compares_rows_and_arrays() {
    assert_results(&[
        ("1 IN (1, NULL), 2 IN (1, NULL), 2 NOT IN (1, NULL), 1 NOT IN (1, NULL)", "t|NULL|NULL|f"),
        ("1 = ANY(ARRAY[1, NULL]), 2 = ANY(ARRAY[1, NULL])", "t|NULL"),
        ("2 > ALL(ARRAY[1, NULL]), 1 > ALL(ARRAY[1, NULL])", "NULL|f"),
        ("1 = ANY('{}'::int[]), 1 = ALL('{}'::int[]), 1 = ANY(NULL::int[])", "f|t|NULL"),
        ("2 = ANY('{1,2}')", "t"),
        ("(1, 2) = (1, 2), (1, NULL) = (1, 2), (1, NULL) = (2, 2)", "t|NULL|f"),
        ("(1, NULL) <> (2, 2), ROW(1, 2, NULL) < ROW(1, 3, 0)", "t|t"),
        ("(1, 2) <= (1, 2), (1, 2) < (1, 2), (2, 0) > (1, 9)", "t|f|t"),
        ("(1, 5) BETWEEN (1, 2) AND (2, 0), (1, 2) IN ((3, 4), (1, 2))", "t|t"),
        ("(1, NULL) IS NULL, (1, NULL) IS NOT NULL, (NULL, NULL) IS NULL", "f|f|t"),
    ])
    .await;
}

/// The reference page "SELECT", and 7.5 "Sorting Rows".
#[tokio::test]
#[rustfmt::skip]
async fn resolves_clauses() {
    assert_results(&[
        // A bare name in ORDER BY is an output column, and a name in an expression is an input
        // column.
        ("SELECT -x AS x FROM (VALUES (1), (2)) t(x) ORDER BY x", "-2; -1"),
        ("SELECT -x AS x FROM (VALUES (1), (2)) t(x) ORDER BY x + 0", "-1; -2"),
        (
            "SELECT x FROM (SELECT -x AS x FROM (VALUES (1), (2)) t(x) ORDER BY x + 0 LIMIT 1) s",
            "-1",
        ),
        ("SELECT x, x FROM (VALUES (2), (1)) t(x) ORDER BY 2", "1|1; 2|2"),
        ("SELECT x FROM (VALUES (2), (1)) t(x) ORDER BY x FETCH FIRST ROW ONLY", "1"),
        (
            "SELECT x FROM (VALUES (3), (2), (1)) t(x) ORDER BY x OFFSET 1 FETCH FIRST 2 ROWS ONLY",
            "2; 3",
        ),
        (
            "SELECT DISTINCT ON (k) k, v FROM (VALUES (1, 5), (1, 6), (2, 7)) t(k, v) ORDER BY k, v DESC",
            "1|6; 2|7",
        ),
        (
            "SELECT k, count(*) FROM (VALUES (1), (1), (2)) t(k) GROUP BY ROLLUP (1) ORDER BY 1",
            "1|2; 2|1; NULL|3",
        ),
        (
            "SELECT sum(x) OVER (w ORDER BY x) FROM (VALUES (1), (2), (3)) t(x) WINDOW w AS (PARTITION BY x % 2) ORDER BY x",
            "1; 2; 4",
        ),
        (
            "WITH RECURSIVE t(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM t WHERE n < 100) SELECT sum(n) FROM t",
            "5050",
        ),
        ("SELECT 1 FROM (VALUES (1)) t(x) WHERE x > 1 GROUP BY 1", ""),
        (
            "SELECT CASE WHEN x > 0 THEN 1 / x > 0 ELSE false END FROM (VALUES (0), (1)) t(x) ORDER BY x",
            "f; t",
        ),
    ])
    .await;
}

/// 7.2.1.4 "Table Functions" and 9.25 "Set Returning Functions".
#[tokio::test]
#[rustfmt::skip]
async fn expands_set_returning_functions() {
    assert_results(&[
        ("SELECT * FROM generate_series(5, 1, -2)", "5; 3; 1"),
        ("SELECT n FROM generate_series(2, 3) n", "2; 3"),
        (
            "SELECT * FROM generate_series(timestamp '2008-03-01', '2008-03-01 12:00', '10 hours')",
            "2008-03-01 00:00:00; 2008-03-01 10:00:00",
        ),
        (r#"SELECT value FROM json_array_elements_text('["foo", null]')"#, "foo; NULL"),
        (r#"SELECT json_object_keys('{"f1": 1, "f2": 2}')"#, "f1; f2"),
        ("SELECT regexp_split_to_table('a b', ' ')", "a; b"),
        (
            "SELECT n, e FROM (VALUES (1, '{a,b}'), (2, '{}')) t(n, a), unnest(a::text[]) e ORDER BY e",
            "1|a; 1|b",
        ),
        (
            "SELECT n, e FROM (VALUES (1, '{a}'), (2, '{}')) t(n, a) LEFT JOIN unnest(a::text[]) e ON true ORDER BY n",
            "1|a; 2|NULL",
        ),
        ("SELECT unnest(ARRAY[x]) FROM (VALUES (1, 9), (2, 8)) t(x, y) ORDER BY y", "2; 1"),
    ])
    .await;
}

/// 4.2.11 "Scalar Subqueries" and 9.23 "Subquery Expressions".
#[tokio::test]
#[rustfmt::skip]
async fn evaluates_subqueries() {
    assert_results(&[
        ("EXISTS (SELECT 1), NOT EXISTS (SELECT 1 WHERE false)", "t|t"),
        (
            "SELECT x FROM (VALUES (1), (2)) t(x) WHERE x NOT IN (SELECT * FROM (VALUES (1), (NULL)) s)",
            "",
        ),
        (
            "SELECT x FROM (VALUES (1), (2)) t(x) WHERE (x IN (SELECT * FROM (VALUES (1), (NULL)) s)) IS NULL",
            "2",
        ),
        (
            "SELECT (SELECT v FROM (VALUES (1, 5)) s(k, v) WHERE k = x) FROM (VALUES (1), (2)) t(x) ORDER BY x",
            "5; NULL",
        ),
        (
            "SELECT (SELECT v FROM (VALUES (1, 5), (1, 6)) s(k, v) WHERE k = x ORDER BY v DESC LIMIT 1) FROM (VALUES (1)) t(x)",
            "6",
        ),
    ])
    .await;
}

/// 4.2.11 "Scalar Subqueries", and the rejected clauses of docs/sql.md.
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_and_unsupported_queries() {
    assert_errors(&[
        (
            "SELECT (SELECT v FROM (VALUES (1, 5), (1, 6)) s(k, v) WHERE k = x) FROM (VALUES (1)) t(x)",
            "more than one row",
        ),
        ("SELECT count(*) OVER w", "window w does not exist"),
        ("SELECT 1; SELECT 2", "the end of a single statement"),
        ("SELECT 1 EXCEPT ALL SELECT 1", "not supported: EXCEPT ALL"),
        ("SELECT 1 INTERSECT ALL SELECT 1", "not supported: INTERSECT ALL"),
        ("SELECT * FROM t TABLESAMPLE SYSTEM (1)", "not supported: TABLESAMPLE"),
        ("SELECT * FROM generate_series(1, 2) WITH ORDINALITY", "not supported: WITH ORDINALITY"),
        ("SELECT x FROM a RIGHT JOIN b USING (x)", "USING or NATURAL"),
        ("SELECT x FROM (a NATURAL FULL JOIN b)", "USING or NATURAL"),
        ("SELECT * EXCLUDE (y) FROM a LEFT JOIN b USING (x)", "USING or NATURAL"),
        (
            "SELECT sum(x) OVER (ORDER BY x RANGE BETWEEN 2 PRECEDING AND 1 PRECEDING) FROM (VALUES (1)) t(x)",
            "bounded RANGE frame",
        ),
        (
            "SELECT x FROM (VALUES (1)) t(x) WHERE EXISTS (SELECT max(y) FROM (VALUES (1)) s(y) WHERE y = x)",
            "an aggregate without GROUP BY",
        ),
    ])
    .await;
}

/// 7.3.2 "Column Labels". docs/sql.md: an expression without a name is named by its text.
#[tokio::test]
async fn names_output_columns() {
    let cases: [(&str, &[&str]); 6] = [
        ("x, t.x, (x), x::text", &["x", "x", "x", "x"]),
        (r#"x AS Total, x AS "Total""#, &["total", "Total"]),
        ("sum(x), COUNT(*)", &["sum", "count"]),
        ("CASE WHEN true THEN x END", &["case"]),
        ("x + 1", &["x + 1"]),
        ("*, x", &["x", "x"]),
    ];
    let session = TestSession::new();
    for (items, expected) in cases {
        let sql = format!("SELECT {items} FROM (VALUES (1)) t(x)");
        let plan = session.plan(&sql).await.expect(items);
        let fields = plan.schema().fields();
        let names = Vec::from_iter(fields.iter().map(|field| output_name(field.name())));
        assert_eq!(names, expected, "{items}");
    }
}

/// 7.2.1.1 "Joined Tables".
#[tokio::test]
#[rustfmt::skip]
async fn lists_the_shared_columns_of_a_join_first() {
    let tables = "WITH z(p, k, j) AS (VALUES ('p', 1, 2)), b(j, q, k) AS (VALUES (2, 'q', 1)), \
                  c(r, k) AS (VALUES ('r', 1)), d(s, k) AS (VALUES ('s', 9))";
    let cases = [
        ("SELECT * FROM z JOIN b USING (j, k)", "2|1|p|q"),
        ("SELECT * FROM z JOIN b USING (k)", "1|p|2|2|q"),
        ("SELECT * FROM z NATURAL JOIN b", "1|2|p|q"),
        ("SELECT * FROM z LEFT JOIN d USING (k)", "1|p|2|NULL"),
        ("SELECT * FROM z JOIN c USING (k) LEFT JOIN d USING (k)", "1|p|2|r|NULL"),
        ("SELECT * FROM d, z JOIN c USING (k)", "s|9|1|p|2|r"),
        ("SELECT * FROM d JOIN (z JOIN c USING (k)) ON true", "s|9|1|p|2|r"),
        ("SELECT c.*, 0 FROM z JOIN c USING (k)", "r|1|0"),
        ("SELECT a FROM (SELECT * FROM z JOIN c USING (k)) t(a, e, f, g)", "1"),
        ("SELECT * FROM (SELECT * FROM z JOIN c USING (k)) t JOIN b USING (j)", "2|1|p|r|q|1"),
        ("SELECT * FROM c JOIN z USING (k) UNION ALL SELECT 0, 'a', 'b', 3 ORDER BY 1", "0|a|b|3; 1|r|p|2"),
    ];
    for (sql, expected) in cases {
        assert_results(&[(&format!("{tables} {sql}"), expected)]).await;
    }
}
