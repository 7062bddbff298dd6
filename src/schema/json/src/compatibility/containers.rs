//! The compatibility rules for object and array schemas. They check that the *reader*'s schema
//! accepts the records of the *writer*'s schema.
//!
//! - A *content model* is what a schema allows for undeclared properties or items: any value
//!   (*open*), no value (*closed*), or the values of a subschema (*partially open*).
//! - A [`View`] is a subschema with its kind (`facet`). `view.at(id)` is another subschema of the
//!   same schema.
//! - `written` and `read` are the writer's and the reader's version of the same part.
//! - `steps` is the budget to which work is charged. It limits the comparison's CPU time.
//!
//! A property or tuple item that both schemas declare is compared directly. If only one schema
//! declares it, it is compared with the other schema's content model. For example, a reader cannot
//! add a typed property if the writer's model is open, because the writer may already have written
//! any value under that name.

use crate::validation::NAME_BYTES_PER_STEP;
use tailwater_schema_format::SchemaError;

use super::constraints::{ARRAY_BOUNDS, CONTAINS_BOUNDS, OBJECT_BOUNDS, bounds};
use super::view::{Facet, View};
use super::{Comparison, Report, unevaluated};
use crate::graph::{Node, NodeId};
use crate::text::{quote, segment};

/// What a schema allows for a property or a tuple position that it does not declare.
#[derive(Clone, Copy)]
enum ContentModel<'a> {
    /// Any value is allowed.
    Open,
    /// No value is allowed.
    Closed,
    /// The values that match this subschema are allowed.
    PartiallyOpen(View<'a>),
}

impl<'a> ContentModel<'a> {
    /// Classifies `additionalProperties`, or else `unevaluatedProperties`.
    fn of_object(object: View<'a>) -> Self {
        let node = object.node;
        Self::new(
            object,
            node.additional_properties.or(node.unevaluated_properties),
        )
    }

    /// Classifies `additionalItems`, or else `unevaluatedItems` unless `items` evaluates them all.
    fn of_array(array: View<'a>) -> Self {
        let node = array.node;
        let unevaluated = if node.items.is_none() {
            node.unevaluated_items
        } else {
            None
        };
        Self::new(array, node.additional_items.or(unevaluated))
    }

    fn new(parent: View<'a>, additional: Option<NodeId>) -> Self {
        let Some(id) = additional else {
            return Self::Open;
        };
        match parent.graph.nodes[id].boolean {
            Some(true) => Self::Open,
            Some(false) => Self::Closed,
            None => Self::PartiallyOpen(parent.at(id)),
        }
    }
}

/// The names that differ between the rules for properties and those for tuple items.
struct Rules {
    noun: &'static str,
    additional: &'static str,
    added_to_open: &'static str,
    added_not_covered: &'static str,
    removed_from_closed: &'static str,
    removed_not_covered: &'static str,
    additional_removed: &'static str,
    additional_narrowed: &'static str,
}

const PROPERTIES: Rules = Rules {
    noun: "property",
    additional: "additionalProperties",
    added_to_open: "PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL",
    added_not_covered: "PROPERTY_ADDED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL",
    removed_from_closed: "PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL",
    removed_not_covered: "PROPERTY_REMOVED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL",
    additional_removed: "ADDITIONAL_PROPERTIES_REMOVED",
    additional_narrowed: "ADDITIONAL_PROPERTIES_NARROWED",
};

const ITEMS: Rules = Rules {
    noun: "item",
    additional: "additionalItems",
    added_to_open: "ITEM_ADDED_TO_OPEN_CONTENT_MODEL",
    added_not_covered: "ITEM_ADDED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL",
    removed_from_closed: "ITEM_REMOVED_FROM_CLOSED_CONTENT_MODEL",
    removed_not_covered: "ITEM_REMOVED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL",
    additional_removed: "ADDITIONAL_ITEMS_REMOVED",
    additional_narrowed: "ADDITIONAL_ITEMS_NARROWED",
};

const UNEVALUATED_PROPERTIES: Rules = Rules {
    additional: "unevaluatedProperties",
    additional_removed: "UNEVALUATED_PROPERTIES_REMOVED",
    additional_narrowed: "UNEVALUATED_PROPERTIES_NARROWED",
    ..PROPERTIES
};

const UNEVALUATED_ITEMS: Rules = Rules {
    additional: "unevaluatedItems",
    additional_removed: "UNEVALUATED_ITEMS_REMOVED",
    additional_narrowed: "UNEVALUATED_ITEMS_NARROWED",
    ..ITEMS
};

impl Comparison {
    /// Compares two object schemas.
    pub(super) fn objects(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        // Check the properties that the reader declares.
        for (name, &read) in &reader.node.properties {
            self.steps.spend(1 + name.len() / NAME_BYTES_PER_STEP)?;
            let found = match writer.node.properties.get(name) {
                Some(&written) => self.compare(writer.at(written), reader.at(read))?,
                None => {
                    let model = self.content_model(writer, name)?;
                    self.added(&PROPERTIES, model, reader.at(read))?
                }
            };
            report.nest(&format!("/properties{}", segment(name)), found);
            check_required(writer, reader, name, read, report);
        }

        // Check the properties that only the writer declares.
        for (name, &written) in &writer.node.properties {
            self.steps.spend(1 + name.len() / NAME_BYTES_PER_STEP)?;
            if !reader.node.properties.contains_key(name) {
                let model = self.content_model(reader, name)?;
                let found = self.removed(&PROPERTIES, writer.at(written), model)?;
                report.nest(&format!("/properties{}", segment(name)), found);
            }
        }

        self.dependencies(writer, reader, report)?;

        // Check the properties that neither declares.
        let rules = match reader.node.additional_properties {
            Some(_) => &PROPERTIES,
            None => &UNEVALUATED_PROPERTIES,
        };
        let written = ContentModel::of_object(writer);
        let read = ContentModel::of_object(reader);
        let found = self.additional(rules, written, read)?;
        report.nest(&segment(rules.additional), found);

        // If the reader restricts `unevaluatedProperties`, it must also keep the properties that
        // the writer declares under `allOf`, `$ref` and the like.
        if reader.node.additional_properties.is_none() && !matches!(read, ContentModel::Open) {
            self.still_evaluated(
                rules.additional,
                unevaluated::properties,
                writer,
                reader,
                report,
            )?;
        }

        self.property_names(writer, reader, report)?;
        bounds(&OBJECT_BOUNDS, writer.node, reader.node, report);
        Ok(())
    }

    /// Compares two array schemas.
    pub(super) fn arrays(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        // Check the schema that applies to all items.
        match (writer.node.items, reader.node.items) {
            (Some(written), Some(read)) => {
                report.nest("/items", self.compare(writer.at(written), reader.at(read))?)
            }
            (None, Some(read)) if reader.at(read).facet != Facet::Anything => {
                report.add(
                    "SCHEMA_ADDED",
                    "/items",
                    "the reader has a schema for all items, and the writer has none",
                );
            }
            _ => {}
        }

        // Check each position up to the end of the longer tuple.
        let writer_model = ContentModel::of_array(writer);
        let reader_model = ContentModel::of_array(reader);
        for index in 0.. {
            self.steps.spend(1)?;
            let found = match (writer.node.tuple.get(index), reader.node.tuple.get(index)) {
                (Some(&written), Some(&read)) => {
                    self.compare(writer.at(written), reader.at(read))?
                }
                (Some(&written), None) => self.removed(&ITEMS, writer.at(written), reader_model)?,
                (None, Some(&read)) => self.added(&ITEMS, writer_model, reader.at(read))?,
                (None, None) => break,
            };
            report.nest(&format!("/items/{index}"), found);
        }

        // Check the items that follow the tuples.
        let rules = match reader.node.additional_items {
            Some(_) => &ITEMS,
            None => &UNEVALUATED_ITEMS,
        };
        let found = self.additional(rules, writer_model, reader_model)?;
        report.nest(&segment(rules.additional), found);
        if reader.node.additional_items.is_none() && !matches!(reader_model, ContentModel::Open) {
            self.still_evaluated(rules.additional, unevaluated::items, writer, reader, report)?;
        }

        self.contains(writer, reader, report)?;
        bounds(&ARRAY_BOUNDS, writer.node, reader.node, report);
        if reader.node.has_unique_items() && !writer.node.has_unique_items() {
            report.add(
                "UNIQUE_ITEMS_ADDED",
                "/uniqueItems",
                "the reader requires unique items, and the writer does not",
            );
        }
        Ok(())
    }

    fn contains(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        let Some(read) = reader.node.contains.map(|id| reader.at(id)) else {
            return Ok(());
        };
        let Some(written) = writer.node.contains.map(|id| writer.at(id)) else {
            let description = "the reader has contains, and the writer does not";
            report.add("CONTAINS_ADDED", "/contains", description);
            return Ok(());
        };

        report.nest("/contains", self.compare(written, read)?);

        // With `maxContains`, a reader whose `contains` matches more items can exceed the bound.
        // Compare in the other direction to detect that.
        if reader.node.keywords.contains_key("maxContains")
            && !self.compare(read, written)?.is_empty()
        {
            let description =
                "more items count towards the reader's maxContains than towards the writer's";
            report.add("CONTAINS_EXTENDED", "/contains", description);
        }

        bounds(&CONTAINS_BOUNDS, writer.node, reader.node, report);
        Ok(())
    }

    fn property_names(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        match (writer.node.property_names, reader.node.property_names) {
            (Some(written), Some(read)) => {
                let found = self.compare(writer.at(written), reader.at(read))?;
                report.nest("/propertyNames", found);
            }
            (None, Some(read)) if reader.at(read).facet != Facet::Anything => {
                let description =
                    "the reader constrains the names of properties, and the writer does not";
                report.add("PROPERTY_NAMES_ADDED", "/propertyNames", description);
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns what an object allows for an undeclared property. In Confluent's rules, an object
    /// with `patternProperties` is never open: it is closed to a name that no schema covers.
    fn content_model<'a>(
        &mut self,
        object: View<'a>,
        name: &str,
    ) -> Result<ContentModel<'a>, SchemaError> {
        for (pattern, id) in &object.node.pattern_properties {
            if pattern.is_match(name, &mut self.steps)? {
                return Ok(ContentModel::PartiallyOpen(object.at(*id)));
            }
        }
        Ok(match ContentModel::of_object(object) {
            ContentModel::Open if !object.node.pattern_properties.is_empty() => {
                ContentModel::Closed
            }
            model => model,
        })
    }

    /// Checks a property or item that only the reader declares.
    fn added(
        &mut self,
        rules: &Rules,
        writer: ContentModel<'_>,
        read: View<'_>,
    ) -> Result<Report, SchemaError> {
        let Rules {
            noun, additional, ..
        } = rules;
        let mut report = Report::default();
        match writer {
            ContentModel::Open if read.facet != Facet::Anything => {
                let description = format!(
                    "the reader constrains this {noun}, but the writer does not declare it and \
                     allows any value for it; a new {noun} is compatible if the writer sets \
                     {additional} to false"
                );
                report.add(rules.added_to_open, "", description);
            }
            ContentModel::PartiallyOpen(written) => {
                report = self.compare(written, read)?;
                if !report.is_empty() {
                    let description = format!(
                        "the reader rejects values that the writer allows for this undeclared \
                         {noun}"
                    );
                    report.add(rules.added_not_covered, "", description);
                }
            }
            _ => {}
        }
        Ok(report)
    }

    /// Checks a property or item that only the writer declares.
    fn removed(
        &mut self,
        rules: &Rules,
        written: View<'_>,
        reader: ContentModel<'_>,
    ) -> Result<Report, SchemaError> {
        let Rules {
            noun, additional, ..
        } = rules;
        let mut report = Report::default();
        match reader {
            ContentModel::Closed if written.facet != Facet::Nothing => {
                let description = format!(
                    "the writer has this {noun}, but the reader's content model is closed to it; \
                     declare it in the reader, or cover it with {additional}"
                );
                report.add(rules.removed_from_closed, "", description);
            }
            ContentModel::PartiallyOpen(read) => {
                report = self.compare(written, read)?;
                if !report.is_empty() {
                    let description = format!(
                        "the reader does not declare this {noun}, and its fallback schema does \
                         not cover the writer's"
                    );
                    report.add(rules.removed_not_covered, "", description);
                }
            }
            _ => {}
        }
        Ok(report)
    }

    /// Compares the content models themselves, for properties or items that neither schema
    /// declares.
    fn additional(
        &mut self,
        rules: &Rules,
        writer: ContentModel<'_>,
        reader: ContentModel<'_>,
    ) -> Result<Report, SchemaError> {
        let keyword = rules.additional;
        let mut report = Report::default();
        match (writer, reader) {
            (ContentModel::PartiallyOpen(written), ContentModel::PartiallyOpen(read)) => {
                return self.compare(written, read);
            }
            (ContentModel::Open | ContentModel::PartiallyOpen(_), ContentModel::Closed) => {
                report.add(
                    rules.additional_removed,
                    "",
                    format!("the writer allows {keyword}, and the reader does not"),
                );
            }
            (ContentModel::Open, ContentModel::PartiallyOpen(read))
                if read.facet != Facet::Anything =>
            {
                report.add(
                    rules.additional_narrowed,
                    "",
                    format!("the reader constrains {keyword}, and the writer does not"),
                );
            }
            _ => {}
        }
        Ok(report)
    }

    /// Checks what the reader requires when a property is present: other properties, or a schema.
    fn dependencies(
        &mut self,
        writer: View<'_>,
        reader: View<'_>,
        report: &mut Report,
    ) -> Result<(), SchemaError> {
        for (name, read) in &reader.node.dependent_required {
            let written = writer.node.dependent_required.get(name);
            let names = read
                .iter()
                .chain(written.into_iter().flatten())
                .chain([name]);
            self.steps
                .spend(names.map(|name| 1 + name.len() / NAME_BYTES_PER_STEP).sum())?;

            let kind = match written {
                None => "DEPENDENCY_ARRAY_ADDED",
                Some(written) if read.is_subset(written) => continue,
                Some(written) if read.is_superset(written) => "DEPENDENCY_ARRAY_EXTENDED",
                Some(_) => "DEPENDENCY_ARRAY_CHANGED",
            };
            let description = format!(
                "when {} is present, the reader requires properties that the writer does not",
                quote(name)
            );
            report.add(
                kind,
                &format!("/dependencies{}", segment(name)),
                description,
            );
        }

        for (name, reads) in &reader.node.dependent_schemas {
            self.steps.spend(1 + name.len() / NAME_BYTES_PER_STEP)?;
            let path = format!("/dependencies{}", segment(name));
            match writer.node.dependent_schemas.get(name) {
                Some(writes) => {
                    // A property can have two schemas, from `dependencies` and `dependentSchemas`.
                    // Written records match all of the writer's schemas, so each schema of the
                    // reader may be compared with any of them.
                    for (&written, &read) in writes.iter().cycle().zip(reads) {
                        report.nest(&path, self.compare(writer.at(written), reader.at(read))?);
                    }
                }
                None => {
                    let description = format!(
                        "when {} is present, the reader applies a schema, and the writer does not",
                        quote(name)
                    );
                    report.add("DEPENDENCY_SCHEMA_ADDED", &path, description);
                }
            }
        }
        Ok(())
    }
}

/// Reports a property that the reader requires and the writer may omit, unless the reader gives it
/// a default. `property` is the reader's subschema for `name`.
fn check_required(
    writer: View<'_>,
    reader: View<'_>,
    name: &str,
    property: NodeId,
    report: &mut Report,
) {
    if !reader.node.required.contains(name) {
        return;
    }

    // The default may be on the property's own subschema, or on the target of its reference.
    let has_default = |node: &Node| node.keywords.contains_key("default");
    if has_default(&reader.graph.nodes[property]) || has_default(reader.at(property).node) {
        return;
    }

    // An undeclared property of an open writer is left to the rule for added properties.
    let is_declared = writer.node.properties.contains_key(name);
    let is_open = writer.node.pattern_properties.is_empty()
        && matches!(ContentModel::of_object(writer), ContentModel::Open);
    let (kind, keyword) = if is_declared && !writer.node.required.contains(name) {
        ("REQUIRED_ATTRIBUTE_ADDED", "required")
    } else if !is_declared && !is_open {
        (
            "REQUIRED_PROPERTY_ADDED_TO_UNOPEN_CONTENT_MODEL",
            "properties",
        )
    } else {
        return;
    };

    let description = format!(
        "the reader requires {}, which the writer may omit; make it optional or give it a default",
        quote(name)
    );
    report.add(kind, &format!("/{keyword}{}", segment(name)), description);
}
