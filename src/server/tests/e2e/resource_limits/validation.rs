//! Tests that the validation of a produced batch gives the same result wherever it runs, with and
//! without schema ID validation.
//!
//! The broker passes a batch through *stages*, each of which allows more work than the one before.
//! The last stage on the serving thread allows one *slice* of work, and a batch that needs more
//! goes to a worker thread. Each entry of `SHAPES` is sized so that a particular stage finishes it.

use bytes::Bytes;
use tailwater_metadata::error_code::{CORRUPT_MESSAGE, INVALID_RECORD, NONE};
use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord};

use super::{measure, start};
use crate::client::encode;
use crate::requests::*;

/// A kind of batch, chosen so that a particular stage finishes it.
struct Shape {
    name: &'static str,
    codec: Codec,
    records: usize,
    /// The size of each record's key, which consists of zeros.
    key_bytes: usize,
    /// The number of jobs that validating the batch gives to a worker thread.
    worker_jobs: usize,
}

#[rustfmt::skip]
const SHAPES: [Shape; 6] = [
    Shape { name: "small", codec: Codec::None, records: 1, key_bytes: 10, worker_jobs: 0 },
    Shape { name: "small lz4", codec: Codec::Lz4, records: 10, key_bytes: 10, worker_jobs: 0 },
    Shape { name: "one large record", codec: Codec::None, records: 1, key_bytes: 500_000, worker_jobs: 0 },
    Shape { name: "many records", codec: Codec::None, records: 20_000, key_bytes: 10, worker_jobs: 0 },
    Shape { name: "most of a slice", codec: Codec::Zstd, records: 1, key_bytes: 1 << 20, worker_jobs: 0 },
    Shape { name: "more than a slice", codec: Codec::Zstd, records: 1, key_bytes: 16 << 20, worker_jobs: 1 },
];

impl Shape {
    fn batch(&self, value: Option<&[u8]>) -> Bytes {
        let key = vec![0; self.key_bytes];
        let mut builder = BatchBuilder::new().compression(Compression::of(self.codec));
        for _ in 0..self.records {
            builder.push(NewRecord {
                timestamp: 1_000,
                key: Some(&key),
                value,
                headers: &[],
            });
        }
        builder.build()
    }
}

fn corrupted(batch: &[u8]) -> Bytes {
    let mut bytes = batch.to_vec();
    *bytes.last_mut().expect("a batch is not empty") ^= 1;
    bytes.into()
}

#[test]
fn result_does_not_depend_on_the_stage_that_validates_a_batch() {
    let mut cluster = start(true);
    cluster.client(|client| async move {
        create_topic(&client, "plain", 1).await;
        let schemas = create(
            "schemas",
            1,
            &[("confluent.value.schema.validation", "true")],
        );
        client.call(CREATE_TOPICS, &schemas).await;
    });

    for shape in &SHAPES {
        // A null value needs no schema ID.
        let without_values = shape.batch(None);
        let without_ids = shape.batch(Some(b"x"));
        let cases = [
            ("plain", without_ids.clone(), NONE),
            ("plain", corrupted(&without_ids), CORRUPT_MESSAGE),
            ("schemas", without_values.clone(), NONE),
            ("schemas", corrupted(&without_values), CORRUPT_MESSAGE),
            ("schemas", without_ids, INVALID_RECORD),
        ];

        for (topic, batch, code) in cases {
            let case = format!("{} to {topic}, expecting error {code}", shape.name);
            let request = produce_many(topic, -1, vec![(0, batch)]);

            // The checksum is verified before anything is decompressed.
            let worker_jobs = if code == CORRUPT_MESSAGE {
                0
            } else {
                shape.worker_jobs
            };
            let usage = measure(&mut cluster, encode(PRODUCE, 1, &request));
            assert_eq!(usage.worker_jobs, worker_jobs, "{case}");

            cluster.client(move |client| async move {
                let response = client.call(PRODUCE, &request).await;
                let result = &response.responses[0].partition_responses[0];
                assert_eq!(result.error_code, code, "{case}");
            });
        }
    }
}
