//! The patterns of `PSUBSCRIBE`: `*`, `?`, `[a-z]`, `[^a]` and `\` on bytes.
//!
//! Matching uses the Shift-And algorithm (Baeza-Yates and Gonnet, 1992). It takes one step for each byte of the name,
//! whereas backtracking lets a hostile pattern take exponential time (CVE-2022-36021).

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
            let state = glob.accepting;
            match byte {
                b'*' => {
                    glob.looping |= state;
                    continue;
                }
                b'?' => glob.advancing.iter_mut().for_each(|it| *it |= state),
                b'[' => glob.add_class(&mut pattern, state),
                b'\\' => {
                    glob.advancing[usize::from(*pattern.split_off_first().unwrap_or(&byte))] |=
                        state
                }
                _ => glob.advancing[usize::from(byte)] |= state,
            }
            glob.accepting = state.checked_mul(2).ok_or(RedisError::Limit(
                ELEMENTS_MAX,
                "bytes besides '*' are allowed in a pattern",
            ))?;
        }
        Ok(glob)
    }

    /// Consumes the rest of a class. As in Redis, the end of the pattern closes it, and a range may be reversed.
    fn add_class(&mut self, pattern: &mut &[u8], state: States) {
        let is_negated = pattern.starts_with(b"^");
        *pattern = &pattern[usize::from(is_negated)..];
        loop {
            let (low, high, len) = match **pattern {
                [] | [b']', ..] => break,
                [b'\\', byte, ..] => (byte, byte, 2),
                [from, b'-', to, ..] => (from.min(to), from.max(to), 3),
                [byte, ..] => (byte, byte, 1),
            };
            (low..=high).for_each(|byte| self.advancing[usize::from(byte)] |= state);
            *pattern = &pattern[len..];
        }
        pattern.split_off_first();
        if is_negated {
            self.advancing.iter_mut().for_each(|it| *it ^= state);
        }
    }

    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        let step = |states: States, byte: &u8| {
            let next =
                ((states & self.advancing[usize::from(*byte)]) << 1) | (states & self.looping);
            (next != 0).then_some(next)
        };
        name.iter()
            .try_fold(1, step)
            .is_some_and(|states| states & self.accepting != 0)
    }
}

/// Counts steps of matching against the task's time slice, so that other connections get their turn.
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
