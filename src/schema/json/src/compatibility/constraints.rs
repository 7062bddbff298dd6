//! The compatibility rules for keywords that have no subschemas: bounds, `pattern`, `multipleOf`,
//! `enum` and `const`.
//!
//! The comparison calls these functions for two subschemas of the same kind (`facet`). The *reader*
//! must accept every value that the *writer* allows, so the reader may loosen or drop a constraint
//! but not add or tighten one. For example, a reader with `"maxLength": 5` cannot read a writer
//! with `"maxLength": 10`. The names in capitals are Confluent's names for the incompatibilities.

use crate::validation::NAME_BYTES_PER_STEP;
use std::cmp::Ordering::{self, Greater, Less};

use jsonschema::JsonType;
use serde_json::{Number, Value};
use tailwater_schema_format::SchemaError;

use super::Report;
use super::view::{Facet, View};
use crate::budget::Budget;
use crate::graph::Node;
use crate::text::{excerpt, quote};

/// The rule for a keyword that is an upper or a lower bound.
pub(super) struct Bound {
    keyword: &'static str,
    /// How a stricter value compares to a looser value.
    stricter: Ordering,
    /// The kind of incompatibility if only the reader has the keyword.
    added: &'static str,
    /// The kind of incompatibility if the reader's value is stricter.
    tightened: &'static str,
}

impl Bound {
    const fn upper(keyword: &'static str, added: &'static str, tightened: &'static str) -> Self {
        Self {
            keyword,
            stricter: Less,
            added,
            tightened,
        }
    }

    const fn lower(keyword: &'static str, added: &'static str, tightened: &'static str) -> Self {
        Self {
            keyword,
            stricter: Greater,
            added,
            tightened,
        }
    }
}

const STRING_BOUNDS: [Bound; 2] = [
    Bound::upper("maxLength", "MAX_LENGTH_ADDED", "MAX_LENGTH_DECREASED"),
    Bound::lower("minLength", "MIN_LENGTH_ADDED", "MIN_LENGTH_INCREASED"),
];
const NUMBER_BOUNDS: [Bound; 4] = [
    Bound::upper("maximum", "MAXIMUM_ADDED", "MAXIMUM_DECREASED"),
    Bound::lower("minimum", "MINIMUM_ADDED", "MINIMUM_INCREASED"),
    Bound::upper(
        "exclusiveMaximum",
        "EXCLUSIVE_MAXIMUM_ADDED",
        "EXCLUSIVE_MAXIMUM_DECREASED",
    ),
    Bound::lower(
        "exclusiveMinimum",
        "EXCLUSIVE_MINIMUM_ADDED",
        "EXCLUSIVE_MINIMUM_INCREASED",
    ),
];
pub(super) const ARRAY_BOUNDS: [Bound; 2] = [
    Bound::upper("maxItems", "MAX_ITEMS_ADDED", "MAX_ITEMS_DECREASED"),
    Bound::lower("minItems", "MIN_ITEMS_ADDED", "MIN_ITEMS_INCREASED"),
];
pub(super) const CONTAINS_BOUNDS: [Bound; 2] = [
    Bound::upper(
        "maxContains",
        "MAX_CONTAINS_ADDED",
        "MAX_CONTAINS_DECREASED",
    ),
    Bound::lower(
        "minContains",
        "MIN_CONTAINS_ADDED",
        "MIN_CONTAINS_INCREASED",
    ),
];
pub(super) const OBJECT_BOUNDS: [Bound; 2] = [
    Bound::upper(
        "maxProperties",
        "MAX_PROPERTIES_ADDED",
        "MAX_PROPERTIES_DECREASED",
    ),
    Bound::lower(
        "minProperties",
        "MIN_PROPERTIES_ADDED",
        "MIN_PROPERTIES_INCREASED",
    ),
];

/// Reports each of `bounds` that the reader adds or tightens.
pub(super) fn bounds(bounds: &[Bound], writer: &Node, reader: &Node, report: &mut Report) {
    for &Bound {
        keyword,
        stricter,
        added,
        tightened,
    } in bounds
    {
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

/// Compares the length bounds and the pattern of two string schemas.
pub(super) fn strings(writer: &Node, reader: &Node, report: &mut Report) {
    bounds(&STRING_BOUNDS, writer, reader, report);

    // Patterns are compared only by their text.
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

/// Compares the bounds, the types and `multipleOf` of two numeric schemas.
pub(super) fn numbers(writer: View<'_>, reader: View<'_>, report: &mut Report) {
    bounds(&NUMBER_BOUNDS, writer.node, reader.node, report);

    if writer.facet == Facet::Type(JsonType::Number)
        && reader.facet == Facet::Type(JsonType::Integer)
    {
        report.add(
            "TYPE_NARROWED",
            "",
            "the reader allows only integers, and the writer any number",
        );
    }

    // Every multiple of the writer's number must also be a multiple of the reader's.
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

/// Checks that the reader's `enum` or `const` has every value of the writer's.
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
            .map(|key| 1 + key.len() / NAME_BYTES_PER_STEP)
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

/// Compares two numbers, exactly if both are integers.
fn order(left: &Number, right: &Number) -> Option<Ordering> {
    match (left.as_i128(), right.as_i128()) {
        (Some(left), Some(right)) => Some(left.cmp(&right)),
        _ => left.as_f64().partial_cmp(&right.as_f64()),
    }
}

/// Returns whether `value` is a multiple of `divisor`. It divides in decimal, because 0.3 is not a
/// multiple of 0.1 in binary floating point.
fn is_multiple(value: &Number, divisor: &Number) -> bool {
    let Some(value) = decimal(value) else {
        return false;
    };
    let Some(divisor) = decimal(divisor) else {
        return false;
    };

    // The value's digits do not end in zero, so the value cannot be a multiple of a number with a
    // larger exponent. For example, 25 is not a multiple of 1e1.
    if value.exponent < divisor.exponent {
        return false;
    }

    // Scale the value to the divisor's exponent. Keeping only the remainder avoids overflow.
    let mut remainder = value.digits % divisor.digits;
    for _ in divisor.exponent..value.exponent {
        remainder = remainder * 10 % divisor.digits;
    }
    remainder == 0
}

/// The number `digits * 10^exponent`, where `digits` has no trailing zeros.
struct Decimal {
    digits: u128,
    exponent: i32,
}

/// Converts a positive number: 2.5 has the digits 25 and the exponent -1.
fn decimal(number: &Number) -> Option<Decimal> {
    let text = number.to_string();
    let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));

    let digits = format!("{whole}{fraction}");
    let significant = digits.trim_end_matches('0');
    let shift = i32::try_from(whole.len()).ok()? - i32::try_from(significant.len()).ok()?;
    Some(Decimal {
        digits: significant.parse().ok()?,
        exponent: exponent.parse::<i32>().ok()? + shift,
    })
}
