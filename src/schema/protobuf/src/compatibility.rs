//! Checks by Confluent's rules whether one Protobuf schema, the *reader*, can read the data of
//! another, the *writer*.
//!
//! Messages are matched by name and fields by number. Whatever no rule here rejects is compatible:
//! adding and reordering messages, any change to an enum, and adding, removing and renaming fields
//! that are not required.
//!
//! [`compare`] works through a list of message pairs, which grows as nested and imported messages
//! are found. Afterwards it reports the fields whose imported type turned out to be incompatible.
//! Throughout, `new` is the reader's side and `old` is the writer's.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use prost_reflect::{
    Cardinality, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, OneofDescriptor, Syntax,
};
use tailwater_schema_format::{INCOMPATIBILITIES_MAX, Incompatibility, SchemaError, check_limit};

/// Maximum number of messages and fields that one comparison visits.
const STEPS_MAX: usize = 400_000;

/// Returns the reasons why `reader` cannot read data of `writer`.
pub(crate) fn compare(
    reader: &FileDescriptor,
    writer: &FileDescriptor,
) -> Result<Vec<Incompatibility>, SchemaError> {
    let mut comparison = Comparison::default();
    if reader.package_name() != writer.package_name() {
        let new = reader.package_name();
        let old = writer.package_name();
        let description = format!("the reader's package is '{new}' and the writer's is '{old}'");
        comparison.report("PACKAGE_CHANGED", "#/", description);
    }
    comparison.match_messages(reader.messages(), writer.messages());

    // Use a work list instead of recursion, because types may be recursive and their chains long.
    let mut next = 0;
    while let Some(pair) = comparison.pairs.get(next) {
        let reader = pair.reader.clone();
        let writer = pair.writer.clone();
        for message in [&reader, &writer] {
            comparison.steps += 1 + message.fields().len() + message.child_messages().len();
        }
        check_limit(
            "the number of steps to compare the schemas",
            comparison.steps,
            STEPS_MAX,
        )?;

        comparison.current = Some(next);
        comparison.compare_fields(&reader, &writer);
        comparison.compare_oneofs(&reader, &writer);
        comparison.match_messages(reader.child_messages(), writer.child_messages());
        next += 1;
    }

    comparison.report_fields_of_incompatible_types();
    Ok(comparison.found)
}

/// Two versions of a message.
struct Pair {
    reader: MessageDescriptor,
    writer: MessageDescriptor,
    is_incompatible: bool,
    /// The pairs that depend on this pair.
    dependents: Vec<Dependent>,
}

/// A pair that depends on another pair.
struct Dependent {
    /// The position of the dependent pair in [`Comparison::pairs`].
    position: usize,
    /// The reader's field whose type is the other pair, or `None` if the other pair is a nested
    /// message.
    field: Option<FieldDescriptor>,
}

#[derive(Default)]
struct Comparison {
    pairs: Vec<Pair>,
    /// Positions in `pairs`, by the full names in the reader and the writer.
    positions: HashMap<(String, String), usize>,
    /// The position of the pair that is being compared.
    current: Option<usize>,
    steps: usize,
    found: Vec<Incompatibility>,
}

impl Comparison {
    /// Adds an incompatibility, and marks the current pair as incompatible.
    fn report(&mut self, kind: &'static str, path: &str, description: String) {
        if let Some(current) = self.current {
            self.pairs[current].is_incompatible = true;
        }
        if self.found.len() < INCOMPATIBILITIES_MAX {
            self.found.push(Incompatibility {
                kind,
                path: path.to_owned(),
                description,
            });
        }
    }

    /// Adds a pair to the work list unless it is there, and notes that the current pair depends on
    /// it.
    fn enqueue(
        &mut self,
        reader: MessageDescriptor,
        writer: MessageDescriptor,
        field: Option<&FieldDescriptor>,
    ) {
        let names = (reader.full_name().to_owned(), writer.full_name().to_owned());

        let position = *self.positions.entry(names).or_insert(self.pairs.len());
        if position == self.pairs.len() {
            self.pairs.push(Pair {
                reader,
                writer,
                is_incompatible: false,
                dependents: Vec::new(),
            });
        }

        if let Some(current) = self.current {
            self.pairs[position].dependents.push(Dependent {
                position: current,
                field: field.cloned(),
            });
        }
    }

    /// Pairs each of the writer's messages with the reader's message of the same name, or reports
    /// it as removed.
    fn match_messages(
        &mut self,
        readers: impl Iterator<Item = MessageDescriptor>,
        writers: impl Iterator<Item = MessageDescriptor>,
    ) {
        let mut readers: BTreeMap<_, _> = readers
            .map(|message| (message.name().to_owned(), message))
            .collect();
        for writer in writers.filter(|writer| !writer.is_map_entry()) {
            match readers.remove(writer.name()) {
                Some(reader) => self.enqueue(reader, writer, None),
                None => {
                    let description = format!(
                        "the reader lacks the writer's message '{}'",
                        writer.full_name()
                    );
                    self.report("MESSAGE_REMOVED", &message_path(&writer), description);
                }
            }
        }
    }

    /// Compares the fields that both messages have, and reports required fields that only one has.
    fn compare_fields(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        for old in writer.fields() {
            match reader.get_field(old.number()) {
                Some(new) => self.compare_field(&new, &old),
                None if old.cardinality() == Cardinality::Required => {
                    let description = format!(
                        "the reader lacks the writer's required field '{}'",
                        old.name()
                    );
                    self.report("REQUIRED_FIELD_REMOVED", &field_path(&old), description);
                }
                None => {}
            }
        }

        for new in reader.fields() {
            if new.cardinality() == Cardinality::Required
                && writer.get_field(new.number()).is_none()
            {
                let description = format!(
                    "the writer lacks the reader's required field '{}'",
                    new.name()
                );
                self.report("REQUIRED_FIELD_ADDED", &field_path(&new), description);
            }
        }
    }

    fn compare_oneofs(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        // The reader must keep every member of the writer's oneofs.
        let names: BTreeSet<String> = reader
            .oneofs()
            .map(|oneof| oneof.name().to_owned())
            .collect();
        for oneof in writer.oneofs().filter(|oneof| !oneof.is_synthetic()) {
            let (kept, removed): (Vec<_>, Vec<_>) = oneof
                .fields()
                .partition(|old| reader.get_field(old.number()).is_some());
            // A oneof may be removed as a whole.
            if kept.is_empty() && !names.contains(oneof.name()) {
                continue;
            }
            for old in removed {
                let description = format!(
                    "the reader lacks '{}' of the writer's oneof '{}'",
                    old.name(),
                    oneof.name()
                );
                self.report("ONEOF_FIELD_REMOVED", &field_path(&old), description);
            }
        }

        // The reader must not put fields in one oneof that the writer can set together.
        for oneof in reader.oneofs() {
            // The writer sets at most one of the members only if they are a single field, or all
            // come from one oneof. So count the members that are plain fields in the writer
            // (`independent`), and the writer's oneofs that hold the others (`origins`).
            let mut independent = 0;
            let mut origins = BTreeSet::new();
            for old in oneof
                .fields()
                .filter_map(|new| writer.get_field(new.number()))
            {
                match declared_oneof(&old) {
                    Some(origin) => _ = origins.insert(origin.name().to_owned()),
                    None => independent += 1,
                }
            }

            let kind = match independent {
                2.. => "MULTIPLE_FIELDS_MOVED_TO_ONEOF",
                _ if independent + origins.len() > 1 => "FIELD_MOVED_TO_EXISTING_ONEOF",
                _ => continue,
            };
            let description = format!(
                "the reader's oneof '{}' has fields that the writer can set together",
                oneof.name()
            );
            self.report(
                kind,
                &format!("{}/{}", message_path(reader), oneof.name()),
                description,
            );
        }
    }

    fn compare_field(&mut self, new: &FieldDescriptor, old: &FieldDescriptor) {
        if new.is_map() != old.is_map() || new.is_group() != old.is_group() {
            return self.report_types("FIELD_KIND_CHANGED", new, old);
        }

        // Compare the types, which for a map are those of its key and its value. Labels matter only
        // for numeric types.
        if new.is_map()
            && let Kind::Message(new_entry) = new.kind()
            && let Kind::Message(old_entry) = old.kind()
        {
            for (new_part, old_part) in new_entry.fields().zip(old_entry.fields()) {
                if let Some(kind) = self.compare_types(new, new_part.kind(), old_part.kind()) {
                    self.report_types(kind, new, old);
                }
            }
        } else if let Some(kind) = self.compare_types(new, new.kind(), old.kind()) {
            self.report_types(kind, new, old);
        } else if !matches!(new.kind(), Kind::Message(_) | Kind::String | Kind::Bytes)
            && let (Some(new_label), Some(old_label)) = (declared_label(new), declared_label(old))
            && new_label != old_label
        {
            let description = format!(
                "the field '{}' is {new_label} in the reader and {old_label} in the writer",
                new.name()
            );
            self.report("FIELD_NUMERIC_LABEL_CHANGED", &field_path(new), description);
        }
    }

    /// Returns the name of the rule that a change from the type `old` to `new` violates, or `None`.
    /// Imported message types are queued for comparison, as a dependence of the reader's `field`.
    fn compare_types(
        &mut self,
        field: &FieldDescriptor,
        new: Kind,
        old: Kind,
    ) -> Option<&'static str> {
        match (new, old) {
            (Kind::Message(new), Kind::Message(old)) => {
                if local_name(&new) != local_name(&old) {
                    return Some("FIELD_NAMED_TYPE_CHANGED");
                }
                // Queue only imported messages. `match_messages` already pairs the messages that
                // the two schemas define themselves.
                if is_imported(&new) || is_imported(&old) {
                    self.enqueue(new, old, Some(field));
                }
                None
            }
            (Kind::Message(_), _) | (_, Kind::Message(_)) => Some("FIELD_KIND_CHANGED"),
            (new, old) => {
                (scalar_group(new) != scalar_group(old)).then_some("FIELD_SCALAR_KIND_CHANGED")
            }
        }
    }

    fn report_types(&mut self, kind: &'static str, new: &FieldDescriptor, old: &FieldDescriptor) {
        let name = new.name();
        let new_type = describe_type(new);
        let old_type = describe_type(old);
        let description =
            format!("the field '{name}' is {new_type} in the reader and {old_type} in the writer");
        self.report(kind, &field_path(new), description);
    }

    /// Reports the fields whose imported type is incompatible, directly or through its own fields.
    fn report_fields_of_incompatible_types(&mut self) {
        self.current = None;
        let mut pending: Vec<usize> = (0..self.pairs.len())
            .filter(|&at| self.pairs[at].is_incompatible)
            .collect();
        while let Some(position) = pending.pop() {
            // Taking the dependents visits each dependence once, so cycles end.
            for Dependent {
                position: dependent,
                field,
            } in std::mem::take(&mut self.pairs[position].dependents)
            {
                pending.push(dependent);
                if let Some(field) = field {
                    let name = field.name();
                    let type_name = self.pairs[position].reader.full_name();
                    let description = format!(
                        "the reader's '{type_name}' in the field '{name}' cannot read the writer's"
                    );
                    self.report("FIELD_NAMED_TYPE_CHANGED", &field_path(&field), description);
                }
            }
        }
    }
}

/// Returns one representative of the scalar types that can read each other's values.
fn scalar_group(kind: Kind) -> Kind {
    match kind {
        Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Kind::Int64,
        Kind::Sint32 => Kind::Sint64,
        Kind::Sfixed32 => Kind::Fixed32,
        Kind::Sfixed64 => Kind::Fixed64,
        Kind::String => Kind::Bytes,
        other => other,
    }
}

/// Returns the oneof in which a field was written. The synthetic oneof of a proto3 `optional` field
/// does not count.
fn declared_oneof(field: &FieldDescriptor) -> Option<OneofDescriptor> {
    field
        .containing_oneof()
        .filter(|oneof| !oneof.is_synthetic())
}

/// Returns the label that is written before a field. Confluent compares labels only if both fields
/// have one.
fn declared_label(field: &FieldDescriptor) -> Option<&'static str> {
    match field.cardinality() {
        Cardinality::Repeated => Some("repeated"),
        Cardinality::Required => Some("required"),
        Cardinality::Optional => {
            let is_proto2 = field.parent_file().syntax() == Syntax::Proto2;
            let is_written = is_proto2 || field.field_descriptor_proto().proto3_optional();
            (is_written && declared_oneof(field).is_none()).then_some("optional")
        }
    }
}

/// Tells whether a message is from a reference or built in. Only the schema's own file has no name.
fn is_imported(message: &MessageDescriptor) -> bool {
    !message.parent_file().name().is_empty()
}

/// Returns a message's full name without its package.
fn local_name(message: &MessageDescriptor) -> &str {
    message.full_name()[message.package_name().len()..].trim_start_matches('.')
}

fn message_path(message: &MessageDescriptor) -> String {
    format!("#/{}", local_name(message).replace('.', "/"))
}

fn field_path(field: &FieldDescriptor) -> String {
    let oneof = declared_oneof(field).map(|oneof| format!("/{}", oneof.name()));
    format!(
        "{}{}/{}",
        message_path(field.parent_message()),
        oneof.unwrap_or_default(),
        field.number()
    )
}

fn describe_type(field: &FieldDescriptor) -> String {
    let name = |kind| match kind {
        Kind::Message(message) => message.full_name().to_owned(),
        Kind::Enum(enumeration) => enumeration.full_name().to_owned(),
        scalar => format!("{scalar:?}"),
    };
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let types: Vec<String> = entry.fields().map(|part| name(part.kind())).collect();
            format!("map<{}>", types.join(", "))
        }
        kind if field.is_group() => format!("group {}", name(kind)),
        kind => name(kind),
    }
}
