//! A Delta Lake table's `protocol` action, which lists what its readers and writers must support.

use serde_json::{Value, json};
use tailwater_jobs::JobError;

use crate::error::Result;

pub(super) const DELETION_VECTORS: &str = "deletionVectors";
pub(super) const TIMESTAMP_NTZ: &str = "timestampNtz";
/// The features of writer version 2. A sink rejects a table that has an invariant.
const BASIC_FEATURES: [&str; 2] = ["appendOnly", "invariants"];
/// The features that concern only columns of a type that a sink rejects.
const UNUSED_FEATURES: [&str; 2] = ["variantType", "variantType-preview"];
/// The versions from which a table lists its features.
const LISTING_READER_VERSION: i64 = 3;
const LISTING_WRITER_VERSION: i64 = 7;

fn listed<'a>(protocol: &'a Value, key: &str) -> Vec<&'a str> {
    let features = protocol[key].as_array().into_iter().flatten();
    features.filter_map(Value::as_str).collect()
}

pub(super) fn has_feature(protocol: &Value, feature: &str) -> bool {
    listed(protocol, "writerFeatures").contains(&feature)
}

/// Rejects a table whose writers must do something that a sink does not.
pub(super) fn check(protocol: &Value) -> Result<()> {
    let is_supported = |feature: &&str| {
        [DELETION_VECTORS, TIMESTAMP_NTZ].contains(feature)
            || BASIC_FEATURES.contains(feature)
            || UNUSED_FEATURES.contains(feature)
    };
    match protocol["minWriterVersion"].as_i64() {
        Some(1 | 2) => Ok(()),
        Some(LISTING_WRITER_VERSION)
            if listed(protocol, "writerFeatures").iter().all(is_supported) =>
        {
            Ok(())
        }
        _ => Err(JobError::Fatal(format!(
            "sinks support Delta writer version 2, {DELETION_VECTORS} and {TIMESTAMP_NTZ}, but \
             the table needs {protocol}"
        ))),
    }
}

/// Returns the protocol with which a table can use `features`, unless the `current` one suffices.
/// `current` is null for a new table. Each feature concerns both readers and writers.
pub(super) fn upgraded(current: &Value, features: &[&str]) -> Option<Value> {
    let mut missing = features.to_vec();
    missing.retain(|feature| !has_feature(current, feature));
    if missing.is_empty() {
        let basic = json!({"minReaderVersion": 1, "minWriterVersion": 2});
        return current.is_null().then_some(basic);
    }

    let mut reader_features = listed(current, "readerFeatures");
    let mut writer_features = listed(current, "writerFeatures");
    if current["minWriterVersion"] != LISTING_WRITER_VERSION {
        writer_features.extend(BASIC_FEATURES);
    }
    reader_features.extend(&missing);
    writer_features.extend(&missing);
    Some(json!({
        "minReaderVersion": LISTING_READER_VERSION,
        "minWriterVersion": LISTING_WRITER_VERSION,
        "readerFeatures": reader_features,
        "writerFeatures": writer_features,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_keeps_the_features_that_a_table_has() {
        let basic = upgraded(&Value::Null, &[]).unwrap();
        assert_eq!(upgraded(&basic, &[]), None);

        let first = upgraded(&basic, &[DELETION_VECTORS]).unwrap();
        let second = upgraded(&first, &[TIMESTAMP_NTZ]).unwrap();
        assert_eq!(
            listed(&second, "writerFeatures"),
            ["appendOnly", "invariants", DELETION_VECTORS, TIMESTAMP_NTZ]
        );
        assert_eq!(upgraded(&second, &[DELETION_VECTORS]), None);
        check(&second).unwrap();
        check(&upgraded(&second, &["columnMapping"]).unwrap()).unwrap_err();
    }
}
