//! Operators and functions. Most rows are the examples of PostgreSQL's manual.

use super::{assert_errors, assert_results};

/// 9.3 "Mathematical Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn computes_with_numbers() {
    assert_results(&[
        ("5 / 2, (-5) / 2, 5 % 4, (-5) % 4", "2|-2|1|-1"),
        ("5.0 / 2, 0.1 + 0.2, 1.5 * 1.5", "2.5|0.3|2.25"),
        ("2 ^ 3, 2 ^ 3 ^ 3, 17 # 5", "8|512|20"),
        ("abs(-17.4), sign(-8.4), div(9, 4), mod(9, 4)", "17.4|-1|2|1"),
        ("ceil(42.2), ceil(-42.8), floor(42.8), floor(-42.8)", "43|-42|42|-43"),
        ("round(42.5), round(42.5::float8)", "43|42"),
        ("round(42.4382, 2), round(1234.56, -1)", "42.44|1230"),
        ("trunc(42.8), trunc(-42.8), trunc(42.4382, 2)", "42|-42|42.43"),
        ("sqrt(2), log(100), log(2, 64)", "1.4142135623730951|2|6"),
        ("width_bucket(5.35, 0.024, 10.06, 5)", "3"),
        ("width_bucket(-1, 0, 10, 5), width_bucket(10, 0, 10, 5)", "0|6"),
        ("1 + NULL", "NULL"),
        // docs/sql.md: an integer literal is a bigint, and a quotient has 18 decimal places.
        ("2147483647 + 1", "2147483648"),
        ("2.0 / 3", "0.666666666666666667"),
    ])
    .await;
}

/// 8.1.1 "Integer Types" and 9.3 "Mathematical Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_overflow_and_invalid_arguments() {
    assert_errors(&[
        ("9223372036854775807 + 1", "bigint out of range"),
        ("4294967296 * 4294967296", "bigint out of range"),
        ("(-9223372036854775807 - 1) / -1", "bigint out of range"),
        ("2147483647::int + 1::int", "integer out of range"),
        ("1e308::float8 * 10", "out of range"),
        ("1 / 0", "division by zero"),
        ("1.0 % 0", "division by zero"),
        ("1::float8 / 0", "division by zero"),
        ("sqrt(-1)", "square root of a negative number"),
        ("ln(0)", "logarithm"),
        ("asin(2)", "domain"),
        ("true + 1", "operator does not exist: boolean + bigint"),
        ("sqrt(true)", "function sqrt(boolean) does not exist"),
    ])
    .await;
}

/// 9.4 "String Functions and Operators" and 9.5 "Binary String Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn computes_with_strings() {
    assert_results(&[
        ("'Post' || 'greSQL', 'Value: ' || 42, 'a' || NULL", "PostgreSQL|Value: 42|NULL"),
        ("concat('abcde', 2, NULL, 22)", "abcde222"),
        ("concat_ws(',', 'abcde', 2, NULL, 22), concat_ws(NULL, 'a')", "abcde,2,22|NULL"),
        ("upper('tom'), lower('TOM'), initcap('hi THOMAS')", "TOM|tom|Hi Thomas"),
        ("substr('alphabet', 3), substr('alphabet', 3, 2)", "phabet|ph"),
        ("substr('alphabet', 0, 2), substr('josé', 4, 9)", "a|é"),
        ("replace('abcdefabcdef', 'cd', 'XX'), replace('ab', '', 'X')", "abXXefabXXef|ab"),
        ("octet_length('josé')", "5"),
        ("format('Hello %s, %s%%', 'World', NULL)", "Hello World, %"),
        (r#"format('%I %I', 'name', 'Foo "bar"')"#, r#"name "Foo ""bar""""#),
        ("encode('123'::bytea, 'base64'), encode('123'::bytea, 'hex')", "MTIz|313233"),
    ])
    .await;
}

/// 9.7.3 "POSIX Regular Expressions".
#[tokio::test]
#[rustfmt::skip]
async fn matches_regular_expressions() {
    assert_results(&[
        ("'thomas' ~ 't.*ma', 'thomas' ~* 'T.*ma', 'thomas' !~ 't.*max'", "t|t|t"),
        (r"'a cat' ~ '\mcat\M', 'concat' ~ '\ycat'", "t|f"),
        ("regexp_match('foobarbequebaz', 'bar.*que')", "{barbeque}"),
        ("regexp_match('foobarbequebaz', '(bar)(beque)')", "{bar,beque}"),
        ("regexp_match('a', 'b'), regexp_match('a', '(a)(b)?')", "NULL|{a,NULL}"),
        ("regexp_replace('foobarbaz', 'b..', 'X')", "fooXbaz"),
        ("regexp_replace('foobarbaz', 'b..', 'X', 'g')", "fooXX"),
        (r"regexp_replace('foobarbaz', 'b(..)', 'X\1Y', 'g')", "fooXarYXazY"),
        (r"regexp_replace('abc', 'b', '[\&\\]')", r"a[b\]c"),
        (r"regexp_split_to_array('the quick  fox', '\s+')", "{the,quick,fox}"),
        (r"regexp_split_to_array('the fox', '\s*')", "{t,h,e,f,o,x}"),
        ("regexp_count('ABCABCAXYaxy', 'A.'), regexp_instr('ABCDEF', 'C.')", "3|3"),
        // 9.7.3.5 "Regular Expression Matching Rules".
        ("substring('XY1234Z', 'Y*([0-9]{1,3})')", "123"),
        ("substring('XY1234Z', 'Y*?([0-9]{1,3})')", "1"),
        (r"regexp_match('abc01234xyz', '(.*)(\d+)(.*)')", "{abc0123,4,xyz}"),
        (r"regexp_match('abc01234xyz', '(.*?)(\d+)(.*)')", r#"{abc,0,""}"#),
        (r"regexp_match('abc01234xyz', '(?:(.*?)(\d+)(.*)){1,1}')", "{abc,01234,xyz}"),
        ("regexp_match('weeknights', '(week|wee)(night|knights)')", "{wee,knights}"),
        ("regexp_match('abc', '(a|ab)(c|bc)')", "{ab,c}"),
    ])
    .await;
}

/// 9.4 "String Functions and Operators", and docs/sql.md for backreferences and lookaround.
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_string_arguments() {
    assert_errors(&[
        ("substr('a', 1, -1)", "negative substring length"),
        ("format('%s %s', 'a')", "too few arguments"),
        ("format('%d', 1)", "format() supports only"),
        ("'a' ~ '('", "invalid regular expression"),
        (r"'aa' ~ '(a)\1'", "invalid regular expression"),
        ("'ab' ~ 'a(?=b)'", "invalid regular expression"),
    ])
    .await;
}

/// 9.8 "Data Type Formatting Functions".
#[tokio::test]
#[rustfmt::skip]
async fn formats_and_parses_with_patterns() {
    assert_results(&[
        ("to_char(timestamp '2002-04-20 17:31:12.66', 'HH12:MI:SS.MS AM')", "05:31:12.660 PM"),
        ("to_char(date '2000-06-06', 'Day, DD')", "Tuesday  , 06"),
        ("to_char(date '2000-06-06', 'FMDay, FMDD')", "Tuesday, 6"),
        (r#"to_char(date '2000-06-06', 'MON Mon mon "Q"Q DDD')"#, "JUN Jun jun Q2 158"),
        ("to_char(date '2006-01-01', 'IYYY-IW-ID')", "2005-52-7"),
        ("to_date('05 Dec 2000', 'DD Mon YYYY')", "2000-12-05"),
        ("to_date('69', 'YY'), to_date('70', 'YY')", "2069-01-01|1970-01-01"),
        ("to_timestamp('2000 12:3', 'YYYY SS:MS')", "2000-01-01 00:00:12.3+00"),
        ("to_timestamp('2000 12 AM', 'YYYY HH12 AM')", "2000-01-01 00:00:00+00"),
        ("to_timestamp('2000 03 pm +02', 'YYYY HH AM OF')", "2000-01-01 13:00:00+00"),
        ("to_char(-0.1, '99.99')", "  -.10"),
        ("to_char(-0.1, 'FM9.99'), to_char(-0.1, 'FM90.99')", "-.1|-0.1"),
        ("to_char(0.1, '0.9')", " 0.1"),
        ("to_char(12, '9990999.9')", "    0012.0"),
        ("to_char(12, 'FM9990999.9')", "0012."),
        ("to_char(485, '999'), to_char(-485, '999')", " 485|-485"),
        ("to_char(1485, '9,999'), to_char(1485, '9G999')", " 1,485| 1,485"),
        ("to_char(148.5, 'FM999.999'), to_char(148.5, 'FM999.990')", "148.5|148.500"),
        ("to_char(1234.5, '99.9')", " ##.#"),
    ])
    .await;
}

/// 9.9 "Date/Time Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn computes_with_times() {
    assert_results(&[
        ("date '2001-09-28' + 7, date '2001-10-01' - date '2001-09-28'", "2001-10-05|3"),
        ("date '2001-09-28' + interval '1 hour'", "2001-09-28 01:00:00"),
        ("date '2001-09-28' + time '03:00'", "2001-09-28 03:00:00"),
        ("date '2024-01-31' + interval '1 month'", "2024-02-29 00:00:00"),
        ("time '01:00' + interval '3 hours', time '05:00' - time '03:00'", "04:00:00|02:00:00"),
        ("timestamp '2001-09-29 03:00' - timestamp '2001-07-27 12:00'", "63 days 15:00:00"),
        ("interval '1 day' - interval '1 hour'", "1 day -01:00:00"),
        ("interval '1 hour' * 3.5, interval '1 hour' / 1.5", "03:30:00|00:40:00"),
        ("interval '1 month' / 4", "7 days 12:00:00"),
        ("age(timestamp '2001-04-10', timestamp '1957-06-13')", "43 years 9 mons 27 days"),
        ("age(timestamp '2004-06-01', timestamp '2004-04-30')", "1 mon 1 day"),
        ("age(timestamp '2000-01-01 12:00', timestamp '2000-01-03')", "-1 days -12:00:00"),
        ("extract(century FROM timestamp '2000-12-16 12:21:13')", "20"),
        ("extract(dow FROM date '2001-02-18'), extract(isodow FROM date '2001-02-18')", "0|7"),
        ("extract(isoyear FROM date '2006-01-01')", "2005"),
        ("extract(epoch FROM timestamptz '2001-02-16 20:38:40.12-08')", "982384720.12"),
        ("extract(epoch FROM interval '5 days 3 hours')", "442800"),
        ("extract(month FROM interval '2 years 13 months')", "1"),
        ("date_part('milliseconds', time '17:12:28.5')", "28500"),
        ("date_trunc('hour', timestamp '2001-02-16 20:38:40')", "2001-02-16 20:00:00"),
        ("date_trunc('week', timestamp '2001-02-16 20:38:40')", "2001-02-12 00:00:00"),
        (
            "date_trunc('day', timestamptz '2001-02-16 20:38:40+00', 'Australia/Sydney')",
            "2001-02-16 13:00:00+00",
        ),
        ("to_timestamp(1284352323)", "2010-09-13 04:32:03+00"),
    ])
    .await;
}

/// 9.8 "Data Type Formatting Functions" and 9.9 "Date/Time Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn rejects_invalid_time_arguments() {
    assert_errors(&[
        ("to_date('2023-02-30', 'YYYY-MM-DD')", "does not match the pattern"),
        ("to_timestamp('13', 'HH12')", "does not match the pattern"),
        ("to_timestamp('01 XM', 'HH12 AM')", "does not match the pattern"),
        ("date_trunc('fortnight', timestamp '2001-02-16')", "unit"),
        ("timestamp '2001-02-16' AT TIME ZONE 'Nowhere'", "is not recognized"),
        ("interval '1 day' / 0", "division by zero"),
        ("date '2001-02-16' + 9223372036854775807", "out of range"),
    ])
    .await;
}

/// 9.16 "JSON Functions and Operators" and 8.14.3 "jsonb Containment and Existence".
#[tokio::test]
#[rustfmt::skip]
async fn reads_and_builds_json() {
    assert_results(&[
        (r#"'[{"a":"foo"},{"b":"bar"}]'::json -> 1"#, r#"{"b":"bar"}"#),
        ("'[1,2,3]'::json ->> -3, '[1,2,3]'::json -> 3", "1|NULL"),
        (r#"'{"a":"x"}'::json -> 'a', '{"a":"x"}'::json ->> 'a'"#, r#""x"|x"#),
        (r#"'{"a":null}'::json -> 'a', '{"a":null}'::json ->> 'a'"#, "null|NULL"),
        (r#"'{"a":1,"a":2}'::json ->> 'a'"#, "2"),
        (r#"'{"a": {"b": ["foo","bar"]}}'::json #>> '{a,b,1}'"#, "bar"),
        (r#"json_extract_path_text('{"f4":{"f6":"foo"}}', 'f4', 'f6')"#, "foo"),
        (r#"'{"a":1, "b":2}'::jsonb @> '{"b":2}', '{"b":2}'::jsonb <@ '{"a":1}'"#, "t|f"),
        ("'[1, 2, [1, 3]]'::jsonb @> '[1, 3]', '[1, 2, [1, 3]]'::jsonb @> '[[1, 3]]'", "f|t"),
        (r#"'["foo", "bar"]'::jsonb @> '"bar"', '"bar"'::jsonb @> '["bar"]'"#, "t|f"),
        (r#"'["a", "b"]'::jsonb ? 'b', '{"a": "b"}'::jsonb ? 'b'"#, "t|f"),
        (r#"'{"a":1}'::jsonb ?| array['a', 'd'], '{"a":1}'::jsonb ?& array['a', 'd']"#, "t|f"),
        (
            "json_typeof('-123.4'), jsonb_typeof('null'), json_typeof(NULL::json)",
            "number|null|NULL",
        ),
        (r#"json_array_length('[1,2,3,{"f1":1,"f2":[5,6]},4]')"#, "5"),
        (r#"to_json('Fred said "Hi."'::text)"#, r#""Fred said \"Hi.\"""#),
        (r#"json_build_object('foo', 1, 2, NULL) = '{"2": null, "foo": 1}'"#, "t"),
        (r#"json_build_array(1, 'foo', true) = '[1, "foo", true]'"#, "t"),
    ])
    .await;
}

/// 9.19 "Array Functions and Operators" and 8.15.3 "Accessing Arrays".
#[tokio::test]
#[rustfmt::skip]
async fn computes_with_arrays() {
    assert_results(&[
        ("ARRAY[1,4,3] @> ARRAY[3,1,3], ARRAY[2,2,7] <@ ARRAY[1,7,4,2,6]", "t|t"),
        ("ARRAY[1,4,3] && ARRAY[2,1], ARRAY[1,NULL] && ARRAY[2,NULL]", "t|f"),
        ("ARRAY[1,2,3] || ARRAY[4,5]", "{1,2,3,4,5}"),
        ("array_remove(ARRAY[1,2,3,2], 2), array_remove(ARRAY[1,NULL], NULL)", "{1,3}|{1}"),
        ("array_to_string(ARRAY[1,2,NULL,5], ',', '*')", "1,2,*,5"),
        ("array_length(ARRAY[1,2,3], 1), array_length('{}'::int[], 1)", "3|NULL"),
        ("(ARRAY[7,8])[1], (ARRAY[7,8])[0], (ARRAY[7,8])[-1], (ARRAY[7,8])[3]", "7|NULL|NULL|NULL"),
        ("(ARRAY[7,8,9])[2:], (ARRAY[7,8,9])[:2], (ARRAY[7,8,9])[4:5]", "{8,9}|{7,8}|{}"),
    ])
    .await;
}

/// 9.21 "Aggregate Functions".
#[tokio::test]
#[rustfmt::skip]
async fn aggregates() {
    assert_results(&[
        ("SELECT sum(x) FROM (VALUES (9223372036854775807), (1)) t(x)", "9223372036854775808"),
        ("SELECT avg(x), sum(x) / 2 FROM (VALUES (1), (2), (NULL)) t(x)", "1.5|1.5"),
        ("SELECT sum(x), count(x) FROM (VALUES (1)) t(x) WHERE x > 1", "NULL|0"),
        ("SELECT every(x > 1), variance(x) FROM (VALUES (1), (3)) t(x)", "f|2"),
        ("SELECT array_agg(DISTINCT x) FROM (VALUES (3), (1), (3), (2)) t(x)", "{1,2,3}"),
        (
            "SELECT array_agg(x) FROM (SELECT x FROM (VALUES (1), (2)) t(x) ORDER BY x DESC) s",
            "{2,1}",
        ),
        (r#"SELECT json_agg(x ORDER BY x) = '["a", "b"]' FROM (VALUES ('b'), ('a')) t(x)"#, "t"),
        (
            "SELECT percentile_cont(0.25) WITHIN GROUP (ORDER BY x) FROM (VALUES (1), (2)) t(x)",
            "1.25",
        ),
        (
            "SELECT percentile_cont(0.25) WITHIN GROUP (ORDER BY x DESC) FROM (VALUES (1), (2)) t(x)",
            "1.75",
        ),
        ("SELECT sum(1 / x) FILTER (WHERE x > 0) FROM (VALUES (0), (1)) t(x)", "1"),
        // A large value must leave no rounding error behind when it leaves the frame.
        (
            "SELECT sum(x::float8) OVER (ORDER BY n ROWS 1 PRECEDING) FROM (VALUES (1, '1e20'), (2, '1'), (3, '1')) t(n, x) ORDER BY n",
            "1e+20; 1e+20; 2",
        ),
    ])
    .await;
}

/// 9.3 "Mathematical Functions and Operators".
#[tokio::test]
#[rustfmt::skip]
async fn raises_numerics_to_powers_exactly() {
    assert_results(&[
        ("pow(1.1, 2), power(0.1, 3), 1.5 ^ 2, pow(-1.1, 3)", "1.21|0.001|2.25|-1.331"),
        ("pow(3::numeric, 39), pow(2.0, -2), pow(0.0, 0), pow(0.0, 2.5)", "4052555153018976267|0.25|1|0"),
        ("pow(2, 0.5), pow(6.25, 1.5)", "1.414213562373095049|15.625"),
        ("pow(1.05, 30), pow(0.5, 1000000000000)", "4.321942375150662009|0"),
        ("pow(1.0, 1e19), pow(-1.0, 1e19 + 1)", "1|-1"),
        ("pow(2, 100), pow(1.1::float8, 2)", "1.2676506002282294e+30|1.2100000000000002"),
    ])
    .await;
    assert_errors(&[
        ("pow(0.0, -1)", "zero raised to a negative power"),
        ("pow(-2.0, 0.5)", "negative number raised to a non-integer power"),
        ("pow(10.0, 1000000000000)", "cast its base to double precision"),
    ])
    .await;
}

/// 9.21 "Aggregate Functions", the ordered-set functions.
#[tokio::test]
#[rustfmt::skip]
async fn computes_percentiles() {
    let cases = [
        ("percentile_disc(0.5) WITHIN GROUP (ORDER BY x)", "2"),
        ("percentile_disc(0.5) WITHIN GROUP (ORDER BY x DESC)", "3"),
        ("percentile_disc(0) WITHIN GROUP (ORDER BY x::text)", "1"),
        ("percentile_disc(1) WITHIN GROUP (ORDER BY x * interval '1 minute')", "00:10:00"),
        ("percentile_cont(ARRAY[0.5, 1]) WITHIN GROUP (ORDER BY x)", "{2.5,10}"),
        ("percentile_cont(ARRAY[0.5]) WITHIN GROUP (ORDER BY x) FILTER (WHERE x < 0)", "NULL"),
        ("percentile_cont(x, 0.5) OVER (ORDER BY x ROWS 1 PRECEDING)", "1; 1.5; 2.5; 6.5; 10"),
    ];
    for (call, expected) in cases {
        let sql = format!("SELECT {call} FROM (VALUES (1), (2), (3), (10), (NULL)) t(x)");
        assert_results(&[(&sql, expected)]).await;
    }
    assert_errors(&[("percentile_disc(2) WITHIN GROUP (ORDER BY 1)", "not between 0 and 1")]).await;
}
