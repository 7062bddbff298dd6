use tonic::Code;

use super::*;

fn record(headers: usize) -> messages::Record {
    messages::Record {
        headers: vec![messages::Header::default(); headers],
        ..messages::Record::default()
    }
}

fn with_raw_key(key: &'static [u8]) -> messages::Record {
    let header = messages::Header {
        raw_key: Some(key.into()),
        ..messages::Header::default()
    };
    messages::Record {
        headers: vec![header],
        ..record(0)
    }
}

/// "Limits" in `docs/grpc.md`.
#[test]
fn request_is_checked_before_anything_is_written() {
    let in_partition = |partition| messages::Record {
        partition: Some(partition),
        ..record(0)
    };
    let rows = [
        ("t", vec![record(0)], true),
        ("t", vec![], false),
        ("t", vec![record(0); 1000], true),
        ("t", vec![record(0); 1001], false),
        ("t", vec![record(100); 2], true),
        ("t", vec![record(101)], false),
        ("t", vec![record(0), record(101)], false),
        ("t", vec![in_partition(0)], true),
        ("t", vec![record(0), in_partition(-1)], false),
        ("t", vec![with_raw_key(b"name")], true),
        ("t", vec![with_raw_key(b"\xff")], false),
        ("", vec![record(0)], false),
        ("a/b", vec![record(0)], false),
    ];
    for (index, (topic, records, is_valid)) in rows.into_iter().enumerate() {
        let expected = if is_valid {
            Ok(records.len())
        } else {
            Err(Code::InvalidArgument)
        };
        let request = ProduceRequest {
            topic: topic.to_owned(),
            records,
        };
        let batch = Batch::decode("test", request.encode_to_vec().into());
        let decoded = batch
            .map(|batch| batch.records.len())
            .map_err(|status| status.code());
        assert_eq!(decoded, expected, "row {index}");
    }
}
