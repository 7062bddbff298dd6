//! The array functions in which DataFusion treats nulls differently than PostgreSQL.
//!
//! [`define`] registers each as a Rust closure that is called for every row. A name that starts
//! with `#` is an internal function: the planner generates its calls in place of other syntax.

use std::mem::discriminant;
use std::rc::Rc;

use datafusion::common::{Result, exec_err};

use super::function::Functions;
use super::value::Value;

type Array = Rc<[Value]>;

/// Returns whether two elements are equal, and neither is null.
fn is_equal(left: &Value, right: &Value) -> Result<bool> {
    match (left, right) {
        (Value::Null, _) | (_, Value::Null) => Ok(false),
        _ if discriminant(left) == discriminant(right) => Ok(left == right),
        _ => exec_err!(
            "cannot compare the elements {left} and {right}, which differ in type; add a cast"
        ),
    }
}

/// Returns how many of `items` are in `array`.
fn count_contained(items: &[Value], array: &[Value]) -> Result<usize> {
    let mut count = 0;
    for item in items {
        for element in array {
            if is_equal(item, element)? {
                count += 1;
                break;
            }
        }
    }
    Ok(count)
}

/// Implements `array_remove(array, element)`. Unlike `=`, it takes two nulls for equal, so it can
/// remove nulls. A null array gives `None`, which is SQL's null.
fn remove(arguments: &[Value]) -> Result<Option<Array>> {
    let (items, removed) = match arguments {
        [Value::Null, _] => return Ok(None),
        [Value::Array(items), removed] => (items, removed),
        _ => return exec_err!("array_remove takes an array of scalars and an element"),
    };

    let mut kept = Vec::new();
    for item in items.iter() {
        let are_both_null = *item == Value::Null && *removed == Value::Null;
        if !is_equal(item, removed)? && !are_both_null {
            kept.push(item.clone());
        }
    }
    Ok(Some(kept.into()))
}

pub(super) fn define(functions: &mut Functions) {
    // Contains, is contained in, and overlaps.
    functions.add("@>", |a: Array, b: Array| {
        count_contained(&b, &a).map(|count| count == b.len())
    });
    functions.add("<@", |a: Array, b: Array| {
        count_contained(&a, &b).map(|count| count == a.len())
    });
    functions.add("&&", |a: Array, b: Array| {
        count_contained(&a, &b).map(|count| count > 0)
    });

    // `items[first:last]` is planned as `#slice`. Its bounds count from 1 and are inclusive.
    functions.add("#slice", |items: Array, first: i64, last: i64| {
        let items = items
            .iter()
            .take(last.max(0) as usize)
            .skip(first.max(1) as usize - 1);
        Array::from_iter(items.cloned())
    });
    functions.add_variadic("array_remove", remove);
}
