//! Reader and writer compatibility, by the rules of Java's `SchemaCompatibility`.
//!
//! A *pair* is a type of the reader and a type of the writer. Each pair has a list of *checks*,
//! most of which require that a nested pair is compatible. For example, a pair of records has one
//! check for each field that both have.
//!
//! [`check`] works in two passes. The first compares each pair once, depth first on an explicit
//! stack, and stores its failed checks. A pair that is reached again while it is being compared
//! counts as compatible, which ends the recursion of recursive types. The second pass follows the
//! failed checks from the root and builds messages, only for the problems that are reported.

use std::collections::{HashMap, HashSet};
use std::mem::discriminant;

use tailwater_schema_format::{INCOMPATIBILITIES_MAX, Incompatibility, SchemaError, check_limit};

use crate::AvroSchema;
use crate::types::{Enum, Field, Kind, Record, Type, TypeId, TypeTable, split_name};

/// Maximum number of checks, which bounds memory.
const CHECKS_MAX: usize = 500_000;
/// Maximum number of names, aliases and symbols that are looked up, which bounds time.
const LOOKUPS_MAX: usize = 5_000_000;
/// Maximum number of segments that a reported path shows. The innermost segments are kept.
const PATH_SEGMENTS_MAX: usize = 100;

/// A reader's type and a writer's type.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Pair {
    reader: TypeId,
    writer: TypeId,
}

/// Returns the reasons why `reader` cannot read all data of `writer`.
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
    let root = Pair {
        reader: reader.root,
        writer: writer.root,
    };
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
    /// Holds if this branch of the reader's union can read the writer's type. One such branch makes
    /// the whole union compatible, and cancels the union's other checks.
    ReaderBranch(Pair),
}

/// One step of the path from the root to a nested type.
#[derive(Clone, Copy)]
enum Segment {
    Items,
    Values,
    FieldType(usize),
    Branch(usize),
}

/// The reason that a pair is incompatible in itself, apart from its nested pairs.
#[derive(Clone, Copy)]
enum Problem<'a> {
    Type,
    Name,
    Size {
        reader: usize,
        writer: usize,
    },
    /// The reader's enum lacks `count` of the writer's symbols.
    Symbols {
        first: &'a str,
        count: usize,
    },
    /// The writer lacks the reader's field with this index, and the field has no default.
    NoDefault(usize, &'a Field),
    /// The reader's field with this index matches several fields of the writer.
    AmbiguousField(usize, &'a Field),
    /// No branch of the reader's union can read the writer's type.
    NoBranch,
}

/// The parts of a problem's report.
struct Description {
    /// The rule's name in Confluent's registry.
    kind: &'static str,
    /// The problem's path relative to its pair.
    path_suffix: String,
    message: String,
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
    /// The failed checks of each pair reached so far. A failed check refers only to a pair that
    /// finished earlier, so following failed checks never leads into a cycle.
    failures: HashMap<Pair, Vec<Check<'a>>>,
    checks: usize,
    lookups: usize,
}

impl<'a> Checker<'a> {
    /// Compares `root` and all pairs nested in it, filling `failures`.
    fn compare(&mut self, root: Pair) -> Result<(), SchemaError> {
        let mut stack = vec![self.start(root)?];
        while let Some(frame) = stack.last_mut() {
            // A pair without pending checks is finished.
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
                    // Compare a new pair first. This check stays pending, and is evaluated again
                    // afterwards.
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
                // One readable branch is enough for the whole union.
                frame.pending.clear();
                frame.failed.clear();
            }
        }
        Ok(())
    }

    /// Begins the comparison of a pair, and enforces the work limits.
    fn start(&mut self, pair: Pair) -> Result<Frame<'a>, SchemaError> {
        let mut pending = self.checks_of(pair);
        pending.reverse();

        self.checks += pending.len();
        let what = "the number of checks to compare the schemas";
        check_limit(what, self.checks, CHECKS_MAX)?;
        let what = "the number of name lookups to compare the schemas";
        check_limit(what, self.lookups, LOOKUPS_MAX)?;

        // Until the pair is finished, it counts as compatible.
        self.failures.insert(pair, Vec::new());
        Ok(Frame {
            pair,
            pending,
            failed: Vec::new(),
        })
    }

    /// Returns the conditions under which the reader's type can read the writer's type.
    fn checks_of(&mut self, pair: Pair) -> Vec<Check<'a>> {
        let reader = &self.reader[pair.reader];
        let writer = &self.writer[pair.writer];
        let mut checks = Vec::new();
        let is_same_kind = discriminant(&reader.kind) == discriminant(&writer.kind);
        if is_same_kind && !self.names_match(reader, writer) {
            checks.push(Check::Fail(Problem::Name));
        }

        match (&reader.kind, &writer.kind) {
            // The writer may have written any branch, so every branch must be readable.
            (_, Kind::Union(branches)) => {
                let branches = branches.iter().enumerate();
                checks.extend(branches.map(|(index, &branch)| {
                    let nested = Pair {
                        writer: branch,
                        ..pair
                    };
                    // The two checks differ only in how a failure is reported.
                    if matches!(reader.kind, Kind::Union(_)) {
                        Check::WriterBranch(index, nested)
                    } else {
                        Check::Nested(Segment::Branch(index), nested)
                    }
                }));
            }
            // The reader needs one branch that fits. The `NoBranch` check comes last, and is
            // canceled as soon as a branch fits.
            (Kind::Union(branches), _) => {
                // Try only the branches whose name and kind match. Otherwise two unions of many
                // records would compare the fields of every pair of records.
                let candidates = branches.iter().filter(|&&branch| {
                    let branch = &self.reader[branch];
                    self.names_match(branch, writer) && kinds_match(&branch.kind, &writer.kind)
                });
                checks.extend(candidates.map(|&branch| {
                    Check::ReaderBranch(Pair {
                        reader: branch,
                        ..pair
                    })
                }));
                checks.push(Check::Fail(Problem::NoBranch));
            }
            (&Kind::Array(reader), &Kind::Array(writer)) => {
                checks.push(Check::Nested(Segment::Items, Pair { reader, writer }));
            }
            (&Kind::Map(reader), &Kind::Map(writer)) => {
                checks.push(Check::Nested(Segment::Values, Pair { reader, writer }));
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

    /// Returns whether the simple names are equal, or the reader has the writer's full name as an
    /// alias. A type without a name matches every name.
    fn names_match(&mut self, reader: &Type, writer: &Type) -> bool {
        self.lookups += 1;
        let Some(reader) = &reader.name else {
            return true;
        };
        let Some(writer) = &writer.name else {
            return true;
        };

        self.lookups += reader.aliases.len();
        split_name(&reader.full).simple == split_name(&writer.full).simple
            || reader.aliases.contains(&writer.full)
    }

    /// Returns a failed check if the reader's enum has no default and lacks symbols of the writer.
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

    /// Returns the check for the reader's field at `index`, or `None` if the writer lacks the field
    /// and its default applies.
    fn field(&mut self, index: usize, field: &'a Field, writer: &Record) -> Option<Check<'a>> {
        self.lookups += 1 + field.aliases.len();
        let aliases = field.aliases.iter().filter(|&alias| *alias != field.name);
        let names = std::iter::once(&field.name).chain(aliases);
        let mut matches = names.filter_map(|name| writer.positions.get(name));

        // Exactly one field of the writer must match the name or an alias.
        match (matches.next(), matches.next()) {
            (None, _) if field.default.is_some() => None,
            (None, _) => Some(Check::Fail(Problem::NoDefault(index, field))),
            (Some(&position), None) => {
                let pair = Pair {
                    reader: field.type_id,
                    writer: writer.fields[position].type_id,
                };
                Some(Check::Nested(Segment::FieldType(index), pair))
            }
            (Some(_), Some(_)) => Some(Check::Fail(Problem::AmbiguousField(index, field))),
        }
    }

    /// Follows the failed checks depth first from `root`, and describes each problem that they lead
    /// to.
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
                    // Report the problems of a pair only at its first use.
                    if visited.insert(nested) {
                        path.push(segment);
                        stack.push((nested, self.failures[&nested].iter()));
                    }
                }
                // The union's `NoBranch` failure follows, and covers its branches.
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

    /// Describes a problem. For a union, it adds why the first branch of the right name and kind
    /// does not match.
    fn explain(&self, path: &[Segment], mut pair: Pair, problem: Problem<'_>) -> Incompatibility {
        let Description {
            kind,
            path_suffix,
            mut message,
        } = self.describe(pair, problem);

        if matches!(problem, Problem::NoBranch)
            && let Some(Check::ReaderBranch(_)) = self.failures[&pair].first()
        {
            // Follow the first failed check of each pair down to the root cause.
            while let Some(&check) = self.failures[&pair].first() {
                match check {
                    Check::Nested(_, nested)
                    | Check::WriterBranch(_, nested)
                    | Check::ReaderBranch(nested) => pair = nested,
                    Check::Fail(cause) => {
                        message =
                            format!("{message}, because {}", self.describe(pair, cause).message);
                        break;
                    }
                }
            }
        }

        Incompatibility {
            kind,
            path: pointer(path, &path_suffix),
            description: message,
        }
    }

    /// Describes a problem of `pair`.
    fn describe(&self, pair: Pair, problem: Problem<'_>) -> Description {
        let reader = &self.reader[pair.reader];
        let writer = &self.writer[pair.writer];

        let (kind, path_suffix, message) = match problem {
            Problem::Type => (
                "TYPE_MISMATCH",
                String::new(),
                format!("the reader's {reader} cannot read the writer's {writer}"),
            ),
            Problem::Name => (
                "NAME_MISMATCH",
                "/name".to_owned(),
                format!(
                    "the reader's {reader} has neither the name of the writer's {writer} nor an \
                     alias for it"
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
                    "the reader's {reader} has no default and lacks {count} of the writer's \
                     symbols, starting with {first}"
                ),
            ),
            Problem::NoDefault(index, Field { name, type_id, .. }) => {
                // Java reports a type mismatch if the field's type is an enum with a default of its
                // own.
                let (kind, suffix) = match &self.reader[*type_id].kind {
                    Kind::Enum(symbols) if symbols.default.is_some() => ("TYPE_MISMATCH", "/type"),
                    _ => ("READER_FIELD_MISSING_DEFAULT_VALUE", ""),
                };
                (
                    kind,
                    format!("/fields/{index}{suffix}"),
                    format!(
                        "the field '{name}' of the reader's {reader} has no default value, and \
                         the writer lacks it"
                    ),
                )
            }
            // Java throws an exception in this case, so this kind is not one of Java's.
            Problem::AmbiguousField(index, Field { name, .. }) => (
                "AMBIGUOUS_FIELD_ALIAS",
                format!("/fields/{index}/aliases"),
                format!(
                    "the field '{name}' of the reader's {reader} matches several fields of the \
                     writer through its aliases"
                ),
            ),
            Problem::NoBranch => (
                "MISSING_UNION_BRANCH",
                String::new(),
                format!("no branch of the reader's union can read the writer's {writer}"),
            ),
        };
        Description {
            kind,
            path_suffix,
            message,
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
