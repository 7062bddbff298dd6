//! The internal functions whose result types depend on the types of their arguments: casts, the
//! operands of aggregates, `ANY` and `ALL`.
//!
//! Users do not write these functions, whose names start with `#`. The rewrites in `syntax`
//! generate their calls:
//!
//! ```text
//!   x::integer      =>  #cast(x, NULL::integer)
//!   sum(x)          =>  #aggregated(sum(#summand(x)))
//!   x < ANY(array)  =>  #any(x, array, '<')
//! ```
//!
//! `Conversion` implements all but the last kind. It chooses a result type during planning, and
//! then casts its first argument to that type. `Quantifier` implements `ANY` and `ALL`.
//!
//! A *family* ([`Type`]) is a group of Arrow types with the same kind of value, such as all integer
//! types.

use std::cmp::Ordering;

use datafusion::arrow::array::AsArray as _;
use datafusion::arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Result, ScalarValue, exec_err, plan_err};
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, lit,
};
use tailwater_table::JSON;

use super::cast::{cast, convert};
use super::function::{ANY_ARGUMENTS, invoke, map_rows};
use super::value::{FREE_SCALE, Type, Value, checked_cast};

/// Converts its first argument to the type of its second.
pub(crate) const CAST: &str = "#cast";
/// Like [`CAST`], but returns null if the conversion fails.
pub(super) const TRY_CAST: &str = "#try_cast";
/// Like [`CAST`], but a JSON scalar is first replaced with the value that it holds. So the JSON
/// string `"a"` becomes the text `a`, without quotes.
pub(crate) const COERCE: &str = "#coerce";
/// Widens the operand of `sum`, so that the sum cannot overflow.
pub(super) const SUMMAND: &str = "#summand";
/// Widens the operand of `avg`, so that the average has enough decimal places.
pub(super) const AVERAGED: &str = "#averaged";
/// Prepares the operand of `min` and `max`: rejects JSON, and turns an interval into a duration,
/// which compares by length.
pub(super) const ORDERED: &str = "#ordered";
/// Converts the result of `sum`, `avg`, `min` or `max` back from the operand's widened type.
pub(super) const AGGREGATED: &str = "#aggregated";
/// Passes on the array of a scalar subquery's values, and fails if it has several.
pub(super) const AT_MOST_ONE: &str = "#at_most_one";
/// Returns its first argument. See [`opaque`].
const OPAQUE: &str = "#opaque";
/// Compares a value with the elements of an array. The third argument is the operator.
pub(super) const ANY: &str = "#any";
/// Like [`ANY`], but the comparison must hold for every element.
pub(super) const ALL: &str = "#all";

/// The decimal digits to which the operands of sums are widened. Arrow's sums wrap around on
/// overflow, so they need more than the 38 digits of a result.
const WIDE_PRECISION: u8 = 60;

pub(super) fn functions() -> impl Iterator<Item = (&'static str, ScalarUDF)> {
    let conversions = [
        CAST,
        TRY_CAST,
        COERCE,
        SUMMAND,
        AVERAGED,
        ORDERED,
        AGGREGATED,
        AT_MOST_ONE,
        OPAQUE,
    ];
    let conversions = conversions.map(|name| (name, Conversion(name).into()));
    conversions
        .into_iter()
        .chain([ANY, ALL].map(|name| (name, Quantifier(name).into())))
}

/// Returns the first argument in a form that the optimizer cannot see through. Further arguments
/// only make such expressions differ from each other.
pub(crate) fn opaque(arguments: Vec<Expr>) -> Expr {
    invoke(OPAQUE, arguments)
}

/// Returns whether a type is JSON, or has a part that is.
pub(super) fn holds_json(data_type: &DataType) -> bool {
    match data_type {
        DataType::List(item) | DataType::Map(item, _) => holds_json(item.data_type()),
        DataType::Struct(fields) => fields.iter().any(|field| holds_json(field.data_type())),
        other => *other == JSON,
    }
}

pub(super) fn unordered_json<T>() -> Result<T> {
    plan_err!(
        "JSON values have no order, and a field whose values differ in type is JSON: cast it, as \
         in x::numeric or TRY_CAST(x AS numeric), or use x #>> '{{}}' for its text"
    )
}

/// The function with this name, which converts its first argument to its return type.
#[derive(Debug, PartialEq, Eq, Hash)]
struct Conversion(&'static str);

impl ScalarUDFImpl for Conversion {
    fn name(&self) -> &str {
        self.0
    }

    fn signature(&self) -> &Signature {
        &ANY_ARGUMENTS
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        use DataType::{Decimal128, Decimal256, Duration, Int64, Interval, UInt64};
        Ok(match (self.0, types) {
            (CAST, [from, DataType::Timestamp(..)]) if from.is_numeric() => {
                return plan_err!(
                    "a number is not a timestamp; for a Unix time, use to_timestamp(x) or \
                     to_timestamp_millis(x)"
                );
            }
            (CAST | TRY_CAST | COERCE, [_, to]) | (OPAQUE, [to, ..]) => to.clone(),
            (ORDERED, [from]) if holds_json(from) => return unordered_json(),
            // Intervals are aggregated as durations. Integers and decimals get more digits, and
            // `FREE_SCALE` is the number of decimal places of a plain `numeric`.
            (SUMMAND | AVERAGED | ORDERED, [Interval(_)]) => Duration(TimeUnit::Microsecond),
            (SUMMAND, [Int64 | UInt64]) => Decimal128(20, 0),
            (SUMMAND, [Decimal128(_, scale)]) => Decimal256(WIDE_PRECISION, *scale),
            (SUMMAND | AVERAGED, [from]) if from.is_string() => {
                Decimal256(WIDE_PRECISION, FREE_SCALE)
            }
            (AVERAGED, [from]) if from.is_integer() || from.is_decimal() => {
                Decimal256(WIDE_PRECISION, FREE_SCALE)
            }
            (AGGREGATED, [Decimal256(_, scale)]) => Decimal128(38, FREE_SCALE.min(*scale)),
            (AGGREGATED, [Duration(_)]) => Type::Interval.data_type(),
            (SUMMAND | AVERAGED | ORDERED | AGGREGATED | AT_MOST_ONE, [same]) => same.clone(),
            _ => return plan_err!("{} has the wrong number of arguments", self.0),
        })
    }

    /// Removes a conversion whose argument has the result type already.
    fn simplify(
        &self,
        mut arguments: Vec<Expr>,
        context: &SimplifyContext,
    ) -> Result<ExprSimplifyResult> {
        let types: Vec<_> = arguments
            .iter()
            .map(|argument| context.get_data_type(argument))
            .collect::<Result<_>>()?;

        // These two functions have a purpose other than changing the type.
        let must_stay = matches!(self.0, AT_MOST_ONE | OPAQUE);
        if self.return_type(&types)? == types[0] && !must_stay {
            Ok(ExprSimplifyResult::Simplified(arguments.swap_remove(0)))
        } else {
            Ok(ExprSimplifyResult::Original(arguments))
        }
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let from = call.args[0].data_type();
        let to = call.return_type();

        if self.0 == AT_MOST_ONE
            && let Some(lists) = call.args[0].to_array(1)?.as_list_opt::<i32>()
            && lists.iter().flatten().any(|values| values.len() > 1)
        {
            return exec_err!("more than one row returned by a subquery used as an expression");
        }

        if from == *to {
            return Ok(call.args[0].clone());
        }

        // Use Arrow's cast, which is faster than converting row by row, where nothing is rounded.
        let is_widening = matches!(self.0, SUMMAND | AVERAGED) && from.is_numeric();
        if let ColumnarValue::Array(array) = &call.args[0]
            && (is_widening || from.is_integer() && to.is_numeric() && self.0 != TRY_CAST)
        {
            return Ok(checked_cast(array, to)?.into());
        }

        map_rows(
            &call,
            |_, value| Ok(value),
            |row| match (self.0, row[0].clone()) {
                (TRY_CAST, value) => Ok(cast(value, to).unwrap_or(Value::Null)),
                (COERCE, value) => cast(convert(value, Type::of(to))?, to),
                (_, value) => cast(value, to),
            },
        )
    }
}

/// The function [`ANY`] or [`ALL`].
#[derive(Debug, PartialEq, Eq, Hash)]
struct Quantifier(&'static str);

/// Returns the family in which values of two families are compared.
pub(super) fn common_type(left: Type, right: Type) -> Option<Type> {
    // `Type` is ordered so that the smaller family is converted to the larger.
    match (left.min(right), left.max(right)) {
        (same, other) if same == other => Some(same),
        // A JSON number may have a fraction.
        (Type::Json, Type::Int) => Some(Type::Numeric),
        (Type::Null | Type::Json | Type::Text, wider)
        | (Type::Int | Type::Numeric, wider @ (Type::Numeric | Type::Float))
        | (Type::Date | Type::Timestamp, wider @ (Type::Timestamp | Type::Timestamptz)) => {
            Some(wider)
        }
        _ => None,
    }
}

impl Quantifier {
    /// Returns the family in which the value and the elements are compared.
    fn compared_type(types: &[DataType]) -> Result<Type> {
        let common = match types {
            [value, DataType::List(item), _] => {
                common_type(Type::of(value), Type::of(item.data_type()))
            }
            [value, array, _] if matches!(Type::of(array), Type::Null | Type::Text) => {
                common_type(Type::of(value), Type::Text)
            }
            _ => None,
        };

        match common {
            Some(Type::Json) => unordered_json(),
            Some(common) => Ok(common),
            None => {
                plan_err!("ANY and ALL need an array whose elements can be compared with the value")
            }
        }
    }
}

impl ScalarUDFImpl for Quantifier {
    fn name(&self) -> &str {
        self.0
    }

    fn signature(&self) -> &Signature {
        &ANY_ARGUMENTS
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Self::compared_type(types).map(|_| DataType::Boolean)
    }

    /// Turns `= ANY` of a constant array into `IN`, which uses a hash table and can limit a scan.
    fn simplify(
        &self,
        arguments: Vec<Expr>,
        context: &SimplifyContext,
    ) -> Result<ExprSimplifyResult> {
        if let [value, Expr::Literal(ScalarValue::List(list), _), operator] = &arguments[..]
            && (self.0, operator) == (ANY, &lit("="))
            && let Some(Some(items)) = list.iter().next()
            && !items.is_empty()
            && items.logical_null_count() == 0
            && let value_type @ (DataType::Int64 | DataType::Utf8) = context.get_data_type(value)?
            && Type::of(items.data_type()) == Type::of(&value_type)
        {
            let items = checked_cast(&items, &value_type)?;
            let items =
                (0..items.len()).map(|index| ScalarValue::try_from_array(&items, index).map(lit));
            return Ok(ExprSimplifyResult::Simplified(
                value.clone().in_list(items.collect::<Result<_>>()?, false),
            ));
        }
        Ok(ExprSimplifyResult::Original(arguments))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let compared = Self::compared_type(&Vec::from_iter(
            call.args.iter().map(ColumnarValue::data_type),
        ))?;

        // Convert the value and the elements to the type in which they are compared.
        let prepare = |index, value| match (index, value) {
            (0, value) => convert(value, compared),
            (1, array) => match convert(array, Type::Array)? {
                Value::Array(items) => Ok(Value::Array(
                    items
                        .iter()
                        .map(|item| convert(item.clone(), compared))
                        .collect::<Result<_>>()?,
                )),
                null => Ok(null),
            },
            (_, operator) => Ok(operator),
        };

        // One true comparison decides ANY, and one false comparison decides ALL. If no element
        // decides, a null makes the result null.
        let decisive = self.0 == ANY;
        map_rows(&call, prepare, |row| {
            let [value, Value::Array(items), Value::Text(operator)] = row else {
                return Ok(Value::Null);
            };
            let holds = match &**operator {
                "=" => Ordering::is_eq,
                "<>" => Ordering::is_ne,
                "<" => Ordering::is_lt,
                "<=" => Ordering::is_le,
                ">" => Ordering::is_gt,
                ">=" => Ordering::is_ge,
                other => return exec_err!("{other} cannot be used with ANY or ALL"),
            };

            let mut result = Value::Bool(!decisive);
            for item in items.iter() {
                // NaN is greater than every number.
                let is_nan =
                    |operand: &Value| matches!(operand, Value::Float(number) if number.is_nan());
                let order = || {
                    value
                        .partial_cmp(item)
                        .unwrap_or_else(|| is_nan(value).cmp(&is_nan(item)))
                };
                if *value == Value::Null || *item == Value::Null {
                    result = Value::Null;
                } else if holds(order()) == decisive {
                    return Ok(Value::Bool(decisive));
                }
            }
            Ok(result)
        })
    }
}
