//! The patterns of `PSUBSCRIBE`: `*`, `?`, `[a-z]`, `[^a]` and `\`, applied to bytes.
//!
//! Matching uses the Shift-And algorithm (Baeza-Yates and Gonnet, 1992). It takes one step for each
//! byte of the name, whereas backtracking lets a hostile pattern take exponential time
//! (CVE-2022-36021).
//!
//! State N means that the first N elements of the pattern have matched, where `*` is not an element
//! but a loop on a state. The matcher tracks all possible states at once, as bits. For the pattern
//! `a*b`, state 1 loops and state 2 accepts:
//!
//! ```text
//! input          a      b        x      b
//! states   {0}   {1}    {1, 2}   {1}    {1, 2}    "abxb" matches
//! ```

use tokio::task::coop::consume_budget;

use crate::error::{RedisError, Result};

/// A set of states. Bit N means that N elements of the pattern have matched, not counting `*`.
type States = u128;

const ELEMENTS_MAX: usize = States::BITS as usize - 1;

/// A compiled pattern.
pub(crate) struct Glob {
    /// For each byte, the states that it advances.
    advancing: [States; 256],
    /// The states at a `*`, which every byte keeps.
    looping: States,
    accepting: States,
}

impl Glob {
    pub(crate) fn compile(mut pattern: &[u8]) -> Result<Self> {
        let mut glob = Self {
            advancing: [0; 256],
            looping: 0,
            accepting: 1,
        };

        while let Some(&byte) = pattern.split_off_first() {
            // The accepting state of the pattern so far is where the next element starts.
            let state = glob.accepting;
            match byte {
                b'*' => {
                    glob.looping |= state;
                    continue;
                }
                b'?' => glob.add_range(u8::MIN, u8::MAX, state),
                b'[' => glob.add_class(&mut pattern, state),
                b'\\' => {
                    // A backslash at the end of the pattern stands for itself.
                    let escaped = pattern.split_off_first().copied().unwrap_or(byte);
                    glob.add_range(escaped, escaped, state);
                }
                _ => glob.add_range(byte, byte, state),
            }

            // Move on to the next bit, unless there is none.
            glob.accepting = state.checked_mul(2).ok_or(RedisError::Limit(
                ELEMENTS_MAX,
                "bytes besides '*' are allowed in a pattern",
            ))?;
        }
        Ok(glob)
    }

    /// Lets the bytes from `low` to `high` advance `state`.
    fn add_range(&mut self, low: u8, high: u8, state: States) {
        for byte in low..=high {
            self.advancing[usize::from(byte)] |= state;
        }
    }

    /// Consumes a class after its `[`. As in Redis, the end of the pattern closes the class, and a
    /// range may be reversed.
    fn add_class(&mut self, pattern: &mut &[u8], state: States) {
        let is_negated = pattern.starts_with(b"^");
        if is_negated {
            *pattern = &pattern[1..];
        }

        loop {
            let (low, high, len) = match **pattern {
                [] | [b']', ..] => break,
                [b'\\', byte, ..] => (byte, byte, 2),
                [from, b'-', to, ..] => (from.min(to), from.max(to), 3),
                [byte, ..] => (byte, byte, 1),
            };
            self.add_range(low, high, state);
            *pattern = &pattern[len..];
        }
        // Skip the closing bracket.
        pattern.split_off_first();

        if is_negated {
            for states in &mut self.advancing {
                *states ^= state;
            }
        }
    }

    /// Returns whether the pattern matches the whole of `name`.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        let mut states: States = 1;
        for &byte in name {
            let advanced = (states & self.advancing[usize::from(byte)]) << 1;
            states = advanced | (states & self.looping);
            if states == 0 {
                return false;
            }
        }
        states & self.accepting != 0
    }
}

/// Counts steps of matching against the task's time slice, so that other connections get their
/// turn.
pub(super) async fn charge(steps: usize) {
    const STEPS_PER_UNIT: usize = 1024;
    for _ in 0..=steps / STEPS_PER_UNIT {
        consume_budget().await;
    }
}

/// Returns text with which every name that matches `pattern` begins.
pub(super) fn literal_prefix(pattern: &str) -> &str {
    pattern
        .split(['*', '?', '[', '\\'])
        .next()
        .unwrap_or_default()
}
