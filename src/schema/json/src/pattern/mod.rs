//! Compiles and runs the ECMA-262 regular expressions of `pattern` and `patternProperties`, with
//! limits on their size and matching cost.
//!
//! The `jsonschema` crate provides two engines: `regex`, which takes linear time, and
//! `fancy_regex`, which backtracks. Neither can be interrupted, so the worst case of each operation
//! is charged to a [`Budget`] in advance: bytes for a compilation, and *steps* of CPU time for a
//! search. To keep ordinary patterns cheap, both operations start with a small limit and are
//! retried with larger ones.
//!
//! [`Shape`] provides the estimates. A pattern's *positions* are its length with counted
//! repetitions written out, so `a{1000}` has about a thousand. A *state* is a state of the compiled
//! automaton.

mod shape;

use std::sync::OnceLock;

use jsonschema::error::ValidationErrorKind;
use jsonschema::{PatternOptions, Validator};
use serde_json::{Value, json};
use tailwater_schema_format::{SchemaError, check_limit};

use self::shape::Shape;
use crate::budget::Budget;
use crate::text::quote;

const PATTERN_BYTES_MAX: usize = 4096;
/// The memory that is charged for each byte of a pattern's text, in addition to the compiled size.
const MEMORY_BYTES_PER_TEXT_BYTE: usize = 64;
/// Limits on the compiled size that are tried in turn.
const SIZE_LIMITS: [usize; 3] = [16 << 10, 256 << 10, 2 << 20];
/// Limits on the backtracks of one search that are tried in turn.
const BACKTRACK_LIMITS: [usize; 3] = [128, 2_000, 20_000];
/// Maximum positions of a pattern that needs the backtracking engine. That engine runs a repetition
/// as a loop, so a large count is caught by neither the size limit nor the backtrack limit.
const BACKTRACKING_POSITIONS_MAX: usize = 10_000;
/// The compiled size that counts for a case-insensitive class, because folding it can take
/// milliseconds.
const FOLDED_CLASS_BYTES: usize = 256 << 10;
/// The approximate compiled size of one state.
const STATE_BYTES: usize = 32;
/// The visits of a state that count as one step.
const STATES_PER_STEP: usize = 32;
/// The bytes that the backtracking engine may scan again in one step.
const RESCANNED_BYTES_PER_STEP: usize = 256;

/// A compiled regular expression.
#[derive(Debug)]
pub(crate) struct Pattern {
    pub(crate) text: String,
    shape: Shape,
    size_limit: usize,
    /// A validator for each of [`BACKTRACK_LIMITS`]. All but the first are compiled when a search
    /// needs them.
    validators: [OnceLock<Option<Validator>>; 3],
}

impl Pattern {
    /// Compiles a pattern and charges its size in bytes to `memory`. Only a pattern that may
    /// contain look-around or a backreference gets the backtracking engine.
    pub(crate) fn compile(text: &str, memory: &mut Budget) -> Result<Self, SchemaError> {
        check_limit("a pattern's size in bytes", text.len(), PATTERN_BYTES_MAX)?;
        let invalid =
            |reason| SchemaError::InvalidSchema(format!("the pattern {} {reason}", quote(text)));

        let shape = Shape::of(text);
        let mut parts = 1;
        if shape.backtracks {
            if shape.has_extensions {
                return Err(invalid("uses syntax that ECMA-262 does not have"));
            }
            let what = "the expanded size of a pattern with look-around or backreferences";
            check_limit(what, shape.positions, BACKTRACKING_POSITIONS_MAX)?;
            // The backtracking engine compiles the parts of a pattern separately, each with the
            // full size limit.
            parts += text.matches(['(', '|', '\\']).count();
        }

        // Compile with increasing size limits, paying for each attempt.
        memory.spend(text.len() * MEMORY_BYTES_PER_TEXT_BYTE)?;
        for size_limit in SIZE_LIMITS {
            memory.spend(size_limit * parts + FOLDED_CLASS_BYTES * shape.folded_classes)?;
            let pattern = Self {
                text: text.to_owned(),
                shape,
                size_limit,
                validators: Default::default(),
            };
            if pattern.validator(0).is_some() {
                return Ok(pattern);
            }
        }
        Err(invalid(
            "is not a valid regular expression, or is too large when compiled",
        ))
    }

    /// Returns the validator with the backtrack limit at index `attempt`, or `None` if the pattern
    /// does not compile.
    fn validator(&self, attempt: usize) -> Option<&Validator> {
        let build = || {
            let options = jsonschema::draft202012::options();
            let size = self.size_limit;
            let options = if self.shape.backtracks {
                let engine =
                    PatternOptions::fancy_regex().backtrack_limit(BACKTRACK_LIMITS[attempt]);
                options.with_pattern_options(engine.size_limit(size).dfa_size_limit(size))
            } else {
                let engine = PatternOptions::regex();
                options.with_pattern_options(engine.size_limit(size).dfa_size_limit(size))
            };
            options.build(&json!({ "pattern": self.text })).ok()
        };
        self.validators[attempt].get_or_init(build).as_ref()
    }

    /// Searches `text`, after charging the cost to `steps`.
    pub(crate) fn is_match(&self, text: &str, steps: &mut Budget) -> Result<bool, SchemaError> {
        let value = Value::from(text);
        for (attempt, &backtracks) in BACKTRACK_LIMITS.iter().enumerate() {
            steps.spend(self.search_steps(1 + text.len(), backtracks))?;
            match self
                .validator(attempt)
                .map(|validator| validator.validate(&value))
            {
                Some(Ok(())) => return Ok(true),
                Some(Err(error)) if matches!(error.kind(), ValidationErrorKind::Pattern { .. }) => {
                    return Ok(false);
                }
                // The search gave no answer within this limit, so try the next.
                _ => {}
            }
        }

        Err(SchemaError::LimitExceeded {
            what: "the backtracking of a pattern",
            limit: BACKTRACK_LIMITS[BACKTRACK_LIMITS.len() - 1],
        })
    }

    /// Returns the worst-case steps of searching `bytes` of text with at most `backtracks`
    /// backtracks.
    fn search_steps(&self, bytes: usize, backtracks: usize) -> usize {
        // Estimate the number of states that the engine visits for each byte.
        let positions = self.shape.positions;
        let states = if self.shape.is_sequential {
            self.text.len()
        } else {
            positions.min(self.size_limit / STATE_BYTES)
        };

        let scan = bytes * states.div_ceil(STATES_PER_STEP).max(1);
        if !self.shape.backtracks {
            return scan;
        }
        // After each backtrack, every position can scan the text again.
        let rescan = (bytes * positions).div_ceil(RESCANNED_BYTES_PER_STEP);
        scan + backtracks * rescan
    }
}
