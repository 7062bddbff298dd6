//! Prints a `FileDescriptorProto` as `.proto` text. The compiler uses it to produce the *canonical
//! text* that a registry stores, and to convert a client's descriptor to text. A [`Node`] is one
//! message of the descriptor, read by field name.
//!
//! [`print()`] arranges the declarations of the file and of each message in a [`Scope`], and then
//! writes them line by line. A message's fields come first, then its oneofs, messages, enums and
//! extensions, as in Confluent's canonical text.
//!
//! Records address messages by index, so every nested message must keep its index when the text is
//! parsed again. Map fields and groups declare a nested message where they stand. If message 0 is
//! `Item` and message 1 is the entry of a map field, `Item` is therefore printed before that field.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::{DynamicMessage, Value};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::literal::{self, EnumNames, identifier, quote, type_name};
use crate::node::Node;
use crate::{invalid_schema, scanner};

const FIELD_NUMBER_MAX: i32 = (1 << 29) - 1;

/// The order in which to print declarations whose order has no meaning, such as imports and fields.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Order {
    Declared,
    Sorted,
}

/// Prints a file, or fails if it has something that text cannot express.
pub(crate) fn print(file: &DynamicMessage, order: Order) -> Result<String, SchemaError> {
    let file = Node(file);
    let syntax = match file.string("syntax") {
        "" | "proto2" => "proto2",
        "proto3" => "proto3",
        "editions" => return Err(scanner::editions_error()),
        other => return Err(invalid_schema(format!("unknown syntax {other:?}"))),
    };
    let mut printer = Printer {
        text: format!("syntax = \"{syntax}\";\n"),
        depth: 0,
        is_proto3: syntax == "proto3",
        is_sorted: order == Order::Sorted,
        enum_names: EnumNames::default(),
    };
    printer.file(file)?;
    Ok(printer.text)
}

/// The kind of declaration that has a range of numbers.
#[derive(Clone, Copy, PartialEq)]
enum RangeOwner {
    Message,
    Enum,
}

/// A field or an extension.
#[derive(Clone, Copy)]
struct Field<'a> {
    node: Node<'a>,
    /// The message that the field declares, if it is a map or a group.
    declares: Option<NestedMessage<'a>>,
}

/// A message and its index among the messages of its scope.
#[derive(Clone, Copy)]
struct NestedMessage<'a> {
    index: usize,
    node: Node<'a>,
}

/// A declaration other than a plain field.
enum Block<'a> {
    Message(Node<'a>),
    Oneof(Node<'a>, Vec<Field<'a>>),
    Extend(Vec<Field<'a>>),
}

/// The declarations of a file or message, arranged for printing.
#[derive(Default)]
struct Scope<'a> {
    /// The full name, with a leading dot unless it is empty.
    name: String,
    fields: Vec<Field<'a>>,
    /// The oneofs without groups.
    oneofs: Vec<Block<'a>>,
    /// The blocks that declare messages, by the index of their first message.
    indexed: BTreeMap<usize, Block<'a>>,
    /// The extensions that are not groups.
    extensions: Vec<Field<'a>>,
    /// The number of messages that have been printed.
    printed: usize,
}

impl<'a> Scope<'a> {
    /// Arranges the declarations of a file or message. `messages` is the name of the descriptor's
    /// field that lists its messages.
    fn new(
        name: String,
        node: Node<'a>,
        messages: &'static str,
        is_sorted: bool,
    ) -> Result<Self, SchemaError> {
        let mut scope = Self {
            name,
            ..Self::default()
        };

        // Every message is a block of its own, until a map field or a group claims it.
        let mut unclaimed = BTreeMap::new();
        for (index, message) in node.nodes(messages).enumerate() {
            unclaimed.insert(
                message.name(),
                NestedMessage {
                    index,
                    node: message,
                },
            );
            scope.indexed.insert(index, Block::Message(message));
        }

        // Separate the plain fields from the members of oneofs. A proto3 optional field counts as
        // plain.
        let mut oneofs: Vec<_> = node
            .nodes("oneof_decl")
            .map(|oneof| (oneof, Vec::new()))
            .collect();
        for field in sorted(node.nodes("field"), is_sorted, |field| field.int("number")) {
            let field = scope.claim(field, &mut unclaimed)?;
            if field.node.get("oneof_index").is_none() || field.node.flag("proto3_optional") {
                scope.fields.push(field);
                continue;
            }
            let index = usize::try_from(field.node.int("oneof_index")).ok();
            let Some((_, members)) = index.and_then(|index| oneofs.get_mut(index)) else {
                return Err(invalid_schema("a field's oneof index is out of range"));
            };
            members.push(field);
        }
        order_by_message_index(&mut scope.fields);

        // Drop the synthetic oneofs of optional fields, which are now empty. A oneof with a group
        // must be printed at the index of the group's message.
        let oneofs = oneofs
            .into_iter()
            .filter(|(_, members)| !members.is_empty());
        for (oneof, mut members) in sorted(oneofs, is_sorted, |(_, members)| {
            members[0].node.int("number")
        }) {
            order_by_message_index(&mut members);
            match members.iter().find_map(|field| field.declares) {
                Some(message) => {
                    _ = scope
                        .indexed
                        .insert(message.index, Block::Oneof(oneof, members))
                }
                None => scope.oneofs.push(Block::Oneof(oneof, members)),
            }
        }

        // The same holds for an extension that is a group.
        let extensions = sorted(node.nodes("extension"), is_sorted, |field| {
            (field.string("extendee"), field.int("number"))
        });
        for field in extensions {
            let field = scope.claim(field, &mut unclaimed)?;
            match field.declares {
                Some(message) => {
                    _ = scope
                        .indexed
                        .insert(message.index, Block::Extend(vec![field]))
                }
                None => scope.extensions.push(field),
            }
        }
        Ok(scope)
    }

    /// Returns the field for `node`. If it is a map or a group, it takes over the message that it
    /// declares, which is then no longer printed as a block of its own.
    fn claim(
        &mut self,
        node: Node<'a>,
        messages: &mut BTreeMap<&str, NestedMessage<'a>>,
    ) -> Result<Field<'a>, SchemaError> {
        let full_name = node.string("type_name");
        let local = full_name
            .strip_prefix(&self.name)
            .and_then(|rest| rest.strip_prefix('.'));
        let name = local.unwrap_or(full_name);
        let declares = messages.get(name).copied().filter(|message| {
            if is_group(node) {
                name.to_ascii_lowercase() == node.name()
            } else {
                is_map(node, message.node)
            }
        });

        match declares {
            Some(message) => {
                messages.remove(name);
                self.indexed.remove(&message.index);
            }
            None if is_group(node) => {
                return Err(invalid_schema(format!(
                    "the group {:?} has no message of its name",
                    node.name()
                )));
            }
            None => {}
        }
        Ok(Field { node, declares })
    }
}

/// Collects `items`, and sorts them by `key` only if `is_sorted` is set.
fn sorted<T, K: Ord>(
    items: impl Iterator<Item = T>,
    is_sorted: bool,
    key: impl FnMut(&T) -> K,
) -> Vec<T> {
    let mut items: Vec<T> = items.collect();
    if is_sorted {
        items.sort_by_key(key);
    }
    items
}

/// Orders the fields that declare messages by the indexes of their messages, and leaves the other
/// fields in place.
fn order_by_message_index(fields: &mut [Field<'_>]) {
    let declaring = fields
        .iter()
        .copied()
        .filter(|field| field.declares.is_some());
    let mut ordered: Vec<_> = declaring.collect();
    ordered.sort_by_key(|field| field.declares.map(|message| message.index));
    for (slot, field) in fields
        .iter_mut()
        .filter(|field| field.declares.is_some())
        .zip(ordered)
    {
        *slot = field;
    }
}

fn is_group(field: Node<'_>) -> bool {
    field.int("type") == Type::Group as i32
}

/// Returns whether `field` and `entry` are exactly what a `map<K, V>` field compiles to: a repeated
/// field, and a nested message such as `TagsEntry` that has only `key = 1` and `value = 2`.
fn is_map(field: Node<'_>, entry: Node<'_>) -> bool {
    let is_plain = |(member, (name, number)): (Node<'_>, (&str, i32))| {
        (member.name(), member.int("number")) == (name, number)
            && member.int("label") <= Label::Optional as i32
            && ["options", "default_value", "oneof_index"]
                .iter()
                .all(|part| member.get(part).is_none())
            && !is_group(member)
    };
    let has_only_map_option = |options: Node<'_>| {
        options.flag("map_entry")
            && options.0.fields().count() + options.0.extensions().count() == 1
    };

    // The entry must have nothing that `map<K, V>` cannot express.
    field.int("label") == Label::Repeated as i32
        && field.get("extendee").is_none()
        && entry.name().strip_suffix("Entry") == Some(&camel_case(field.name(), true))
        && entry.options().is_some_and(has_only_map_option)
        && entry
            .0
            .fields()
            .all(|(part, _)| matches!(part.name(), "name" | "field" | "options"))
        && entry.list("field").len() == 2
        && entry
            .nodes("field")
            .zip([("key", 1), ("value", 2)])
            .all(is_plain)
}

/// Removes underscores and capitalizes the letters after them. With `capitalize`, the first letter
/// too.
fn camel_case(name: &str, mut capitalize: bool) -> String {
    let mut result = String::new();
    for c in name.chars() {
        if c != '_' {
            result.push(if capitalize {
                c.to_ascii_uppercase()
            } else {
                c
            });
        }
        capitalize = c == '_';
    }
    result
}

struct Printer {
    text: String,
    depth: usize,
    is_proto3: bool,
    is_sorted: bool,
    enum_names: EnumNames,
}

impl Printer {
    fn line(&mut self, line: &str) -> Result<(), SchemaError> {
        self.text
            .extend(std::iter::repeat_n("  ", self.depth).chain([line, "\n"]));
        literal::check_text_size(self.text.len())
    }

    /// Starts a block with the options of `node`, if any.
    fn open(&mut self, header: &str, node: Option<Node<'_>>) -> Result<(), SchemaError> {
        if self.depth == 0 {
            self.line("")?;
        }
        self.line(&format!("{header} {{"))?;
        self.depth += 1;
        check_limit(
            "the schema's nesting depth",
            self.depth,
            scanner::NESTING_MAX,
        )?;
        node.map_or(Ok(()), |node| self.option_statements(node))
    }

    fn close(&mut self) -> Result<(), SchemaError> {
        self.depth -= 1;
        self.line("}")
    }

    /// Returns each option of `node` as `name = value`.
    fn options(&mut self, node: Node<'_>) -> Result<Vec<String>, SchemaError> {
        let options = literal::options(node, &mut self.enum_names)?;
        Ok(options
            .iter()
            .map(|(name, value)| format!("{name} = {value}"))
            .collect())
    }

    fn option_statements(&mut self, node: Node<'_>) -> Result<(), SchemaError> {
        for option in self.options(node)? {
            self.line(&format!("option {option};"))?;
        }
        Ok(())
    }

    /// Returns the options in brackets that follow a field, enum value or range, starting with
    /// `leading`.
    fn option_list(
        &mut self,
        node: Node<'_>,
        mut leading: Vec<String>,
    ) -> Result<String, SchemaError> {
        leading.extend(self.options(node)?);
        Ok(if leading.is_empty() {
            String::new()
        } else {
            format!(" [{}]", leading.join(", "))
        })
    }

    /// Prints everything that follows the `syntax` statement.
    fn file(&mut self, file: Node<'_>) -> Result<(), SchemaError> {
        let package = file.string("package");
        let mut scope = String::new();
        if !package.is_empty() {
            self.line(&format!("package {};", literal::dotted_name(package)?))?;
            scope = format!(".{package}");
        }

        self.imports(file)?;
        if !self.options(file)?.is_empty() {
            self.line("")?;
            self.option_statements(file)?;
        }

        self.declarations(scope, file, "message_type")?;
        for service in file.nodes("service") {
            self.service(service)?;
        }
        Ok(())
    }

    fn imports(&mut self, file: Node<'_>) -> Result<(), SchemaError> {
        // The descriptor lists public and weak imports as indexes into `dependency`.
        let indexes = |field| {
            file.list(field)
                .iter()
                .filter_map(Value::as_i32)
                .collect::<BTreeSet<_>>()
        };
        let public = indexes("public_dependency");
        let weak = indexes("weak_dependency");
        let imports = file.strings("dependency").zip(0..).map(|(path, index)| {
            let modifier = if public.contains(&index) {
                "public "
            } else if weak.contains(&index) {
                "weak "
            } else {
                ""
            };
            (modifier, path)
        });
        let imports = sorted(imports, self.is_sorted, |import| *import);

        if !imports.is_empty() {
            self.line("")?;
        }
        for (modifier, path) in imports {
            self.line(&format!("import {modifier}{};", quote(path)))?;
        }
        Ok(())
    }

    /// Prints the fields, oneofs, messages, enums and extensions of a file or message with the full
    /// name `name`.
    fn declarations(
        &mut self,
        name: String,
        node: Node<'_>,
        messages: &'static str,
    ) -> Result<(), SchemaError> {
        let mut scope = Scope::new(name, node, messages, self.is_sorted)?;

        // Before a field that declares a message, print the messages with lower indexes.
        for field in std::mem::take(&mut scope.fields) {
            if let Some(message) = field.declares {
                self.blocks_before(&mut scope, message.index)?;
            }
            self.field(&mut scope, field, false)?;
        }
        for oneof in std::mem::take(&mut scope.oneofs) {
            self.block(&mut scope, oneof)?;
        }

        // Print all remaining messages, and then the enums.
        self.blocks_before(&mut scope, usize::MAX)?;
        for enumeration in node.nodes("enum_type") {
            self.enumeration(enumeration)?;
        }

        // Consecutive extensions of the same message share one `extend` block.
        let extensions = std::mem::take(&mut scope.extensions);
        for fields in
            extensions.chunk_by(|a, b| a.node.string("extendee") == b.node.string("extendee"))
        {
            self.block(&mut scope, Block::Extend(fields.to_vec()))?;
        }
        Ok(())
    }

    /// Prints the remaining blocks whose first message has an index below `index`.
    fn blocks_before(&mut self, scope: &mut Scope<'_>, index: usize) -> Result<(), SchemaError> {
        while let Some(entry) = scope
            .indexed
            .first_entry()
            .filter(|entry| *entry.key() < index)
        {
            let block = entry.remove();
            self.block(scope, block)?;
        }
        Ok(())
    }

    fn block(&mut self, scope: &mut Scope<'_>, block: Block<'_>) -> Result<(), SchemaError> {
        match block {
            Block::Message(message) => {
                return self.message(
                    scope,
                    &format!("message {}", identifier(message.name())?),
                    message,
                );
            }
            Block::Oneof(oneof, fields) => {
                self.open(&format!("oneof {}", identifier(oneof.name())?), Some(oneof))?;
                for field in fields {
                    self.field(scope, field, true)?;
                }
            }
            Block::Extend(fields) => {
                self.open(
                    &format!("extend {}", type_name(fields[0].node.string("extendee"))?),
                    None,
                )?;
                for field in fields {
                    self.field(scope, field, false)?;
                }
            }
        }
        self.close()
    }

    /// Prints a message or a group, whose opening line is `header`.
    fn message(
        &mut self,
        parent: &mut Scope<'_>,
        header: &str,
        message: Node<'_>,
    ) -> Result<(), SchemaError> {
        parent.printed += 1;
        self.open(header, Some(message))?;
        self.reserved(message, RangeOwner::Message)?;
        self.declarations(
            format!("{}.{}", parent.name, message.name()),
            message,
            "nested_type",
        )?;

        for node in sorted(message.nodes("extension_range"), self.is_sorted, |range| {
            range.int("start")
        }) {
            let numbers = range(
                node.int("start"),
                node.int("end").saturating_sub(1),
                RangeOwner::Message,
            );
            let options = self.option_list(node, Vec::new())?;
            self.line(&format!("extensions {numbers}{options};"))?;
        }
        self.close()
    }

    fn field(
        &mut self,
        scope: &mut Scope<'_>,
        field: Field<'_>,
        in_oneof: bool,
    ) -> Result<(), SchemaError> {
        let node = field.node;
        let name = identifier(node.name())?;
        let label = match Label::try_from(node.int("label")) {
            Ok(Label::Repeated) => "repeated ",
            Ok(Label::Required) => "required ",
            _ if in_oneof || (self.is_proto3 && !node.flag("proto3_optional")) => "",
            _ => "optional ",
        };

        // The default and the JSON name are written like options. Omit a JSON name that is the
        // default one.
        let mut leading = Vec::new();
        if node.get("default_value").is_some() {
            leading.push(format!("default = {}", literal::default_value(node)?));
        }
        if node.get("json_name").is_some() && node.string("json_name") != camel_case(name, false) {
            leading.push(format!("json_name = {}", quote(node.string("json_name"))));
        }
        let tail = format!(
            "= {}{}",
            node.int("number"),
            self.option_list(node, leading)?
        );

        // A plain field is one line.
        let Some(NestedMessage {
            index,
            node: message,
        }) = field.declares
        else {
            return self.line(&format!(
                "{label}{} {name} {tail};",
                literal::field_type(node)?
            ));
        };

        // The field declares a message, which gets the next index when the text is parsed. Fail if
        // the descriptor has the message at another index, because records would then select the
        // wrong message.
        if index != scope.printed {
            return Err(invalid_schema(format!(
                "no .proto text has the message of '{name}' at index {index}"
            )));
        }
        if is_group(node) {
            return self.message(
                scope,
                &format!("{label}group {} {tail}", identifier(message.name())?),
                message,
            );
        }

        // A map's entry message is not printed, but it still takes an index.
        scope.printed += 1;
        let types: Vec<String> = message
            .nodes("field")
            .map(literal::field_type)
            .collect::<Result<_, _>>()?;
        self.line(&format!("map<{}> {name} {tail};", types.join(", ")))
    }

    fn reserved(&mut self, node: Node<'_>, owner: RangeOwner) -> Result<(), SchemaError> {
        // A message's ranges exclude their end, and an enum's include it.
        let bounds = |range: Node<'_>| {
            let end = range.int("end");
            let last = if owner == RangeOwner::Enum {
                end
            } else {
                end.saturating_sub(1)
            };
            (range.int("start"), last)
        };
        let mut ranges = sorted(
            node.nodes("reserved_range").map(bounds),
            self.is_sorted,
            |range| *range,
        );

        // The normalized text merges adjacent ranges.
        if self.is_sorted {
            ranges.dedup_by(|(next_start, next_last), (_, last)| {
                let is_adjacent = last.checked_add(1) == Some(*next_start);
                if is_adjacent {
                    *last = *next_last;
                }
                is_adjacent
            });
        }

        for (first, last) in ranges {
            self.line(&format!("reserved {};", range(first, last, owner)))?;
        }
        for name in sorted(node.strings("reserved_name"), self.is_sorted, |name| *name) {
            self.line(&format!("reserved {};", quote(name)))?;
        }
        Ok(())
    }

    fn enumeration(&mut self, node: Node<'_>) -> Result<(), SchemaError> {
        self.open(&format!("enum {}", identifier(node.name())?), Some(node))?;
        self.reserved(node, RangeOwner::Enum)?;

        // The first value is the default, so it stays first.
        let others = sorted(node.nodes("value").skip(1), self.is_sorted, |value| {
            (value.int("number"), value.name())
        });
        for value in node.nodes("value").take(1).chain(others) {
            let name = identifier(value.name())?;
            let options = self.option_list(value, Vec::new())?;
            if matches!(name, "option" | "reserved") {
                return Err(invalid_schema(format!(
                    "an enum value cannot be named '{name}'"
                )));
            }
            self.line(&format!("{name} = {}{options};", value.int("number")))?;
        }
        self.close()
    }

    fn service(&mut self, service: Node<'_>) -> Result<(), SchemaError> {
        self.open(
            &format!("service {}", identifier(service.name())?),
            Some(service),
        )?;

        for method in service.nodes("method") {
            let stream = |flag| if method.flag(flag) { "stream " } else { "" };
            let header = format!(
                "rpc {} ({}{}) returns ({}{})",
                identifier(method.name())?,
                stream("client_streaming"),
                type_name(method.string("input_type"))?,
                stream("server_streaming"),
                type_name(method.string("output_type"))?,
            );
            if self.options(method)?.is_empty() {
                self.line(&format!("{header};"))?;
            } else {
                self.open(&header, Some(method))?;
                self.close()?;
            }
        }
        self.close()
    }
}

/// Prints an inclusive range.
fn range(first: i32, last: i32, owner: RangeOwner) -> String {
    let is_max = if owner == RangeOwner::Enum {
        last == i32::MAX
    } else {
        // A message with `message_set_wire_format` has the higher maximum.
        last == FIELD_NUMBER_MAX || last == i32::MAX - 1
    };

    if first == last {
        first.to_string()
    } else if is_max {
        format!("{first} to max")
    } else {
        format!("{first} to {last}")
    }
}
