//! Finds the line of an entry in a YAML document, so that `tailwater apply` can report a problem as
//! `FILE:LINE`.
//!
//! The YAML library reports positions only in errors. So [`line_of`] deserializes the document with
//! a visitor that follows a path such as `["topics", "orders", "partitions"]`, and fails on purpose
//! at the end of the path. The position of that error is the result.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Returns the line of the entry at `path`, which consists of mapping keys and sequence indexes.
pub(super) fn line_of(text: &str, path: &[String]) -> Option<usize> {
    if path.is_empty() {
        return None;
    }

    let document = serde_yaml_ng::Deserializer::from_str(text);
    let error = Search(path).deserialize(document).err()?;
    error.location().map(|location| location.line())
}

/// A search for a path below a node. An empty path fails at the node itself.
struct Search<'a>(&'a [String]);

/// A search at one mapping key. It fails if the key is the end of the path, and otherwise yields
/// whether the path continues in the key's value.
struct KeySearch<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for Search<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Search<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping or a sequence")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let (_, rest) = self
            .0
            .split_first()
            .ok_or_else(|| A::Error::custom("found"))?;
        while let Some(is_on_path) = map.next_key_seed(KeySearch(self.0))? {
            if is_on_path {
                map.next_value_seed(Search(rest))?;
            } else {
                map.next_value::<IgnoredAny>()?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let (index, rest) = self
            .0
            .split_first()
            .ok_or_else(|| A::Error::custom("found"))?;
        for _ in 0..index.parse::<usize>().map_err(A::Error::custom)? {
            items.next_element::<IgnoredAny>()?;
        }
        items.next_element_seed(Search(rest)).map(drop)
    }
}

impl<'de> DeserializeSeed<'de> for KeySearch<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for KeySearch<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<bool, E> {
        match self.0 {
            [last] if last == key => Err(E::custom("found")),
            path => Ok(path.first().is_some_and(|first| first == key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_keys_and_sequence_items() {
        let text =
            "# comment\na:\n  1:\n    k: v\n  2:\n    k: v\nb:\n  - x: 1\n  - x: 2\n    y: 3\n";
        let line = |path: &str| {
            line_of(
                text,
                &path.split('/').map(str::to_owned).collect::<Vec<_>>(),
            )
        };
        let found = ["a", "a/2", "a/2/k", "b/1", "b/1/y", "a/3", "c"].map(line);
        assert_eq!(
            found,
            [Some(2), Some(5), Some(6), Some(9), Some(10), None, None]
        );
        assert_eq!(line_of(text, &[]), None);
    }
}
