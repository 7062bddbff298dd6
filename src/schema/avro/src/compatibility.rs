//! Reader and writer compatibility, by the rules of Java's `SchemaCompatibility`.
//!
//! Each pair of types is compared once, depth first on an explicit stack. A pair that is reached while it is being
//! compared counts as compatible, which ends recursion. Messages are built afterwards, only for what is reported.

use std::collections::{HashMap, HashSet};
use std::mem::discriminant;

use tailwater_schema_format::{INCOMPATIBILITIES_MAX, Incompatibility, SchemaError, check_limit};

use crate::AvroSchema;
use crate::types::{Enum, Field, Kind, Record, Type, TypeId, TypeTable, split_name};

/// Maximum number of checks, which bounds memory.
const CHECKS_MAX: usize = 500_000;
/// Maximum number of names, aliases and symbols that are looked up, which bounds time.
const LOOKUPS_MAX: usize = 5_000_000;
/// Maximum number of segments that a path shows. It keeps the innermost.
const PATH_SEGMENTS_MAX: usize = 100;

/// A reader's type and a writer's type.
type Pair = (TypeId, TypeId);

pub(crate) fn check(
    reader: &AvroSchema,
    writer: &AvroSchema,
) -> Result<Vec<Incompatibility>, SchemaError> {
    let mut checker = Checker {
        reader: &reader.types,
        writer: &writer.types,
        failures: HashMap::new(),
        checks: 0,
        lookups: 0,
    };
    let root = (reader.root, writer.root);
    checker.compare(root)?;
    Ok(checker.report(root))
}

/// A condition for the compatibility of a pair.
#[derive(Clone, Copy)]
enum Check<'a> {
    /// Never holds.
    Fail(Problem<'a>),
    /// Holds if the nested pair is compatible.
    Nested(Segment, Pair),
    /// Holds if the reader's union can read the writer's branch with this index.
    WriterBranch(usize, Pair),
    /// A branch of the reader's union. If it is compatible, so is the union, whatever the other checks say.
    ReaderBranch(Pair),
}

#[derive(Clone, Copy)]
enum Segment {
    Items,
    Values,
    FieldType(usize),
    Branch(usize),
}

#[derive(Clone, Copy)]
enum Problem<'a> {
    Type,
    Name,
    Size { reader: usize, writer: usize },
    Symbols { first: &'a str, count: usize },
    NoDefault(usize, &'a Field),
    AmbiguousField(usize, &'a Field),
    NoBranch,
}

/// A pair that is being compared.
struct Frame<'a> {
    pair: Pair,
    /// The checks that remain, last first.
    pending: Vec<Check<'a>>,
    failed: Vec<Check<'a>>,
}

struct Checker<'a> {
    reader: &'a TypeTable,
    writer: &'a TypeTable,
    /// The failed checks of each pair reached so far. They only refer to pairs that finished earlier, so have no cycles.
    failures: HashMap<Pair, Vec<Check<'a>>>,
    checks: usize,
    lookups: usize,
}

impl<'a> Checker<'a> {
    fn compare(&mut self, root: Pair) -> Result<(), SchemaError> {
        let mut stack = vec![self.start(root)?];
        while let Some(frame) = stack.last_mut() {
            let Some(&check) = frame.pending.last() else {
                self.failures
                    .insert(frame.pair, std::mem::take(&mut frame.failed));
                stack.pop();
                continue;
            };
            let holds = match check {
                Check::Fail(_) => false,
                Check::Nested(_, pair)
                | Check::WriterBranch(_, pair)
                | Check::ReaderBranch(pair) => {
                    let Some(failed) = self.failures.get(&pair) else {
                        stack.push(self.start(pair)?);
                        continue;
                    };
                    failed.is_empty()
                }
            };
            frame.pending.pop();
            if !holds {
                frame.failed.push(check);
            } else if matches!(check, Check::ReaderBranch(_)) {
                frame.pending.clear();
                frame.failed.clear();
            }
        }
        Ok(())
    }

    fn start(&mut self, pair: Pair) -> Result<Frame<'a>, SchemaError> {
        let mut pending = self.checks_of(pair);
        pending.reverse();
        self.checks += pending.len();
        let what = "the number of checks to compare the schemas";
        check_limit(what, self.checks, CHECKS_MAX)?;
        let what = "the number of name lookups to compare the schemas";
        check_limit(what, self.lookups, LOOKUPS_MAX)?;
        self.failures.insert(pair, Vec::new());
        Ok(Frame {
            pair,
            pending,
            failed: Vec::new(),
        })
    }

    fn checks_of(&mut self, (reader_id, writer_id): Pair) -> Vec<Check<'a>> {
        let reader = &self.reader[reader_id];
        let writer = &self.writer[writer_id];
        let mut checks = Vec::new();
        let is_same_kind = discriminant(&reader.kind) == discriminant(&writer.kind);
        if is_same_kind && !self.names_match(reader, writer) {
            checks.push(Check::Fail(Problem::Name));
        }
        match (&reader.kind, &writer.kind) {
            (_, Kind::Union(branches)) => {
                let branches = branches.iter().enumerate();
                checks.extend(branches.map(|(index, &branch)| {
                    if is_same_kind {
                        Check::WriterBranch(index, (reader_id, branch))
                    } else {
                        Check::Nested(Segment::Branch(index), (reader_id, branch))
                    }
                }));
            }
            (Kind::Union(branches), _) => {
                // Skipping other names keeps two unions of many records from comparing the fields of every pair.
                let candidates = branches.iter().filter(|&&branch| {
                    let branch = &self.reader[branch];
                    self.names_match(branch, writer) && kinds_match(&branch.kind, &writer.kind)
                });
                checks.extend(candidates.map(|&branch| Check::ReaderBranch((branch, writer_id))));
                checks.push(Check::Fail(Problem::NoBranch));
            }
            (&Kind::Array(reader), &Kind::Array(writer)) => {
                checks.push(Check::Nested(Segment::Items, (reader, writer)));
            }
            (&Kind::Map(reader), &Kind::Map(writer)) => {
                checks.push(Check::Nested(Segment::Values, (reader, writer)));
            }
            (&Kind::Fixed(reader), &Kind::Fixed(writer)) if reader != writer => {
                checks.push(Check::Fail(Problem::Size { reader, writer }));
            }
            (Kind::Enum(reader), Kind::Enum(writer)) => checks.extend(self.symbols(reader, writer)),
            (Kind::Record(reader), Kind::Record(writer)) => {
                let fields = reader.fields.iter().enumerate();
                checks.extend(fields.filter_map(|(index, field)| self.field(index, field, writer)));
            }
            (reader, writer) if kinds_match(reader, writer) => {}
            _ => checks.push(Check::Fail(Problem::Type)),
        }
        checks
    }

    /// Compares simple names, and the reader's aliases with the writer's full name.
    fn names_match(&mut self, reader: &Type, writer: &Type) -> bool {
        self.lookups += 1;
        let (Some(reader), Some(writer)) = (&reader.name, &writer.name) else {
            return true;
        };
        self.lookups += reader.aliases.len();
        split_name(&reader.full).1 == split_name(&writer.full).1
            || reader.aliases.contains(&writer.full)
    }

    fn symbols(&mut self, reader: &Enum, writer: &'a Enum) -> Option<Check<'a>> {
        if reader.default.is_some() {
            return None;
        }
        self.lookups += writer.symbols.len();
        let symbols = writer.symbols.iter();
        let mut missing = symbols.filter(|&symbol| !reader.positions.contains_key(symbol));
        let first = missing.next()?;
        let count = 1 + missing.count();
        Some(Check::Fail(Problem::Symbols { first, count }))
    }

    fn field(&mut self, index: usize, field: &'a Field, writer: &Record) -> Option<Check<'a>> {
        self.lookups += 1 + field.aliases.len();
        let aliases = field.aliases.iter().filter(|&alias| *alias != field.name);
        let names = std::iter::once(&field.name).chain(aliases);
        let mut matches = names.filter_map(|name| writer.positions.get(name));
        match (matches.next(), matches.next()) {
            (None, _) if field.default.is_some() => None,
            (None, _) => Some(Check::Fail(Problem::NoDefault(index, field))),
            (Some(&position), None) => {
                let pair = (field.type_id, writer.fields[position].type_id);
                Some(Check::Nested(Segment::FieldType(index), pair))
            }
            (Some(_), Some(_)) => Some(Check::Fail(Problem::AmbiguousField(index, field))),
        }
    }

    fn report(&self, root: Pair) -> Vec<Incompatibility> {
        let mut found = Vec::new();
        let mut visited = HashSet::from([root]);
        let mut path = Vec::new();
        let mut stack = vec![(root, self.failures[&root].iter())];
        while found.len() < INCOMPATIBILITIES_MAX
            && let Some((pair, failed)) = stack.last_mut()
        {
            match failed.next() {
                None => {
                    stack.pop();
                    path.pop();
                }
                Some(&Check::Nested(segment, nested)) => {
                    if visited.insert(nested) {
                        path.push(segment);
                        stack.push((nested, self.failures[&nested].iter()));
                    }
                }
                Some(Check::ReaderBranch(_)) => {}
                Some(&Check::WriterBranch(index, nested)) => {
                    path.push(Segment::Branch(index));
                    found.push(self.explain(&path, nested, Problem::NoBranch));
                    path.pop();
                }
                Some(&Check::Fail(problem)) => found.push(self.explain(&path, *pair, problem)),
            }
        }
        found
    }

    /// Describes a problem. For a union, it adds why the first branch of the right name and kind does not match.
    fn explain(&self, path: &[Segment], mut pair: Pair, problem: Problem<'_>) -> Incompatibility {
        let (kind, suffix, mut description) = self.describe(pair, problem);
        if let (Problem::NoBranch, Some(Check::ReaderBranch(_))) =
            (problem, self.failures[&pair].first())
        {
            while let Some(&check) = self.failures[&pair].first() {
                match check {
                    Check::Nested(_, nested)
                    | Check::WriterBranch(_, nested)
                    | Check::ReaderBranch(nested) => pair = nested,
                    Check::Fail(cause) => {
                        description =
                            format!("{description}, because {}", self.describe(pair, cause).2);
                        break;
                    }
                }
            }
        }
        Incompatibility {
            kind,
            path: pointer(path, &suffix),
            description,
        }
    }

    /// Returns a problem's kind, its path relative to the pair, and its description.
    fn describe(&self, pair: Pair, problem: Problem<'_>) -> (&'static str, String, String) {
        let reader = &self.reader[pair.0];
        let writer = &self.writer[pair.1];
        match problem {
            Problem::Type => (
                "TYPE_MISMATCH",
                String::new(),
                format!("the reader's {reader} cannot read the writer's {writer}"),
            ),
            Problem::Name => (
                "NAME_MISMATCH",
                "/name".to_owned(),
                format!(
                    "the reader's {reader} has neither the name of the writer's {writer} nor an alias for it"
                ),
            ),
            Problem::Size {
                reader: expected,
                writer: written,
            } => (
                "FIXED_SIZE_MISMATCH",
                "/size".to_owned(),
                format!(
                    "the reader's {reader} has {expected} bytes, but the writer's has {written}"
                ),
            ),
            Problem::Symbols { first, count } => (
                "MISSING_ENUM_SYMBOLS",
                "/symbols".to_owned(),
                format!(
                    "the reader's {reader} has no default and lacks {count} of the writer's symbols, starting with {first}"
                ),
            ),
            Problem::NoDefault(index, Field { name, type_id, .. }) => {
                // Java reports a type mismatch if the field's type is an enum with a default of its own.
                let (kind, suffix) = match &self.reader[*type_id].kind {
                    Kind::Enum(symbols) if symbols.default.is_some() => ("TYPE_MISMATCH", "/type"),
                    _ => ("READER_FIELD_MISSING_DEFAULT_VALUE", ""),
                };
                (
                    kind,
                    format!("/fields/{index}{suffix}"),
                    format!(
                        "the field '{name}' of the reader's {reader} has no default value, and the writer lacks it"
                    ),
                )
            }
            // Java throws an exception here, so it has no name for this.
            Problem::AmbiguousField(index, Field { name, .. }) => (
                "AMBIGUOUS_FIELD_ALIAS",
                format!("/fields/{index}/aliases"),
                format!(
                    "the field '{name}' of the reader's {reader} matches several fields of the writer through its aliases"
                ),
            ),
            Problem::NoBranch => (
                "MISSING_UNION_BRANCH",
                String::new(),
                format!("no branch of the reader's union can read the writer's {writer}"),
            ),
        }
    }
}

/// Returns whether the kinds are equal, or the writer's is promoted to the reader's.
fn kinds_match(reader: &Kind, writer: &Kind) -> bool {
    discriminant(reader) == discriminant(writer)
        || matches!(
            (reader, writer),
            (Kind::Long, Kind::Int)
                | (Kind::Float, Kind::Int | Kind::Long)
                | (Kind::Double, Kind::Int | Kind::Long | Kind::Float)
                | (Kind::Bytes, Kind::String)
                | (Kind::String, Kind::Bytes)
        )
}

/// Formats a JSON pointer. The root is `/`, as in Java.
fn pointer(path: &[Segment], suffix: &str) -> String {
    let omitted = path.len().saturating_sub(PATH_SEGMENTS_MAX);
    let mut text = String::from(if omitted > 0 { "/..." } else { "" });
    text.extend(path[omitted..].iter().map(|segment| match segment {
        Segment::Items => "/items".to_owned(),
        Segment::Values => "/values".to_owned(),
        Segment::FieldType(index) => format!("/fields/{index}/type"),
        Segment::Branch(index) => format!("/{index}"),
    }));
    text.push_str(suffix);
    if text.is_empty() {
        text.push('/');
    }
    text
}
