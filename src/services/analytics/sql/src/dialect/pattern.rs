//! Regular expressions that choose among several possible matches as PostgreSQL does.
//!
//! In PostgreSQL the longest match wins, or the shortest if the first quantifier is not greedy. The
//! match is then divided among the subexpressions by the same rule, from the left (its manual,
//! "Regular Expression Matching Rules"). The `regex` crate prefers the first alternative instead,
//! so it is used only to find where a match starts.
//!
//! A pattern is compiled to a tree of `Subexpression`s, each with its own matcher. For
//! `(a|ab)(c|bc)` on `abc`:
//!
//! ```text
//!   Sequence            abc   the longest match of the whole pattern
//!     Group 1 (a|ab)    ab    the longest prefix after which the rest still matches
//!     Group 2 (c|bc)    c     the remainder
//! ```

use std::cell::RefCell;
use std::error::Error;
use std::ops::Range;

use datafusion::common::exec_err;
use regex::{Regex, RegexBuilder};
use regex_automata::nfa::thompson::pikevm::{Cache, PikeVM};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::util::syntax;
use regex_automata::{Anchored, Input, MatchKind};
use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{Ast, Repetition, RepetitionKind, RepetitionRange};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The bytes of a match, and then those of each of its groups.
pub(super) type Groups = Vec<Option<Range<usize>>>;

/// A compiled regular expression.
pub(super) struct Pattern {
    regex: Regex,
    root: Subexpression,
    /// The reason why the pattern's groups are unsupported, if they are. Whole matches can still be
    /// found.
    groups_error: Option<String>,
}

impl Pattern {
    /// Compiles a pattern in the syntax of the `regex` crate, within that crate's limits on size
    /// and nesting.
    pub(super) fn new(pattern: &str, ignores_case: bool) -> Result<Self> {
        let (pattern, ignores_case) = match pattern.strip_prefix("(?i)") {
            Some(rest) => (rest, true),
            None => (pattern, ignores_case),
        };
        let regex = RegexBuilder::new(pattern)
            .dot_matches_new_line(true)
            .case_insensitive(ignores_case)
            .build()?;

        let ast = Parser::new().parse(pattern)?;
        if contains(&ast, &|node| matches!(node, Ast::Flags(_))) {
            return Err("the only embedded option is (?i) at the start".into());
        }

        // If the groups are unsupported, compile the pattern without them. The error is reported
        // only to a caller that needs the groups.
        let compiler = Compiler { ignores_case };
        let (root, groups_error) = match compiler.compile(&ast) {
            Ok(root) => (root, None),
            Err(error) => (
                compiler.build(pattern, is_greedy(&ast), Parts::None)?,
                Some(error.to_string()),
            ),
        };
        Ok(Self {
            regex,
            root,
            groups_error,
        })
    }

    pub(super) fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }

    /// Returns the matches in order. As in PostgreSQL, and unlike in the `regex` crate, an empty
    /// match can directly follow another match.
    pub(super) fn matches(&self, text: &str) -> impl Iterator<Item = Range<usize>> {
        let mut from = Some(0);
        std::iter::from_fn(move || {
            let start = self.regex.find_at(text, from?)?.start();
            let end = self
                .root
                .end_of_match(text, start..text.len(), self.root.is_greedy)?;

            // After an empty match, skip one character so that the search advances.
            from = if start == end {
                text[end..].chars().next().map(|next| end + next.len_utf8())
            } else {
                Some(end)
            };
            Some(start..end)
        })
    }

    /// Returns the groups of one of the [matches](Self::matches).
    pub(super) fn groups(
        &self,
        text: &str,
        found: Range<usize>,
    ) -> datafusion::common::Result<Groups> {
        if let Some(error) = &self.groups_error {
            return exec_err!("{error}");
        }
        let mut groups = vec![None; self.regex.captures_len()];
        groups[0] = Some(found.clone());
        self.root.assign(text, found, &mut groups);
        Ok(groups)
    }
}

/// A part of a pattern, which can be matched by itself.
struct Subexpression {
    matcher: PikeVM,
    cache: Box<RefCell<Cache>>,
    /// Whether the subexpression prefers its longest match to its shortest.
    is_greedy: bool,
    parts: Box<Parts>,
}

/// The structure of a subexpression, as far as it has groups.
enum Parts {
    None,
    /// A capturing group, with its number.
    Group(usize, Subexpression),
    /// A first part, and everything after it.
    Sequence(Subexpression, Subexpression),
    /// The first that matches is taken.
    Alternatives(Vec<Subexpression>),
    /// Any number of repetitions, of which the last sets the groups.
    Repeated(Subexpression),
}

impl Subexpression {
    /// Returns the end of the longest or shortest match that starts at the start of `within`.
    fn end_of_match(&self, text: &str, within: Range<usize>, is_longest: bool) -> Option<usize> {
        let input = Input::new(text)
            .range(within)
            .anchored(Anchored::Yes)
            .earliest(!is_longest);
        Some(
            self.matcher
                .find(&mut self.cache.borrow_mut(), input)?
                .end(),
        )
    }

    /// Returns whether the subexpression matches exactly the bytes in `range`.
    fn matches_all(&self, text: &str, range: Range<usize>) -> bool {
        Some(range.end) == self.end_of_match(text, range, true)
    }

    /// Finds where this subexpression ends and `rest` begins, when the two together must match all
    /// of `range`. This subexpression takes at least `len_min` bytes. Of several possible
    /// positions, a greedy subexpression takes the last, and any other takes the first.
    fn split(&self, rest: &Self, text: &str, range: Range<usize>, len_min: usize) -> Option<usize> {
        let mut ends = range.start + len_min..=self.end_of_match(text, range.clone(), true)?;
        let fits = |&at: &usize| {
            text.is_char_boundary(at)
                && rest.matches_all(text, at..range.end)
                && self.matches_all(text, range.start..at)
        };
        if self.is_greedy {
            ends.rfind(fits)
        } else {
            ends.find(fits)
        }
    }

    /// Sets the groups within `range`, which this subexpression matches exactly.
    fn assign(&self, text: &str, mut range: Range<usize>, groups: &mut Groups) {
        match &*self.parts {
            Parts::None => {}
            Parts::Group(index, inner) => {
                groups[*index] = Some(range.clone());
                inner.assign(text, range, groups);
            }
            Parts::Sequence(first, rest) => {
                let at = first
                    .split(rest, text, range.clone(), 0)
                    .expect("the whole sequence matches");
                first.assign(text, range.start..at, groups);
                rest.assign(text, at..range.end, groups);
            }
            Parts::Alternatives(all) => {
                if let Some(taken) = all
                    .iter()
                    .find(|branch| branch.matches_all(text, range.clone()))
                {
                    taken.assign(text, range, groups);
                }
            }
            Parts::Repeated(item) => {
                // Skip to the last repetition.
                while let Some(at) = item
                    .split(self, text, range.clone(), 1)
                    .filter(|at| *at < range.end)
                {
                    range.start = at;
                }

                // An empty remainder counts as a repetition only if the item is greedy.
                if (item.is_greedy || !range.is_empty()) && item.matches_all(text, range.clone()) {
                    item.assign(text, range, groups);
                }
            }
        }
    }
}

/// Returns whether `is_wanted` holds for an expression or any part of it.
fn contains(ast: &Ast, is_wanted: &dyn Fn(&Ast) -> bool) -> bool {
    let children = match ast {
        Ast::Alternation(alternation) => &alternation.asts[..],
        Ast::Concat(concat) => &concat.asts,
        Ast::Repetition(repetition) => std::slice::from_ref(&*repetition.ast),
        Ast::Group(group) => std::slice::from_ref(&*group.ast),
        _ => &[],
    };
    is_wanted(ast) || children.iter().any(|child| contains(child, is_wanted))
}

fn has_group(ast: &Ast) -> bool {
    contains(
        ast,
        &|node| matches!(node, Ast::Group(group) if group.is_capturing()),
    )
}

/// Returns whether an expression prefers its longest match. Returns `None` if it has no preference,
/// as for literal text.
fn is_greedy(ast: &Ast) -> Option<bool> {
    match ast {
        Ast::Alternation(_) => Some(true),
        Ast::Repetition(repetition) => match repetition.op.kind {
            RepetitionKind::Range(RepetitionRange::Exactly(_)) => is_greedy(&repetition.ast),
            _ => Some(repetition.greedy),
        },
        Ast::Group(group) => is_greedy(&group.ast),
        Ast::Concat(concat) => concat.asts.iter().find_map(is_greedy),
        _ => None,
    }
}

struct Compiler {
    ignores_case: bool,
}

impl Compiler {
    /// Builds the matcher for the text of a subexpression. Without a preference, it is greedy.
    fn build(&self, pattern: &str, is_greedy: Option<bool>, parts: Parts) -> Result<Subexpression> {
        // `MatchKind::All` makes the search continue to the longest match, instead of stopping at
        // the first alternative that matches.
        let matcher = PikeVM::builder()
            .configure(PikeVM::config().match_kind(MatchKind::All))
            .thompson(thompson::Config::new().which_captures(WhichCaptures::Implicit))
            .syntax(
                syntax::Config::new()
                    .dot_matches_new_line(true)
                    .case_insensitive(self.ignores_case),
            )
            .build(pattern)?;
        Ok(Subexpression {
            cache: Box::new(matcher.create_cache().into()),
            matcher,
            is_greedy: is_greedy.unwrap_or(true),
            parts: parts.into(),
        })
    }

    /// Compiles an expression, and divides it into parts as far as it has capturing groups.
    fn compile(&self, ast: &Ast) -> Result<Subexpression> {
        let parts = match ast {
            _ if !has_group(ast) => Parts::None,
            Ast::Concat(concat) => return self.compile_sequence(&concat.asts),
            Ast::Group(group) => match group.capture_index() {
                Some(index) => Parts::Group(index as usize, self.compile(&group.ast)?),
                None if group.flags().is_some_and(|flags| !flags.items.is_empty()) => {
                    return Err("a group cannot have options".into());
                }
                None => return self.compile(&group.ast),
            },
            Ast::Alternation(alternation) => {
                let branches = alternation.asts.iter().map(|branch| self.compile(branch));
                Parts::Alternatives(branches.collect::<Result<_>>()?)
            }
            Ast::Repetition(repetition) => self.repetition_parts(repetition, is_greedy(ast))?,
            _ => Parts::None,
        };
        self.build(&ast.to_string(), is_greedy(ast), parts)
    }

    /// Compiles consecutive items as a first part and a rest.
    fn compile_sequence(&self, items: &[Ast]) -> Result<Subexpression> {
        let preference = items.iter().find_map(is_greedy);

        // The leading items form one part, up to a group or an item with the opposite preference.
        let differs = |node: &Ast| is_greedy(node).is_some_and(|greedy| Some(greedy) != preference);
        let plain = items
            .iter()
            .take_while(|item| !has_group(item) && !contains(item, &differs));
        let parts = match items.split_at(plain.count().max(1)) {
            ([only], []) => return self.compile(only),
            _ if !items.iter().any(has_group) => Parts::None,
            (first, rest) => {
                Parts::Sequence(self.compile_sequence(first)?, self.compile_sequence(rest)?)
            }
        };

        self.build(
            &String::from_iter(items.iter().map(Ast::to_string)),
            preference,
            parts,
        )
    }

    /// Divides a repetition that contains groups. Only the last repetition sets the groups, so
    /// `(x){2,5}` is divided like `(?:x){1,4}(x)`.
    fn repetition_parts(&self, repetition: &Repetition, is_greedy: Option<bool>) -> Result<Parts> {
        use RepetitionRange::{AtLeast, Bounded, Exactly};
        let item = self.compile(&repetition.ast)?;

        // Find the bounds of the repetitions before the last, as the text between `{` and `}`.
        let earlier = match repetition.op.kind {
            RepetitionKind::ZeroOrMore | RepetitionKind::Range(AtLeast(0)) => {
                return Ok(Parts::Repeated(item));
            }
            RepetitionKind::Range(Exactly(0) | Bounded(_, 0)) => return Ok(Parts::None),
            RepetitionKind::ZeroOrOne | RepetitionKind::Range(Bounded(0, 1)) => {
                // An optional item that is not greedy prefers to match nothing.
                let mut alternatives = Vec::new();
                if !item.is_greedy {
                    alternatives.push(self.build("", None, Parts::None)?);
                }
                alternatives.push(item);
                return Ok(Parts::Alternatives(alternatives));
            }
            RepetitionKind::Range(Bounded(0, _)) => {
                return Err("a capturing group cannot have the bound {0,n}; use (?:...)".into());
            }
            RepetitionKind::OneOrMore => "0,".to_owned(),
            RepetitionKind::Range(AtLeast(min)) => format!("{},", min - 1),
            RepetitionKind::Range(Exactly(count)) => (count - 1).to_string(),
            RepetitionKind::Range(Bounded(min, max)) => format!("{},{}", min - 1, max - 1),
        };

        let earlier = self.build(
            &format!("{}{{{earlier}}}", repetition.ast),
            is_greedy,
            Parts::None,
        )?;
        Ok(Parts::Sequence(earlier, item))
    }
}
