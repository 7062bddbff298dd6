//! The values of one record that fit no column.

use std::ops::Range;

/// The JSON Pointer (RFC 6901) of each value, and its position in the record's JSON.
#[derive(Debug, Default)]
pub(crate) struct Overflow(Vec<(String, Range<usize>)>);

/// Returns the part of a pointer that selects a member.
pub(crate) fn pointer_token(name: &str) -> String {
    format!("/{}", name.replace('~', "~0").replace('/', "~1"))
}

impl Overflow {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Adds a value. Its pointer is completed from the inside out, by [`Overflow::nest`].
    pub(crate) fn push(&mut self, range: Range<usize>) {
        self.0.push((String::new(), range));
    }

    /// Says that the values from index `first` on are in the member or item `name`.
    #[cold]
    pub(crate) fn nest(&mut self, first: usize, name: &str) {
        let token = pointer_token(name);
        for (pointer, _) in &mut self.0[first..] {
            pointer.insert_str(0, &token);
        }
    }

    /// Returns an upper bound on the size of the pointers.
    pub(crate) fn pointer_bytes(&self, first: usize, name: &str) -> usize {
        (self.0.len() - first) * (2 * name.len() + size_of::<(String, Range<usize>)>())
    }

    /// Returns a JSON object with a member for each value, or `None` if there is none.
    pub(crate) fn to_json(&self, record: &[u8]) -> Option<Vec<u8>> {
        let mut json = Vec::new();
        for (pointer, range) in &self.0 {
            json.push(if json.is_empty() { b'{' } else { b',' });
            serde_json::to_writer(&mut json, pointer).expect("a string can be written to memory");
            json.push(b':');
            json.extend_from_slice(&record[range.clone()]);
        }
        (!json.is_empty()).then(|| [json, vec![b'}']].concat())
    }
}
