//! Where the services keep the format version of what they store.
//!
//! A record has its version in the header [`VERSION_HEADER`], and a JSON file in the member
//! `format_version`. Version 1 has neither, so only later versions need to write them.
//!
//! ```
//! use tailwater_client::Record;
//! use tailwater_client::stored_format::{StoredFormat, json_version, record_version, with_version};
//!
//! const FORMAT: StoredFormat = StoredFormat::new("the example", 1);
//! let record = Record::new("value");
//! assert!(FORMAT.check(record_version(&record)).is_ok());
//! assert!(FORMAT.check(record_version(&with_version(record, 2))).is_err());
//! assert!(FORMAT.check(json_version(br#"{"format_version": 2}"#)).is_err());
//! ```

use serde::Deserialize;
pub use tailwater_codec::{NewerFormat, StoredFormat};

use crate::{Header, Record};

/// The name of the record header whose value is the format version, in decimal.
pub const VERSION_HEADER: &str = "tailwater.format";

/// Returns the format version of a record.
#[must_use]
pub fn record_version(record: &Record) -> u32 {
    let is_version = |header: &&Header| header.key == VERSION_HEADER.as_bytes();
    let parse = |header: &Header| -> Option<u32> {
        str::from_utf8(header.value.as_deref()?).ok()?.parse().ok()
    };
    let header = record.headers.iter().find(is_version);
    header.and_then(parse).unwrap_or(1)
}

/// Marks a record as having a format version.
#[must_use]
pub fn with_version(mut record: Record, version: u32) -> Record {
    record.headers.push(Header {
        key: VERSION_HEADER.into(),
        value: Some(version.to_string().into()),
    });
    record
}

/// Returns the format version of a JSON object. Anything else has version 1, whose decoder then
/// reports what is wrong with it.
#[must_use]
pub fn json_version(json: &[u8]) -> u32 {
    #[derive(Deserialize)]
    struct Versioned {
        format_version: u32,
    }

    // Serde would also take the first element of an array for the field.
    if !json.trim_ascii_start().starts_with(b"{") {
        return 1;
    }
    serde_json::from_slice::<Versioned>(json).map_or(1, |object| object.format_version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_without_a_version_has_version_1() {
        assert_eq!(record_version(&Record::default()), 1);
        assert_eq!(record_version(&with_version(Record::default(), 12)), 12);

        for json in ["", "[7]", "{", r#"{"a": {"format_version": 7}}"#] {
            assert_eq!(json_version(json.as_bytes()), 1, "{json}");
        }
        assert_eq!(json_version(br#" {"a": [], "format_version": 12}"#), 12);
    }
}
