use std::sync::Arc;

use arrow::array::{AsArray, RecordBatch};
use arrow::datatypes::{DataType, Field, Schema};
use arrow::util::display::{ArrayFormatter, FormatOptions};
use proptest::prelude::*;
use tailwater_client::Header;
use tailwater_source::Record;

use crate::extension::{COLUMNS_MAX, DEPTH_MAX, count_scalars};
use crate::metadata::{MetadataColumn, list_type, timestamp_type};
use crate::*;

fn record(json: &str) -> Record {
    Record::new(json.to_owned())
}

fn types(sample: &[&str], sink: Option<&SinkRules>) -> TopicTypes {
    let sample: Vec<_> = sample.iter().map(|json| record(json)).collect();
    TopicTypes::discover("t", None, &sample, sink).expect("there is no registry")
}

fn for_query(sample: &[&str]) -> TableSchema {
    TableSchema::for_query(&types(sample, None))
}

fn for_sink(sample: &[&str]) -> TableSchema {
    let rules = Arc::default();
    TableSchema::for_sink(&types(sample, Some(&rules)), &rules)
}

fn existing(fields: Vec<Field>) -> TableSchema {
    TableSchema::from_arrow(Arc::new(Schema::new(fields)), &Arc::default())
        .expect("the types are supported")
}

fn strict(schema: &TableSchema) -> BatchBuilder {
    BatchBuilder::new(schema, None, "t", None)
}

fn batch(schema: &TableSchema, records: &[Record]) -> RecordBatch {
    let mut builder = strict(schema);
    for record in records {
        builder.append(3, record).expect("the record fits");
    }
    builder.finish()
}

fn rejection(builder: &mut BatchBuilder, json: &str) -> String {
    builder
        .append(0, &record(json))
        .expect_err("the record does not fit")
        .to_string()
}

fn cells(batch: &RecordBatch, column: &str) -> Vec<String> {
    let options = FormatOptions::new().with_null("NULL");
    let formatter = ArrayFormatter::try_new(&batch[column], &options).expect("a printable type");
    (0..batch.num_rows())
        .map(|row| formatter.value(row).to_string())
        .collect()
}

fn value_columns(schema: &TableSchema) -> String {
    let fields = schema
        .arrow()
        .fields()
        .iter()
        .filter(|field| MetadataColumn::of(field).is_none());
    let fields: Vec<_> = fields
        .map(|field| format!("{} {}", field.name(), field.data_type()))
        .collect();
    fields
        .join(", ")
        .replace(", field: 'element'", "")
        .replace('"', "")
}

fn object(fields: usize, value: &str) -> String {
    let members: Vec<_> = (0..fields).map(|n| format!(r#""f{n}":{value}"#)).collect();
    format!("{{{}}}", members.join(","))
}

fn map_type() -> DataType {
    let pair = vec![
        Field::new("key", DataType::Utf8, false),
        Field::new("value", DataType::Int64, true),
    ];
    DataType::Map(Field::new_struct("key_value", pair, false).into(), false)
}

#[test]
fn infers_types_that_hold_the_whole_sample() {
    let sample = [
        r#"{"i":1,"f":1,"mixed":"a","s":{"a":true},"l":[],"empty":{},"null":null}"#,
        r#"{"f":1.5,"i":9223372036854775807,"mixed":[1],"s":{"b":"x"},"l":[null,2],"big":9223372036854775808}"#,
    ];
    let schema = for_query(&sample);
    assert_eq!(
        value_columns(&schema),
        "i Int64, f Float64, mixed LargeUtf8, s Struct(a: Boolean, b: Utf8), l List(Int64), empty LargeUtf8, null Utf8, big Decimal128(38, 0)"
    );
    let batch = batch(&schema, &sample.map(record));
    assert_eq!(cells(&batch, "mixed"), [r#""a""#, "[1]"]);
    assert_eq!(
        cells(&batch, "s"),
        ["{a: true, b: NULL}", "{a: NULL, b: x}"]
    );
    assert_eq!(cells(&batch, "l"), ["[]", "[NULL, 2]"]);
    assert_eq!(cells(&batch, "big"), ["NULL", "9223372036854775808"]);
}

#[test]
fn converts_a_value_exactly_or_rejects_it() {
    let check = |data_type, accepted: &[(&str, &str)], rejected: &[&str]| {
        let mut builder = strict(&existing(vec![Field::new("a", data_type, true)]));
        for json in rejected {
            let reason = rejection(&mut builder, &format!(r#"{{"a": {json}}}"#));
            assert!(
                reason.starts_with("column a ") && reason.contains(&format!("cannot hold {json}")),
                "{reason}"
            );
        }
        for (json, cell) in accepted {
            let mut record = record(&format!(r#"{{"a":{json}}}"#));
            record.timestamp = 1_700_000_000_000;
            builder.append(0, &record).expect(json);
            assert_eq!(cells(&builder.finish(), "a"), [*cell]);
        }
    };
    let min = "-9223372036854775808";
    check(
        DataType::Int64,
        &[("2.0", "2"), ("1e3", "1000"), (min, min)],
        &[
            "1.5",
            "1e-999",
            "1e999",
            "9223372036854775808",
            "\"1\"",
            "true",
            "[1]",
        ],
    );
    check(DataType::Int32, &[("-7", "-7")], &["2147483648"]);
    check(DataType::Boolean, &[("false", "false")], &["0"]);
    check(
        DataType::Float64,
        &[
            ("3", "3.0"),
            ("100000000000000000000", "1e20"),
            ("\"NaN\"", "NaN"),
        ],
        &["9007199254740993", "1e999", "\"1\""],
    );
    check(
        DataType::Float32,
        &[("0.1", "0.1")],
        &["16777217", "0.123456789012", "1e39"],
    );
    check(
        DataType::Decimal128(4, 2),
        &[
            ("-1.500", "-1.50"),
            ("12e-2", "0.12"),
            ("\"99.99\"", "99.99"),
        ],
        &["0.001", "100", "\"\"", "\"1.2.3\""],
    );
    check(
        DataType::Date32,
        &[("\"1969-12-31\"", "1969-12-31")],
        &["\"2024-01-01T10:00:00\"", "\"2023-02-29\"", "1"],
    );
    check(
        timestamp_type(),
        &[
            (
                "\"9999-01-01T02:00:00.123456+02:00\"",
                "9999-01-01T00:00:00.123456Z",
            ),
            ("1700000000", "2023-11-14T22:13:20Z"),
        ],
        &["20240301", "1600000000", "\"soon\""],
    );
    check(
        DataType::LargeBinary,
        &[("\"/wA=\"", "ff00")],
        &["\"abcd!\"", "1"],
    );
    check(
        DataType::Utf8View,
        &[(r#""\u00e9""#, "é"), ("1.50", "1.50")],
        &[],
    );
    check(
        map_type(),
        &[(r#"{"\\x":1,"b":null}"#, r"{\x: 1, b: NULL}")],
        &["[]"],
    );
}

#[test]
fn rejects_duplicate_names_and_malformed_json() {
    let mut builder = strict(&existing(vec![Field::new("m", map_type(), true)]));
    for (json, reason) in [
        (r#"{"m":null,"m":{}}"#, "occurs twice"),
        (r#"{"m":{"a":1,"b":2,"a":3}}"#, "occurs twice"),
        ("{} {}", "not valid JSON"),
        (r#"{"m":{"a":"#, "not valid JSON"),
        ("", "not a JSON object"),
    ] {
        assert!(rejection(&mut builder, json).contains(reason), "{json}");
    }
    assert_eq!(builder.finish().num_rows(), 0);
}

#[test]
fn reads_only_projected_fields() {
    let schema = for_query(&[r#"{"a":1,"b":1}"#]);
    let value = schema.arrow().index_of(VALUE).expect("a query has it");
    for (projection, json) in [
        (&[1, value, 1][..], r#"{"a":"x","b":2,"c":3}"#),
        (&[value], "text"),
        (&[], "text"),
    ] {
        let mut builder = BatchBuilder::new(&schema, Some(projection), "t", None);
        builder.append(0, &record(json)).expect(json);
        let batch = builder.finish();
        assert_eq!(
            (batch.num_rows(), batch.num_columns()),
            (1, projection.len())
        );
    }
}

#[test]
fn keeps_binary_keys_and_headers_distinct() {
    let keys: [&[u8]; 4] = [b"a", b"\xff", b"\\xff", b"\0"];
    let records = keys.map(|key| Record {
        headers: vec![Header {
            key: "h".into(),
            value: Some(key.into()),
        }],
        ..Record::new(key).with_key(key)
    });
    let text = ["a", r"\xff", r"\x5c786666", r"\x00"];
    let query = batch(&for_query(&[]), &records);
    assert_eq!(cells(&query, "_key"), text);
    let sink = batch(&for_sink(&["a", "b", r#"{"a":1}"#]), &records);
    assert!(sink["_key"].as_binary::<i32>().iter().eq(keys.map(Some)));
    assert_eq!(cells(&sink, "_headers")[1], "[{key: h, value: ff}]");
    assert_eq!(cells(&sink, VALUE), text);
}

#[test]
fn tombstones_and_invalid_timestamps_are_null() {
    let tombstone = |timestamp| Record {
        timestamp,
        ..Record::default()
    };
    let batch = batch(
        &for_sink(&[r#"{"a":1}"#]),
        &[record("{}"), tombstone(-1), tombstone(i64::MAX)],
    );
    assert_eq!(cells(&batch, "a"), ["NULL"; 3]);
    assert_eq!(cells(&batch, "_tombstone"), ["false", "true", "true"]);
    assert_eq!(
        cells(&batch, TIMESTAMP),
        ["1970-01-01T00:00:00Z", "NULL", "NULL"]
    );
}

#[test]
fn colliding_names_get_columns_that_survive_reopening() {
    let json = r#"{"e":0,"E":1,"E__2":2,"_offset":3,"_KEY":4,"x":5,"x__2":6,"X":7}"#;
    let fields = for_sink(&[json]).arrow().clone();
    let batch = batch(
        &TableSchema::from_arrow(fields, &Arc::default()).expect("supported"),
        &[record(json)],
    );
    for (value, column) in [
        "e",
        "E__2",
        "E__2__2",
        "_offset__2",
        "_KEY__2",
        "x",
        "x__2",
        "X__3",
    ]
    .iter()
    .enumerate()
    {
        assert_eq!(cells(&batch, column), [format!("{value}.0")]);
    }
}

#[test]
fn adds_nested_columns_and_keeps_existing_ones() {
    let id = |field: Field| field.with_metadata([("PARQUET:field_id".into(), "7".into())].into());
    let item = DataType::Struct(vec![id(Field::new("a", DataType::Int32, true))].into());
    let schema = existing(vec![id(Field::new("l", list_type(item), true))]);
    let records = [record(r#"{"unset":null,"l":[{"a":1,"b":"x"}],"c":0.5}"#)];
    assert!(
        matches!(strict(&schema).append(0, &records[0]), Err(AppendError::UnknownField(path)) if path == "l.element.b")
    );

    let added = schema
        .extended(None, &records)
        .expect("there is no registry");
    let item = vec![
        id(Field::new("a", DataType::Int32, true)),
        Field::new("b", DataType::Utf8, true),
    ];
    let expected = vec![
        id(Field::new(
            "l",
            list_type(DataType::Struct(item.into())),
            true,
        )),
        Field::new("c", DataType::Float64, true),
    ];
    assert_eq!(*batch(&added, &records).schema(), Schema::new(expected));
    let again = added.extended(None, &[record(r#"{"c":"x","":1}"#)]);
    assert_eq!(again.expect("there is no registry").arrow(), added.arrow());
}

#[test]
fn enforces_the_required_columns_of_an_existing_table() {
    let required = || Field::new("a", DataType::Int64, false);
    let mut builder = strict(&existing(vec![
        required(),
        Field::new_struct("s", vec![required()], true),
    ]));
    for json in ["{}", r#"{"a":null}"#, r#"{"a":1,"s":{}}"#] {
        assert!(rejection(&mut builder, json).contains("required"));
    }
    assert!(builder.append(0, &Record::default()).is_err());
    builder
        .append(0, &record(r#"{"a":1}"#))
        .expect("s is optional");
    assert_eq!(cells(&builder.finish(), "s"), ["NULL"]);
}

#[test]
fn rejects_tables_with_unsupported_types() {
    for (name, data_type) in [
        ("a", list_type(DataType::Float16)),
        (OFFSET, DataType::Utf8),
        ("_headers", map_type()),
    ] {
        assert!(
            TableSchema::from_arrow(
                Schema::new(vec![Field::new(name, data_type, true)]).into(),
                &Arc::default()
            )
            .is_err()
        );
    }
}

#[test]
fn limits_columns_and_depth() {
    let scalars = |json: &str| {
        let count =
            |schema: TableSchema| count_scalars(&DataType::Struct(schema.arrow().fields().clone()));
        count(for_query(&[json])) - count(for_query(&[]))
    };
    assert_eq!(scalars(&object(1500, "1")), COLUMNS_MAX);
    assert!(scalars(&object(50, &object(50, "1"))) <= COLUMNS_MAX);
    assert_eq!(scalars(&object(1, &object(300, "1"))), 1);

    let nested = |depth| format!("{}1{}", r#"{"a":"#.repeat(depth), "}".repeat(depth));
    let schema = for_sink(&[&nested(100), &nested(100_000)]);
    assert_eq!(
        value_columns(&schema).matches("Struct").count(),
        DEPTH_MAX - 1
    );
    batch(&schema, &[record(&nested(100))]);
    assert!(rejection(&mut strict(&schema), &nested(100_000)).contains("recursion"));
}

#[test]
fn counts_the_nulls_of_sparse_rows_as_memory() {
    let mut builder = strict(&for_sink(&[&object(1000, "1")]));
    while !builder.is_full() {
        builder.append(0, &record("{}")).expect("all are nullable");
    }
    assert!(builder.finish().get_array_memory_size() < 9 << 20);

    let mut builder = strict(&for_query(&[&format!(r#"{{"l":[{}]}}"#, object(200, "1"))]));
    let sparse = format!(r#"{{"l":[{}{{"f0":1}}]}}"#, "{},".repeat(40_000));
    assert!(rejection(&mut builder, &sparse).contains("exceeds the limit"));
    assert!(builder.finish().get_array_memory_size() < 100_000);
}

proptest! {
    #[test]
    fn rejected_records_do_not_affect_other_rows(edits in prop::collection::vec((any::<prop::sample::Index>(), 0..12_usize, any::<Option<u8>>()), 1..20)) {
        let json = r#"{"a":12,"t":"text","l":[{"x":[1.5,2],"y":"é"},null,{}],"m":{"k":1,"kk":2},"s":{"b":true}}"#;
        let schema = existing(vec![Field::new("m", map_type(), true)]).extended(None, &[record(json)])?;
        let builder = || strict(&schema);
        let (mut all, mut accepted) = (builder(), builder());
        for (at, removed, inserted) in edits {
            let (mut bytes, at) = (json.as_bytes().to_vec(), at.index(json.len()));
            bytes.splice(at..json.len().min(at + removed / 3), inserted);
            let record = Record::new(bytes);
            if all.append(0, &record).is_ok() {
                accepted.append(0, &record)?;
            }
        }
        prop_assert_eq!(all.finish(), accepted.finish());
    }
}
