//! The values of one record that fit no column of a data lake table.
//!
//! They are kept in the column `_overflow`, as a JSON object that has each value under its JSON
//! Pointer. While the record is parsed, [`Overflow::push`] notes the position of such a value. As
//! the parser leaves each enclosing object or array, [`Overflow::nest`] prepends one step to the
//! pointer:
//!
//! ```text
//!   {"items": [{"price": "n/a"}]}    /price  ->  /0/price  ->  /items/0/price
//! ```

use std::ops::Range;

/// The values of one record that go to `_overflow`.
#[derive(Debug, Default)]
pub(crate) struct Overflow {
    values: Vec<OverflowValue>,
}

#[derive(Debug)]
struct OverflowValue {
    /// The value's JSON Pointer (RFC 6901).
    pointer: String,
    /// The value's position in the record's JSON.
    range: Range<usize>,
}

/// Returns the part of a pointer that selects a member.
pub(crate) fn pointer_token(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}

impl Overflow {
    pub(crate) fn len(&self) -> usize {
        self.values.len()
    }

    /// Adds a value. Its pointer is completed from the inside out, by [`Overflow::nest`].
    pub(crate) fn push(&mut self, range: Range<usize>) {
        self.values.push(OverflowValue {
            pointer: String::new(),
            range,
        });
    }

    /// Prepends the member or item `name` to the pointers of the values from index `first` on.
    #[cold]
    pub(crate) fn nest(&mut self, first: usize, name: &str) {
        let token = pointer_token(name);
        for value in &mut self.values[first..] {
            value.pointer.insert_str(0, &token);
        }
    }

    /// Returns an upper bound on the memory that [`Overflow::nest`] adds for the same arguments.
    pub(crate) fn pointer_bytes(&self, first: usize, name: &str) -> usize {
        // Escaping can double the length of the name.
        (self.values.len() - first) * (2 * name.len() + size_of::<OverflowValue>())
    }

    /// Returns a JSON object with a member for each value, or `None` if there is none.
    pub(crate) fn to_json(&self, record: &[u8]) -> Option<Vec<u8>> {
        let mut json = Vec::new();
        for OverflowValue { pointer, range } in &self.values {
            json.push(if json.is_empty() { b'{' } else { b',' });
            serde_json::to_writer(&mut json, pointer).expect("a string can be written to memory");
            json.push(b':');
            json.extend_from_slice(&record[range.clone()]);
        }

        if json.is_empty() {
            return None;
        }
        json.push(b'}');
        Some(json)
    }
}
