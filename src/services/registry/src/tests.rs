//! Tests of the state machine and the write rules, with a vector in place of the topic.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::{Value, json};
use tailwater_client::Record;
use tailwater_schema::{CompatibilityLevel, Reference, SchemaSource};
use tailwater_service::Priority;
use tokio::time::Instant;

use crate::catalog::{Candidate, Catalog, Placement, Prepared};
use crate::error::ApiError;
use crate::model::Mode;
use crate::owners::{Author, owner_of};
use crate::planner::{Batch, Command, Decision, VERSIONS_MAX};
use crate::record::{Change, RecordError};
use crate::subject::GLOBAL;
use crate::worker::run_here;

/// A response body, or an error code.
type Outcome = Result<Value, i32>;

#[derive(Default)]
struct Fixture {
    catalog: Catalog,
    log: Vec<Record>,
    /// The sender of the next writes.
    author: Author,
}

fn avro(text: &str) -> SchemaSource {
    SchemaSource {
        schema: text.to_owned(),
        ..SchemaSource::default()
    }
}

fn fixed(size: usize) -> SchemaSource {
    avro(&format!(r#"{{"type":"fixed","name":"F","size":{size}}}"#))
}

/// Returns a record type whose one field has the type `F` from a version of another subject.
fn referring(subject: &str, version: i32) -> SchemaSource {
    let reference = Reference {
        name: "F".to_owned(),
        subject: subject.to_owned(),
        version,
    };
    SchemaSource {
        references: vec![reference],
        ..avro(r#"{"type":"record","name":"R","fields":[{"name":"f","type":"F"}]}"#)
    }
}

fn id(id: i32) -> Outcome {
    Ok(json!({"id": id}))
}

impl Fixture {
    fn append(&mut self, record: Record) -> Result<(), RecordError> {
        self.log.push(record.clone());
        let key = record.key.clone().unwrap();
        let change = Change::decode(&key, record.value.as_deref());
        self.catalog.write().apply(&key, owner_of(&record), change)
    }

    fn load(&mut self, key: &str, value: &Value) -> Result<(), RecordError> {
        self.append(Record::new(value.to_string()).with_key(key.to_owned()))
    }

    fn load_schema(&mut self, subject: &str, version: usize, value: &Value) {
        let key = format!(
            r#"{{"keytype":"SCHEMA","subject":"{subject}","version":{version},"magic":1}}"#
        );
        self.load(&key, value).unwrap();
    }

    /// Returns a registry that is loaded from the compacted log, after its tombstones have expired.
    fn compacted(&self) -> Self {
        let mut keys = BTreeSet::new();
        let mut restarted = Self::default();
        let latest = self.log.iter().rev().filter(|it| keys.insert(&it.key));
        let kept: Vec<_> = latest.filter(|record| record.value.is_some()).collect();
        for record in kept.into_iter().rev() {
            restarted.append(record.clone()).unwrap();
        }
        restarted
    }

    fn commit(&mut self, batch: Batch) {
        batch
            .records
            .into_iter()
            .for_each(|it| self.append(it).unwrap());
        self.catalog.read().check_invariants();
    }

    fn execute(&mut self, command: &Command) -> Outcome {
        let mut batch = Batch::default();
        let decision = batch.plan(&self.catalog.read(), command, &self.author);
        self.commit(batch);
        match decision.map_err(|error| error.error_code())? {
            Decision::Accepted(body) => Ok(body),
            other => panic!("{other:?}"),
        }
    }

    fn candidate(&self, subject: &str, source: SchemaSource) -> Result<Candidate, ApiError> {
        let deadline = Instant::now() + Duration::from_secs(3600);
        Candidate::new(&self.catalog.read(), subject, source, false, true, deadline)
    }

    fn prepare(
        &self,
        subject: &str,
        source: SchemaSource,
        placement: Placement,
    ) -> Result<Prepared, ApiError> {
        self.catalog
            .analyzer(&run_here)
            .prepare(&self.candidate(subject, source)?, placement)
    }

    fn registration(&self, subject: &str, source: SchemaSource, id: Option<i32>) -> Command {
        match self.prepare(subject, source, Placement { id, version: None }) {
            Ok(Prepared::New(registration)) => Command::Register(registration),
            other => panic!("{other:?}"),
        }
    }

    fn place(&mut self, subject: &str, source: SchemaSource, placement: Placement) -> Outcome {
        match self
            .prepare(subject, source, placement)
            .map_err(|it| it.error_code())?
        {
            Prepared::Existing(existing) => id(existing),
            Prepared::Incompatible(_) => Err(409),
            Prepared::New(registration) => self.execute(&Command::Register(registration)),
        }
    }

    fn register(&mut self, subject: &str, source: SchemaSource) -> Outcome {
        self.place(subject, source, Placement::default())
    }

    fn import(&mut self, subject: &str, source: SchemaSource, id: i32, version: i32) -> Outcome {
        let id = Some(id);
        let version = Some(version);
        self.place(subject, source, Placement { id, version })
    }

    fn delete(&mut self, subject: &str, version: Option<i32>, is_permanent: bool) -> Outcome {
        let subject = subject.to_owned();
        self.execute(&match version {
            Some(number) => Command::DeleteVersion {
                subject,
                version: number.into(),
                is_permanent,
            },
            None => Command::DeleteSubject {
                subject,
                is_permanent,
            },
        })
    }

    fn set_level(&mut self, scope: &str, level: CompatibilityLevel) -> Outcome {
        self.execute(&Command::SetConfig {
            scope: scope.to_owned(),
            level: Some(level),
            normalize: None,
        })
    }

    fn set_mode(&mut self, scope: &str, mode: Mode, is_forced: bool) -> Outcome {
        self.execute(&Command::SetMode {
            scope: scope.to_owned(),
            mode,
            is_forced,
        })
    }

    fn versions(&self, subject: &str, with_deleted: bool) -> Vec<i32> {
        let state = self.catalog.read();
        state
            .versions(subject, with_deleted)
            .map(|it| it.number)
            .collect()
    }

    fn sign_in(&mut self, user: &str) {
        user.clone_into(&mut self.author.name);
    }

    /// Registers subjects as a user until that is rejected.
    fn fill(&mut self, user: &str) {
        self.sign_in(user);
        let register = |number| self.register(&format!("{user}{number}-value"), fixed(1));
        assert_eq!(
            (0..10_000).map(register).find(Result::is_err),
            Some(Err(42205))
        );
    }

    fn last_value(&self) -> Value {
        serde_json::from_slice(self.log.last().unwrap().value.as_ref().unwrap()).unwrap()
    }
}

#[test]
fn writes_records_in_confluents_format() {
    let mut registry = Fixture::default();
    registry.register("a", avro(r#""int""#)).unwrap();
    registry
        .set_level(GLOBAL, CompatibilityLevel::Full)
        .unwrap();
    registry.set_mode("b", Mode::ReadOnly, false).unwrap();
    registry.delete("a", None, false).unwrap();
    let text = |bytes: &Option<bytes::Bytes>| String::from_utf8(bytes.clone().unwrap().into());
    let lines = registry.log.iter();
    let lines = lines.map(|it| text(&it.key).unwrap() + " " + &text(&it.value).unwrap());
    let expected = [
        r#"{"keytype":"SCHEMA","subject":"a","version":1,"magic":1} {"subject":"a","version":1,"id":1,"schema":"\"int\"","deleted":false}"#,
        r#"{"keytype":"CONFIG","subject":null,"magic":0} {"compatibilityLevel":"FULL"}"#,
        r#"{"keytype":"MODE","subject":"b","magic":0} {"mode":"READONLY"}"#,
        r#"{"keytype":"DELETE_SUBJECT","subject":"a","magic":0} {"subject":"a","version":1}"#,
    ];
    assert_eq!(lines.collect::<Vec<_>>(), expected);
}

#[test]
fn gives_equal_schemas_one_id() {
    let mut registry = Fixture::default();
    assert_eq!(registry.register("a", avro(r#""int""#)), id(1));
    assert_eq!(registry.register("a", avro(r#" "int" "#)), id(1));
    assert_eq!(registry.register("b", avro(r#""int""#)), id(1));
    assert_eq!(registry.register("a", avro(r#""long""#)), id(2));
    assert_eq!(registry.register("a", avro("{")), Err(42201));
    assert_eq!(registry.versions("a", true), [1, 2]);
}

#[test]
fn checks_all_versions_only_at_transitive_levels() {
    let mut registry = Fixture::default();
    registry.register("a", avro(r#""string""#)).unwrap();
    assert_eq!(registry.register("a", avro(r#""int""#)), Err(409));
    registry
        .set_level(GLOBAL, CompatibilityLevel::None)
        .unwrap();
    assert_eq!(registry.register("a", avro(r#""int""#)), id(2));
    registry
        .set_level("a", CompatibilityLevel::BackwardTransitive)
        .unwrap();
    assert_eq!(registry.register("a", avro(r#""long""#)), Err(409));
    registry
        .set_level("a", CompatibilityLevel::Backward)
        .unwrap();
    assert_eq!(registry.register("a", avro(r#""long""#)), id(3));
}

#[test]
fn deletes_softly_before_permanently() {
    let mut registry = Fixture::default();
    assert_eq!(registry.delete("a", None, false), Err(40401));
    registry.register("a", avro(r#""int""#)).unwrap();
    registry.register("a", avro(r#""long""#)).unwrap();
    assert_eq!(registry.delete("a", Some(3), false), Err(40402));
    assert_eq!(registry.delete("a", Some(2), true), Err(40407));
    assert_eq!(registry.delete("a", Some(-1), false), Ok(json!(2)));
    assert_eq!(registry.delete("a", Some(2), false), Err(40406));
    assert_eq!(registry.register("a", avro(r#""long""#)), id(2));
    assert_eq!(registry.delete("a", None, true), Err(40405));
    registry.set_level("a", CompatibilityLevel::None).unwrap();
    assert_eq!(registry.delete("a", None, false), Ok(json!([1, 3])));
    assert_eq!(registry.delete("a", None, false), Err(40404));
    assert!(registry.compacted().versions("a", false).is_empty());
    assert_eq!(registry.delete("a", None, true), Ok(json!([1, 2, 3])));
    assert_eq!(registry.catalog.read().bytes(), 0);
}

#[test]
fn never_reuses_an_id_after_compaction() {
    for version in [None, Some(1)] {
        let mut registry = Fixture::default();
        registry.register("a", fixed(1)).unwrap();
        registry.delete("a", version, false).unwrap();
        registry.delete("a", version, true).unwrap();
        let noop = Record::default().with_key(r#"{"keytype":"NOOP","magic":0}"#);
        registry.append(noop).unwrap();
        assert_eq!(registry.compacted().register("b", fixed(2)), id(2));
    }
}

#[test]
fn protects_referenced_versions() {
    let mut registry = Fixture::default();
    assert_eq!(registry.register("r", referring("f", 1)), Err(42201));
    registry.register("f", fixed(1)).unwrap();
    assert_eq!(registry.register("r", referring("f", -1)), id(2));
    assert_eq!(registry.last_value()["references"][0]["version"], 1);
    assert_eq!(registry.delete("f", Some(1), false), Err(42206));
    assert_eq!(registry.delete("f", None, false), Err(42206));
    registry.delete("r", None, false).unwrap();
    registry.delete("f", None, false).unwrap();
    assert_eq!(registry.register("s", referring("f", 1)), Err(42201));
    assert_eq!(registry.delete("f", None, true), Err(42206));
    registry.delete("r", None, true).unwrap();
    registry.delete("f", None, true).unwrap();
}

#[test]
fn rejects_cyclic_and_overlong_reference_chains() {
    let mut registry = Fixture::default();
    let mut link = |subject: &str, version: usize, next: usize, id: usize| {
        let references = json!([{"name": format!("n{next}"), "subject": subject, "version": next}]);
        let value = json!({"id": id, "schema": "\"int\"", "references": references});
        registry.load_schema(subject, version, &value);
    };
    link("cycle", 1, 2, 1001);
    link("cycle", 2, 1, 1002);
    (1..300).for_each(|version| link("chain", version, version + 1, version));
    let error = |subject| registry.candidate("a", referring(subject, 1)).unwrap_err();
    assert!(
        error("cycle")
            .to_string()
            .contains("cycle' has a reference that is part of a cycle")
    );
    assert!(error("chain").to_string().contains("limit of 256"));
}

#[test]
fn reports_the_subjects_that_a_conflict_may_reveal() {
    let mut registry = Fixture::default();
    registry.register("secret", fixed(1)).unwrap();
    registry.register("a", referring("secret", 1)).unwrap();
    let candidate = registry.candidate("a", avro(r#""int""#)).unwrap();
    let conflicts = registry
        .catalog
        .analyzer(&run_here)
        .check(&candidate, None)
        .unwrap();
    assert_eq!(Vec::from_iter(&conflicts[0].subjects), ["secret"]);
}

#[test]
fn enforces_modes() {
    let mut registry = Fixture::default();
    registry.register("a", fixed(1)).unwrap();
    assert_eq!(registry.import("b", fixed(2), 7, 1), Err(42205));
    registry.set_mode(GLOBAL, Mode::ReadOnly, false).unwrap();
    assert_eq!(registry.register("a", fixed(1)), id(1));
    assert_eq!(registry.register("b", fixed(2)), Err(42205));
    assert_eq!(registry.delete("a", None, false), Err(42205));
    assert_eq!(
        registry.set_level("a", CompatibilityLevel::None),
        Err(42205)
    );
    registry.set_mode("b", Mode::ReadWrite, false).unwrap();
    assert_eq!(registry.register("b", fixed(2)), id(2));
    registry
        .set_mode(GLOBAL, Mode::ReadOnlyOverride, false)
        .unwrap();
    assert_eq!(registry.delete("b", None, false), Err(42205));
}

#[test]
fn imports_ids_and_versions_without_overwriting() {
    let mut registry = Fixture::default();
    registry.register("a", fixed(1)).unwrap();
    assert_eq!(registry.set_mode("a", Mode::Import, false), Err(42205));
    registry.set_mode("a", Mode::Import, true).unwrap();
    assert_eq!(registry.register("a", fixed(2)), Err(42205));
    assert_eq!(registry.import("a", fixed(2), 70, 5), id(70));
    assert_eq!(registry.import("a", fixed(2), 70, 5), id(70));
    assert_eq!(registry.import("a", fixed(2), 71, 5), Err(42207));
    assert_eq!(registry.import("a", fixed(3), 70, 6), Err(42205));
    assert_eq!(registry.import("a", fixed(3), 71, 5), Err(42205));
    assert_eq!(registry.register("b", fixed(3)), id(71));
    registry.import("a", fixed(4), i32::MAX, 6).unwrap();
    assert_eq!(registry.register("c", fixed(5)), Err(42205));
}

#[test]
fn batches_only_independent_writes() {
    let mut registry = Fixture::default();
    registry.set_mode("import", Mode::Import, false).unwrap();
    let commands = [
        registry.registration("a", fixed(1), None),
        registry.registration("b", fixed(2), None),
        registry.registration("c", fixed(1), None),
        registry.registration("a", fixed(3), None),
        registry.registration("import", fixed(4), Some(2)),
        Command::DeleteMode {
            scope: "import".to_owned(),
        },
    ];
    let mut batch = Batch::default();
    let plan = |command| {
        batch
            .plan(&registry.catalog.read(), command, &registry.author)
            .unwrap()
    };
    let decisions = commands.each_ref().map(plan);
    assert_eq!(
        decisions[..3],
        [1, 2, 1].map(|id| Decision::Accepted(json!({"id": id})))
    );
    assert!(decisions[3..].iter().all(|it| *it == Decision::Deferred));
    registry.commit(batch);
    assert_eq!(registry.execute(&commands[4]), Err(42205));
}

#[test]
fn detects_each_change_that_invalidates_a_check() {
    let changes: [fn(&mut Fixture) -> Outcome; 5] = [
        |registry| registry.register("a", fixed(9)),
        |registry| registry.set_level(GLOBAL, CompatibilityLevel::Full),
        |registry| registry.set_mode("a", Mode::ReadOnly, false),
        |registry| registry.delete("f", None, false),
        |registry| {
            registry.delete("f", None, false)?;
            registry.delete("f", None, true)?;
            registry.register("f", fixed(2))
        },
    ];
    for change in changes {
        let mut registry = Fixture::default();
        registry.register("f", fixed(1)).unwrap();
        let command = registry.registration("a", referring("f", 1), None);
        change(&mut registry).unwrap();
        let decision = Batch::default().plan(&registry.catalog.read(), &command, &registry.author);
        assert_eq!(decision, Ok(Decision::Stale));
    }
}

#[test]
fn finds_schemas_that_another_registry_has_formatted() {
    let mut registry = Fixture::default();
    let text = r#"{ "size": 1, "name": "F", "type": "fixed" }"#;
    registry.load_schema("a", 4, &json!({"id": 40, "schema": text}));
    assert_eq!(registry.register("a", fixed(1)), id(40));
    registry.delete("a", None, false).unwrap();
    assert_eq!(registry.register("a", fixed(1)), id(40));
    assert_eq!(registry.versions("a", false), [5]);
}

#[test]
fn preserves_the_fields_of_another_registry() {
    let mut registry = Fixture::default();
    let rules = json!({"domainRules": [{"name": "encrypt"}]});
    let value = json!({"id": 1, "schema": "\"int\"", "ruleSet": rules, "guid": "g"});
    registry.load_schema("a", 1, &value);
    assert_eq!(registry.register("a", avro(r#""int""#)), id(1));
    assert_eq!(registry.register("b", avro(r#""int""#)), id(2));
    registry.register("a", avro(r#""long""#)).unwrap();
    assert_eq!(registry.last_value()["ruleSet"], rules);
    registry.delete("a", Some(1), false).unwrap();
    let rewritten = registry.last_value();
    assert_eq!(
        (&rewritten["ruleSet"], &rewritten["guid"]),
        (&rules, &json!("g"))
    );
    let key = r#"{"keytype":"CONFIG","subject":"c","magic":0}"#;
    registry
        .load(key, &json!({"defaultRuleSet": rules}))
        .unwrap();
    registry.set_level("c", CompatibilityLevel::None).unwrap();
    assert_eq!(registry.last_value()["defaultRuleSet"], rules);
    assert_eq!(registry.register("c", fixed(1)), Err(42205));
}

#[test]
fn writes_a_tombstone_for_each_encoding_of_a_key() {
    let mut registry = Fixture::default();
    let key = r#"{"subject":"a","version":1,"magic":1,"keytype":"SCHEMA"}"#;
    registry
        .load(key, &json!({"id": 1, "schema": "\"int\""}))
        .unwrap();
    registry.delete("a", Some(1), false).unwrap();
    registry.delete("a", Some(1), true).unwrap();
    assert!(registry.compacted().versions("a", true).is_empty());
}

#[test]
fn skips_malformed_and_conflicting_records() {
    let mut registry = Fixture::default();
    registry.register("a", avro(r#""int""#)).unwrap();
    let key =
        |subject, version| json!({"keytype": "SCHEMA", "subject": subject, "version": version});
    for (key, value) in [
        (json!("text"), json!({})),
        (json!({"keytype": "OTHER"}), json!({})),
        (key("b", 1), json!({"id": "one"})),
        (key("b", 0), json!({"id": 2, "schema": ""})),
        (key("b", 1), json!({"id": 1, "schema": "\"long\""})),
        (key(":.test:b", 1), json!({"id": 2, "schema": "\"long\""})),
    ] {
        assert!(registry.load(&key.to_string(), &value).is_err());
    }
    assert_eq!(registry.catalog.read().subject_count(), 1);
    registry.catalog.read().check_invariants();
}

#[test]
fn does_not_reuse_the_id_of_a_skipped_record() {
    let mut registry = Fixture::default();
    let key = r#"{"keytype":"SCHEMA","subject":"a","version":1,"magic":1}"#;
    let value = json!({"id": 7, "schemaType": "XML", "schema": "<a/>"});
    assert!(registry.load(key, &value).is_err());
    assert_eq!(registry.register("b", fixed(1)), id(8));
}

#[test]
fn clear_subject_removes_only_soft_deleted_versions() {
    let mut registry = Fixture::default();
    registry.load_schema("a", 1, &json!({"id": 1, "schema": "1", "deleted": true}));
    registry.load_schema("a", 2, &json!({"id": 2, "schema": "2"}));
    let key = r#"{"keytype":"CLEAR_SUBJECT","subject":"a","magic":0}"#;
    registry.load(key, &json!({"subject": "a"})).unwrap();
    assert_eq!(registry.versions("a", true), [2]);
}

#[test]
fn limits_records_versions_and_comparison_time() {
    let mut registry = Fixture::default();
    let large = json!({"type": "record", "name": "R", "fields": [], "doc": "\"".repeat(260_000)});
    assert_eq!(registry.register("a", avro(&large.to_string())), Err(42201));
    for version in 1..=VERSIONS_MAX {
        registry.load_schema("a", version, &json!({"id": 1, "schema": "\"int\""}));
    }
    assert_eq!(registry.register("a", avro(r#""long""#)), Err(42205));
    let late = Candidate::new(
        &registry.catalog.read(),
        "a",
        fixed(1),
        false,
        true,
        Instant::now(),
    );
    let error = registry
        .catalog
        .analyzer(&run_here)
        .check(&late.unwrap(), None)
        .unwrap_err();
    assert!(error.to_string().contains("took too long"));
}

#[test]
fn greedy_users_leave_room_for_a_newcomer_also_after_a_restart() {
    let limits: [fn(&Fixture); 2] = [
        |registry| registry.catalog.write().holdings.memory.set_limit(100_000),
        |registry| registry.catalog.write().holdings.index.set_limit(50_000),
    ];
    for set_limit in limits {
        let mut registry = Fixture::default();
        set_limit(&registry);
        for user in ["a", "b", "c", "d", "e", "f"] {
            registry.fill(user);
        }

        let mut restarted = registry.compacted();
        set_limit(&restarted);
        assert_eq!(
            restarted.catalog.read().holdings,
            registry.catalog.read().holdings
        );
        restarted.sign_in("a");
        assert_eq!(restarted.register("more-value", fixed(1)), Err(42205));
        restarted.sign_in("newcomer");
        assert_eq!(restarted.register("new-value", fixed(1)), id(1));

        restarted.sign_in("a");
        restarted.author.priority = Priority::Reserved;
        assert_eq!(restarted.register("more-value", fixed(1)), id(1));
    }
}

#[test]
fn changes_keep_their_owner_and_need_no_room() {
    let mut registry = Fixture::default();
    registry.sign_in("owner");
    registry.register("a", fixed(1)).unwrap();
    registry.set_level("b", CompatibilityLevel::None).unwrap();
    registry.set_mode("c", Mode::ReadOnly, false).unwrap();

    registry.catalog.write().holdings.memory.set_limit(1);
    registry.sign_in("other");
    assert_eq!(
        registry.set_level("d", CompatibilityLevel::None),
        Err(42205)
    );
    assert_eq!(registry.set_mode("d", Mode::ReadOnly, false), Err(42205));
    registry.delete("a", Some(1), false).unwrap();
    registry
        .set_level("b", CompatibilityLevel::Backward)
        .unwrap();
    registry.set_mode("c", Mode::ReadWrite, false).unwrap();

    let owned = Vec::from_iter(registry.compacted().catalog.read().owned_by("owner"));
    let expected = [
        json!({"type": "version", "subject": "a", "version": 1}),
        json!({"type": "config", "subject": "b"}),
        json!({"type": "mode", "subject": "c"}),
    ];
    assert_eq!(owned, expected);
    registry.delete("a", Some(1), true).unwrap();
}

#[test]
fn uncommitted_registrations_count_for_their_owner() {
    let registry = Fixture::default();
    registry.catalog.write().holdings.memory.set_limit(10_000);
    let mut batch = Batch::default();
    for number in 0..10 {
        let command = registry.registration(&number.to_string(), fixed(1), None);
        let decision = batch.plan(&registry.catalog.read(), &command, &registry.author);
        assert_eq!(decision.is_ok(), number < 6, "{number}");
    }
}
