//! Casts, and the input and output formats of each type.

use super::{assert_errors, assert_results};

/// 8.1 "Numeric Types" and 8.6 "Boolean Type".
#[tokio::test]
#[rustfmt::skip]
async fn casts_numbers_and_booleans() {
    assert_results(&[
        ("' 42 '::int", "42"),
        ("32767::smallint", "32767"),
        ("'-32768'::smallint", "-32768"),
        ("'9223372036854775807'::bigint", "9223372036854775807"),
        // A numeric rounds ties away from zero, and a double to the even neighbour.
        ("2.5::int, (-2.5)::int", "3|-3"),
        ("2.5::float8::int, 3.5::float8::int", "2|4"),
        ("1.005::numeric(5, 2)", "1.01"),
        ("999.994::numeric(5, 2)", "999.99"),
        ("1::numeric(5, 2)", "1.00"),
        ("0.1::float8::numeric", "0.1"),
        ("1e3", "1000"),
        ("1e14::float8, 1e15::float8", "100000000000000|1e+15"),
        ("0.0001::float8, 0.00001::float8", "0.0001|1e-05"),
        ("'NaN'::float8, '-inf'::float8", "NaN|-Infinity"),
        ("'1.1'::real", "1.1"),
        // docs/sql.md: a double has no negative zero.
        ("'-0'::float8", "0"),
        ("'yes'::bool, ' OFF '::bool, '1'::bool, 'f'::bool", "t|f|t|f"),
        ("true::int, 0::bool, true::text", "1|f|true"),
        ("NULL::int", "NULL"),
        ("TRY_CAST('x' AS int), TRY_CAST(40000 AS smallint)", "NULL|NULL"),
    ])
    .await;
}

/// 8.1 "Numeric Types" and 8.6 "Boolean Type".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_numbers_and_booleans() {
    assert_errors(&[
        ("32768::smallint", "smallint out of range"),
        ("2147483648::int", "integer out of range"),
        ("'9223372036854775808'::bigint", "cannot convert"),
        ("'1.5'::int", "cannot convert"),
        ("''::int", "cannot convert"),
        ("'NaN'::float8::int", "cannot convert"),
        ("999.995::numeric(5, 2)", "out of range"),
        ("'1e400'::float8", "cannot convert"),
        ("'1e-400'::float8", "cannot convert"),
        ("1e39::float8::real", "real out of range"),
        ("1e-50::float8::real", "real out of range"),
        ("'maybe'::bool", "cannot convert"),
        // docs/sql.md: a numeric without a scale has 20 digits before the point and 18 after it.
        ("'1e20'::numeric", "out of range"),
        ("'1e-19'::numeric", "18 decimal places"),
    ])
    .await;
}

/// 8.3 "Character Types", 8.4 "Binary Data Types" and 8.15.6 "Array Input and Output Syntax".
#[tokio::test]
#[rustfmt::skip]
async fn casts_text_bytes_and_arrays() {
    assert_results(&[
        ("'abcdef'::varchar(3), 'abc'::char", "abc|a"),
        (r"'\xDEADbeef'::bytea", r"\xdeadbeef"),
        (r"'ab'::bytea, '\x'::bytea", r"\x6162|\x"),
        ("'{1, 2 ,NULL}'::int[]", "{1,2,NULL}"),
        ("'{}'::text[]", "{}"),
        (r#"'{a,"b c","","NULL",null}'::text[]"#, r#"{a,"b c","","NULL",NULL}"#),
        (r#"'{"a\"b","c\\d"}'::text[]"#, r#"{"a\"b","c\\d"}"#),
        ("'[1, 2]'::json::int[]", "{1,2}"),
    ])
    .await;
}

/// 8.4 "Binary Data Types", 8.14 "JSON Types" and 8.15.6 "Array Input and Output Syntax".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_bytes_arrays_and_json() {
    assert_errors(&[
        (r"'\xabc'::bytea", "cannot convert"),
        (r"'\xzz'::bytea", "cannot convert"),
        ("'1,2'::int[]", "cannot convert"),
        ("'{1,}'::int[]", "cannot convert"),
        ("'{,1}'::int[]", "cannot convert"),
        (r#"'{"a}'::text[]"#, "cannot convert"),
        (r#"'{"a" b}'::text[]"#, "cannot convert"),
        ("'{a}'::int[]", "cannot convert"),
        (r#"'{"a":}'::json"#, "cannot convert"),
        // docs/sql.md: there are no multidimensional arrays.
        ("'{{1},{2}}'::int[]", "cannot convert"),
    ])
    .await;
}

/// 8.5 "Date/Time Types".
#[tokio::test]
#[rustfmt::skip]
async fn casts_dates_times_and_intervals() {
    assert_results(&[
        ("'1999-01-08'::date, '19990108'::date", "1999-01-08|1999-01-08"),
        ("'2024-02-29'::date", "2024-02-29"),
        ("'04:05'::time, '04:05:06.789'::time", "04:05:00|04:05:06.789"),
        ("'1999-01-08T04:05:06'::timestamp", "1999-01-08 04:05:06"),
        ("'2004-10-19 10:23:54+02'::timestamp", "2004-10-19 10:23:54"),
        ("'2004-10-19 10:23:54+02'::timestamptz", "2004-10-19 08:23:54+00"),
        ("'2004-10-19 10:23:54-0830'::timestamptz", "2004-10-19 18:53:54+00"),
        ("'2004-10-19T10:23:54Z'::timestamptz", "2004-10-19 10:23:54+00"),
        ("'2003-04-12 04:05:06 America/New_York'::timestamptz", "2003-04-12 08:05:06+00"),
        ("'2000-01-01 00:00:00.1234567'::timestamp", "2000-01-01 00:00:00.123457"),
        // B.2 "Handling of Invalid or Ambiguous Timestamps".
        ("'2018-03-11 02:30 America/New_York'::timestamptz", "2018-03-11 07:30:00+00"),
        ("'2018-11-04 01:30 America/New_York'::timestamptz", "2018-11-04 06:30:00+00"),
        ("interval '1 year 2 months 3 days 4 hours 5 minutes'", "1 year 2 mons 3 days 04:05:00"),
        ("interval '3 4:05:06'", "3 days 04:05:06"),
        ("interval '-1:30', interval '90'", "-01:30:00|00:01:30"),
        ("interval '-1 day 2 hours'", "-1 days +02:00:00"),
        ("interval '1.5 months'", "1 mon 15 days"),
        ("interval '0 days'", "00:00:00"),
    ])
    .await;
}

/// 8.5 "Date/Time Types".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_dates_times_and_intervals() {
    assert_errors(&[
        ("'2023-02-29'::date", "cannot convert"),
        ("'2023-13-01'::date", "cannot convert"),
        ("'25:00'::time", "cannot convert"),
        ("'10:60'::time", "cannot convert"),
        ("'2023-01-01 10:00 Mars/Olympus'::timestamptz", "cannot convert"),
        ("interval 'soon'", "cannot convert"),
        ("interval '1:2:3:4'", "cannot convert"),
        ("1::timestamp", "a number is not a timestamp"),
    ])
    .await;
}
