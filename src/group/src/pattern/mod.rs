//! Matches topic names against the regular expressions to which consumers subscribe (KIP-848), in
//! RE2's syntax.
//!
//! The expressions come from clients, so the cost of [`Matcher::compile`] is bounded, and
//! [`Matcher::poll_match`] stops after each *slice* of work so that the caller can yield to other
//! tasks. The expression must match the whole name, as with Java's `Pattern.matches`.
//!
//! The engine is the lazy DFA of `regex-automata`, which computes each transition from the NFA on
//! first use and then caches it. It is driven one byte at a time, so that its work can be counted
//! and a match can be suspended anywhere. The unit of work is one cached transition, or one NFA
//! state that a cache miss may visit.

mod error;
#[cfg(test)]
mod tests;
mod translate;

use std::collections::BTreeSet;
use std::task::Poll;

use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::start;
use regex_automata::{Anchored, MatchKind};
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Hir, Look};

use crate::error::GroupError;
use error::PatternError;
use translate::Translator;

/// The maximum length of a regular expression, in bytes.
const REGEX_BYTES_MAX: usize = 4_096;
/// The maximum size of a compiled expression (its NFA), in bytes.
const PROGRAM_BYTES_MAX: usize = 1 << 20;
/// The size of the DFA's state cache, which is cleared when it is full.
const CACHE_BYTES: usize = 1 << 18;
/// The maximum nesting depth of parenthesized groups in an expression.
const NEST_MAX: u32 = 128;
/// The units of work in one slice of matching, after which the match is suspended. A slice takes a
/// fraction of a millisecond, and can exceed this limit by the cost of one DFA cache miss.
const SLICE_WORK: usize = 32_768;
/// The maximum units of work that one matcher may spend on DFA cache misses in total. This is
/// seconds of CPU time at worst.
const MISS_WORK_MAX: usize = 1 << 28;

/// A compiled expression, with the state of the match in progress.
#[derive(Debug)]
pub struct Matcher {
    dfa: DFA,
    cache: Cache,
    /// The DFA state and byte position of a suspended match.
    suspended: Option<(LazyStateID, usize)>,
    /// States whose end-of-input transition is cached, valid until the cache is next cleared.
    ended: BTreeSet<LazyStateID>,
    /// The cache's clear count when `ended` was last valid.
    cache_clears: usize,
    /// The work done in the current slice.
    slice_work: usize,
    /// The total work charged for cache misses.
    miss_work: usize,
}

impl Matcher {
    /// Compiles an expression. This can take tens of milliseconds, so it must not run on a shard.
    ///
    /// # Errors
    /// `INVALID_REGULAR_EXPRESSION` with the reason, also if the expression is longer than 4,096
    /// bytes, has too many Unicode classes, or compiles to more than 1 MiB.
    pub fn compile(expression: &str) -> Result<Matcher, GroupError> {
        if expression.len() > REGEX_BYTES_MAX {
            return Err(GroupError::InvalidRegularExpression(format!(
                "SubscribedTopicRegex of {} bytes is longer than {REGEX_BYTES_MAX} bytes.",
                expression.len()
            )));
        }
        let dfa = build(expression).map_err(|reason| {
            GroupError::InvalidRegularExpression(format!(
                "SubscribedTopicRegex `{expression}` is not a valid regular expression: {reason}."
            ))
        })?;
        Ok(Matcher {
            cache: dfa.create_cache(),
            dfa,
            suspended: None,
            ended: BTreeSet::new(),
            cache_clears: 0,
            slice_work: 0,
            miss_work: 0,
        })
    }

    /// Matches the whole of `name`. Returns `Pending` when the current slice of work is used up:
    /// the caller yields, then calls again with the same name. One slice can cover several
    /// consecutive names.
    ///
    /// # Errors
    /// `INVALID_REGULAR_EXPRESSION` once all matches together exceed the work limit.
    pub fn poll_match(&mut self, name: &str) -> Result<Poll<bool>, GroupError> {
        let (mut state, mut position) = match self.suspended.take() {
            Some(suspended) => suspended,
            None => {
                let anchored = start::Config::new().anchored(Anchored::Yes);
                let state = self.dfa.start_state(&mut self.cache, &anchored);
                (state.map_err(|_| too_expensive())?, 0)
            }
        };

        loop {
            if self.charge(1).is_pending() {
                self.suspended = Some((state, position));
                return Ok(Poll::Pending);
            }

            // No input leads from the dead state to a match.
            if state.is_dead() {
                return Ok(Poll::Ready(false));
            }
            let Some(&byte) = name.as_bytes().get(position) else {
                return self.end_of_input(state).map(Poll::Ready);
            };
            state = self.next_state(state, byte)?;
            position += 1;
        }
    }

    /// Counts `work` units, which may be the caller's own work, against the current slice of
    /// matching. If the slice is used up, starts a new one and returns `Pending` so that the caller
    /// yields.
    pub fn charge(&mut self, work: usize) -> Poll<()> {
        self.slice_work += work;
        if self.slice_work < SLICE_WORK {
            return Poll::Ready(());
        }
        self.slice_work = 0;
        Poll::Pending
    }

    /// Follows one transition, and charges for it if it is not cached.
    fn next_state(&mut self, state: LazyStateID, byte: u8) -> Result<LazyStateID, GroupError> {
        // Look in the cache first. That lookup is allowed only for ordinary states, not for
        // *tagged* ones such as match states, which are always charged as a miss.
        if !state.is_tagged() {
            let cached = self.dfa.next_state_untagged(&self.cache, state, byte);
            if !cached.is_unknown() {
                return Ok(cached);
            }
        }

        self.charge_miss()?;
        let next = self.dfa.next_state(&mut self.cache, state, byte);
        next.map_err(|_| too_expensive())
    }

    /// Returns whether the input matches if it ends in `state`.
    fn end_of_input(&mut self, state: LazyStateID) -> Result<bool, GroupError> {
        // The DFA cannot tell whether an end-of-input transition is cached, so `ended` tracks that.
        // Clearing the cache invalidates all state IDs.
        if self.cache_clears != self.cache.clear_count() {
            self.cache_clears = self.cache.clear_count();
            self.ended.clear();
        }

        if self.ended.insert(state) {
            self.charge_miss()?;
        }
        let last = self.dfa.next_eoi_state(&mut self.cache, state);
        Ok(last.map_err(|_| too_expensive())?.is_match())
    }

    /// Charges for a cache miss, which may visit every NFA state. Fails at the matcher's total
    /// limit.
    fn charge_miss(&mut self) -> Result<(), GroupError> {
        let work = self.dfa.get_nfa().states().len();
        self.slice_work += work;
        self.miss_work += work;
        if self.miss_work > MISS_WORK_MAX {
            return Err(too_expensive());
        }
        Ok(())
    }
}

fn too_expensive() -> GroupError {
    let reason = "The regular expression is too expensive to match. Use a simpler one.";
    GroupError::InvalidRegularExpression(reason.to_owned())
}

/// Compiles an RE2 expression to a lazy DFA that must match up to the end of its input.
fn build(expression: &str) -> Result<DFA, PatternError> {
    let translated = Translator::translate(expression)?;
    let mut parser = ParserBuilder::new().nest_limit(NEST_MAX).build();
    let parsed = parser
        .parse(&translated)
        .map_err(|error| PatternError::Syntax(Box::new(error)))?;

    let nfa_config = thompson::Config::new()
        .which_captures(WhichCaptures::None)
        .nfa_size_limit(Some(PROGRAM_BYTES_MAX));
    let nfa = thompson::Compiler::new()
        .configure(nfa_config)
        .build_from_hir(&Hir::concat(vec![parsed, Hir::look(Look::End)]))
        .map_err(|_| PatternError::ProgramTooLarge)?;

    // If the expression is too large for `CACHE_BYTES`, the DFA uses the smallest cache that it can
    // work with.
    let dfa_config = DFA::config()
        .match_kind(MatchKind::All)
        .cache_capacity(CACHE_BYTES)
        .skip_cache_capacity_check(true);
    let dfa = DFA::builder().configure(dfa_config).build_from_nfa(nfa);
    dfa.map_err(|error| PatternError::Dfa(Box::new(error)))
}
