//! The replacement part of a rule in `ssl.principal.mapping.rules`, in the syntax of Java's
//! `Matcher.appendReplacement`.
//!
//! `$1` and `${name}` stand for a capturing group, and a backslash escapes the next character.
//! [`Replacement::parse`] splits the text into literal characters and group references at startup,
//! and [`Replacement::expand`] fills in the groups for each match. Kafka escapes references to
//! nonexistent groups before it passes the text to Java, and the parser reproduces the effects of
//! that step.

use regex::Captures;

use super::error::ReplacementError;

/// A parsed replacement.
#[derive(Clone, Debug)]
pub(super) struct Replacement(Vec<Piece>);

#[derive(Clone, Copy, Debug)]
enum Piece {
    Literal(char),
    Group(usize),
}

impl Replacement {
    /// Parses a replacement. `groups` has the names of the pattern's capturing groups, starting
    /// with group 1.
    ///
    /// A replacement that would make Kafka throw when the rule matches is rejected here, at parse
    /// time.
    pub(super) fn parse(text: &str, groups: &[Option<String>]) -> Result<Self, ReplacementError> {
        let mut pieces = Vec::new();
        // Kafka treats a reference to a nonexistent group as literal text, but only once per
        // replacement, and only if the pattern has capturing groups. With one group, `$1-$2` keeps
        // the text `$2`, and `$2-$3` is an error.
        let mut allows_missing = !groups.is_empty();
        let mut rest = text;
        while let Some(character) = take_char(&mut rest) {
            let piece = match character {
                '\\' => take_escaped(&mut rest, groups.len())?,
                '$' if rest.starts_with('{') => take_named_group(&mut rest, groups)?,
                '$' => {
                    let digit = first_digit(rest)?.ok_or(ReplacementError::UnescapedDollar)?;
                    if digit <= groups.len() {
                        Piece::Group(take_group_number(&mut rest, groups.len()))
                    } else if allows_missing {
                        allows_missing = false;
                        Piece::Literal('$')
                    } else {
                        return Err(ReplacementError::MissingGroup(digit));
                    }
                }
                other => Piece::Literal(other),
            };
            pieces.push(piece);
        }
        Ok(Self(pieces))
    }

    /// Appends the replacement for one match. A group that did not participate is empty.
    pub(super) fn expand(&self, captures: &Captures<'_>, output: &mut String) {
        for piece in &self.0 {
            match *piece {
                Piece::Literal(character) => output.push(character),
                Piece::Group(index) => {
                    output.extend(captures.get(index).map(|group| group.as_str()))
                }
            }
        }
    }
}

/// Consumes the character after a backslash.
fn take_escaped(rest: &mut &str, group_count: usize) -> Result<Piece, ReplacementError> {
    let escaped = take_char(rest).ok_or(ReplacementError::TrailingBackslash)?;
    // Reject an escaped reference to a nonexistent group, such as `\$2` with only one group. Kafka
    // would add a second backslash, and Java would then read `\\$2` as a backslash and a reference.
    if escaped == '$'
        && group_count > 0
        && first_digit(rest)?.is_some_and(|digit| digit > group_count)
    {
        return Err(ReplacementError::MissingGroupAfterEscape);
    }
    Ok(Piece::Literal(escaped))
}

/// Consumes the `{NAME}` after a `$`.
fn take_named_group(rest: &mut &str, groups: &[Option<String>]) -> Result<Piece, ReplacementError> {
    let (name, after) = rest[1..]
        .split_once('}')
        .ok_or(ReplacementError::UnclosedName)?;
    *rest = after;

    let index = groups
        .iter()
        .position(|group| group.as_deref() == Some(name));
    let index = index.ok_or_else(|| ReplacementError::MissingNamedGroup(name.to_owned()))?;
    // Groups are numbered from 1.
    Ok(Piece::Group(index + 1))
}

fn take_char(rest: &mut &str) -> Option<char> {
    let mut characters = rest.chars();
    let first = characters.next();
    *rest = characters.as_str();
    first
}

/// Returns the first digit of the number at the start of `text`. Kafka parses the whole number as
/// an `int`.
fn first_digit(text: &str) -> Result<Option<usize>, ReplacementError> {
    let digits = &text[..text.bytes().take_while(u8::is_ascii_digit).count()];
    if !digits.is_empty() && digits.parse::<i32>().is_err() {
        return Err(ReplacementError::GroupNumberTooLarge);
    }
    Ok(digits.bytes().next().map(|digit| usize::from(digit - b'0')))
}

/// Consumes digits for as long as they form the number of a group: with one group, `$10` is `$1`
/// and `0`.
fn take_group_number(rest: &mut &str, group_count: usize) -> usize {
    let mut number = 0;
    while let Some(digit) = rest.bytes().next().filter(u8::is_ascii_digit) {
        let longer = number * 10 + usize::from(digit - b'0');
        if longer > group_count {
            break;
        }
        number = longer;
        *rest = &rest[1..];
    }
    number
}
