//! Finds the fields of a record that an expression can read or change, so that the others need not
//! be converted to jq values.
//!
//! The analysis follows the record through the expression's syntax tree. In
//! `select(.key != null) | del(.headers)`, the record passes both filters, and only its fields
//! `key` and `headers` are named. As soon as the record as a whole reaches anything else, as in
//! `tojson`, `. as $all` or `.[$name]`, all fields count as touched.

use jaq_core::load::lex::StrPart;
use jaq_core::load::parse::{BinaryOp, Pattern, Term};
use jaq_core::path::Part;

/// A member of the object that stands for a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field {
    /// The topic's name.
    Topic,
    /// The partition's index.
    Partition,
    /// The offset.
    Offset,
    /// The timestamp in Unix milliseconds.
    Timestamp,
    /// The key.
    Key,
    /// The value.
    Value,
    /// The array of headers.
    Headers,
}

impl Field {
    /// All fields, in the order in which a record has them.
    pub const ALL: [Self; 7] = [
        Self::Topic,
        Self::Partition,
        Self::Offset,
        Self::Timestamp,
        Self::Key,
        Self::Value,
        Self::Headers,
    ];

    /// Returns the name of the member.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Partition => "partition",
            Self::Offset => "offset",
            Self::Timestamp => "timestamp",
            Self::Key => "key",
            Self::Value => "value",
            Self::Headers => "headers",
        }
    }

    /// Returns the field that has this name.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        let mut fields = Self::ALL.into_iter();
        fields.find(|field| field.name().as_bytes() == name)
    }
}

/// A set of [`Field`]s. The default is empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FieldSet(u8);

impl FieldSet {
    /// The set of all fields.
    pub const ALL: Self = Self((1 << Field::ALL.len()) - 1);

    /// Returns whether the set has `field`.
    #[must_use]
    pub fn contains(self, field: Field) -> bool {
        self.0 & (1 << field as u8) != 0
    }

    /// Adds a field.
    pub fn insert(&mut self, field: Field) {
        self.0 |= 1 << field as u8;
    }
}

/// Returns the fields that the expression `code` can read or change.
pub(crate) fn touched_fields(code: &str) -> FieldSet {
    let Some(term) = jaq_core::load::parse(code, |parser| parser.term()) else {
        return FieldSet::ALL;
    };
    let mut analysis = Analysis::default();
    analysis.follow(&term);
    analysis.touched
}

/// What the results of a term can be, when its input is the record.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Flow {
    /// They depend only on the touched fields.
    Derived,
    /// They may be the record, in which only touched fields have changed.
    Record,
}

#[derive(Default)]
struct Analysis {
    touched: FieldSet,
}

impl Analysis {
    /// Notes the fields that `term` touches when its input is the record.
    fn follow(&mut self, term: &Term<&str>) -> Flow {
        match term {
            Term::Id => return Flow::Record,
            Term::BinOp(left, operator, right) => return self.binary(left, operator, right),
            Term::Call(name, arguments) => return self.call(name, arguments),
            // The input of the `catch` is the error, which is derived.
            Term::TryCatch(body, _) => return self.follow(body),
            Term::IfThenElse(branches, otherwise) => {
                let mut flow = self.follow(otherwise.as_deref().unwrap_or(&Term::Id));
                for (condition, branch) in branches {
                    self.read(condition);
                    flow = flow.max(self.follow(branch));
                }
                return flow;
            }

            Term::Num(_) | Term::Var(_) | Term::Arr(None) => {}
            Term::Neg(inner) | Term::Arr(Some(inner)) => self.read(inner),
            Term::Str(_, parts) => {
                for part in parts {
                    if let StrPart::Term(inner) = part {
                        self.read(inner);
                    }
                }
            }
            Term::Obj(members) => {
                for (key, value) in members {
                    self.object_member(key, value.as_ref());
                }
            }
            Term::Path(base, path) => self.path(base, path.0.iter().map(|(part, _)| part)),

            // A definition can also replace the filters that `call` knows.
            Term::Recurse | Term::Label(..) | Term::Break(_) | Term::Fold(..) | Term::Def(..) => {
                self.touched = FieldSet::ALL;
            }
        }
        Flow::Derived
    }

    /// Follows a term whose results are inspected or stored in another value.
    fn read(&mut self, term: &Term<&str>) {
        if self.follow(term) == Flow::Record {
            self.touched = FieldSet::ALL;
        }
    }

    /// Notes that the record is indexed with `key`.
    fn index(&mut self, key: &Term<&str>) {
        if let Term::Str(None, parts) = key
            && let [StrPart::Str(name)] = &parts[..]
        {
            if let Some(field) = Field::named(name.as_bytes()) {
                self.touched.insert(field);
            }
        } else {
            self.touched = FieldSet::ALL;
        }
    }

    fn object_member(&mut self, key: &Term<&str>, value: Option<&Term<&str>>) {
        match (key, value) {
            (_, Some(value)) => {
                self.read(key);
                self.read(value);
            }
            (Term::Var(_), None) => {}
            // `{key}` is short for `{key: .key}`.
            (_, None) => self.index(key),
        }
    }

    fn path<'a>(
        &mut self,
        base: &Term<&str>,
        mut parts: impl Iterator<Item = &'a Part<Term<&'a str>>>,
    ) {
        if self.follow(base) == Flow::Record {
            match parts.next() {
                Some(Part::Index(key)) => self.index(key),
                _ => self.touched = FieldSet::ALL,
            }
        }

        // The input of an index or a bound is that of the whole path.
        for part in parts {
            match part {
                Part::Index(key) => self.read(key),
                Part::Range(start, end) => {
                    for bound in start.iter().chain(end) {
                        self.read(bound);
                    }
                }
            }
        }
    }

    fn binary(&mut self, left: &Term<&str>, operator: &BinaryOp<&str>, right: &Term<&str>) -> Flow {
        match operator {
            BinaryOp::Pipe(None) => match self.follow(left) {
                Flow::Record => self.follow(right),
                Flow::Derived => Flow::Derived,
            },
            BinaryOp::Pipe(Some(Pattern::Var(_))) => {
                self.read(left);
                self.follow(right)
            }
            BinaryOp::Pipe(Some(_)) => {
                self.touched = FieldSet::ALL;
                Flow::Derived
            }
            BinaryOp::Comma | BinaryOp::Alt => self.follow(left).max(self.follow(right)),
            BinaryOp::Or | BinaryOp::And | BinaryOp::Math(_) | BinaryOp::Cmp(_) => {
                self.read(left);
                self.read(right);
                Flow::Derived
            }
            // The input of the right side is what the left side selects.
            BinaryOp::Update => {
                self.read(left);
                Flow::Record
            }
            BinaryOp::Assign | BinaryOp::UpdateMath(_) | BinaryOp::UpdateAlt => {
                self.read(left);
                self.read(right);
                Flow::Record
            }
        }
    }

    fn call(&mut self, name: &str, arguments: &[Term<&str>]) -> Flow {
        for argument in arguments {
            self.read(argument);
        }

        match (name, arguments.len()) {
            ("select" | "del", 1) => Flow::Record,
            // These filters ignore their input.
            ("empty" | "true" | "false" | "null" | "now", 0) | ("error", 1) | ("range", 1..=3) => {
                Flow::Derived
            }
            _ => {
                self.touched = FieldSet::ALL;
                Flow::Derived
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn touched(code: &str) -> String {
        let fields = touched_fields(code);
        if fields == FieldSet::ALL {
            return "all".to_owned();
        }
        let names = Field::ALL
            .into_iter()
            .filter(|field| fields.contains(*field));
        Vec::from_iter(names.map(Field::name)).join(" ")
    }

    #[test]
    fn finds_the_named_fields() {
        for (code, expected) in [
            (".", ""),
            (".key = .value.id", "key value"),
            (r#".headers += [{key: "a", value: $ENV.A}]"#, "headers"),
            (r#"del(.headers[] | select(.value == "a"))"#, "headers"),
            (r#"select(.key | test("a")) | .key |= ascii_upcase"#, "key"),
            (r#"if .offset > 1 then .topic = "b" end"#, "topic offset"),
            (
                r#".key as $key | .["key"] = "\($key)-\(.partition)""#,
                "partition key",
            ),
            ("{value: .key[.offset:], timestamp}", "offset timestamp key"),
            ("try (.key += 1) catch {value: .}", "key"),
        ] {
            assert_eq!(touched(code), expected, "{code}");
        }
    }

    #[test]
    fn record_that_is_used_as_a_whole_has_all_fields_touched() {
        for code in [
            ".key = .",
            ".key = tojson",
            ". as $all | .key = $all.value",
            ".[.key] = 1",
            r#".["val" + "ue"] = 1"#,
            r#".["\u0076alue"] = 1"#,
            ".[] |= 1",
            "del(..)",
            ". + {key: 1}",
            "select(. != null)",
            "(.key, .) | length",
            "(.key // .) | {value: .}",
            "def select(f): .value; select(1)",
            r#".key = "\(.)""#,
            "try error catch {value: .}",
            "try error(.) catch {value: .}",
        ] {
            assert_eq!(touched(code), "all", "{code}");
        }
    }
}
