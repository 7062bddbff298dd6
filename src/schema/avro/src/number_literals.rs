//! The numbers of a JSON value as they were written.
//!
//! Parsing turns a number into a 64-bit integer or a double, but a decimal can have 38 digits. The
//! parsed value keeps the order of the text, so its numbers can be paired with the text's.

use std::collections::BTreeMap;

use tailwater_schema_format::{Json, SchemaError};

/// The text of each number in a value, by the number's address.
pub(crate) struct NumberLiterals<'a>(BTreeMap<*const Json, &'a str>);

impl<'a> NumberLiterals<'a> {
    /// Finds the numbers of `value` in the `text` from which it was parsed.
    pub(crate) fn find(text: &'a str, value: &'a Json) -> Result<Self, SchemaError> {
        let literals = scan(text);
        let mut numbers = Vec::new();
        collect_numbers(value, &mut numbers);

        // Parsing drops a member whose name is repeated.
        if numbers.len() != literals.len() {
            let reason = "an object has two members with the same name";
            return Err(SchemaError::InvalidRecord(reason.to_owned()));
        }
        Ok(Self(numbers.into_iter().zip(literals).collect()))
    }

    /// Returns the text of a part of the value, if that part is a number.
    pub(crate) fn get(&self, part: &Json) -> Option<&'a str> {
        self.0.get(&std::ptr::from_ref(part)).copied()
    }
}

fn collect_numbers(value: &Json, numbers: &mut Vec<*const Json>) {
    match value {
        Json::Number(_) => numbers.push(value),
        Json::Array(items) => {
            for item in items {
                collect_numbers(item, numbers);
            }
        }
        Json::Object(members) => {
            for (_, member) in members {
                collect_numbers(member, numbers);
            }
        }
        Json::Null | Json::Bool(_) | Json::String(_) => {}
    }
}

/// Returns the numbers in valid JSON text.
fn scan(text: &str) -> Vec<&str> {
    let is_in_number = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let mut literals = Vec::new();
    let mut is_in_string = false;
    let mut bytes = text.bytes().enumerate().peekable();
    while let Some((start, byte)) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'-' | b'0'..=b'9' if !is_in_string => {
                let mut last = start;
                while let Some((index, _)) = bytes.next_if(|(_, byte)| is_in_number(byte)) {
                    last = index;
                }
                literals.push(&text[start..=last]);
            }
            _ => {}
        }
    }
    literals
}
