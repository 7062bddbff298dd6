//! Compiles a user's search query to a query of the search library Tantivy.
//!
//! [`compile`] accepts three forms. JSON finds the records with the same values in the same fields.
//! Plain text finds the records with all of its words. Anything else is query syntax, which Tantivy
//! parses and [`Compiler`] maps to the terms of `schema`. A *path* is the dotted name of a record's
//! field, and is empty in a search of all fields.
//!
//! Queries are untrusted, so there are limits on their depth, their words and their *scans*. A scan
//! is a range or a prefix, which can read all values of a field.

use std::ops::Bound::{self, Excluded, Included, Unbounded};

use tailwater_analytics_api::IndexSpec;
use tantivy::Term;
use tantivy::query::{
    AllQuery, BooleanQuery, BoostQuery, ConstScoreQuery, EmptyQuery, Occur, PhraseQuery, Query,
    RangeQuery, TermQuery,
};
use tantivy::query_grammar::{
    self, Delimiter, UserInputAst, UserInputBound, UserInputLeaf, UserInputLiteral,
};
use tantivy::schema::{Field, IndexRecordOption};

use crate::document::is_indexed_path;
use crate::error::{Result, invalid};
use crate::json::JsonQuery;
use crate::plain_text::has_syntax;
use crate::schema::{
    FIELDS, HEADERS, KEY, OFFSET, PARTITION, TIMESTAMP, ValueKind, encode_date, encode_number,
    is_selected, is_within, key_term, parse_date, signed_word_terms, value_term,
};
use crate::tokenizer::{PATH_END, stems, tokenize};

pub(crate) const QUERY_BYTES_MAX: usize = 4096;
/// The limit on `(` and `NOT`, because the parser recurses at each. All occurrences count, so that
/// the limit does not depend on quoting rules.
const GROUPS_MAX: usize = 32;
const TERMS_MAX: usize = 256;
/// The limit on ranges and prefixes, each of which can read all values of a field.
const SCANS_MAX: usize = 8;
const SLOP_MAX: u32 = 16;
const BOOST_MAX: f64 = 1000.0;

pub(crate) type BoxQuery = Box<dyn Query>;

/// Compiles a query for an index. An empty query matches all records.
pub(crate) fn compile(text: &str, spec: &IndexSpec) -> Result<BoxQuery> {
    let indexed_fields = &spec.fields;
    if let Some(json) = JsonQuery::parse(text, spec) {
        return compile_json(json, indexed_fields);
    }
    if text.trim().is_empty() || has_syntax(text) {
        return compile_syntax(text, indexed_fields);
    }

    // `status: failed` may be text or a condition on a field, so accept both readings.
    let words = all_words(text)?;
    if text.contains(": ")
        && let Ok(conditions) = compile_syntax(text, indexed_fields)
    {
        return Ok(any_of(vec![words, conditions]));
    }
    Ok(words)
}

/// Compiles a query like [`compile`]. Text that only looks like syntax, such as `localhost:9092`,
/// is also tried as a literal phrase, if some record has that phrase. `has_matches` tells whether a
/// query matches any record.
pub(crate) fn compile_or_quote(
    text: &str,
    spec: &IndexSpec,
    has_matches: impl Fn(&dyn Query) -> Result<bool>,
) -> Result<BoxQuery> {
    let query = compile(text, spec);
    let words = tokenize("", text);
    if !has_syntax(text) || !(2..=TERMS_MAX).contains(&words.len()) {
        return query;
    }

    // Read the text as a literal phrase too. Words lose their punctuation, so also require the `+`
    // or `-` before a word, as in `-jar`. If no record has that phrase, the text is syntax.
    let signs =
        Vec::from_iter(signed_word_terms(text).map(|term| term_query(FIELDS.values, &term)));
    let quoted = filtered(phrase_query(FIELDS.text, &words, 0), &signs);
    if !has_matches(&*quoted)? {
        return query;
    }

    match query {
        // Other records may have the JSON in a string.
        Ok(query) if JsonQuery::parse(text, spec).is_some() => Ok(any_of(vec![query, quoted])),
        // As syntax, `404 NOT FOUND` and `java -jar` would exclude the records that they were
        // copied from, so accept both readings.
        Ok(query) if text.contains("NOT ") || !signs.is_empty() => Ok(any_of(vec![query, quoted])),
        // Otherwise the phrase is the fallback for syntax that is invalid or finds nothing.
        Ok(query) if has_matches(&*query)? => Ok(query),
        _ => Ok(quoted),
    }
}

/// Returns a query for the records that have the words and numbers of `json` in the same fields.
fn compile_json(json: JsonQuery<'_>, indexed_fields: &[String]) -> Result<BoxQuery> {
    let mut compiler = Compiler {
        indexed_fields,
        has_or: false,
        terms: 0,
        scans: 0,
    };
    let mut conditions = Vec::new();
    for (path, text) in json.values {
        // Check only that the field is indexed. `literal` counts the words.
        compiler.admit(&path, 0, 0)?;

        // Look for the value in all fields if its own field cannot be searched by name.
        let is_reserved = path == KEY || column(&path).is_some();
        let has_name = is_indexed_path(&path) && !is_reserved;
        if !tokenize("", &text).is_empty() {
            conditions.push(compiler.literal(&quoted_literal(has_name.then_some(path), text))?);
        }
    }

    if conditions.is_empty() {
        invalid("the JSON has no value with letters or digits, and only those are indexed")
    } else {
        Ok(Box::new(BooleanQuery::intersection(conditions)))
    }
}

fn quoted_literal(field_name: Option<String>, phrase: String) -> UserInputLiteral {
    UserInputLiteral {
        field_name,
        phrase,
        delimiter: Delimiter::DoubleQuotes,
        slop: 0,
        prefix: false,
    }
}

/// Returns a query for all words in a text without syntax. Words that no space separates, as in
/// `a.b`, must occur as a phrase.
fn all_words(text: &str) -> Result<BoxQuery> {
    let phrases = text.split_whitespace().map(|token| tokenize("", token));
    let phrases: Vec<_> = phrases.filter(|words| !words.is_empty()).collect();
    match phrases.iter().map(Vec::len).sum() {
        0 => invalid("the query has no letters or digits, and only those are indexed"),
        1..=TERMS_MAX => {
            let mut queries: Vec<_> = phrases
                .iter()
                .map(|words| phrase_query(FIELDS.text, words, 0))
                .collect();
            Ok(match queries.len() {
                1 => queries.remove(0),
                _ => Box::new(BooleanQuery::intersection(queries)),
            })
        }
        _ => invalid(format!("the query has more than {TERMS_MAX} words")),
    }
}

fn compile_syntax(text: &str, indexed_fields: &[String]) -> Result<BoxQuery> {
    if text.matches('(').count() + text.matches("NOT").count() > GROUPS_MAX {
        return invalid(format!(
            "the query has more than {GROUPS_MAX} parentheses and NOT operators"
        ));
    }

    let text = text.replace(['\n', '\r', '\t'], " ");
    let Ok(ast) = query_grammar::parse_query(&text) else {
        return invalid(
            r#"invalid query syntax: expected words, "phrases", field:value, field:>1 or field:[1 TO 5], with AND, OR, NOT and parentheses; put values that contain : ' ^ or brackets in double quotes"#,
        );
    };
    Compiler {
        indexed_fields,
        has_or: text.contains("OR "),
        terms: 0,
        scans: 0,
    }
    .ast(ast, 1.0)
}

/// Returns a query for any of the words in a text without syntax, in any English inflection.
pub(crate) fn any_word(text: &str) -> BoxQuery {
    let terms = stems(text).into_iter().take(TERMS_MAX);
    any_of(
        terms
            .map(|stem| term_query(FIELDS.stems, stem.as_bytes()))
            .collect(),
    )
}

/// Restricts a query to the records that match all `filters`, without changing scores.
pub(crate) fn filtered(query: BoxQuery, filters: &[BoxQuery]) -> BoxQuery {
    if filters.is_empty() {
        return query;
    }
    let filters = filters
        .iter()
        .map(|filter| Box::new(ConstScoreQuery::new(filter.box_clone(), 0.0)) as BoxQuery);
    Box::new(BooleanQuery::intersection(filters.chain([query]).collect()))
}

/// Returns a query for a range of partitions, offsets or timestamps.
pub(crate) fn column_range(field: Field, lower: Bound<i64>, upper: Bound<i64>) -> BoxQuery {
    let term = |value| Term::from_field_i64(field, value);
    match (lower, upper) {
        (Unbounded, Unbounded) => Box::new(AllQuery),
        (Excluded(i64::MAX), _) | (_, Excluded(i64::MIN)) => Box::new(EmptyQuery),
        _ => Box::new(RangeQuery::new(lower.map(term), upper.map(term))),
    }
}

/// The state of translating one parsed query.
struct Compiler<'a> {
    indexed_fields: &'a [String],
    /// Whether the query has an `OR`. Without one, optional clauses are required: the parser makes
    /// the halves of `a AND b c AND d` optional, as if there were an `OR` between them.
    has_or: bool,
    /// The number of words so far.
    terms: usize,
    /// The number of ranges and prefixes so far.
    scans: usize,
}

impl Compiler<'_> {
    /// Compiles a node of the syntax tree. `boost` is the product of the enclosing boosts.
    fn ast(&mut self, ast: UserInputAst, boost: f64) -> Result<BoxQuery> {
        match ast {
            UserInputAst::Leaf(leaf) if boost == 1.0 => self.leaf(*leaf),
            UserInputAst::Leaf(leaf) => {
                Ok(Box::new(BoostQuery::new(self.leaf(*leaf)?, boost as f32)))
            }
            UserInputAst::Boost(inner, factor) => {
                self.ast(*inner, (boost * factor.0).min(BOOST_MAX))
            }
            UserInputAst::Clause(children) if children.is_empty() => Ok(Box::new(AllQuery)),
            UserInputAst::Clause(children) => {
                let mut clauses = Vec::new();
                let mut alternatives = Vec::new();
                for (occur, child) in children {
                    if is_punctuation(&child) {
                        continue;
                    }
                    let child = self.ast(child, boost)?;
                    match occur {
                        Some(Occur::Should) if self.has_or => alternatives.push(child),
                        Some(Occur::MustNot) => clauses.push((Occur::MustNot, child)),
                        _ => clauses.push((Occur::Must, child)),
                    }
                }

                if clauses.is_empty() && alternatives.is_empty() {
                    return Ok(Box::new(EmptyQuery));
                }
                if !alternatives.is_empty() {
                    clauses.push((Occur::Must, any_of(alternatives)));
                } else if clauses.iter().all(|(occur, _)| *occur == Occur::MustNot) {
                    // Exclusions need a set of records to exclude from.
                    clauses.push((Occur::Must, Box::new(AllQuery)));
                }

                Ok(Box::new(BooleanQuery::new(clauses)))
            }
        }
    }

    fn leaf(&mut self, leaf: UserInputLeaf) -> Result<BoxQuery> {
        match leaf {
            UserInputLeaf::All => Ok(Box::new(AllQuery)),
            UserInputLeaf::Literal(literal) => self.literal(&literal),
            UserInputLeaf::Set { field, elements } => Ok(any_of(
                elements
                    .into_iter()
                    .map(|element| self.literal(&quoted_literal(field.clone(), element)))
                    .collect::<Result<_>>()?,
            )),
            UserInputLeaf::Range {
                field: Some(path),
                lower,
                upper,
            } => self.range(&path, bound(&lower), bound(&upper)),
            UserInputLeaf::Range { field: None, .. } => {
                invalid("a range needs a field, as in price:>10")
            }
            UserInputLeaf::Exists { field } => self.range(&field, Unbounded, Unbounded),
            UserInputLeaf::Regex { .. } => invalid(
                "regular expressions are not supported; put a value with slashes in double quotes",
            ),
        }
    }

    /// Compiles a word or phrase, which may have a field and may end in `*`.
    fn literal(&mut self, literal: &UserInputLiteral) -> Result<BoxQuery> {
        let path = literal.field_name.as_deref().unwrap_or_default();
        if !path.is_empty()
            && literal.delimiter == Delimiter::None
            && literal.phrase.starts_with("//")
        {
            // The parser has taken the scheme of a URL for a field.
            return self.literal(&UserInputLiteral {
                field_name: None,
                phrase: format!("{path}:{}", literal.phrase),
                ..literal.clone()
            });
        }

        let is_quoted = literal.delimiter != Delimiter::None;
        let before_wildcard = if is_quoted {
            None
        } else {
            literal.phrase.strip_suffix('*')
        };
        let text = before_wildcard.unwrap_or(&literal.phrase);
        let is_prefix = before_wildcard.is_some() || literal.prefix;
        if !is_quoted && text.contains('*') {
            return invalid("a wildcard is supported only at the end of a word");
        }
        if literal.slop > SLOP_MAX {
            return invalid(format!("the slop of a phrase can be at most {SLOP_MAX}"));
        }

        // A partition, offset or timestamp is matched as a range of one value.
        if column(path).is_some() {
            return self.range(path, Included(&literal.phrase), Included(&literal.phrase));
        }

        let mut words = tokenize(path, text);
        self.admit(path, words.len().max(1), is_prefix.into())?;
        let field = if path.is_empty() {
            FIELDS.text
        } else {
            FIELDS.words
        };

        // A key is matched as a whole, and not by its words.
        if path == KEY {
            let query = if is_prefix { prefix_query } else { term_query };
            return Ok(query(FIELDS.values, &key_term(text.as_bytes())));
        }

        // Match the last word as a prefix, and the others as a phrase. `PhrasePrefixQuery` is not
        // used, because it silently ignores all but the first completions.
        if is_prefix && let Some(last) = words.pop() {
            let mut parts = vec![prefix_query(field, last.as_bytes())];
            if !words.is_empty() {
                parts.push(phrase_query(field, &words, 0));
            }
            return Ok(Box::new(BooleanQuery::intersection(parts)));
        }

        // In a field, text that is a number also matches that number in any notation.
        let phrase = phrase_query(field, &words, literal.slop);
        if !path.is_empty()
            && let Some(number) = encode_number(text)
        {
            let term = value_term(path, ValueKind::Number, &number);
            return Ok(any_of(vec![phrase, term_query(FIELDS.values, &term)]));
        }
        Ok(phrase)
    }

    /// Compiles a range of a field's values. A range without bounds matches if the field exists.
    fn range(&mut self, path: &str, lower: Bound<&str>, upper: Bound<&str>) -> Result<BoxQuery> {
        self.admit(path, 1, 1)?;
        if let Some(field) = column(path) {
            return parse_column_range(field, path, lower, upper);
        }
        if lower == Unbounded && upper == Unbounded {
            return Ok(exists_query(path));
        }
        if path == KEY {
            return invalid(format!(
                "{KEY} supports exact values and prefixes, but no ranges"
            ));
        }

        // A field has no fixed type, so search every kind of value that the bounds can be.
        let mut ranges = Vec::new();
        ranges.extend(value_range(
            path,
            ValueKind::Number,
            encode_number,
            lower,
            upper,
        ));
        ranges.extend(value_range(
            path,
            ValueKind::QuotedNumber,
            encode_number,
            lower,
            upper,
        ));
        ranges.extend(value_range(
            path,
            ValueKind::Date,
            encode_date,
            lower,
            upper,
        ));
        if ranges.is_empty() {
            return invalid(format!(
                "the bounds for {path} must be both numbers or both ISO 8601 dates"
            ));
        }
        Ok(any_of(ranges))
    }

    /// Checks that a field is indexed, and adds a condition's `terms` and `scans` to the query's
    /// totals. Fails if a total exceeds its limit.
    fn admit(&mut self, path: &str, terms: usize, scans: usize) -> Result<()> {
        let is_metadata =
            column(path).is_some() || is_within(path, KEY) || is_within(path, HEADERS);
        if !path.is_empty() && !is_metadata && !is_selected(path, self.indexed_fields) {
            return invalid(format!(
                "field {path} is not indexed; the index has {}",
                self.indexed_fields.join(", ")
            ));
        }

        self.terms += terms;
        self.scans += scans;
        if self.terms > TERMS_MAX || self.scans > SCANS_MAX {
            return invalid(format!(
                "the query has more than {TERMS_MAX} words, or more than {SCANS_MAX} ranges and \
                 prefixes"
            ));
        }
        Ok(())
    }
}

/// Compiles a range of partitions, offsets or timestamps. A timestamp may be in ISO 8601.
fn parse_column_range(
    field: Field,
    path: &str,
    lower: Bound<&str>,
    upper: Bound<&str>,
) -> Result<BoxQuery> {
    let parse = |text: &str| match text.parse::<i64>() {
        Ok(integer) => Some(integer),
        Err(_) if path == TIMESTAMP => parse_date(text).map(|time| time.as_millisecond()),
        Err(_) => None,
    };
    match (parse_bound(lower, parse), parse_bound(upper, parse)) {
        (Some(lower), Some(upper)) => Ok(column_range(field, lower, upper)),
        _ => invalid(format!(
            "invalid value for {path}: expected an integer, or an ISO 8601 time for {TIMESTAMP}"
        )),
    }
}

/// Returns a query for the records with any term in the field `path`, or in a field inside it.
fn exists_query(path: &str) -> BoxQuery {
    let mut prefixes = Vec::new();
    for field in [FIELDS.words, FIELDS.values] {
        for end in [PATH_END, '.'] {
            prefixes.push(prefix_query(field, format!("{path}{end}").as_bytes()));
        }
    }
    any_of(prefixes)
}

/// Returns a query for a field's values of one kind, or `None` if `encode` rejects a bound.
fn value_range(
    path: &str,
    kind: ValueKind,
    encode: fn(&str) -> Option<Vec<u8>>,
    lower: Bound<&str>,
    upper: Bound<&str>,
) -> Option<BoxQuery> {
    let term = |value: &[u8]| Term::from_field_bytes(FIELDS.values, &value_term(path, kind, value));

    // All paths and kinds share one Tantivy field, so an open end needs a bound too.
    let limit = |bound, extreme: &[u8]| match parse_bound(bound, encode)? {
        Unbounded => Some(Included(term(extreme))),
        bound => Some(bound.map(|value| term(&value))),
    };
    Some(Box::new(RangeQuery::new(
        limit(lower, &[])?,
        limit(upper, &[0xff; 16])?,
    )))
}

/// Returns whether a condition is only punctuation, such as `&`, which is not indexed.
fn is_punctuation(ast: &UserInputAst) -> bool {
    match ast {
        UserInputAst::Leaf(leaf) => matches!(&**leaf,
            UserInputLeaf::Literal(UserInputLiteral { field_name: None, phrase, .. })
                if !phrase.contains(char::is_alphanumeric)),
        UserInputAst::Clause(children) => {
            !children.is_empty() && children.iter().all(|(_, child)| is_punctuation(child))
        }
        UserInputAst::Boost(inner, _) => is_punctuation(inner),
    }
}

/// Returns the numeric Tantivy field for `_partition`, `_offset` or `_timestamp`.
fn column(path: &str) -> Option<Field> {
    match path {
        PARTITION => Some(FIELDS.partition),
        OFFSET => Some(FIELDS.offset),
        TIMESTAMP => Some(FIELDS.timestamp),
        _ => None,
    }
}

fn bound(bound: &UserInputBound) -> Bound<&str> {
    match bound {
        UserInputBound::Inclusive(text) => Included(text),
        UserInputBound::Exclusive(text) => Excluded(text),
        UserInputBound::Unbounded => Unbounded,
    }
}

fn parse_bound<T>(bound: Bound<&str>, parse: impl Fn(&str) -> Option<T>) -> Option<Bound<T>> {
    match bound {
        Included(text) => parse(text).map(Included),
        Excluded(text) => parse(text).map(Excluded),
        Unbounded => Some(Unbounded),
    }
}

fn any_of(queries: Vec<BoxQuery>) -> BoxQuery {
    Box::new(BooleanQuery::union(queries))
}

fn term_query(field: Field, term: &[u8]) -> BoxQuery {
    let options = if field == FIELDS.values {
        IndexRecordOption::Basic
    } else {
        IndexRecordOption::WithFreqs
    };
    Box::new(TermQuery::new(Term::from_field_bytes(field, term), options))
}

fn phrase_query(field: Field, words: &[String], slop: u32) -> BoxQuery {
    match words {
        [] => Box::new(EmptyQuery),
        [word] => term_query(field, word.as_bytes()),
        _ => {
            let terms = words.iter().map(|word| Term::from_field_text(field, word));
            Box::new(PhraseQuery::new_with_offset_and_slop(
                terms.enumerate().collect(),
                slop,
            ))
        }
    }
}

fn prefix_query(field: Field, prefix: &[u8]) -> BoxQuery {
    // Neither UTF-8 nor a `ValueKind` has the byte 0xff.
    let end = Term::from_field_bytes(field, &[prefix, &[0xff]].concat());
    Box::new(RangeQuery::new(
        Included(Term::from_field_bytes(field, prefix)),
        Excluded(end),
    ))
}
