//! Mutation of CBOR values. Most mutations of their bytes would not get past the decoder.

use ciborium::Value;

const INTEGERS: [i64; 12] = [
    -1,
    0,
    33,
    4096,
    10_001,
    i16::MAX as i64,
    u16::MAX as i64,
    i32::MIN as i64,
    i32::MAX as i64,
    u32::MAX as i64,
    i64::MIN,
    i64::MAX,
];

const WORDS: [&str; 14] = [
    "",
    "t",
    "u",
    "1",
    "2",
    "3",
    "-1",
    "*",
    "true",
    "NaN",
    "2147483647",
    "9223372036854775807",
    "__consumer_offsets",
    "__transaction_state",
];

/// A deterministic source of mutations.
pub struct Mutator(pub u64);

impl Mutator {
    /// Returns a number below `limit`, which must be positive.
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005);
        self.0 = self.0.wrapping_add(1);
        (self.0 >> 33) as usize % limit
    }

    /// Changes one item inside `value`, keeping its type. `words` are additional replacements for
    /// strings.
    pub fn mutate(&mut self, value: &mut Value, words: &[String]) {
        match value {
            Value::Bool(flag) => *flag = !*flag,
            Value::Integer(number) if self.below(4) == 0 => {
                *number = INTEGERS[self.below(INTEGERS.len())].into();
            }
            Value::Integer(number) => *number = self.below(7).into(),
            Value::Float(number) => {
                *number = [f64::NAN, f64::INFINITY, -1.0, 1e-300][self.below(4)]
            }
            Value::Bytes(bytes) => {
                if let Some(last) = bytes.last_mut() {
                    *last = self.below(4) as u8;
                }
            }
            Value::Text(text) => match self.below(8) {
                0 => *text = text.repeat(300 / (text.len() + 1)),
                1..4 => text.clone_from(&words[self.below(words.len())]),
                _ => *text = WORDS[self.below(WORDS.len())].to_owned(),
            },
            Value::Array(items) if !items.is_empty() => {
                let index = self.below(items.len());
                match self.below(10) {
                    0 => drop(items.remove(index)),
                    1 => items.push(items[index].clone()),
                    _ => self.mutate(&mut items[index], words),
                }
            }
            Value::Map(fields) if !fields.is_empty() => {
                let index = self.below(fields.len());
                self.mutate(&mut fields[index].1, words);
            }
            _ => {}
        }
    }
}
