//! The rules for keywords that have no subschemas.

use std::cmp::Ordering::{self, Greater, Less};

use jsonschema::JsonType;
use serde_json::{Number, Value};
use tailwater_schema_format::SchemaError;

use super::Report;
use super::view::{Facet, View};
use crate::budget::Budget;
use crate::graph::Node;
use crate::text::{excerpt, quote};

/// A keyword, how a stricter value compares to a looser one, and the kinds for adding and for tightening it.
pub(super) type Bound = (&'static str, Ordering, &'static str, &'static str);

const STRING_BOUNDS: [Bound; 2] = [
    (
        "maxLength",
        Less,
        "MAX_LENGTH_ADDED",
        "MAX_LENGTH_DECREASED",
    ),
    (
        "minLength",
        Greater,
        "MIN_LENGTH_ADDED",
        "MIN_LENGTH_INCREASED",
    ),
];
const NUMBER_BOUNDS: [Bound; 4] = [
    ("maximum", Less, "MAXIMUM_ADDED", "MAXIMUM_DECREASED"),
    ("minimum", Greater, "MINIMUM_ADDED", "MINIMUM_INCREASED"),
    (
        "exclusiveMaximum",
        Less,
        "EXCLUSIVE_MAXIMUM_ADDED",
        "EXCLUSIVE_MAXIMUM_DECREASED",
    ),
    (
        "exclusiveMinimum",
        Greater,
        "EXCLUSIVE_MINIMUM_ADDED",
        "EXCLUSIVE_MINIMUM_INCREASED",
    ),
];
pub(super) const ARRAY_BOUNDS: [Bound; 2] = [
    ("maxItems", Less, "MAX_ITEMS_ADDED", "MAX_ITEMS_DECREASED"),
    (
        "minItems",
        Greater,
        "MIN_ITEMS_ADDED",
        "MIN_ITEMS_INCREASED",
    ),
];
pub(super) const CONTAINS_BOUNDS: [Bound; 2] = [
    (
        "maxContains",
        Less,
        "MAX_CONTAINS_ADDED",
        "MAX_CONTAINS_DECREASED",
    ),
    (
        "minContains",
        Greater,
        "MIN_CONTAINS_ADDED",
        "MIN_CONTAINS_INCREASED",
    ),
];
pub(super) const OBJECT_BOUNDS: [Bound; 2] = [
    (
        "maxProperties",
        Less,
        "MAX_PROPERTIES_ADDED",
        "MAX_PROPERTIES_DECREASED",
    ),
    (
        "minProperties",
        Greater,
        "MIN_PROPERTIES_ADDED",
        "MIN_PROPERTIES_INCREASED",
    ),
];

pub(super) fn bounds(bounds: &[Bound], writer: &Node, reader: &Node, report: &mut Report) {
    for &(keyword, stricter, added, tightened) in bounds {
        let Some(read) = number(reader, keyword) else {
            continue;
        };
        let path = format!("/{keyword}");
        match number(writer, keyword) {
            None => report.add(
                added,
                &path,
                format!("the reader has {keyword} {read}, and the writer has none"),
            ),
            Some(written) if order(read, written) == Some(stricter) => {
                let description = format!(
                    "the reader's {keyword} {read} is stricter than the writer's {written}"
                );
                report.add(tightened, &path, description);
            }
            Some(_) => {}
        }
    }
}

pub(super) fn strings(writer: &Node, reader: &Node, report: &mut Report) {
    bounds(&STRING_BOUNDS, writer, reader, report);
    let Some(read) = &reader.pattern else { return };
    let (kind, written) = match &writer.pattern {
        Some(written) if written.text == read.text => return,
        Some(written) => ("PATTERN_CHANGED", quote(&written.text)),
        None => ("PATTERN_ADDED", "none".to_owned()),
    };
    report.add(
        kind,
        "/pattern",
        format!(
            "the reader has the pattern {}, and the writer has {written}",
            quote(&read.text)
        ),
    );
}

pub(super) fn numbers(writer: View<'_>, reader: View<'_>, report: &mut Report) {
    bounds(&NUMBER_BOUNDS, writer.node, reader.node, report);
    if (writer.facet, reader.facet)
        == (
            Facet::Type(JsonType::Number),
            Facet::Type(JsonType::Integer),
        )
    {
        report.add(
            "TYPE_NARROWED",
            "",
            "the reader allows only integers, and the writer any number",
        );
    }
    let Some(read) = number(reader.node, "multipleOf") else {
        return;
    };
    let (kind, written) = match number(writer.node, "multipleOf") {
        Some(written) if is_multiple(written, read) => return,
        Some(written) if is_multiple(read, written) => {
            ("MULTIPLE_OF_EXPANDED", written.to_string())
        }
        Some(written) => ("MULTIPLE_OF_CHANGED", written.to_string()),
        None => ("MULTIPLE_OF_ADDED", "none".to_owned()),
    };
    let description = format!(
        "the reader's multipleOf {read} must divide the writer's, but the writer has {written}"
    );
    report.add(kind, "/multipleOf", description);
}

pub(super) fn enumerations(
    writer: View<'_>,
    reader: View<'_>,
    report: &mut Report,
    steps: &mut Budget,
) -> Result<(), SchemaError> {
    let values = [writer, reader].map(|view| match view.facet {
        Facet::Const => &view.node.constant,
        _ => &view.node.enumeration,
    });
    let [Some(written), Some(read)] = values else {
        return Ok(());
    };
    steps.spend(
        written
            .iter()
            .chain(read)
            .map(|key| 1 + key.len() / 64)
            .sum(),
    )?;
    if let Some(missing) = written.difference(read).next() {
        let kind = if read.is_subset(written) {
            "ENUM_ARRAY_NARROWED"
        } else {
            "ENUM_ARRAY_CHANGED"
        };
        let path = if reader.facet == Facet::Const {
            "/const"
        } else {
            "/enum"
        };
        report.add(
            kind,
            path,
            format!(
                "the writer allows {}, and the reader does not",
                excerpt(missing)
            ),
        );
    }
    Ok(())
}

fn number<'a>(node: &'a Node, keyword: &str) -> Option<&'a Number> {
    node.keywords.get(keyword).and_then(Value::as_number)
}

fn order(one: &Number, other: &Number) -> Option<Ordering> {
    match (one.as_i128(), other.as_i128()) {
        (Some(one), Some(other)) => Some(one.cmp(&other)),
        _ => one.as_f64().partial_cmp(&other.as_f64()),
    }
}

/// Divides in decimal, because 0.3 is not a multiple of 0.1 in binary floating point.
fn is_multiple(value: &Number, divisor: &Number) -> bool {
    let (Some((digits, exponent)), Some((modulus, divisor_exponent))) =
        (decimal(value), decimal(divisor))
    else {
        return false;
    };
    // `digits` does not end in zero, so it is no multiple of a number with a larger exponent.
    exponent >= divisor_exponent
        && (divisor_exponent..exponent).fold(digits % modulus, |rest, _| rest * 10 % modulus) == 0
}

/// Returns a positive number as digits without trailing zeros and a power of ten.
fn decimal(number: &Number) -> Option<(u128, i32)> {
    let text = number.to_string();
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let significant = digits.trim_end_matches('0');
    let shift = i32::try_from(whole.len()).ok()? - i32::try_from(significant.len()).ok()?;
    Some((
        significant.parse().ok()?,
        exponent.parse::<i32>().ok()? + shift,
    ))
}
