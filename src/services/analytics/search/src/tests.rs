//! Tests of indexing and ranking on real files, without a broker.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tailwater_client::Header;
use tailwater_source::{Offsets, Record, RecordChunk};
use tempfile::TempDir;
use uuid::Uuid;

use crate::decoder::RecordDecoder;
use crate::error::{Result, SearchError};
use crate::index::{IndexIdentity, TopicIndex};
use crate::indexer::{ChunkProgress, Indexer};
use crate::ranking::Ranker;
use crate::store::IndexStore;

struct Fixture {
    indexer: Indexer,
    index: Arc<TopicIndex>,
    next_offset: i64,
    timeout: Duration,
    directory: TempDir,
}

impl Fixture {
    fn new(spec: Value, is_compacted: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let identity = IndexIdentity {
            spec: serde_json::from_value(spec).unwrap(),
            is_compacted,
            ..IndexIdentity::default()
        };
        let index = IndexStore::new(directory.path().into())
            .get_or_create(Uuid::nil(), identity, &Offsets::new())
            .unwrap();
        let indexer =
            Indexer::new(Arc::clone(&index), RecordDecoder::new("topic", None), false).unwrap();
        Self {
            indexer,
            index,
            next_offset: 0,
            timeout: Duration::from_secs(3600),
            directory,
        }
    }

    /// Commits records, with offsets that are unique over all partitions. Returns the positions of
    /// the rejected ones.
    fn write(&mut self, partition: i32, records: impl Into<Vec<Record>>) -> Vec<usize> {
        let mut records = records.into();
        for record in &mut records {
            record.offset = self.next_offset;
            record.timestamp = self.next_offset * 1000;
            self.next_offset += 1;
        }
        let chunk = RecordChunk {
            partition,
            records,
            next_offset: self.next_offset,
        };
        let mut progress = ChunkProgress::default();
        while !progress.is_done {
            self.indexer.write_batch(&chunk, &mut progress).unwrap();
        }
        self.indexer.commit(&Offsets::new()).unwrap();
        progress
            .rejections
            .iter()
            .map(|rejection| rejection.index)
            .collect()
    }

    fn search(&self, request: Value) -> Result<Vec<i64>> {
        let ranker = Ranker {
            commit: &self.index.last_commit(),
            searcher: self.index.searcher(),
            deadline: Instant::now() + self.timeout,
        };
        let ranked = ranker.search(&serde_json::from_value(request).unwrap(), &Offsets::new())?;
        Ok(ranked.hits.iter().map(|hit| hit.offset).collect())
    }

    #[track_caller]
    fn assert_matches(&self, query: &str, expected: &[i64]) {
        for sort in ["relevance", "newest"] {
            let mut offsets = self
                .search(json!({"query": query, "sort": sort}))
                .expect(query);
            offsets.sort_unstable();
            assert_eq!(offsets, expected, "{query}");
        }
    }
}

fn orders() -> Fixture {
    let mut fixture = Fixture::new(json!({}), false);
    let headers = vec![Header {
        key: "trace-id".into(),
        value: Some("abc".into()),
    }];
    fixture.write(0, [
        Record::new(r#"{"who": {"name": "Alice Smith"}, "price": 5, "id": 9007199254740992, "tags": ["red", "wine"], "at": "2026-01-02T01:00:00+02:00"}"#).with_key("order-1"),
        Record::new(r#"{"who": {"name": "bob"}, "price": 5.5, "id": 9007199254740993, "note": "red wine for Alice", "at": "2026-01-02"}"#).with_key("order-1-b"),
        Record::new(r#"{"price": -5, "id": "12", "paid": true, "city": "東京都 Zürich"}"#).with_key(r#"{"shop": 7}"#),
        Record { headers, ..Record::new(&b"{ERROR \xff alice\0timed out"[..]).with_key(&[0u8, 1][..]) },
    ]);
    fixture
}

#[test]
fn matches_words_phrases_and_prefixes() {
    let index = orders();
    index.assert_matches("", &[0, 1, 2, 3]);
    index.assert_matches("ALICE", &[0, 1, 3]);
    index.assert_matches("name", &[]);
    index.assert_matches("who.name:alice", &[0]);
    index.assert_matches("red wine", &[0, 1]);
    index.assert_matches("\"red wine\"", &[1]);
    index.assert_matches("note:\"wine alice\"~1", &[1]);
    index.assert_matches("who.name:Al*", &[0]);
    index.assert_matches("\"timed o\"*", &[3]);
    index.assert_matches("東京 ZÜRICH paid:true", &[2]);
    index.assert_matches("who:*", &[0, 1]);
}

#[test]
fn finds_a_record_by_its_own_text() {
    let texts = [
        "Johnson & Johnson",
        "error: disk full",
        "see https://example.com/a/b?c=d#e",
        "it's [late] at 10:30:00 (again) - /var/log",
        "हिन्दी ภาษาไทย",
        "cannot reach localhost:9092",
        "it is -5 outside",
        "404 NOT FOUND",
        r#"{"level":"warn","at":"2024-03-01T10:00:00Z"}"#,
        "java -jar app.jar",
        "chmod +x -R dir:1",
    ];
    let mut index = Fixture::new(json!({}), false);
    index.write(
        0,
        texts.map(|text| Record::new(json!({"note": text, "error": "none"}).to_string())),
    );
    for (offset, text) in (0..).zip(texts) {
        index.assert_matches(text, &[offset]);
        index.assert_matches(
            &json!({"note": text, "error": "none"}).to_string(),
            &[offset],
        );
    }
    index.assert_matches("java -jar", &[9]);
    index.assert_matches(r#"java -"jar""#, &[]);
    index.assert_matches("disk -full", &[]);
    index.assert_matches("note: johnson", &[0]);
    index.assert_matches("johnson AND NOT &", &[0]);
    index.assert_matches("error:none Johnson & Johnson", &[0]);
    index.assert_matches("error:none https://example.com/a", &[2]);
    index.assert_matches("ไทย", &[4]);
}

#[test]
fn json_object_matches_its_values_by_field() {
    let values = [
        r#"{"a": {"n": -1.50, "tags": ["x y", true, null, ""]}, "_offset": "seven"}"#,
        r#"{"a": {"n": 1.5}, "tags": "x y"}"#,
        r#"{"wei": 123456789012345678901234567891}"#,
        r#"[{"wei": 123456789012345678901234567890, "f": 1E400}]"#,
    ];
    let mut index = Fixture::new(json!({}), false);
    index.write(0, values.map(Record::new));
    for (offset, value) in (0..).zip(values) {
        index.assert_matches(value, &[offset]);
    }
    index.assert_matches(r#"{"tags": "x y"}"#, &[1]);
    index.assert_matches(r#"{"a": {"n": -1.5}, "tags": "x y"}"#, &[]);
    index.assert_matches(r#"{"other": 1E400}"#, &[]);
    let partial = Fixture::new(json!({"fields": ["a"]}), false);
    assert!(partial.search(json!({"query": values[1]})).is_err());
}

#[test]
fn ignores_case_accents_and_unicode_forms() {
    let mut index = Fixture::new(json!({}), false);
    index.write(
        0,
        ["José Straße Łódź", "Jose\u{301}s", "ＡＢＣ ﬁle ｶﾞｽ ΟΔΌΣ"].map(Record::new),
    );
    index.assert_matches("jose STRASSE lodz", &[0]);
    index.assert_matches("josés", &[1]);
    index.assert_matches("JOSÉ*", &[0, 1]);
    index.assert_matches("abc file ガス οδος", &[2]);
}

#[test]
fn any_word_mode_ranks_inflections_of_a_questions_words() {
    let mut index = Fixture::new(json!({}), false);
    index.write(
        0,
        ["refund paid", "payments failing twice", "failed login"].map(Record::new),
    );
    let request = json!({"query": "Why did my payment fail?", "mode": "any-word"});
    assert_eq!(index.search(request).unwrap(), [1, 2]);
}

#[test]
fn combines_conditions() {
    let index = orders();
    index.assert_matches("NOT alice", &[2]);
    index.assert_matches("alice AND\nNOT bob", &[0, 3]);
    index.assert_matches("alice -bob -smith", &[3]);
    index.assert_matches("bob OR NOT alice", &[1, 2]);
    index.assert_matches("alice bob OR error^2", &[1, 3]);
    index.assert_matches("alice AND bob OR zürich", &[1, 2]);
    index.assert_matches("red AND wine alice AND bob", &[1]);
    index.assert_matches("who.name:(bob OR smith)", &[0, 1]);
    index.assert_matches("price: IN [5 -5]", &[0, 2]);
}

#[test]
fn compares_numbers_and_dates_by_value() {
    let index = orders();
    index.assert_matches("price:5.0", &[0]);
    index.assert_matches("price:>5", &[1]);
    index.assert_matches("price:[-5 TO 5.5}", &[0, 2]);
    index.assert_matches("price:[9 TO 1]", &[]);
    index.assert_matches("id:9007199254740993", &[1]);
    index.assert_matches("9007199254740993", &[1]);
    index.assert_matches("id:<9007199254740993", &[0, 2]);
    index.assert_matches("at:<2026-01-02", &[0]);
}

#[test]
fn matches_keys_headers_and_positions() {
    let index = orders();
    index.assert_matches("_key:order-1", &[0]);
    index.assert_matches("_key:order-*", &[0, 1]);
    index.assert_matches("order", &[0, 1]);
    index.assert_matches("_key.shop:7", &[2]);
    index.assert_matches(r"_key:\x0001", &[3]);
    index.assert_matches("_headers.trace-id:abc", &[3]);
    index.assert_matches("_partition:0 _offset:>1", &[2, 3]);
    index.assert_matches("_offset:<-1 OR _offset:[3 TO 1] OR _partition:-1", &[]);
    index.assert_matches("_timestamp:>=1970-01-01T00:00:03Z", &[3]);
}

#[test]
fn rejects_invalid_and_expensive_queries() {
    let mut index = orders();
    // At the nesting limit, a parser that backtracks would not finish.
    let nested = ["(", "a:(", "(a ", "(a OR ", "NOT ", "-(", "+(a AND "]
        .into_iter()
        .flat_map(|open| [open.repeat(32), open.repeat(500)]);
    let large = [
        (0..9).map(|n| format!("a{n}* ")).collect(),
        "a-".repeat(257),
    ];
    let invalid = [
        "a:/b.*/",
        "*a",
        "a:>b",
        ">1",
        "_offset:x",
        "\"a b\"~99",
        "a AND",
        "\"",
    ]
    .map(String::from);
    for query in nested.chain(large).chain(invalid) {
        assert!(
            matches!(
                index.search(json!({"query": query})),
                Err(SearchError::Invalid(_))
            ),
            "{query}"
        );
    }
    index.assert_matches(
        &format!("{}bob{}", "(x OR red AND ".repeat(32), ")^999".repeat(32)),
        &[1],
    );
    index.timeout = Duration::ZERO;
    assert!(matches!(
        index.search(json!({})),
        Err(SearchError::TimedOut)
    ));
}

#[test]
fn no_combination_of_syntax_panics() {
    let index = orders();
    let parts = [
        "red",
        "\"red wine\"",
        "price:",
        "_offset:",
        "_key:",
        "*",
        "(",
        ")",
        " ",
        " ",
        " OR ",
        " AND ",
        "NOT ",
        "-",
        "+",
        ">",
        "1",
        "[* TO 2]",
        "IN []",
        "^0",
        "~1",
        "\\",
        "\0",
        "é",
    ];
    let mut state = 1u64;
    for length in (1..8).cycle().take(5000) {
        let next = |_| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            parts[(state >> 33) as usize % parts.len()]
        };
        let query: String = (0..length).map(next).collect();
        assert!(
            matches!(
                index.search(json!({"query": query})),
                Ok(_) | Err(SearchError::Invalid(_))
            ),
            "{query}"
        );
    }
}

#[test]
fn limits_depth_and_size_of_documents() {
    let mut index = Fixture::new(json!({}), false);
    let deep = format!("{}\"deep\"{}", "[".repeat(50_000), "]".repeat(50_000));
    let long_path = json!({"k".repeat(70_000): "long"}).to_string();
    let amplified = json!({"k".repeat(200): "word ".repeat(300_000)}).to_string();
    assert_eq!(
        index.write(0, [deep, long_path, amplified].map(Record::new)),
        [2]
    );
    index.assert_matches("deep OR long OR word", &[0, 1]);
}

#[test]
fn compaction_and_retention_apply_to_each_partition() {
    let mut index = Fixture::new(json!({}), true);
    let keyed = |key| Record::new("value").with_key(key);
    index.write(1, ["a"].map(keyed));
    index.write(0, ["a", "b", "c", "a"].map(keyed));
    index.write(0, [Record::default().with_key("b")]);
    index.assert_matches("*", &[0, 3, 4]);
    index.indexer.trim([(0, 4), (1, 0)].into()).unwrap();
    index.assert_matches("*", &[0, 4]);
}

#[test]
fn ranks_by_cosine_similarity_and_fuses_with_words() {
    let mut index = Fixture::new(json!({"vectors": {"field": "v"}}), true);
    let record = |(key, vector)| Record::new(format!(r#"{{"v": {vector}}}"#)).with_key(key);
    let valid = [
        ("a", "[1, 0]"),
        ("b", "[90, 90]"),
        ("c", "[2, 1]"),
        ("d", "null"),
        ("a", "[-1, 0]"),
    ];
    assert!(index.write(0, valid.map(record)).is_empty());
    let invalid = ["[1]", "[0, 0]", "[1e99, 1]", "\"text\""].map(|vector| ("e", vector));
    assert_eq!(index.write(0, invalid.map(record)), [0, 1, 2, 3]);
    assert_eq!(
        index
            .search(json!({"mode": "semantic", "vector": [1, 0]}))
            .unwrap(),
        [2, 1, 4]
    );
    assert_eq!(
        index
            .search(json!({"mode": "semantic", "vector": [1, 0], "filter": "-c", "limit": 1}))
            .unwrap(),
        [1]
    );
    assert_eq!(
        index
            .search(json!({"mode": "hybrid", "vector": [1, 0], "query": "a (unknown"}))
            .unwrap(),
        [4, 2, 1]
    );
    assert!(
        index
            .search(json!({"mode": "semantic", "vector": [1]}))
            .is_err()
    );
}

#[test]
fn reuses_an_index_only_for_the_same_model_and_log() {
    for (model_digest, log_end, documents) in
        [(None, 4, 4), (None, 3, 0), (Some("other".to_owned()), 4, 0)]
    {
        let directory = orders().directory;
        let identity = IndexIdentity {
            model_digest,
            ..IndexIdentity::default()
        };
        let index = IndexStore::new(directory.path().into()).get_or_create(
            Uuid::nil(),
            identity,
            &[(0, log_end)].into(),
        );
        assert_eq!(index.unwrap().searcher().num_docs(), documents);
    }
}

#[test]
fn index_of_a_newer_format_is_rejected_and_kept() {
    let directory = tempfile::tempdir().unwrap();
    let open = || {
        let store = IndexStore::new(directory.path().into());
        store.get_or_create(Uuid::nil(), IndexIdentity::default(), &Offsets::new())
    };

    let index = open().unwrap();
    let mut writer = index.writer().unwrap();
    let mut prepared = writer.prepare_commit().unwrap();
    prepared.set_payload(r#"{"format_version": 99}"#);
    prepared.commit().unwrap();
    drop(writer);

    // The second attempt would succeed if the first had deleted the index.
    for _ in 0..2 {
        assert!(open().is_err_and(|error| error.to_string().contains("format version 99")));
    }
}
