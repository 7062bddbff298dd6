//! Tests of the parts of the protocol that need no connection. Sections are those of PostgreSQL's
//! manual, version 16.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use pgwire::api::Type;
use tailwater_analytics_api::SqlPosition;

use super::command::{Command, split};
use super::socket::check_body;
use super::values::{decode_parameters, describe_fields, encode_rows};
use super::{Settings, column_type};
use crate::dialect::{Type as Family, Value};
use crate::error::{ErrorKind, QueryResult};

const TEXT_FORMAT: i16 = 0;
const BINARY_FORMAT: i16 = 1;

/// Decodes hexadecimal digits, which spaces may separate.
fn hex(digits: &str) -> Vec<u8> {
    let digits = digits.replace(' ', "");
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("the digits are valid");
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// Decodes one parameter, and returns it as a batch with a single value.
fn decode(pg_type: &Type, format: i16, bytes: &[u8]) -> QueryResult<RecordBatch> {
    let value = Some(Bytes::copy_from_slice(bytes));
    let parameters = decode_parameters(&[Some(pg_type.clone())], &[value], &[format])?;
    Ok(RecordBatch::try_from_iter([(
        "x",
        parameters[0].to_array()?,
    )])?)
}

/// Encodes a batch with a single value, and returns that value's bytes after its length.
fn encode(batch: &RecordBatch, format: i16) -> Vec<u8> {
    let fields = describe_fields(&batch.schema(), &[format]).unwrap();
    let row = encode_rows(&fields, batch).unwrap().remove(0);
    let (length, bytes) = row.data.split_first_chunk().unwrap();
    assert_eq!(u32::from_be_bytes(*length) as usize, bytes.len());
    bytes.to_vec()
}

/// The binary formats are those of the `send` and `recv` functions of each type.
#[test]
#[rustfmt::skip]
fn converts_between_text_and_binary_formats() {
    let cases = [
        (Type::BOOL, "t", "01"),
        (Type::INT2, "-2", "fffe"),
        (Type::INT4, "2147483647", "7fffffff"),
        (Type::INT8, "-9223372036854775808", "80000000 00000000"),
        (Type::FLOAT4, "1.5", "3fc00000"),
        (Type::FLOAT8, "-Infinity", "fff00000 00000000"),
        // The count of digits, the weight, the sign, the scale, and digits in base 10,000.
        (Type::NUMERIC, "12345.6", "0003 0001 0000 0001  0001 0929 1770"),
        (Type::NUMERIC, "-0.00001", "0001 fffe 4000 0005  03e8"),
        (Type::TEXT, "é", "c3a9"),
        (Type::BYTEA, r"\x00ff", "00ff"),
        (Type::JSON, "[1]", "5b315d"),
        // Days or microseconds since 2000-01-01.
        (Type::DATE, "1999-12-31", "ffffffff"),
        (Type::TIME, "00:00:01", "00000000 000f4240"),
        (Type::TIMESTAMP, "2000-01-01 00:00:00.000001", "00000000 00000001"),
        (Type::TIMESTAMPTZ, "1999-12-31 23:59:59+00", "ffffffff fff0bdc0"),
        // Microseconds, days and months.
        (Type::INTERVAL, "3 mons 2 days 00:00:01", "00000000 000f4240 00000002 00000003"),
        // The dimensions, whether there are nulls, the element type, a length and a lower bound.
        (Type::INT4_ARRAY, "{}", "00000000 00000000 00000017"),
        (
            Type::INT2_ARRAY,
            "{7,NULL}",
            "00000001 00000001 00000015 00000002 00000001  00000002 0007  ffffffff",
        ),
    ];
    for (pg_type, text, binary) in cases {
        let from_text = decode(&pg_type, TEXT_FORMAT, text.as_bytes()).expect(text);
        assert_eq!(encode(&from_text, BINARY_FORMAT), hex(binary), "{text}");

        let from_binary = decode(&pg_type, BINARY_FORMAT, &hex(binary)).expect(text);
        assert_eq!(encode(&from_binary, TEXT_FORMAT), text.as_bytes(), "{text}");
    }
}

#[test]
#[rustfmt::skip]
fn rejects_malformed_binary_parameters() {
    let cases = [
        ("empty", Type::BOOL, ""),
        ("too short", Type::INT4, "000001"),
        ("too long", Type::INT4, "00000000 01"),
        ("not UTF-8", Type::TEXT, "ff"),
        ("not JSON", Type::JSON, "7b"),
        ("an unknown version", Type::JSONB, "02 31"),
        ("too short", Type::UUID, "00"),
        ("infinity", Type::DATE, "7fffffff"),
        ("infinity", Type::TIMESTAMP, "7fffffff ffffffff"),
        ("before midnight", Type::TIME, "ffffffff ffffffff"),
        ("a missing digit", Type::NUMERIC, "0002 0000 0000 0000  0001"),
        ("a negative count", Type::NUMERIC, "ffff 0000 0000 0000"),
        ("a huge weight", Type::NUMERIC, "0001 7fff 0000 0000  0001"),
        ("NaN", Type::NUMERIC, "0000 0000 c000 0000"),
        ("two dimensions", Type::INT4_ARRAY, "00000002 00000000 00000017"),
        ("missing elements", Type::INT4_ARRAY, "00000001 00000000 00000017 7fffffff 00000001"),
        (
            "an element beyond the end",
            Type::INT4_ARRAY,
            "00000001 00000000 00000017 00000001 00000001  7fffffff 00",
        ),
        ("an unsupported type", Type::POINT, "00"),
    ];
    for (flaw, pg_type, binary) in cases {
        let error = decode(&pg_type, BINARY_FORMAT, &hex(binary)).expect_err(flaw);
        assert_eq!(error.kind, ErrorKind::InvalidValue, "{pg_type}: {flaw}");
        assert!(error.message.starts_with("invalid parameter $1"), "{error}");
    }
}

/// 55.7 "Message Formats", `DataRow`: a null has the length -1 and no bytes.
#[test]
fn encodes_null_without_bytes() {
    let column = Value::to_array(&[Value::Null], &DataType::Int64).unwrap();
    let batch = RecordBatch::try_from_iter([("x", column)]).unwrap();
    let fields = describe_fields(&batch.schema(), &[]).unwrap();
    assert_eq!(
        encode_rows(&fields, &batch).unwrap()[0].data,
        hex("ffffffff")
    );
}

/// docs/sql.md: structs, maps and nested lists have the type `json`.
#[test]
fn sends_each_column_as_a_type_that_holds_it() {
    let list = |item| DataType::new_list(item, true);
    let record = DataType::Struct(vec![Field::new("a", DataType::Int64, true)].into());
    let cases = [
        (DataType::Int32, Type::INT4),
        (DataType::UInt32, Type::INT8),
        (DataType::Decimal128(5, 2), Type::NUMERIC),
        (DataType::Utf8View, Type::TEXT),
        (DataType::Null, Type::TEXT),
        (Family::Timestamptz.data_type(), Type::TIMESTAMPTZ),
        (list(DataType::Float64), Type::FLOAT8_ARRAY),
        (list(list(DataType::Int64)), Type::JSON),
        (list(record.clone()), Type::JSON),
        (record, Type::JSON),
    ];
    for (data_type, expected) in cases {
        assert_eq!(column_type(&data_type), expected, "{data_type}");
    }
}

/// Appendix K "PostgreSQL Limits".
#[test]
fn limits_the_columns_of_a_result() {
    let field = Arc::new(Field::new("x", DataType::Int64, true));
    let describe = |count| describe_fields(&Schema::new(vec![Arc::clone(&field); count]), &[]);
    assert!(describe(1664).is_ok());
    assert_eq!(describe(1665).unwrap_err().kind, ErrorKind::TooComplex);
}

/// 55.7 "Message Formats".
#[test]
fn accepts_only_messages_with_exactly_their_fields() {
    let cases: [(u8, &[u8]); 11] = [
        (b'S', b""),
        (b'H', b""),
        (b'X', b""),
        (b'Q', b"SELECT 1\0"),
        (b'P', b"\0SELECT 1\0\0\0"),
        (b'P', b"s\0SELECT $1\0\0\x01\0\0\0\x17"),
        (b'D', b"Ss\0"),
        (b'C', b"P\0"),
        (b'E', b"p\0\0\0\0\x0a"),
        (b'B', b"\0\0\0\0\0\0\0\0"),
        // One parameter format, a value and a null, and one result format.
        (
            b'B',
            b"p\0s\0\0\x01\0\0\0\x02\0\0\0\x01x\xff\xff\xff\xff\0\x01\0\x01",
        ),
    ];
    for (tag, body) in cases {
        let name = char::from(tag);
        assert!(check_body(tag, body).is_some(), "{name}");
        assert!(
            check_body(tag, &[body, b"\0"].concat()).is_none(),
            "longer {name}"
        );
        for length in 0..body.len() {
            assert!(
                check_body(tag, &body[..length]).is_none(),
                "{length} bytes of {name}"
            );
        }
    }

    // `FunctionCall`, `CopyData` and `PasswordMessage` have no place in a session.
    for tag in *b"Fdp" {
        assert!(check_body(tag, b"").is_none(), "{}", char::from(tag));
    }
}

/// The synopses of "SQL Commands".
#[test]
#[rustfmt::skip]
fn recognizes_session_commands() {
    let set = |name: &str, value: &str| Command::Set(name.to_owned(), Some(value.to_owned()));
    let reset = |name: &str| Command::Set(name.to_owned(), None);
    let show = |name: &str| Command::Show(name.to_owned());
    let cases = [
        ("", Command::Empty),
        (" ; -- nothing", Command::Empty),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE", Command::Begin),
        ("start /* a */ transaction read only;", Command::Begin),
        ("COMMIT", Command::Commit),
        ("END TRANSACTION", Command::Commit),
        ("ABORT WORK", Command::Rollback),
        ("ROLLBACK TO SAVEPOINT a", Command::RollbackToSavepoint),
        ("ROLLBACK WORK TO a", Command::RollbackToSavepoint),
        ("SAVEPOINT a", Command::WithoutEffect("SAVEPOINT")),
        ("RELEASE SAVEPOINT a", Command::WithoutEffect("RELEASE")),
        ("UNLISTEN *", Command::WithoutEffect("UNLISTEN")),
        ("CLOSE ALL", Command::CloseAll),
        ("SET statement_timeout = '5s'", set("statement_timeout", "5s")),
        ("SET SESSION Skip_Invalid TO ON", set("skip_invalid", "on")),
        ("SET TIME ZONE 'UTC'", set("timezone", "UTC")),
        ("SET skip_invalid TO DEFAULT", reset("skip_invalid")),
        ("RESET ALL", reset("all")),
        ("SHOW TIME ZONE", show("timezone")),
        ("SHOW TRANSACTION ISOLATION LEVEL", show("transaction_isolation")),
        (r#"DEALLOCATE PREPARE "S1""#, Command::Deallocate(Some("S1".to_owned()))),
        ("DEALLOCATE ALL", Command::Deallocate(None)),
        ("DISCARD ALL", Command::DiscardAll),
        // A worker runs or rejects everything else.
        ("SHOW TABLES", Command::Query),
        ("SELECT 'begin'", Command::Query),
        ("COMMIT PREPARED 'a'", Command::Query),
    ];
    for (sql, expected) in cases {
        let commands = Vec::from_iter(split(sql).expect(sql).into_iter().map(|text| text.command));
        assert_eq!(commands, [expected], "{sql}");
    }
}

/// 55.2.2.1 "Multiple Statements in a Simple Query", and 4.1 "Lexical Structure".
#[test]
fn splits_statements_at_semicolons() {
    let cases: [(&str, &[&str]); 6] = [
        ("SELECT 1; SELECT 2", &["SELECT 1;", " SELECT 2"]),
        (";;SELECT 1;;", &["SELECT 1;"]),
        (r#"SELECT ';' AS ";""#, &[r#"SELECT ';' AS ";""#]),
        ("SELECT $$;$$ /* ; */", &["SELECT $$;$$ /* ; */"]),
        ("SELECT 1 -- ;\n+ 2", &["SELECT 1 -- ;\n+ 2"]),
        ("SELECT 'é\n';\nSELECT 2", &["SELECT 'é\n';", "\nSELECT 2"]),
    ];
    for (sql, expected) in cases {
        let statements = split(sql).expect(sql);
        let texts = Vec::from_iter(statements.iter().map(|statement| &*statement.sql));
        assert_eq!(texts, expected);
    }
    assert_eq!(split("SELECT 'open").unwrap_err().kind, ErrorKind::Syntax);
}

#[test]
fn counts_parameters_up_to_the_highest() {
    for (sql, expected) in [
        ("SELECT '$1'", 0),
        ("SELECT $1, $1", 1),
        ("SELECT $3, $2", 3),
    ] {
        assert_eq!(split(sql).expect(sql)[0].parameter_count, expected, "{sql}");
    }
}

/// 55.8 "Error and Notice Message Fields": a position counts the query's characters from 1.
#[test]
fn locates_errors_in_the_whole_message() {
    let statements = split("SELECT 'é';\nSELECT x").unwrap();
    assert_eq!(
        statements[0].character_at(SqlPosition { line: 1, column: 1 }),
        1
    );
    assert_eq!(
        statements[1].character_at(SqlPosition { line: 2, column: 8 }),
        20
    );
}

/// 20.1.1 "Parameter Names and Values".
#[test]
fn changes_settings() {
    let cases = [
        ("skip_invalid", "true", Ok("on")),
        ("skip_invalid", "0", Ok("off")),
        ("skip_invalid", "maybe", Err(ErrorKind::InvalidValue)),
        ("statement_timeout", "250", Ok("250ms")),
        ("statement_timeout", "2 s", Ok("2000ms")),
        ("statement_timeout", "1min", Ok("60000ms")),
        ("statement_timeout", "1h", Ok("3600000ms")),
        ("statement_timeout", "-1", Err(ErrorKind::InvalidValue)),
        ("statement_timeout", "1week", Err(ErrorKind::InvalidValue)),
        (
            "statement_timeout",
            "18446744073709551615h",
            Err(ErrorKind::InvalidValue),
        ),
        // docs/sql.md: times are in UTC.
        ("timezone", "Europe/Oslo", Ok("UTC")),
        ("no_such_setting", "1", Err(ErrorKind::InvalidQuery)),
    ];
    for (name, value, expected) in cases {
        let mut settings = Settings::default();
        let shown = settings
            .set(name, Some(value))
            .and_then(|_| settings.get(name));
        assert_eq!(
            shown.as_deref().map_err(|error| error.kind),
            expected,
            "{name} = {value}"
        );
    }
}

/// "RESET": the default of a setting includes the command-line options of the startup message.
#[test]
fn resets_settings_to_their_startup_values() {
    let options = "-c statement_timeout=5s --skip_invalid=on";
    let startup = BTreeMap::from([("options".to_owned(), options.to_owned())]);
    let mut settings = Settings::new(&startup).unwrap();
    settings.set("statement_timeout", Some("0")).unwrap();
    settings.set("skip_invalid", Some("off")).unwrap();
    assert_eq!(settings.options.timeout, None);

    settings.set("all", None).unwrap();
    assert_eq!(settings.get("statement_timeout").unwrap(), "5000ms");
    assert_eq!(settings.get("skip_invalid").unwrap(), "on");
}
