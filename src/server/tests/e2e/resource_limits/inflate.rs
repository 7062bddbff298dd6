//! Builds requests in which one array has many elements (is *inflated*), for any API and version.
//! The resource limit tests send these requests to look for handlers that use too much memory or
//! time.
//!
//! [`Schema::of`] parses a request's layout from the text file that the `wire` crate uses for
//! validation. [`Schema::frame`] then walks that layout and writes a plausible value for each
//! field, chosen by the field's name.
//!
//! In the file, a structure is `(name:type name:type)` and an array is `[type]`. The prefix `c`
//! marks a compact encoding, the suffix `?` a nullable type, and `~` the tagged fields at the end
//! of a structure.

use bytes::{BufMut, Bytes};
use tailwater_client::Frame;
use tailwater_wire::ApiKey;
use uuid::Uuid;

use super::state::BIG;

const SCHEMAS: &str = include_str!("../../../../wire/src/prevalidate/messages.txt");

/// A field's type.
enum Type {
    Int {
        bytes: usize,
    },
    Uuid,
    Str {
        compact: bool,
    },
    Bytes {
        compact: bool,
    },
    Array {
        compact: bool,
        element: Box<Type>,
    },
    Struct {
        fields: Vec<(&'static str, Type)>,
        tagged: bool,
    },
}

/// The values with which an array in a request is filled to make the request large.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fill {
    /// Every element names the same large topic, group or other resource.
    Repeated,
    /// Each element has its own name, ID and partition index.
    Distinct,
    /// Like `Distinct`, and every string outside the array has 30,000 bytes.
    LongNames,
}

/// The schema of one version of a request.
pub(super) struct Schema {
    api: ApiKey,
    version: i16,
    root: Type,
}

/// A request to build. Every array other than the inflated one has one element.
pub(super) struct Inflated<'a> {
    /// The dotted path of the array to inflate.
    pub(super) array: &'a str,
    pub(super) count: usize,
    pub(super) fill: Fill,
    pub(super) topic_id: Uuid,
    pub(super) records: &'a [u8],
}

impl Schema {
    pub(super) fn of(api: ApiKey, version: i16) -> Self {
        let heading = format!("## {} {}", api as i16, api.name());
        let lines = SCHEMAS.lines().skip_while(|line| *line != heading);
        let mut rows = lines.filter(|line| line.starts_with(|c: char| c.is_ascii_digit()));
        let text = rows.find_map(|row| {
            let (versions, text) = row.split_once(' ')?;
            let (first, last) = versions.split_once('-')?;
            (first.parse().ok()?..=last.parse().ok()?)
                .contains(&version)
                .then_some(text)
        });
        let root = parse(&mut text.expect("every served version has a schema"));
        Self { api, version, root }
    }

    /// Returns the dotted path of every array.
    pub(super) fn arrays(&self) -> Vec<String> {
        let mut paths = Vec::new();
        find_arrays(&self.root, "", &mut paths);
        paths
    }

    pub(super) fn body(&self, request: &Inflated<'_>) -> Vec<u8> {
        let mut out = Vec::new();
        request.put(&self.root, "", None, &mut out);
        out
    }

    pub(super) fn frame(&self, request: &Inflated<'_>) -> Bytes {
        let mut frame = Frame::request(self.api as i16, self.version, "test");
        if self.api.is_flexible(self.version) {
            frame = frame.varint(0);
        }
        frame.raw(&self.body(request)).end().into()
    }
}

/// Removes `token` from the start of `text`, and returns whether it was there.
fn eat(text: &mut &'static str, token: &str) -> bool {
    text.strip_prefix(token).map(|rest| *text = rest).is_some()
}

/// Takes an identifier from the start of `text`.
fn word(text: &mut &'static str) -> &'static str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let (word, rest) = text.split_at(end.unwrap_or(text.len()));
    *text = rest;
    word
}

/// Takes one type from the start of `text`.
fn parse(text: &mut &'static str) -> Type {
    let compact = text.starts_with('c');
    let parsed = if eat(text, "(") {
        parse_struct(text)
    } else if eat(text, "c[") || eat(text, "[") {
        let element = Box::new(parse(text));
        assert!(eat(text, "]"));
        Type::Array { compact, element }
    } else {
        match word(text) {
            "bool" | "i8" => Type::Int { bytes: 1 },
            "i16" => Type::Int { bytes: 2 },
            "i32" => Type::Int { bytes: 4 },
            "i64" | "f64" => Type::Int { bytes: 8 },
            "uuid" => Type::Uuid,
            "str" | "cstr" => Type::Str { compact },
            "records" | "crecords" => Type::Bytes { compact },
            other => panic!("unknown type {other:?}"),
        }
    };
    eat(text, "?");
    parsed
}

fn parse_struct(text: &mut &'static str) -> Type {
    let mut fields = Vec::new();
    let mut tagged = false;
    while !eat(text, ")") {
        if eat(text, "~{") {
            // Known tagged fields are optional, and none is an array.
            *text = text.split_once('}').unwrap().1;
            tagged = true;
        } else if eat(text, "~") {
            tagged = true;
        } else {
            let name = word(text);
            assert!(eat(text, ":"));
            fields.push((name, parse(text)));
        }
        eat(text, " ");
    }
    Type::Struct { fields, tagged }
}

fn find_arrays(of: &Type, path: &str, paths: &mut Vec<String>) {
    match of {
        Type::Array { element, .. } => {
            paths.push(path.to_owned());
            find_arrays(element, path, paths);
        }
        Type::Struct { fields, .. } => {
            for (name, field) in fields {
                find_arrays(field, &format!("{path}.{name}"), paths);
            }
        }
        _ => {}
    }
}

/// Writes a length or count, which takes `fixed_bytes` unless it is compact.
fn put_length(out: &mut Vec<u8>, compact: bool, fixed_bytes: usize, length: usize) {
    if compact {
        out.extend(Frame::bare().varint(length + 1).end())
    } else {
        out.put_uint(length as u64, fixed_bytes)
    }
}

impl Inflated<'_> {
    /// Writes one field. `index` is set inside the inflated array.
    fn put(&self, of: &Type, path: &str, index: Option<usize>, out: &mut Vec<u8>) {
        let name = path.rsplit('.').next().unwrap();
        let distinct = index.filter(|_| self.fill != Fill::Repeated);
        match of {
            Type::Int { bytes } => out.put_int(integer(name, distinct), *bytes),
            Type::Uuid => out.put_u128(self.topic_id.as_u128() ^ distinct.unwrap_or(0) as u128),
            Type::Str { compact } => {
                let text = match (name, distinct) {
                    ("member_id" | "group_instance_id", None)
                        if self.fill != Fill::LongNames && index.is_none() =>
                    {
                        None
                    }
                    (_, Some(index)) => Some(format!("name-{index}")),
                    (_, None) if self.fill == Fill::LongNames => Some("x".repeat(30_000)),
                    ("principal", None) => Some(format!("User:{BIG}")),
                    ("principal_type" | "owner_principal_type", None) => Some("User".to_owned()),
                    ("entity_type", None) => Some("user".to_owned()),
                    (_, None) => Some(BIG.to_owned()),
                };
                // Null matches everything in a filter, and means "none" in these other fields.
                let is_filter =
                    name.ends_with("_filter") && !["states_filter", "types_filter"].contains(&name);
                let is_null = is_filter
                    || [
                        "transactional_id_pattern",
                        "subscribed_topic_regex",
                        "server_assignor",
                    ]
                    .contains(&name)
                    || name == "group_instance_id" && text.is_none();
                match (is_null, compact) {
                    (true, true) => out.put_u8(0),
                    (true, false) => out.put_i16(-1),
                    (false, _) => {
                        let text = text.unwrap_or_default();
                        put_length(out, *compact, 2, text.len());
                        out.put_slice(text.as_bytes());
                    }
                }
            }
            Type::Bytes { compact } => {
                let bytes = if name == "records" {
                    self.records
                } else {
                    b"bytes"
                };
                put_length(out, *compact, 4, bytes.len());
                out.put_slice(bytes);
            }
            Type::Array { compact, element } if path == self.array => {
                put_length(out, *compact, 4, self.count);
                (0..self.count).for_each(|index| self.put(element, path, Some(index), out));
            }
            Type::Array { compact, element } => {
                // For these fields, an empty list selects the most results.
                let selects = [
                    "configuration_keys",
                    "assignments",
                    "forgotten_topics_data",
                    "configs",
                ];
                let count = usize::from(!selects.contains(&name) || self.array.starts_with(path));
                put_length(out, *compact, 4, count);
                (0..count).for_each(|_| self.put(element, path, index, out));
            }
            Type::Struct { fields, tagged } => {
                // Send a null cursor, which asks for the first page.
                if name == "cursor" {
                    return out.put_i8(-1);
                }
                if ["topology", "user_endpoint"].contains(&name) {
                    // These nullable structures are present.
                    out.put_i8(1);
                }
                // Unlike a group, a share session needs a member ID. Rename the field, so that it
                // does not get the empty string that `member_id` gets above.
                let is_session = fields.iter().any(|field| field.0 == "share_session_epoch");
                for (name, field) in fields {
                    let name = if is_session && *name == "member_id" {
                        "session_id"
                    } else {
                        name
                    };
                    self.put(field, &format!("{path}.{name}"), index, out);
                }
                if *tagged {
                    out.put_u8(0);
                }
            }
        }
    }
}

/// Returns a value for an integer field with which the request gets as far into its handler as
/// possible.
fn integer(name: &str, distinct: Option<usize>) -> i64 {
    match name {
        "index" | "partition" | "partitions" | "partition_index" | "partition_indexes" => {
            distinct.unwrap_or(0) as i64
        }
        "replica_id"
        | "current_leader_epoch"
        | "generation_id_or_member_epoch"
        | "generation_id"
        | "retention_time_ms"
        | "last_fetched_epoch"
        | "duration_filter"
        | "acks"
        | "num_partitions"
        | "replication_factor" => -1,
        "timeout_ms" | "session_timeout_ms" | "rebalance_timeout_ms" => 30_000,
        "max_bytes" | "max_records" | "partition_max_bytes" | "response_partition_limit" => 1 << 20,
        "iterations" => 4096,
        // TOPIC, LITERAL, READ and ALLOW when creating an ACL; ANY in a filter.
        "resource_type" => 2,
        "resource_pattern_type" => 3,
        "mechanism" | "operation" | "permission_type" if distinct.is_none() => 1,
        "operation" | "permission_type" => 3,
        "mechanism" => 1,
        _ if name.ends_with("_filter")
            || name.starts_with("include_")
            || name.starts_with("allow_") =>
        {
            1
        }
        _ => 0,
    }
}
