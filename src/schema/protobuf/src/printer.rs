//! Printing of a `FileDescriptorProto` as `.proto` text.
//!
//! A message's fields come first, then its oneofs, messages, enums and extensions, as in Confluent's canonical text.
//! Map fields and groups declare a nested message where they stand, so other declarations are moved before them as
//! far as is needed for every message to keep its index.

use std::collections::{BTreeMap, BTreeSet};

use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::{DynamicMessage, Value};
use tailwater_schema_format::{SchemaError, check_limit};

use crate::literal::{self, EnumNames, identifier, quote, type_name};
use crate::node::Node;
use crate::{invalid_schema, scanner};

const FIELD_NUMBER_MAX: i32 = (1 << 29) - 1;

/// The order of the declarations whose order has no meaning.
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

/// A field, and the index and descriptor of the message that it declares if it is a map or a group.
#[derive(Clone, Copy)]
struct Field<'a> {
    node: Node<'a>,
    declares: Option<(usize, Node<'a>)>,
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
    /// The blocks that declare messages, by the index of the first.
    indexed: BTreeMap<usize, Block<'a>>,
    /// The extensions that are not groups.
    extensions: Vec<Field<'a>>,
    /// The number of messages that have been printed.
    printed: usize,
}

impl<'a> Scope<'a> {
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
        let mut by_name = BTreeMap::new();
        for (index, message) in node.nodes(messages).enumerate() {
            by_name.insert(message.name(), (index, message));
            scope.indexed.insert(index, Block::Message(message));
        }
        let mut oneofs: Vec<_> = node
            .nodes("oneof_decl")
            .map(|oneof| (oneof, Vec::new()))
            .collect();
        for field in sorted(node.nodes("field"), is_sorted, |field| field.int("number")) {
            let field = scope.claim(field, &mut by_name)?;
            if field.node.get("oneof_index").is_none() || field.node.flag("proto3_optional") {
                scope.fields.push(field);
            } else {
                let oneof = usize::try_from(field.node.int("oneof_index"))
                    .ok()
                    .and_then(|at| oneofs.get_mut(at));
                oneof
                    .ok_or_else(|| invalid_schema("a field's oneof index is out of range"))?
                    .1
                    .push(field);
            }
        }
        order_by_message_index(&mut scope.fields);
        // This leaves out the synthetic oneofs of optional fields.
        let oneofs = oneofs.into_iter().filter(|oneof| !oneof.1.is_empty());
        for (oneof, mut fields) in sorted(oneofs, is_sorted, |oneof| oneof.1[0].node.int("number"))
        {
            order_by_message_index(&mut fields);
            match fields.iter().find_map(|field| field.declares) {
                Some((index, _)) => _ = scope.indexed.insert(index, Block::Oneof(oneof, fields)),
                None => scope.oneofs.push(Block::Oneof(oneof, fields)),
            }
        }
        for field in sorted(node.nodes("extension"), is_sorted, |one| {
            (one.string("extendee"), one.int("number"))
        }) {
            let field = scope.claim(field, &mut by_name)?;
            match field.declares {
                Some((index, _)) => _ = scope.indexed.insert(index, Block::Extend(vec![field])),
                None => scope.extensions.push(field),
            }
        }
        Ok(scope)
    }

    /// Takes the message that a map field or group declares out of those that are printed on their own.
    fn claim(
        &mut self,
        node: Node<'a>,
        messages: &mut BTreeMap<&str, (usize, Node<'a>)>,
    ) -> Result<Field<'a>, SchemaError> {
        let full_name = node.string("type_name");
        let local = full_name
            .strip_prefix(&self.name)
            .and_then(|rest| rest.strip_prefix('.'));
        let name = local.unwrap_or(full_name);
        let declares = messages.get(name).copied().filter(|&(_, message)| {
            if is_group(node) {
                name.to_ascii_lowercase() == node.name()
            } else {
                is_map(node, message)
            }
        });
        match declares {
            Some((index, _)) => {
                messages.remove(name);
                self.indexed.remove(&index);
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

/// Orders the fields that declare messages by the indexes of those, and leaves the other fields in place.
fn order_by_message_index(fields: &mut [Field<'_>]) {
    let declaring = fields
        .iter()
        .copied()
        .filter(|field| field.declares.is_some());
    let ordered = sorted(declaring, true, |field| {
        field.declares.map(|message| message.0)
    });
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

/// Tells whether `field` and `entry` are what a `map<K, V>` field compiles to.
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

    fn options(&mut self, node: Node<'_>) -> Result<Vec<String>, SchemaError> {
        let options = literal::options(node, &mut self.enum_names)?;
        Ok(options
            .iter()
            .map(|(name, value)| format!("{name} = {value}"))
            .collect())
    }

    fn option_statements(&mut self, node: Node<'_>) -> Result<(), SchemaError> {
        self.options(node)?
            .iter()
            .try_for_each(|option| self.line(&format!("option {option};")))
    }

    /// Returns the options in brackets that follow a field, enum value or range, starting with `first`.
    fn option_list(
        &mut self,
        node: Node<'_>,
        mut first: Vec<String>,
    ) -> Result<String, SchemaError> {
        first.extend(self.options(node)?);
        Ok(if first.is_empty() {
            String::new()
        } else {
            format!(" [{}]", first.join(", "))
        })
    }

    fn file(&mut self, file: Node<'_>) -> Result<(), SchemaError> {
        let mut scope = String::new();
        if let package = file.string("package")
            && !package.is_empty()
        {
            self.line(&format!("package {};", literal::dotted_name(package)?))?;
            scope = format!(".{package}");
        }
        let indexes = |field| {
            file.list(field)
                .iter()
                .filter_map(Value::as_i32)
                .collect::<BTreeSet<_>>()
        };
        let public = indexes("public_dependency");
        let weak = indexes("weak_dependency");
        let imports = file.strings("dependency").zip(0..).map(|(path, index)| {
            let weak = if weak.contains(&index) { "weak " } else { "" };
            (
                if public.contains(&index) {
                    "public "
                } else {
                    weak
                },
                path,
            )
        });
        let imports = sorted(imports, self.is_sorted, |import| *import);
        if !imports.is_empty() {
            self.line("")?;
        }
        for (modifier, path) in imports {
            self.line(&format!("import {modifier}{};", quote(path)))?;
        }
        if !self.options(file)?.is_empty() {
            self.line("")?;
            self.option_statements(file)?;
        }
        self.declarations(scope, file, "message_type")?;
        file.nodes("service")
            .try_for_each(|service| self.service(service))
    }

    fn declarations(
        &mut self,
        name: String,
        node: Node<'_>,
        messages: &'static str,
    ) -> Result<(), SchemaError> {
        let mut scope = Scope::new(name, node, messages, self.is_sorted)?;
        for field in std::mem::take(&mut scope.fields) {
            if let Some((index, _)) = field.declares {
                self.blocks_before(&mut scope, index)?;
            }
            self.field(&mut scope, field, false)?;
        }
        for oneof in std::mem::take(&mut scope.oneofs) {
            self.block(&mut scope, oneof)?;
        }
        self.blocks_before(&mut scope, usize::MAX)?;
        node.nodes("enum_type")
            .try_for_each(|one| self.enumeration(one))?;
        let extensions = std::mem::take(&mut scope.extensions);
        for fields in
            extensions.chunk_by(|a, b| a.node.string("extendee") == b.node.string("extendee"))
        {
            self.block(&mut scope, Block::Extend(fields.to_vec()))?;
        }
        Ok(())
    }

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
                fields
                    .into_iter()
                    .try_for_each(|field| self.field(scope, field, true))?;
            }
            Block::Extend(fields) => {
                self.open(
                    &format!("extend {}", type_name(fields[0].node.string("extendee"))?),
                    None,
                )?;
                fields
                    .into_iter()
                    .try_for_each(|field| self.field(scope, field, false))?;
            }
        }
        self.close()
    }

    fn message(
        &mut self,
        parent: &mut Scope<'_>,
        header: &str,
        message: Node<'_>,
    ) -> Result<(), SchemaError> {
        parent.printed += 1;
        self.open(header, Some(message))?;
        self.reserved(message, false)?;
        self.declarations(
            format!("{}.{}", parent.name, message.name()),
            message,
            "nested_type",
        )?;
        for node in sorted(message.nodes("extension_range"), self.is_sorted, |range| {
            range.int("start")
        }) {
            let numbers = range(node.int("start"), node.int("end").saturating_sub(1), false);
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
        let mut first = Vec::new();
        if node.get("default_value").is_some() {
            first.push(format!("default = {}", literal::default_value(node)?));
        }
        if node.get("json_name").is_some() && node.string("json_name") != camel_case(name, false) {
            first.push(format!("json_name = {}", quote(node.string("json_name"))));
        }
        let tail = format!("= {}{}", node.int("number"), self.option_list(node, first)?);
        let Some((index, message)) = field.declares else {
            return self.line(&format!(
                "{label}{} {name} {tail};",
                literal::field_type(node)?
            ));
        };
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
        scope.printed += 1;
        let types: Vec<String> = message
            .nodes("field")
            .map(literal::field_type)
            .collect::<Result<_, _>>()?;
        self.line(&format!("map<{}> {name} {tail};", types.join(", ")))
    }

    fn reserved(&mut self, node: Node<'_>, is_enum: bool) -> Result<(), SchemaError> {
        // A message's ranges exclude their end, and an enum's include it.
        let bounds = |one: Node<'_>| {
            (
                one.int("start"),
                one.int("end").saturating_sub((!is_enum).into()),
            )
        };
        let mut ranges = sorted(
            node.nodes("reserved_range").map(bounds),
            self.is_sorted,
            |range| *range,
        );
        if self.is_sorted {
            ranges.dedup_by(|next, last| {
                let is_adjacent = last.1.checked_add(1) == Some(next.0);
                if is_adjacent {
                    last.1 = next.1;
                }
                is_adjacent
            });
        }
        for (first, last) in ranges {
            self.line(&format!("reserved {};", range(first, last, is_enum)))?;
        }
        for name in sorted(node.strings("reserved_name"), self.is_sorted, |name| *name) {
            self.line(&format!("reserved {};", quote(name)))?;
        }
        Ok(())
    }

    fn enumeration(&mut self, node: Node<'_>) -> Result<(), SchemaError> {
        self.open(&format!("enum {}", identifier(node.name())?), Some(node))?;
        self.reserved(node, true)?;
        let others = sorted(node.nodes("value").skip(1), self.is_sorted, |one| {
            (one.int("number"), one.name())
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
fn range(first: i32, last: i32, is_enum: bool) -> String {
    let is_max = match is_enum {
        true => last == i32::MAX,
        // The second is the maximum in a message with `message_set_wire_format`.
        false => last == FIELD_NUMBER_MAX || last == i32::MAX - 1,
    };
    match (first == last, is_max) {
        (true, _) => first.to_string(),
        (false, true) => format!("{first} to max"),
        (false, false) => format!("{first} to {last}"),
    }
}
