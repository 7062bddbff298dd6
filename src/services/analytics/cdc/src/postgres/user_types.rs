//! User-defined types, whose changes alter the text of stored values without a trace in the log.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;

use super::types::NESTING_MAX;

/// PostgreSQL's `FirstNormalObjectId`. The types below it are built in.
pub(super) const FIRST_USER_OID: u32 = 16384;

/// An expression for the types that `t`, a row of `pg_type`, consists of. PostgreSQL 13 has no
/// `rngmultitypid`.
const PARTS: &str = "CASE t.typtype
    WHEN 'd' THEN ARRAY[t.typbasetype]
    WHEN 'b' THEN array_remove(ARRAY[t.typelem], 0::oid)
    WHEN 'c' THEN ARRAY(SELECT atttypid FROM pg_attribute WHERE attrelid = t.typrelid AND attnum > \
                     0 AND NOT attisdropped ORDER BY attnum)
    WHEN 'e' THEN '{}'
    ELSE ARRAY(SELECT rngsubtype FROM pg_range r WHERE t.oid IN (rngtypid, \
                     (to_json(r)->>'rngmultitypid')::oid))
END";

/// Returns an expression for an array of the user-defined types in and below those that the query
/// `roots` selects.
pub(super) fn used_by(roots: &str) -> String {
    format!(
        "ARRAY(WITH RECURSIVE used(id) AS ({roots} UNION SELECT unnest((SELECT {PARTS} FROM \
         pg_type t WHERE t.oid = id)) FROM used WHERE id >= {FIRST_USER_OID})
         SELECT id FROM used WHERE id >= {FIRST_USER_OID})"
    )
}

#[derive(Clone, Deserialize)]
struct UserType {
    /// The type's `typtype`. A base type with a part is an array.
    kind: char,
    parts: Vec<u32>,
    labels: BTreeSet<String>,
}

/// The user-defined types of one table, by OID.
#[derive(Clone, Deserialize)]
pub(super) struct UserTypes(BTreeMap<u32, UserType>);

impl UserTypes {
    /// Returns an expression for those of `c`, a row of `pg_class`.
    pub(super) fn expression() -> String {
        let used = used_by("SELECT atttypid FROM pg_attribute WHERE attrelid = c.oid");
        format!(
            "(SELECT coalesce(json_object_agg(t.oid, json_build_object(
                'kind', typtype, 'parts', ({PARTS})::int8[], 'labels', ARRAY(SELECT enumlabel FROM \
             pg_enum WHERE enumtypid = t.oid)
             )), '{{}}') FROM pg_type t WHERE t.oid = ANY({used}))"
        )
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a value has only the labels and attributes that its type has now. `depth`
    /// starts at 0.
    pub(super) fn allows(&self, oid: u32, text: &str, depth: usize) -> bool {
        let Some(user_type) = self.0.get(&oid).filter(|_| depth < NESTING_MAX) else {
            return true;
        };

        let parts = &user_type.parts[..];
        let inner = text
            .get(1..text.len().saturating_sub(1))
            .unwrap_or_default();
        match (user_type.kind, parts) {
            ('e', _) => user_type.labels.contains(text),
            ('d', [base]) => self.allows(*base, text, depth + 1),
            ('c', _) => {
                items(inner, "", "").count() == parts.len().max(1)
                    && self.allows_items(items(inner, "", ""), parts, depth)
            }
            ('b', [_]) => {
                // The bounds of an array's dimensions may precede its items.
                let list = text.trim_start_matches(|character| character != '{');
                self.allows_items(items(list, "{}", "NULL"), parts, depth)
            }
            ('r' | 'm', _) => {
                text == "empty" || self.allows_items(items(inner, "[]()", ""), parts, depth)
            }
            _ => true,
        }
    }

    /// Returns whether each item is null or valid for its type. The types in `oids` repeat.
    fn allows_items(
        &self,
        items: impl Iterator<Item = Option<String>>,
        oids: &[u32],
        depth: usize,
    ) -> bool {
        for (item, oid) in items.zip(oids.iter().cycle()) {
            if item.is_some_and(|text| !self.allows(*oid, &text, depth + 1)) {
                return false;
            }
        }
        true
    }
}

/// Splits a list at its commas, and removes quotes and `brackets`. An unquoted item is `None` if it
/// is empty or `null`.
fn items(text: &str, brackets: &str, null: &str) -> impl Iterator<Item = Option<String>> {
    let mut rest = text.chars().chain([',']).peekable();
    std::iter::from_fn(move || {
        let mut item = String::new();
        let mut in_quotes = false;
        let mut has_quotes = false;
        loop {
            match rest.next()? {
                '\\' => item.push(rest.next()?),
                '"' if in_quotes && rest.next_if_eq(&'"').is_some() => item.push('"'),
                '"' => (in_quotes, has_quotes) = (!in_quotes, true),
                ',' if !in_quotes => {
                    return Some((has_quotes || !item.is_empty() && item != null).then_some(item));
                }
                other if in_quotes || !brackets.contains(other) => item.push(other),
                _ => {}
            }
        }
    })
}
