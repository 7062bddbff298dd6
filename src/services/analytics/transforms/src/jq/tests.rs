use super::*;
use crate::chain::tests::input;

fn program(code: &str) -> JqProgram {
    let spec = TransformSpec {
        jq: Some(code.to_owned()),
        outputs: vec!["first".to_owned(), "second".to_owned()],
        ..TransformSpec::default()
    };
    JqProgram::new(&spec, None).unwrap()
}

/// Returns a record whose value is an object with this many members.
fn record(members: usize) -> Record {
    let members = (0..members).map(|index| format!(r#""m{index}": [{index}]"#));
    let header = |key: &'static str| Header {
        key: key.into(),
        value: Some("1".into()),
    };
    Record {
        offset: 7,
        timestamp: 1000,
        key: Some(r#"{"id":  1}"#.into()),
        value: Some(format!("{{{}}}", Vec::from_iter(members).join(", ")).into()),
        headers: vec![header("a"), header("__value_schema_id")],
    }
}

#[test]
fn partial_input_gives_the_same_results_as_the_whole_record() {
    let filters = [
        ".",
        "empty",
        ".key",
        ".key.id += .offset",
        ".key = null",
        "del(.key)",
        "del(.value)",
        "del(.headers)",
        "del(.timestamp, .topic)",
        ".value.m0 = .key",
        ".value = null",
        ".headers |= .[:1]",
        ".timestamp += 1",
        r#".topic = ("second", "third")"#,
        ".partition = 9",
        ".other = 1",
        "select(.offset > 7)",
        "{value: .key}",
        "{key, value}",
        "(., {value: 1})",
        "if .key then .key = 1 end",
        "try (.key += 1) catch {value: 2}",
    ];
    let run = |program: &mut JqProgram| {
        let results = program.run(&input(0), &record(2));
        results.map(|results| results.records).ok()
    };

    for first in filters {
        for second in filters {
            let code = format!("({first}) | ({second})");
            let mut program = program(&code);
            let with_touched_fields = run(&mut program);

            program.converter.fields = FieldSet::ALL;
            assert_eq!(with_touched_fields, run(&mut program), "{code}");
        }
    }
}

#[test]
fn untouched_value_is_neither_parsed_nor_copied() {
    for code in [
        ".",
        ".key = .key.id",
        r#".headers += [{key: "b", value: "2"}]"#,
        r#"select(.offset > 0) | .topic = "second""#,
    ] {
        let mut program = program(code);
        let source = input(0);
        let [small, large] = [record(1), record(1000)].map(|record| {
            let results = program.run(&source, &record).unwrap();
            let value = results.records[0].record.value.as_ref().unwrap();
            assert_eq!(value.as_ptr(), record.value.as_ref().unwrap().as_ptr());

            allocation_counter::measure(|| drop(program.run(&source, &record)))
        });
        println!("{code}: {} allocations", small.count_total);
        assert_eq!(small.bytes_total, large.bytes_total, "{code}");
    }
}
