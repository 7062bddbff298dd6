//! Patterns of `java.util.regex`, translated for the `regex` crate, for
//! `ssl.principal.mapping.rules`.
//!
//! The two syntaxes overlap, but the same text often means something else: `\w`, `\d` and `(?i)`
//! are ASCII-only in Java, `a*+` is possessive, `\<` is a literal. So nothing is passed through.
//! [`Pattern::compile`] parses the Java pattern, and either translates or rejects each construct.
//! The translation assumes input without line terminators.

use std::fmt::Write as _;

use regex::{Regex, RegexBuilder};

use super::error::{Construct, PatternError};
use super::replacement::Replacement;

/// The limit on the nesting of groups.
pub(super) const DEPTH_MAX: usize = 32;
/// The size limit of a compiled pattern.
const PROGRAM_BYTES_MAX: usize = 1 << 20;
/// A class that matches nothing.
const NEVER: &str = r"[^\x00-\x{10FFFF}]";

/// A compiled pattern.
#[derive(Clone, Debug)]
pub(super) struct Pattern {
    /// Matches only the whole input.
    anchored: Regex,
    unanchored: Regex,
    group_names: Vec<Option<String>>,
}

impl Pattern {
    /// Translates and compiles a Java pattern. The error says which construct is invalid or
    /// unsupported.
    pub(super) fn compile(java: &str) -> Result<Self, PatternError> {
        let mut translator = Translator {
            rest: java,
            output: String::new(),
            group_names: Vec::new(),
            ignores_case: false,
        };
        translator.alternation(0)?;
        if !translator.rest.is_empty() {
            return Err(PatternError::UnmatchedParenthesis);
        }

        let build = |pattern: &str| {
            let regex = RegexBuilder::new(pattern)
                .size_limit(PROGRAM_BYTES_MAX)
                .build();
            regex.map_err(|_| PatternError::NotCompiled)
        };
        Ok(Self {
            anchored: build(&format!("^(?:{})$", translator.output))?,
            unanchored: build(&translator.output)?,
            group_names: translator.group_names,
        })
    }

    /// Returns the names of the capturing groups, from group 1 on.
    pub(super) fn group_names(&self) -> &[Option<String>] {
        &self.group_names
    }

    /// Checks whether the whole input matches, like `Matcher.matches`.
    pub(super) fn matches(&self, input: &str) -> bool {
        self.anchored.is_match(input)
    }

    /// Replaces every match, like `String.replaceAll`. Unlike in `Regex::replace_all`, an empty
    /// match directly after another match counts.
    pub(super) fn replace_all(&self, input: &str, replacement: &Replacement) -> String {
        let mut output = String::new();
        let mut copied = 0;
        let mut start = 0;
        while let Some(captures) = self.unanchored.captures_at(input, start) {
            let found = captures.get_match();
            output.push_str(&input[copied..found.start()]);
            replacement.expand(&captures, &mut output);
            copied = found.end();
            start = found.end();

            // Step over one character after an empty match, so that the search advances.
            if found.is_empty() {
                let Some(next) = input[start..].chars().next() else {
                    break;
                };
                start += next.len_utf8();
            }
        }
        output + &input[copied..]
    }
}

/// The least and the greatest number of characters that a subexpression matches; `usize::MAX` is
/// unbounded.
#[derive(Clone, Copy)]
struct Length {
    min: usize,
    max: usize,
}

impl Length {
    const ZERO: Self = Self { min: 0, max: 0 };
    const ONE: Self = Self { min: 1, max: 1 };

    /// Returns the length of this subexpression followed by `next`.
    fn followed_by(self, next: Self) -> Self {
        Self {
            min: self.min.saturating_add(next.min),
            max: self.max.saturating_add(next.max),
        }
    }
}

/// The least and the greatest number of times that a quantifier repeats its atom; `usize::MAX` is
/// unbounded.
struct Repetition {
    min: usize,
    max: usize,
}

impl Repetition {
    fn at_least(min: usize) -> Self {
        Self {
            min,
            max: usize::MAX,
        }
    }
}

/// The meaning of an escape sequence that matches one character.
enum Escape {
    Literal(char),
    /// A bracketed class in the target syntax.
    Class(String),
}

/// A recursive descent parser of Java's syntax that emits the `regex` crate's syntax.
///
/// ```text
///   alternation = sequence { "|" sequence }
///   sequence    = { atom [ quantifier ] }
///   atom        = anchor | literal | escape | class | "(" alternation ")"
/// ```
///
/// Each rule's method consumes its text from `rest`, appends the translation to `output`, and
/// returns the [`Length`] of what it matches.
struct Translator<'a> {
    rest: &'a str,
    output: String,
    group_names: Vec<Option<String>>,
    ignores_case: bool,
}

fn unsupported<T>(construct: Construct) -> Result<T, PatternError> {
    Err(PatternError::Unsupported(construct))
}

impl<'a> Translator<'a> {
    /// Consumes `prefix` if the remaining text starts with it. Returns whether it did.
    fn eat(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn next(&mut self) -> Result<char, PatternError> {
        let character = self
            .rest
            .chars()
            .next()
            .ok_or(PatternError::UnexpectedEnd)?;
        self.rest = &self.rest[character.len_utf8()..];
        Ok(character)
    }

    /// Consumes the text up to and including `end`, and returns it without `end`.
    fn until(&mut self, end: char) -> Result<&'a str, PatternError> {
        let (text, rest) = self
            .rest
            .split_once(end)
            .ok_or(PatternError::MissingDelimiter(end))?;
        self.rest = rest;
        Ok(text)
    }

    fn alternation(&mut self, depth: usize) -> Result<Length, PatternError> {
        let mut length = self.sequence(depth)?;
        let has_alternatives = self.rest.starts_with('|');
        while self.eat("|") {
            self.output.push('|');
            let other = self.sequence(depth)?;
            length.min = length.min.min(other.min);
            length.max = length.max.max(other.max);
        }

        if has_alternatives {
            // The `regex` crate optimizes `.*a|.*b` to `.*(?:a|b)`, which can select a different
            // match than Java. An extra alternative prevents that optimization.
            self.output.push('|');
            self.output.push_str(NEVER);
        }
        Ok(length)
    }

    fn sequence(&mut self, depth: usize) -> Result<Length, PatternError> {
        let mut total = Length::ZERO;
        while !self.rest.is_empty() && !self.rest.starts_with(['|', ')']) {
            let groups_before = self.group_names.len();
            let is_capturing = self.rest.starts_with("(?<")
                || (self.rest.starts_with('(') && !self.rest.starts_with("(?"));
            let Some(atom) = self.atom(depth, &mut total)? else {
                continue;
            };

            // Check whether the atom contains capturing groups besides itself.
            let own_groups = if is_capturing { 1 } else { 0 };
            let has_inner_groups = self.group_names.len() > groups_before + own_groups;
            total = total.followed_by(self.quantifier(atom, has_inner_groups)?);
        }
        Ok(total)
    }

    /// Translates one regex atom. Returns `None` if the atom cannot take a quantifier, and then
    /// adds its length to `total` itself.
    fn atom(&mut self, depth: usize, total: &mut Length) -> Result<Option<Length>, PatternError> {
        if self.eat("^") || self.eat(r"\A") {
            self.output.push('^');
            return Ok(None);
        }
        if self.eat("$") || self.eat(r"\z") || self.eat(r"\Z") {
            self.output.push('$');
            return Ok(None);
        }

        // Everything between `\Q` and `\E` is literal.
        if self.eat(r"\Q") {
            let (quoted, rest) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = rest;
            for character in quoted.chars() {
                self.push_literal(character);
                *total = total.followed_by(Length::ONE);
            }
            return Ok(None);
        }

        match self.next()? {
            '(' => return self.group(depth),
            '[' => self.class()?,
            '.' => self.output.push('.'),
            quantifier @ ('*' | '+' | '?' | '{') => {
                return unsupported(Construct::MisplacedQuantifier(quantifier));
            }
            '\\' => match self.escape()? {
                Escape::Literal(character) => self.push_literal(character),
                Escape::Class(class) => self.output.push_str(&class),
            },
            character => self.push_literal(character),
        }
        Ok(Some(Length::ONE))
    }

    /// Translates the quantifier after an atom, if there is one. Returns the length of the two
    /// together.
    fn quantifier(&mut self, atom: Length, has_inner_groups: bool) -> Result<Length, PatternError> {
        let is_optional = self.eat("?");
        let Repetition { min, max } = if is_optional {
            Repetition { min: 0, max: 1 }
        } else if self.eat("*") {
            Repetition::at_least(0)
        } else if self.eat("+") {
            Repetition::at_least(1)
        } else if self.eat("{") {
            parse_bounds(self.until('}')?).ok_or(PatternError::InvalidRepetition)?
        } else {
            return Ok(atom);
        };

        // Reject two constructs that capture different text in Java than in the `regex` crate.
        // Examples are `(a*)+`, which repeats a group that can be empty, and `(?:(a)b)+`, which
        // repeats a group of fixed length with a capturing group inside.
        if !is_optional && atom.min == 0 {
            return unsupported(Construct::RepeatedEmptyGroup);
        }
        if !is_optional && has_inner_groups && atom.min == atom.max {
            return unsupported(Construct::CaptureInRepeatedGroup);
        }

        // Emit every quantifier in the form `{min,max}`.
        let upper = if max == usize::MAX {
            String::new()
        } else {
            max.to_string()
        };
        let lazy = if self.eat("?") { "?" } else { "" };
        let _ = write!(self.output, "{{{min},{upper}}}{lazy}");
        Ok(Length {
            min: atom.min.saturating_mul(min),
            max: atom.max.saturating_mul(max),
        })
    }

    /// Translates what follows `(`. Returns `None` for inline flags, which last until the enclosing
    /// group ends.
    fn group(&mut self, depth: usize) -> Result<Option<Length>, PatternError> {
        if depth == DEPTH_MAX {
            return unsupported(Construct::DeepNesting);
        }
        if ["?=", "?!", "?<=", "?<!", "?>"]
            .iter()
            .any(|start| self.rest.starts_with(start))
        {
            return unsupported(Construct::Lookaround);
        }

        // Translate the opening: a named group, flags with or without a non-capturing group, or a
        // plain capturing group.
        let outer_ignores_case = self.ignores_case;
        if self.eat("?<") {
            let name = self.until('>')?.to_owned();
            let is_valid = name.starts_with(|first: char| first.is_ascii_alphabetic())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric());
            let is_repeated = self
                .group_names
                .iter()
                .flatten()
                .any(|other| *other == name);
            if !is_valid || is_repeated {
                return Err(PatternError::InvalidGroupName(name));
            }
            self.group_names.push(Some(name));
            self.output.push('(');
        } else if self.eat("?") {
            let mut enables = true;
            loop {
                match self.next()? {
                    ')' => return Ok(None),
                    ':' => break,
                    '-' if enables => enables = false,
                    'i' => self.ignores_case = enables,
                    // These flags only affect line terminators, which the input never contains.
                    's' | 'd' => {}
                    flag => return unsupported(Construct::Flag(flag)),
                }
            }
            self.output.push_str("(?:");
        } else {
            self.group_names.push(None);
            self.output.push('(');
        }

        // Translate the contents. Flags that were set inside the group end with it.
        let length = self.alternation(depth + 1)?;
        self.until(')')?;
        self.output.push(')');
        self.ignores_case = outer_ignores_case;
        Ok(Some(length))
    }

    /// Translates what follows `[`.
    fn class(&mut self) -> Result<(), PatternError> {
        let opening = if self.eat("^") { "[^" } else { "[" };
        self.output.push_str(opening);
        // Read a member before looking for the end, because a `]` in the first position is a
        // literal.
        loop {
            match self.class_member()? {
                Escape::Class(class) => self.output.push_str(&class),
                // A `-` makes a range, unless it is the last member.
                Escape::Literal(first) if !self.rest.starts_with("-]") && self.eat("-") => {
                    match self.class_member()? {
                        Escape::Literal(last) if first <= last => self.push_range(first, last),
                        _ => return Err(PatternError::InvalidRange),
                    }
                }
                Escape::Literal(character) => self.push_range(character, character),
            }
            if self.eat("]") {
                self.output.push(']');
                return Ok(());
            }
        }
    }

    fn class_member(&mut self) -> Result<Escape, PatternError> {
        if self.rest.starts_with('[') || self.rest.starts_with("&&") {
            return unsupported(Construct::NestedClass);
        }
        match self.next()? {
            '\\' => self.escape(),
            character => Ok(Escape::Literal(character)),
        }
    }

    /// Parses what follows a backslash.
    fn escape(&mut self) -> Result<Escape, PatternError> {
        let letter = self.next()?;
        let members = match letter {
            'd' | 'D' => "[:digit:]".to_owned(),
            'w' | 'W' => "[:word:]".to_owned(),
            's' | 'S' => "[:space:]".to_owned(),
            'p' | 'P' => self.property()?,
            _ => return self.escaped_literal(letter).map(Escape::Literal),
        };
        let negation = if letter.is_ascii_uppercase() { "^" } else { "" };
        Ok(Escape::Class(format!("[{negation}{members}]")))
    }

    /// Parses an escape that stands for one character. `letter` is the character after the
    /// backslash.
    fn escaped_literal(&mut self, letter: char) -> Result<char, PatternError> {
        let digits = match letter {
            't' => return Ok('\t'),
            'n' => return Ok('\n'),
            'r' => return Ok('\r'),
            'f' => return Ok('\x0c'),
            'x' if self.eat("{") => self.until('}')?,
            'x' | 'u' => {
                let width = if letter == 'x' { 2 } else { 4 };
                let (digits, rest) = self.rest.split_at_checked(width).unwrap_or_default();
                self.rest = rest;
                digits
            }
            _ if letter.is_ascii_alphanumeric() => return unsupported(Construct::Escape(letter)),
            _ => return Ok(letter),
        };

        // Rust's parser accepts a leading `+`, and Java's does not.
        let invalid = || PatternError::InvalidEscape(letter);
        if digits.starts_with('+') {
            return Err(invalid());
        }
        u32::from_str_radix(digits, 16)
            .ok()
            .and_then(char::from_u32)
            .ok_or_else(invalid)
    }

    /// Translates what follows `\p`: a POSIX class, which is ASCII-only, or a Unicode general
    /// category.
    fn property(&mut self) -> Result<String, PatternError> {
        const POSIX: &str =
            "Lower Upper ASCII Alpha Digit Alnum Punct Graph Print Blank Cntrl XDigit Space";
        const CATEGORIES: &str =
            "L Lu Ll Lt Lm Lo M Mn Mc Me N Nd Nl No P Pc Pd Ps Pe Pi Pf Po S Sm Sc Sk So Z Zs";
        let name = if self.eat("{") {
            self.until('}')?.to_owned()
        } else {
            self.next()?.to_string()
        };

        let is_in = |names: &str| names.split(' ').any(|known| known == name);
        if self.ignores_case && is_in("Lower Upper Lu Ll Lt") {
            unsupported(Construct::PropertyIgnoringCase(name))
        } else if is_in(POSIX) {
            Ok(format!("[:{}:]", name.to_lowercase()))
        } else if is_in(CATEGORIES) {
            Ok(format!(r"\p{{{name}}}"))
        } else {
            unsupported(Construct::Property(name))
        }
    }

    /// Emits a character as a class, so that it needs no escaping and can have both cases.
    fn push_literal(&mut self, character: char) {
        self.output.push('[');
        self.push_range(character, character);
        self.output.push(']');
    }

    /// Emits members of a class. `(?i)` adds the other case of ASCII letters only.
    fn push_range(&mut self, first: char, last: char) {
        let _ = write!(
            self.output,
            r"\x{{{:x}}}-\x{{{:x}}}",
            u32::from(first),
            u32::from(last)
        );
        if self.ignores_case {
            for letter in (first..=last.min('z')).filter(char::is_ascii_alphabetic) {
                self.output
                    .extend([letter.to_ascii_lowercase(), letter.to_ascii_uppercase()]);
            }
        }
    }
}

/// Parses `n`, `n,` or `n,m`.
fn parse_bounds(text: &str) -> Option<Repetition> {
    let number = |digits: &str| {
        if digits.starts_with('+') {
            return None;
        }
        digits.parse::<u16>().ok().map(usize::from)
    };
    let (min, max) = match text.split_once(',') {
        None => (number(text)?, number(text)?),
        Some((min, "")) => (number(min)?, usize::MAX),
        Some((min, max)) => (number(min)?, number(max)?),
    };
    (min <= max).then_some(Repetition { min, max })
}
