//! Regular expressions that choose among several possible matches as PostgreSQL does.
//!
//! There the longest match wins, or the shortest if the first quantifier is not greedy. The match is then divided among the
//! subexpressions by the same rule, from the left (its manual, "Regular Expression Matching Rules"). The `regex` crate
//! prefers the first alternative, so it only finds where a match starts.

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
    /// Why the groups cannot be found, although the matches can.
    groups_error: Option<String>,
}

impl Pattern {
    /// Compiles a pattern in the syntax of the `regex` crate, within that crate's limits on size and nesting.
    pub(super) fn new(pattern: &str, ignores_case: bool) -> Result<Self> {
        let (pattern, ignores_case) = pattern
            .strip_prefix("(?i)")
            .map_or((pattern, ignores_case), |rest| (rest, true));
        let regex = RegexBuilder::new(pattern)
            .dot_matches_new_line(true)
            .case_insensitive(ignores_case)
            .build()?;
        let ast = Parser::new().parse(pattern)?;
        if contains(&ast, &|it| matches!(it, Ast::Flags(_))) {
            return Err("the only embedded option is (?i) at the start".into());
        }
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

    /// Returns the matches in order. Unlike the crate, PostgreSQL finds an empty match right after another one.
    pub(super) fn matches(&self, text: &str) -> impl Iterator<Item = Range<usize>> {
        let mut from = Some(0);
        std::iter::from_fn(move || {
            let start = self.regex.find_at(text, from?)?.start();
            let end = self
                .root
                .end_of_match(text, start..text.len(), self.root.is_greedy)?;
            from = if start == end {
                text[end..].chars().next().map(|it| end + it.len_utf8())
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

struct Subexpression {
    matcher: PikeVM,
    cache: Box<RefCell<Cache>>,
    is_greedy: bool,
    parts: Box<Parts>,
}

/// The structure of a subexpression, as far as it has groups.
enum Parts {
    None,
    Group(usize, Subexpression),
    Sequence(Subexpression, Subexpression),
    /// The first that matches is taken.
    Alternatives(Vec<Subexpression>),
    /// Any number of repetitions, of which the last sets the groups.
    Repeated(Subexpression),
}

impl Subexpression {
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

    fn matches_all(&self, text: &str, range: Range<usize>) -> bool {
        Some(range.end) == self.end_of_match(text, range, true)
    }

    /// Returns the preferred end of a match of at least `len_min` bytes, after which `rest` matches the remainder of `range`.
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

    /// Sets the groups within `range`, all of which this matches.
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
                if let Some(taken) = all.iter().find(|it| it.matches_all(text, range.clone())) {
                    taken.assign(text, range, groups);
                }
            }
            Parts::Repeated(item) => {
                while let Some(at) = item
                    .split(self, text, range.clone(), 1)
                    .filter(|at| *at < range.end)
                {
                    range.start = at;
                }
                if (item.is_greedy || !range.is_empty()) && item.matches_all(text, range.clone()) {
                    item.assign(text, range, groups);
                }
            }
        }
    }
}

fn contains(ast: &Ast, is_wanted: &dyn Fn(&Ast) -> bool) -> bool {
    let children = match ast {
        Ast::Alternation(it) => &it.asts[..],
        Ast::Concat(it) => &it.asts,
        Ast::Repetition(it) => std::slice::from_ref(&*it.ast),
        Ast::Group(it) => std::slice::from_ref(&*it.ast),
        _ => &[],
    };
    is_wanted(ast) || children.iter().any(|it| contains(it, is_wanted))
}

fn has_group(ast: &Ast) -> bool {
    contains(
        ast,
        &|it| matches!(it, Ast::Group(group) if group.is_capturing()),
    )
}

/// Returns whether an expression prefers its longest match, if it has a preference.
fn is_greedy(ast: &Ast) -> Option<bool> {
    match ast {
        Ast::Alternation(_) => Some(true),
        Ast::Repetition(it) => match it.op.kind {
            RepetitionKind::Range(RepetitionRange::Exactly(_)) => is_greedy(&it.ast),
            _ => Some(it.greedy),
        },
        Ast::Group(it) => is_greedy(&it.ast),
        Ast::Concat(it) => it.asts.iter().find_map(is_greedy),
        _ => None,
    }
}

struct Compiler {
    ignores_case: bool,
}

impl Compiler {
    fn build(&self, pattern: &str, is_greedy: Option<bool>, parts: Parts) -> Result<Subexpression> {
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

    fn compile(&self, ast: &Ast) -> Result<Subexpression> {
        let parts = match ast {
            _ if !has_group(ast) => Parts::None,
            Ast::Concat(it) => return self.compile_sequence(&it.asts),
            Ast::Group(it) => match it.capture_index() {
                Some(index) => Parts::Group(index as usize, self.compile(&it.ast)?),
                None if it.flags().is_some_and(|it| !it.items.is_empty()) => {
                    return Err("a group cannot have options".into());
                }
                None => return self.compile(&it.ast),
            },
            Ast::Alternation(it) => Parts::Alternatives(
                it.asts
                    .iter()
                    .map(|it| self.compile(it))
                    .collect::<Result<_>>()?,
            ),
            Ast::Repetition(it) => self.repetition_parts(it, is_greedy(ast))?,
            _ => Parts::None,
        };
        self.build(&ast.to_string(), is_greedy(ast), parts)
    }

    fn compile_sequence(&self, items: &[Ast]) -> Result<Subexpression> {
        let preference = items.iter().find_map(is_greedy);
        // Leading items count as one, up to a group or the opposite preference.
        let differs = |it: &Ast| is_greedy(it).is_some_and(|it| Some(it) != preference);
        let plain = items
            .iter()
            .take_while(|it| !has_group(it) && !contains(it, &differs));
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

    fn repetition_parts(&self, repetition: &Repetition, is_greedy: Option<bool>) -> Result<Parts> {
        use RepetitionRange::{AtLeast, Bounded, Exactly};
        let item = self.compile(&repetition.ast)?;
        let earlier = match repetition.op.kind {
            RepetitionKind::ZeroOrMore | RepetitionKind::Range(AtLeast(0)) => {
                return Ok(Parts::Repeated(item));
            }
            RepetitionKind::Range(Exactly(0) | Bounded(_, 0)) => return Ok(Parts::None),
            RepetitionKind::ZeroOrOne | RepetitionKind::Range(Bounded(0, 1)) => {
                let nothing = (!item.is_greedy)
                    .then(|| self.build("", None, Parts::None))
                    .transpose()?;
                return Ok(Parts::Alternatives(
                    nothing.into_iter().chain([item]).collect(),
                ));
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
