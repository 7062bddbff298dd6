//! The hashes of the rows that a change removes and adds.

use std::borrow::Cow;
use std::collections::HashMap;

use twox_hash::XxHash64;

use super::types::{Cell, Definition, Kind};
use crate::envelope::Change;

/// The memory for the rows of one transaction, and an estimate of that for a row besides its
/// columns.
const TRANSACTION_BYTES_MAX: usize = 32 << 20;
const ROW_OVERHEAD_BYTES: usize = 100;
/// The significant digits that the server prints of a double.
const DOUBLE_DIGITS_MAX: usize = 17;

/// The hashes of one row. Their sums are stored, so the hash of a value must never change.
#[derive(Clone)]
pub(super) struct RowHashes {
    /// Zero in a table without a key.
    pub(super) key: u64,
    /// Each value hashed with the key, or zero for NULL.
    pub(super) columns: Vec<u64>,
}

impl RowHashes {
    fn new(definition: &Definition, row: &[Cell<'_>]) -> Self {
        let hash = |seed, index: usize| {
            let value = canonical(&definition.columns[index].kind, row.get(index)?.as_ref()?);
            Some(XxHash64::oneshot(seed, &value))
        };
        let key = definition
            .key
            .iter()
            .fold(0, |seed, index| hash(seed, *index).unwrap_or(seed));
        let columns = (0..definition.columns.len()).map(|index| hash(key, index).unwrap_or(0));
        Self {
            key,
            columns: columns.collect(),
        }
    }
}

/// The effect of a change on a checksum. A TRUNCATE has neither row.
pub(super) struct HashedChange {
    pub(super) removed: Option<RowHashes>,
    pub(super) added: Option<RowHashes>,
}

impl HashedChange {
    pub(super) fn new(definition: &Definition, change: &Change<Vec<Cell<'_>>>) -> Self {
        let rows = match change {
            Change::Read(row) | Change::Insert(row) => [None, Some(row)],
            Change::Update(old, new) => [old.as_ref(), Some(new)],
            Change::Delete(row) => [Some(row), None],
            Change::Truncate => [None, None],
        };
        let [removed, added] = rows.map(|row| row.map(|cells| RowHashes::new(definition, cells)));
        Self { removed, added }
    }
}

/// The rows that the open transaction has updated or deleted. When it is full, it starts again
/// empty.
///
/// If a statement and its cascade both change a row, MySQL 9.6 logs the original row for both, and
/// may delete it twice.
#[derive(Default)]
pub(super) struct TransactionRows {
    /// By a hash of the table's name and the key. A deleted row is `None`.
    rows: HashMap<u64, Option<RowHashes>>,
    bytes: usize,
}

impl TransactionRows {
    /// Replaces the old row of a change in a table with a key by what the transaction has left of
    /// it.
    pub(super) fn correct(&mut self, table: &str, change: &mut HashedChange) {
        let id = |row: &RowHashes| XxHash64::oneshot(row.key, table.as_bytes());
        let Some(old) = change.removed.take() else {
            if let Some(inserted) = &change.added {
                self.rows.remove(&id(inserted));
            }
            return;
        };
        if self.bytes > TRANSACTION_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += ROW_OVERHEAD_BYTES + size_of_val(&old.columns[..]);
        change.removed = self.rows.insert(id(&old), None).unwrap_or(Some(old));
        if let Some(new) = &change.added {
            self.rows.insert(id(new), Some(new.clone()));
        }
    }
}

/// Returns the same bytes for a value from a query and from the log, also after a conversion to
/// another character set.
fn canonical<'a>(kind: &Kind, value: &'a [u8]) -> Cow<'a, [u8]> {
    let converted = match kind {
        Kind::Float | Kind::Double => float_bytes(value).map(|bytes| bytes.to_vec().into()),
        Kind::Json => Some(canonical_json(value).into()),
        Kind::Text(_) | Kind::Inet => kind.text(value).map(|text| match text {
            Cow::Borrowed(text) => text.as_bytes().into(),
            Cow::Owned(text) => text.into_bytes().into(),
        }),
        _ => None,
    };
    converted.unwrap_or(value.into())
}

fn float_bytes(text: &[u8]) -> Option<[u8; 8]> {
    let number: f64 = str::from_utf8(text).ok()?.parse().ok()?;
    // The addition removes the sign of a zero.
    Some((number + 0.0).to_le_bytes())
}

/// Removes the spaces between tokens, the line breaks in the server's Base64, and the notation of
/// doubles.
fn canonical_json(mut text: &[u8]) -> Vec<u8> {
    let mut canonical = Vec::with_capacity(text.len());
    while !text.is_empty() {
        let token;
        (token, text) = text.split_at(json_token_length(text));
        match token {
            b" " => {}
            [b'-' | b'0'..=b'9', ..] if is_double(token) => {
                canonical.extend(float_bytes(token).unwrap_or_default());
            }
            _ if token.starts_with(b"\"base64:type") => {
                canonical.extend(String::from_utf8_lossy(token).replace(r"\n", "").bytes());
            }
            _ => canonical.extend(token),
        }
    }
    canonical
}

/// Returns the length of the string or number with which a text starts, or else 1.
fn json_token_length(text: &[u8]) -> usize {
    if text[0] != b'"' {
        let is_numeric = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
        return text.iter().take_while(is_numeric).count().max(1);
    }
    let mut end = 1;
    while let Some(&byte) = text.get(end).filter(|byte| **byte != b'"') {
        end += 1 + usize::from(byte == b'\\');
    }
    text.len().min(end + 1)
}

/// Returns whether a number is neither an integer nor a decimal with more digits than a double has.
fn is_double(number: &[u8]) -> bool {
    let mantissa = number.split(|byte| b"eE".contains(byte)).next();
    let digits = || {
        mantissa
            .into_iter()
            .flatten()
            .filter(|byte| byte.is_ascii_digit())
    };
    let zeros = digits().take_while(|digit| **digit == b'0').count()
        + digits().rev().take_while(|digit| **digit == b'0').count();
    number.iter().any(|byte| b".eE".contains(byte)) && digits().count() <= zeros + DOUBLE_DIGITS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_only_the_notation_of_json() {
        let is_same =
            |a: &str, b: &str| canonical_json(a.as_bytes()) == canonical_json(b.as_bytes());
        assert!(is_same(
            r#"{"a": [1e20, true], "b\\": "\" ", "c": "base64:type15:eH\nh4"}"#,
            r#"{"a":[100000000000000000000.0,true],"b\\":"\" ","c":"base64:type15:eHh4"}"#
        ));
        for (one, other) in [
            (r#"["\" a"]"#, r#"["\"a"]"#),
            (r#""a\n""#, r#""a""#),
            (r#""1.0""#, r#""1.00""#),
            ("9007199254740993", "9007199254740992"),
            ("12345678901234567.01", "12345678901234567.99"),
            (r#""\"#, r#"""#),
        ] {
            assert!(!is_same(one, other), "{one}");
        }
    }

    #[test]
    fn remembers_a_limited_number_of_rows() {
        let mut transaction = TransactionRows::default();
        let mut is_removed = |key| {
            let columns = vec![0; 1000];
            let mut change = HashedChange {
                removed: Some(RowHashes { key, columns }),
                added: None,
            };
            transaction.correct("shop.t", &mut change);
            change.removed.is_some()
        };
        assert!(is_removed(0) && !is_removed(0));
        assert!((1..(TRANSACTION_BYTES_MAX / 8000) as u64).all(&mut is_removed));
        assert!(is_removed(0));
    }
}
