//! The tokens of a statement, and a cursor for matching them against phrases.

use std::iter::Peekable;
use std::str::Chars;

use mysql_common::constants::SqlMode;

/// The limit on a statement's tokens. A table of 4,096 columns has fewer.
const TOKENS_MAX: usize = 100_000;

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Token {
    /// A keyword, an unquoted name, or digits.
    Word(String),
    /// A quoted name, without its quotes.
    Name(String),
    /// A string literal, without its quotes and escapes.
    Text(String),
    Symbol(char),
    /// The rest of a statement that has too many tokens.
    Omitted,
}

impl Token {
    /// Returns whether this is one of `alternatives`: keywords or symbols, separated by `|`.
    fn is(&self, alternatives: &str) -> bool {
        let mut alternatives = alternatives.split('|');
        match self {
            Self::Word(word) => alternatives.any(|keyword| keyword.eq_ignore_ascii_case(word)),
            Self::Symbol(symbol) => alternatives.any(|text| text.chars().eq([*symbol])),
            Self::Name(_) | Self::Text(_) | Self::Omitted => false,
        }
    }
}

/// Splits a statement into tokens. The contents of `/*! */` count, because the server executes
/// them, and so do those of `/*M! */` in MariaDB.
pub(super) fn tokenize(text: &str, mode: SqlMode, is_mariadb: bool) -> Vec<Token> {
    let has_escapes = !mode.contains(SqlMode::MODE_NO_BACKSLASH_ESCAPES);
    let has_ansi_quotes = mode.contains(SqlMode::MODE_ANSI_QUOTES);
    let mut tokens = Vec::new();
    let mut rest = text.chars().peekable();
    let mut is_in_executed_comment = false;

    while let Some(first) = rest.next() {
        if tokens.len() == TOKENS_MAX {
            tokens.push(Token::Omitted);
            break;
        }
        match first {
            '/' if skip(&mut rest, "*!") || (is_mariadb && skip(&mut rest, "*M!")) => {
                is_in_executed_comment = true;
                while rest.next_if(char::is_ascii_digit).is_some() {}
            }
            '*' if is_in_executed_comment && skip(&mut rest, "/") => is_in_executed_comment = false,
            '/' if skip(&mut rest, "*") => while !skip(&mut rest, "*/") && rest.next().is_some() {},
            '#' => skip_line(&mut rest),
            '-' if is_second_dash_of_comment(&rest) => skip_line(&mut rest),
            '`' => tokens.push(Token::Name(unquote(&mut rest, first, false))),
            '"' if has_ansi_quotes => tokens.push(Token::Name(unquote(&mut rest, first, false))),
            '"' | '\'' => tokens.push(Token::Text(unquote(&mut rest, first, has_escapes))),
            _ if is_word_character(first) => {
                let mut word = String::from(first);
                while let Some(next) = rest.next_if(|next| is_word_character(*next)) {
                    word.push(next);
                }
                tokens.push(Token::Word(word));
            }
            _ if first.is_whitespace() || first == ';' => {}
            _ => tokens.push(Token::Symbol(first)),
        }
    }
    tokens
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '$') || !character.is_ascii()
}

/// Consumes `prefix` if the text continues with it.
fn skip(rest: &mut Peekable<Chars<'_>>, prefix: &str) -> bool {
    let mut ahead = rest.clone();
    let is_match = prefix.chars().all(|wanted| ahead.next() == Some(wanted));
    if is_match {
        *rest = ahead;
    }
    is_match
}

fn skip_line(rest: &mut Peekable<Chars<'_>>) {
    while rest.next_if(|next| *next != '\n').is_some() {}
}

fn is_second_dash_of_comment(rest: &Peekable<Chars<'_>>) -> bool {
    let mut ahead = rest.clone();
    ahead.next() == Some('-') && ahead.next().is_none_or(char::is_whitespace)
}

/// Consumes a quoted token whose opening `quote` has been read, and returns its content.
fn unquote(rest: &mut Peekable<Chars<'_>>, quote: char, has_escapes: bool) -> String {
    let mut content = String::new();
    while let Some(character) = rest.next() {
        if character == quote && rest.next_if_eq(&quote).is_none() {
            break;
        }
        if character != '\\' || !has_escapes {
            content.push(character);
            continue;
        }
        match rest.next() {
            Some('0') => content.push('\0'),
            Some('b') => content.push('\u{8}'),
            Some('n') => content.push('\n'),
            Some('r') => content.push('\r'),
            Some('t') => content.push('\t'),
            Some('Z') => content.push('\u{1a}'),
            Some(wildcard @ ('%' | '_')) => content.extend(['\\', wildcard]),
            other => content.extend(other),
        }
    }
    content
}

/// The unread tokens of a statement or of a part of it.
///
/// A *phrase* is a list of keywords or symbols, each of which can have alternatives, as in
/// `"DROP INDEX|KEY"`.
#[derive(Clone, Copy)]
pub(super) struct Cursor<'a>(pub(super) &'a [Token]);

impl<'a> Cursor<'a> {
    pub(super) fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn advance(&mut self) -> Option<&'a Token> {
        self.0.split_off_first()
    }

    /// Consumes `phrase` if it comes next.
    pub(super) fn eat(&mut self, phrase: &str) -> bool {
        let mut ahead = *self;
        let is_match = phrase
            .split(' ')
            .all(|word| ahead.advance().is_some_and(|token| token.is(word)));
        if is_match {
            *self = ahead;
        }
        is_match
    }

    pub(super) fn starts_with(mut self, phrase: &str) -> bool {
        self.eat(phrase)
    }

    /// Consumes everything up to the end of the first `phrase`. Returns false if there is none.
    pub(super) fn seek(&mut self, phrase: &str) -> bool {
        while !self.eat(phrase) {
            if self.advance().is_none() {
                return false;
            }
        }
        true
    }

    pub(super) fn contains(mut self, phrase: &str) -> bool {
        self.seek(phrase)
    }

    /// Consumes a name, which may be in any kind of quotes.
    pub(super) fn name(&mut self) -> Option<&'a str> {
        match self.advance()? {
            Token::Word(name) | Token::Name(name) | Token::Text(name) => Some(name),
            Token::Symbol(_) | Token::Omitted => None,
        }
    }

    /// Returns all words and quoted names.
    pub(super) fn names(self) -> Vec<String> {
        let name_of = |token: &Token| match token {
            Token::Word(name) | Token::Name(name) => Some(name.clone()),
            _ => None,
        };
        self.0.iter().filter_map(name_of).collect()
    }

    /// Consumes a part in parentheses if one comes next, and returns what is between them.
    pub(super) fn parenthesized(&mut self) -> Option<Self> {
        if !self.starts_with("(") {
            return None;
        }
        let mut depth = 0;
        let end = self.0.iter().position(|token| {
            depth += i32::from(token.is("(")) - i32::from(token.is(")"));
            depth == 0
        })?;
        let inside = Self(&self.0[1..end]);
        self.0 = &self.0[end + 1..];
        Some(inside)
    }

    /// Splits the tokens at the commas that are outside parentheses.
    pub(super) fn items(self) -> impl Iterator<Item = Self> {
        let mut depth = 0;
        let items = self.0.split(move |token| {
            depth += i32::from(token.is("(")) - i32::from(token.is(")"));
            depth == 0 && token.is(",")
        });
        items.map(Self)
    }
}
