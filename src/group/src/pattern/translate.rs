//! Translation of RE2's syntax to that of `regex-syntax`, and limits on what is costly to parse.
//!
//! [`Translator::translate`] copies the expression in one pass. It rewrites the constructs that RE2
//! interprets differently, such as `\d`, which becomes `[0-9]` because it is ASCII-only in RE2. It
//! rejects the constructs that RE2 lacks. All other syntax errors are left to `regex-syntax`.

use std::fmt::Write as _;

use regex_syntax::escape;

use super::error::PatternError;

/// The maximum number of `\p` and `\P` Unicode classes in an expression. Each expands to hundreds
/// of ranges.
pub(super) const UNICODE_CLASSES_MAX: usize = 64;
/// The maximum number of large character classes after the case-insensitive flag `(?i)`. Case
/// folding visits every code point of a class, up to 1.1 million, and it happens before the size
/// limit of the compiled expression applies.
pub(super) const FOLDED_CLASSES_MAX: usize = 4;
/// Ranges that end below this code point are cheap to case-fold.
const SMALL_RANGE_END: char = '\u{100}';
/// The valid names of POSIX classes such as `[:alpha:]`.
const CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];
/// RE2's maximum repetition count.
const REPEAT_MAX: u32 = 1_000;

fn is_octal(character: char) -> bool {
    character.is_digit(8)
}

/// A translator from RE2 syntax to `regex-syntax` syntax.
pub(super) struct Translator<'a> {
    /// The input that is not translated yet.
    rest: &'a str,
    out: String,
    /// Whether the previous token was a repetition operator. RE2 does not allow two in a row.
    repeated: bool,
    /// Whether a case-insensitive flag (`i`) has occurred. It is assumed to apply to the rest of
    /// the expression, which can only overestimate the cost of case folding.
    may_fold: bool,
    unicode_classes: usize,
    folded_classes: usize,
}

impl<'a> Translator<'a> {
    /// Returns the translated expression, or why it is rejected.
    pub(super) fn translate(expression: &'a str) -> Result<String, PatternError> {
        let mut translator = Translator {
            rest: expression,
            out: String::with_capacity(expression.len() + 8),
            repeated: false,
            may_fold: false,
            unicode_classes: 0,
            folded_classes: 0,
        };

        while let Some(next) = translator.peek() {
            // Translate one token, and note whether it was a repetition operator.
            let repeats = match next {
                '*' | '+' | '?' => translator.repetition(1)?,
                '{' => match counted(translator.rest)? {
                    Some(bytes) => translator.repetition(bytes)?,
                    None => {
                        translator.bump();
                        translator.literal('{');
                        false
                    }
                },
                '\\' => {
                    translator.escape()?;
                    false
                }
                '[' => {
                    translator.class()?;
                    false
                }
                '(' => {
                    translator.group()?;
                    false
                }
                '}' | ']' => {
                    translator.bump();
                    translator.literal(next);
                    false
                }
                other => {
                    translator.bump();
                    translator.out.push(other);
                    false
                }
            };
            translator.repeated = repeats;
        }
        Ok(translator.out)
    }

    /// Counts a class that may span much of Unicode against [`FOLDED_CLASSES_MAX`], if it may be
    /// case-insensitive.
    fn count_large_class(&mut self) -> Result<(), PatternError> {
        self.folded_classes += usize::from(self.may_fold);
        if self.folded_classes > FOLDED_CLASSES_MAX {
            return Err(PatternError::TooManyFoldedClasses);
        }
        Ok(())
    }

    /// Translates the rest of a `\p` or `\P` class.
    fn unicode_class(&mut self, kind: char) -> Result<(), PatternError> {
        self.unicode_classes += 1;
        if self.unicode_classes > UNICODE_CLASSES_MAX {
            return Err(PatternError::TooManyUnicodeClasses);
        }
        self.count_large_class()?;

        // The name is either in braces, as in `\p{Greek}`, or a single letter, as in `\pL`.
        let name = match self.bump() {
            Some('{') => self.rest.split_once('}').map(|(name, rest)| {
                self.rest = rest;
                name.to_owned()
            }),
            letter => letter.map(String::from),
        };
        let name = name.ok_or(PatternError::InvalidClassRange)?;

        // RE2 has only general categories (`gc`) and scripts (`sc`). Name the property, because
        // `regex-syntax` accepts further ones whenever any crate in the build enables their tables.
        // Category names have at most two letters, and `Yi` is the only script name that short.
        let is_category = name == "Any" || (name.len() <= 2 && name != "Yi");
        let property = if is_category { "gc" } else { "sc" };
        let _ = write!(self.out, "\\{kind}{{{property}={name}}}");
        Ok(())
    }

    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    /// Consumes the next character.
    fn bump(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    fn literal(&mut self, literal: char) {
        let mut bytes = [0; 4];
        self.out.push_str(&escape(literal.encode_utf8(&mut bytes)));
    }

    /// Translates a repetition operator of length `bytes`, and an optional `?` that makes it lazy.
    /// Always returns true, the new value of `repeated`.
    fn repetition(&mut self, bytes: usize) -> Result<bool, PatternError> {
        if self.repeated {
            return Err(PatternError::NestedRepetition(
                self.rest[..bytes].to_owned(),
            ));
        }
        self.out.push_str(&self.rest[..bytes]);
        self.rest = &self.rest[bytes..];
        if self.peek() == Some('?') {
            self.bump();
            self.out.push('?');
        }
        Ok(true)
    }

    /// Translates an escape sequence outside a character class.
    fn escape(&mut self) -> Result<(), PatternError> {
        // Everything between `\Q` and `\E` is literal text.
        if let Some(quoted) = self.rest.strip_prefix("\\Q") {
            let (text, rest) = quoted.split_once("\\E").unwrap_or((quoted, ""));
            self.out.push_str(&escape(text));
            self.rest = rest;
            return Ok(());
        }

        let after = self.rest[1..].chars().next();
        match after {
            // RE2's word boundaries are ASCII.
            Some(kind @ ('b' | 'B')) => {
                self.rest = &self.rest[2..];
                let _ = write!(self.out, "(?-u:\\{kind})");
                Ok(())
            }
            Some(kind @ ('A' | 'z')) => {
                self.rest = &self.rest[2..];
                let _ = write!(self.out, "(?:\\{kind})");
                Ok(())
            }
            _ => self.escaped_atom().map(|_| ()),
        }
    }

    /// Translates an escape sequence that matches characters. Returns whether it denotes a single
    /// character.
    fn escaped_atom(&mut self) -> Result<bool, PatternError> {
        self.bump();
        let Some(kind) = self.bump() else {
            return Err(PatternError::TrailingBackslash);
        };
        match kind {
            'a' | 'f' | 'n' | 'r' | 't' | 'v' | 'x' => {
                let _ = write!(self.out, "\\{kind}");
                if kind == 'x' {
                    self.hexadecimal();
                }
                Ok(true)
            }
            // RE2's Perl classes are ASCII.
            'd' | 'D' | 's' | 'S' | 'w' | 'W' => {
                let negation = if kind.is_ascii_uppercase() { "^" } else { "" };
                let members = match kind.to_ascii_lowercase() {
                    'd' => "0-9",
                    's' => "\\t\\n\\f\\r ",
                    _ => "0-9A-Za-z_",
                };
                let _ = write!(self.out, "[{negation}{members}]");
                Ok(false)
            }
            'p' | 'P' => self.unicode_class(kind).map(|()| false),
            '0' => {
                self.octal('0');
                Ok(true)
            }
            // A single digit would be a backreference, which RE2 does not support.
            first @ '1'..='7' if self.peek().is_some_and(is_octal) => {
                self.octal(first);
                Ok(true)
            }
            literal if literal.is_ascii() && !literal.is_ascii_alphanumeric() => {
                self.literal(literal);
                Ok(true)
            }
            other => Err(PatternError::InvalidEscape(other)),
        }
    }

    /// Translates an octal escape, consuming up to two more digits.
    fn octal(&mut self, first: char) {
        let mut number = first.to_digit(8).unwrap_or(0);
        for _ in 0..2 {
            let Some(digit) = self.peek().and_then(|next| next.to_digit(8)) else {
                break;
            };
            number = number * 8 + digit;
            self.bump();
        }
        self.literal(char::from_u32(number).unwrap_or('\0'));
    }

    /// Copies the digits after `\x`, so that a brace there is not parsed as a repetition.
    fn hexadecimal(&mut self) {
        let end = if self.rest.starts_with('{') {
            self.rest.find('}').map(|brace| brace + 1)
        } else {
            self.rest.char_indices().nth(2).map(|(index, _)| index)
        };
        let end = end.unwrap_or(self.rest.len());
        self.out.push_str(&self.rest[..end]);
        self.rest = &self.rest[end..];
    }

    /// Returns the end position of the name, if the input starts with a POSIX class such as
    /// `[:alpha:]`.
    fn named_class_end(&self) -> Option<usize> {
        let name = self.rest.strip_prefix("[:")?;
        name.find(":]").map(|end| end + 2)
    }

    /// Translates a character class. RE2 has no nested classes or set operations.
    fn class(&mut self) -> Result<(), PatternError> {
        self.bump();
        self.out.push('[');
        if self.peek() == Some('^') {
            self.bump();
            self.out.push('^');
        }

        let mut first = true;
        loop {
            match self.peek() {
                None => return Err(PatternError::UnclosedClass),
                // A `]` in the first position is a literal.
                Some(']') if !first => {
                    self.bump();
                    self.out.push(']');
                    return Ok(());
                }
                Some('[') if let Some(name_end) = self.named_class_end() => {
                    let name = self.rest[2..name_end].trim_start_matches('^');
                    let end = name_end + 2;
                    if !CLASSES.contains(&name) {
                        return Err(PatternError::InvalidClassRange);
                    }
                    if self.rest.starts_with("[:^") {
                        self.count_large_class()?;
                    }
                    self.out.push_str(&self.rest[..end]);
                    self.rest = &self.rest[end..];
                }
                Some(_) => {
                    if matches!(self.rest.as_bytes(), [b'\\', b'D' | b'S' | b'W', ..]) {
                        self.count_large_class()?;
                    }

                    // Translate one member, or a range such as `a-z`.
                    let single = self.class_atom()?;
                    let mut lookahead = self.rest.chars();
                    let range = lookahead.next() == Some('-') && lookahead.next() != Some(']');
                    if single && range {
                        self.bump();
                        self.out.push('-');
                        let end = self.peek().ok_or(PatternError::UnclosedClass)?;
                        if end >= SMALL_RANGE_END || self.rest.starts_with("\\x{") {
                            self.count_large_class()?;
                        }
                        if !self.class_atom()? {
                            return Err(PatternError::InvalidClassRange);
                        }
                    }
                }
            }
            first = false;
        }
    }

    /// Translates one member of a character class. Returns whether it denotes a single character.
    fn class_atom(&mut self) -> Result<bool, PatternError> {
        if self.peek() == Some('\\') {
            return self.escaped_atom();
        }
        if let Some(literal) = self.bump() {
            self.literal(literal);
        }
        Ok(true)
    }

    /// Translates the opening of a group.
    fn group(&mut self) -> Result<(), PatternError> {
        let Some(flags) = self.rest.strip_prefix("(?") else {
            self.bump();
            self.out.push('(');
            return Ok(());
        };

        // A named group is copied. Lookbehind starts alike, but RE2 does not support it.
        if flags.starts_with("P<") || flags.starts_with('<') {
            if flags.starts_with("<=") || flags.starts_with("<!") {
                return Err(PatternError::UnsupportedPerlSyntax(flags[..2].to_owned()));
            }
            let named = flags.find('>').map_or(flags.len(), |at| at + 1);
            self.out.push_str(&self.rest[..named + 2]);
            self.rest = &self.rest[named + 2..];
            return Ok(());
        }

        // Otherwise only flags may follow, as in `(?i)` or `(?i:`.
        let end = flags
            .find(|flag| !matches!(flag, 'i' | 'm' | 's' | 'U' | '-'))
            .unwrap_or(flags.len());
        match flags[end..].chars().next() {
            Some(':' | ')') => {
                self.may_fold |= flags[..end].contains('i');
                self.out.push_str(&self.rest[..end + 3]);
                self.rest = &self.rest[end + 3..];
                Ok(())
            }
            Some(other) => Err(PatternError::UnsupportedPerlSyntax(other.into())),
            None => Err(PatternError::UnclosedGroup),
        }
    }
}

/// Returns the length of a counted repetition (`{2}`, `{2,}` or `{2,5}`) at the start of `rest`, or
/// `None` if RE2 treats the brace as a literal, as in `{a}`.
fn counted(rest: &str) -> Result<Option<usize>, PatternError> {
    let Some(end) = rest.find('}') else {
        return Ok(None);
    };
    let inner = &rest[1..end];
    let (min, max) = match inner.split_once(',') {
        Some((min, max)) => (min, Some(max)),
        None => (inner, None),
    };

    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_number(min) || max.is_some_and(|max| !max.is_empty() && !is_number(max)) {
        return Ok(None);
    }

    let number = |text: &str| {
        text.parse::<u32>()
            .ok()
            .filter(|&count| count <= REPEAT_MAX)
    };
    let fits = match (number(min), max) {
        (None, _) => false,
        (Some(_), None | Some("")) => true,
        (Some(min), Some(max)) => number(max).is_some_and(|max| min <= max),
    };
    if fits {
        Ok(Some(end + 1))
    } else {
        Err(PatternError::InvalidRepetitionCount(
            rest[..=end].to_owned(),
        ))
    }
}
