//! The comparison with Java's results, which `tests/schemas/avro-oracle` generates.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::AvroSchema;
use crate::types::{Kind, NameParts, split_name};

/// The outcome of a pair that is incompatible for both, but with other kinds or another first path.
/// In a recursive schema, Java compares the fields of records with different names while it tries a
/// union's branches, and then reuses those results and their paths.
const OTHER_REASONS: &str = "other reasons";
/// The lowest number of pairs for each with [`OTHER_REASONS`].
const PAIRS_PER_OTHER_REASONS_MIN: usize = 1000;

#[test]
#[ignore = "run by tests/schemas/avro-oracle"]
fn agrees_with_java_avro() {
    let path = std::env::var("AVRO_ORACLE_PAIRS").expect("AVRO_ORACLE_PAIRS names the pairs file");
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut disagreements = Vec::new();
    let mut pairs = 0;
    for line in std::fs::read_to_string(path).unwrap().lines() {
        match compare(&serde_json::from_str(line).unwrap()) {
            Ok(outcomes) => {
                pairs += usize::from(outcomes != ["invalid"]);
                for outcome in outcomes.iter() {
                    *counts.entry(outcome).or_default() += 1;
                }
            }
            Err(difference) => disagreements.push(format!("{difference}\n{line}")),
        }
    }
    disagreements.sort_by_key(String::len);
    let shortest = disagreements[..disagreements.len().min(5)].join("\n\n");
    assert!(
        disagreements.is_empty(),
        "{} disagreements:\n{shortest}",
        disagreements.len()
    );
    assert!(pairs > 0, "the file has no pairs");
    let other_reasons = counts.get(OTHER_REASONS).copied().unwrap_or_default();
    assert!(
        other_reasons <= pairs.div_ceil(PAIRS_PER_OTHER_REASONS_MIN),
        "{other_reasons} of {pairs} pairs are incompatible for other reasons"
    );
    println!("compared {pairs} pairs: {counts:?}");
}

/// Returns the outcomes to count, or how the results differ.
fn compare(case: &Value) -> Result<Vec<&'static str>, String> {
    let (Some(reader), Some(writer)) = (parse(&case["reader"])?, parse(&case["writer"])?) else {
        return Ok(vec!["invalid"]);
    };
    let ours = reader.incompatibilities(&writer).unwrap();
    let kinds: BTreeSet<_> = ours.iter().map(|one| one.kind).collect();
    let Some(java) = case["incompatibilities"].as_array() else {
        // Java throws on an ambiguous alias, and a registry treats that as incompatible.
        return if ours.is_empty() {
            Err("compatible despite an ambiguous alias".to_owned())
        } else {
            Ok(vec!["ambiguous alias"])
        };
    };
    let java_kinds = java.iter().map(|one| one["kind"].as_str().unwrap());
    if ours.is_empty() != java.is_empty() {
        return Err(format!("different verdicts: {ours:?}"));
    }
    let Some(first) = ours.first() else {
        return Ok(vec!["compatible"]);
    };
    let java_path = java[0]["path"].as_str().unwrap();
    if kinds != java_kinds.collect() || first.kind != java[0]["kind"] || first.path != java_path {
        println!("{OTHER_REASONS}: {ours:?}\n{case}");
        return Ok(vec![OTHER_REASONS]);
    }
    Ok(kinds.into_iter().chain(["incompatible"]).collect())
}

/// Returns the schema, or `None` if Java rejects it.
fn parse(case: &Value) -> Result<Option<AvroSchema>, String> {
    let ours = AvroSchema::parse(case["text"].as_str().unwrap(), &[]);
    match (ours, case["canonical"].as_str()) {
        (Err(_), None) => Ok(None),
        (Ok(schema), Some(java)) if schema.canonical() == java => Ok(Some(schema)),
        (Ok(schema), None) if lacks_enclosing_record(case, &schema) => Ok(None),
        (Ok(schema), _) => Err(format!("parsed as {}", schema.canonical())),
        (Err(error), _) => Err(error.to_string()),
    }
}

/// Recognizes a known difference: from inside a namespace, Java 1.12 does not find an enclosing
/// record without one.
fn lacks_enclosing_record(case: &Value, schema: &AvroSchema) -> bool {
    let error = case["error"].as_str().unwrap();
    let Some((_, undefined)) = error.split_once("Undefined schema: ") else {
        return false;
    };
    let NameParts { namespace, simple } = split_name(undefined);
    let mut types = schema.types.before(schema.types.next_id()).iter();
    !namespace.is_empty()
        && types.any(|one| matches!(one.kind, Kind::Record(_)) && one.full_name() == simple)
}
