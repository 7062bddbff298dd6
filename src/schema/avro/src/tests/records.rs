//! Encoding and decoding.

use apache_avro::reader::datum::GenericDatumReader;
use apache_avro::types::Value;
use apache_avro::writer::datum::GenericDatumWriter;

use super::*;
use crate::UnionStyle::{Plain, Tagged};

#[test]
fn agrees_with_an_independent_codec() {
    let counts = Value::Array([1, -64, 64].map(Value::Int).into());
    let fields = [
        ("id", Value::Long(i64::MIN)),
        ("paid", Value::Boolean(true)),
        ("weight", Value::Float(0.1)),
        ("price", Value::Double(2.5)),
        ("state", Value::Enum(1, "SENT".into())),
        ("hash", Value::Fixed(2, vec![0, 0xe9])),
        ("blob", Value::Bytes(vec![0xff])),
        ("counts", Value::Map([("k".into(), counts)].into())),
        ("next", Value::Union(1, Box::new("€".into()))),
    ];
    let value = Value::Record(fields.map(|(name, value)| (name.into(), value)).into());
    let theirs = apache_avro::Schema::parse_str(schema(ORDER).canonical()).unwrap();
    let writer = GenericDatumWriter::builder(&theirs).build().unwrap();
    let reader = GenericDatumReader::builder(&theirs).build().unwrap();

    let payload = schema(ORDER).encode(ORDER_JSON, Plain).unwrap();
    assert_eq!(reader.read_value(&mut &payload[..]).unwrap(), value);
    let payload = writer.write_value_to_vec(value).unwrap();
    assert_eq!(schema(ORDER).decode(&payload, Plain).unwrap(), ORDER_JSON);
}

#[test]
fn fills_in_defaults_and_orders_fields() {
    let order = schema(ORDER);
    let json =
        r#"{"hash":"ab","state":"NEW","price":"-Infinity","weight":"NaN","paid":false,"id":1.0}"#;
    assert_eq!(
        order
            .decode(&order.encode(json, Tagged).unwrap(), Tagged)
            .unwrap(),
        r#"{"id":1,"paid":false,"weight":"NaN","price":"-Infinity","state":"NEW","hash":"ab","blob":"ÿ","counts":{},"next":null}"#
    );
    let with_default = |default| {
        let field = format!(r#"{{"name":"f","type":["int","string"],"default":{default}}}"#);
        schema(&record("R", &field)).encode("{}", Tagged)
    };
    assert_eq!(with_default("1").unwrap(), [0, 2]);
    assert_fails(
        with_default("null"),
        "at $.f(default): expected one of [int, string]",
    );
}

#[test]
fn picks_the_union_branch_that_fits_best() {
    let named = record("n.R", &field("f", r#""int""#));
    let union = schema(&format!(
        r#"["float","double","int","long","bytes","string","null",{named},{{"type":"map","values":"int"}}]"#
    ));
    for (plain, tagged) in [
        ("null", "null"),
        ("1", r#"{"int":1}"#),
        ("4294967296", r#"{"long":4294967296}"#),
        ("0.1", r#"{"float":0.1}"#),
        ("0.123456789012", r#"{"double":0.123456789012}"#),
        (r#""NaN""#, r#"{"string":"NaN"}"#),
        (r#"{"f":1}"#, r#"{"n.R":{"f":1}}"#),
        (r#"{"g":1}"#, r#"{"map":{"g":1}}"#),
    ] {
        let payload = union.encode(plain, Plain).unwrap();
        assert_eq!(union.decode(&payload, Tagged).unwrap(), tagged);
        assert_eq!(union.decode(&payload, Plain).unwrap(), plain);
        assert_eq!(union.encode(tagged, Tagged).unwrap(), payload);
    }
    let optional = schema(r#"["null","string"]"#);
    assert_eq!(
        optional.encode(r#"{"string":"a"}"#, Plain).unwrap(),
        b"\x02\x02a"
    );
    assert_fails(optional.encode(r#""a""#, Tagged), "in the form");
}

#[test]
fn top_level_bytes_have_no_length() {
    let bytes = schema(r#""bytes""#);
    assert_eq!(bytes.encode(r#""aÿ""#, Plain).unwrap(), b"a\xff");
    assert_eq!(bytes.decode(b"a\xff", Plain).unwrap(), r#""aÿ""#);
}

#[test]
fn encoding_errors_name_the_path() {
    for (from, to, expected) in [
        (
            "-64",
            "2147483648",
            r#"$.counts["k"][1]: expected int, found 2147483648"#,
        ),
        ("paid", "payed", r#"$: unknown field "payed""#),
        (r#""paid":true,"#, "", "$.paid: the field is missing"),
        ("SENT", "LOST", "$.state: expected enum shop.State"),
        ("0.1", "1e39", "$.weight: expected float"),
        ("é", "", "$.hash: expected 2 bytes"),
        ("ÿ", "€", "$.blob: bytes must be"),
        (r#""€""#, r#"{"id":0.5}"#, "$.next.id: expected long"),
        (
            r#""€""#,
            r#"{"shop.Order":{}}"#,
            "$.next.id: the field is missing",
        ),
        ("}", "", "malformed JSON"),
    ] {
        assert_fails(
            schema(ORDER).encode(&ORDER_JSON.replace(from, to), Plain),
            expected,
        );
    }
}

#[test]
fn decodes_blocks_with_sizes() {
    let array = schema(r#"{"type":"array","items":"int"}"#);
    assert_eq!(
        array.decode(&[3, 4, 2, 4, 2, 6, 0], Plain).unwrap(),
        "[1,2,3]"
    );
}

#[test]
fn rejects_malformed_payloads() {
    let cases: [(&str, &[u8], &str); 8] = [
        (r#""int""#, &[0, 0], "1 trailing bytes"),
        (r#""int""#, &[0x80, 0x80, 0x80, 0x80, 0x10], "does not fit"),
        (r#""long""#, &[0xff; 11], "more than 64 bits"),
        (r#""boolean""#, &[2], "not a boolean"),
        (r#""string""#, &[1], "invalid length -1"),
        (r#""string""#, &[2, 0xff], "UTF-8"),
        (r#"["null"]"#, &[2], "no union branch has the index 1"),
        (ORDER, &[0, 0, 0], "$.weight: the payload is truncated"),
    ];
    for (text, payload, expected) in cases {
        assert_fails(schema(text).decode(payload, Plain), expected);
    }
}

#[test]
fn logical_json_is_encoded_without_loss() {
    let decimal = r#""logicalType":"decimal","precision":38,"scale":9"#;
    let bytes_decimal = format!(r#"{{"type":"bytes",{decimal}}}"#);
    let fixed_decimal = format!(r#"{{"type":"fixed","name":"F","size":17,{decimal}}}"#);
    let time = |name: &str| format!(r#"{{"type":"long","logicalType":"{name}"}}"#);
    for (field_type, json) in [
        (
            bytes_decimal.clone(),
            "12345678901234567890123456789.123456789",
        ),
        (bytes_decimal.clone(), "0.000000128"),
        (bytes_decimal, "-0.000000128"),
        (fixed_decimal, "-1.500000000"),
        (
            r#"{"type":"int","logicalType":"date"}"#.to_owned(),
            r#""1969-12-31""#,
        ),
        (time("timestamp-millis"), r#""9999-12-31T23:59:59.999Z""#),
        (time("timestamp-millis"), "-9223372036854775808"),
        (
            time("local-timestamp-micros"),
            r#""1969-12-31T23:59:59.999999""#,
        ),
        (r#""bytes""#.to_owned(), r#""AP8=""#),
    ] {
        // Try the type alone, and in a union after a string that looks like numbers.
        let fields = format!(
            r#"{{"name":"a","type":"string"}},{{"name":"b","type":["null",{field_type}]}}"#
        );
        let nested = format!(r#"{{"a":"1\"2","b":{json}}}"#);
        for (text, json) in [(&field_type, json), (&super::record("R", &fields), &nested)] {
            let schema = super::schema(text);
            let payload = schema.encode_logical(json).expect(json);
            assert_eq!(schema.decode_logical(&payload).as_deref(), Ok(json));
        }
    }
}

#[test]
fn logical_decimal_is_rounded_to_its_scale_and_limited_by_its_precision() {
    let schema =
        super::schema(r#"{"type":"bytes","logicalType":"decimal","precision":4,"scale":2}"#);
    for (json, expected) in [
        ("0.30000000000000004", Some("0.30")),
        ("-1.005", Some("-1.01")),
        ("12e-1", Some("1.20")),
        ("1e-300", Some("0.00")),
        ("7", Some("7.00")),
        ("99.995", None),
        (r#""7""#, None),
    ] {
        let payload = schema.encode_logical(json).ok();
        let decoded = payload.map(|payload| schema.decode_logical(&payload).unwrap());
        assert_eq!(decoded.as_deref(), expected, "{json}");
    }
}
