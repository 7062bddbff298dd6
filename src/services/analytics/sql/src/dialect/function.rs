//! Scalar functions that are evaluated row by row, and the choice among their overloads.
//!
//! An overload is a Rust closure, whose parameter and result types give its SQL signature:
//!
//! ```text
//!   functions.add("+", |a: i64, b: i64| ...);
//!   functions.add("+", |a: NaiveDate, b: i64| ...);
//! ```
//!
//! For a call, `Function::resolve` chooses the overload whose arguments are cheapest to convert.
//! [`map_rows`] then turns the Arrow arrays into [`Value`]s, evaluates each row, and builds the
//! result array.
//!
//! A parameter accepts a whole *family* of Arrow types ([`Type`]): `i64` stands for all integer
//! types, for example. A name that starts with `#` and a letter is an internal function, whose
//! calls only the planner generates.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::rc::Rc;
use std::sync::{Arc, LazyLock};

use bigdecimal::BigDecimal;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime, Utc};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, ScalarValue, plan_datafusion_err};
use datafusion::logical_expr::{
    ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl, Signature, Volatility,
};

use super::cast::{cast, convert};
use super::interval::Interval;
use super::value::{Json, Text, Type, Value};
use super::{arrays, conversions, json, numbers, strings, times};
use crate::formats::type_name;
use crate::pg_catalog;

/// All functions and operators of this dialect, by name.
static FUNCTIONS: LazyLock<BTreeMap<&'static str, Arc<ScalarUDF>>> = LazyLock::new(|| {
    let mut functions = Functions::default();
    for define in [
        numbers::define,
        strings::define,
        times::define,
        json::define,
        arrays::define,
        pg_catalog::define_functions,
    ] {
        define(&mut functions);
    }

    let overloaded = functions
        .0
        .into_iter()
        .map(|(name, overloads)| (name, ScalarUDF::from(Function { name, overloads })));
    let all = overloaded.chain(conversions::functions());
    all.map(|(name, function)| (name, Arc::new(function)))
        .collect()
});

/// The signature of all functions here, which convert their arguments themselves.
pub(super) static ANY_ARGUMENTS: LazyLock<Signature> = LazyLock::new(|| {
    use datafusion::logical_expr::TypeSignature::{Nullary, VariadicAny};
    Signature::one_of(vec![Nullary, VariadicAny], Volatility::Immutable)
});

pub(super) fn all() -> impl Iterator<Item = Arc<ScalarUDF>> {
    FUNCTIONS.values().cloned()
}

pub(super) fn find(name: &str) -> Option<&'static Arc<ScalarUDF>> {
    FUNCTIONS.get(name)
}

/// Returns a call of one of this dialect's functions.
pub(super) fn invoke(name: &str, arguments: Vec<Expr>) -> Expr {
    find(name).expect("the function is defined").call(arguments)
}

/// A Rust type for the arguments of one family of SQL types.
pub(crate) trait Argument: Sized {
    const TYPE: Type;
    /// Unwraps a value that has been converted to [`Self::TYPE`], and is not null.
    fn from_value(value: &Value) -> Self;
}

/// A Rust type for the results of one family of SQL types.
pub(crate) trait Output {
    const TYPE: Type;
    fn into_value(self) -> Result<Value>;
}

/// Implements [`Argument`] and [`Output`] for the Rust type inside each listed variant of
/// [`Value`].
macro_rules! native_types {
    ($($variant:ident($native:ty)),*) => {$(
        impl Argument for $native {
            const TYPE: Type = Type::$variant;
            fn from_value(value: &Value) -> Self {
                match value {
                    Value::$variant(native) => Clone::clone(native),
                    other => unreachable!("{other:?} was not converted"),
                }
            }
        }

        impl Output for $native {
            const TYPE: Type = Type::$variant;
            fn into_value(self) -> Result<Value> {
                Ok(Value::$variant(self))
            }
        }
    )*};
}

native_types!(
    Bool(bool),
    Int(i64),
    Numeric(BigDecimal),
    Float(f64),
    Text(Text),
    Json(Json),
    Bytes(Vec<u8>)
);
native_types!(
    Date(NaiveDate),
    Time(NaiveTime),
    Timestamp(NaiveDateTime),
    Timestamptz(DateTime<Utc>)
);
native_types!(Interval(Interval), Array(Rc<[Value]>));

impl Argument for Value {
    const TYPE: Type = Type::Any;
    fn from_value(value: &Value) -> Self {
        value.clone()
    }
}

impl Output for String {
    const TYPE: Type = Type::Text;
    fn into_value(self) -> Result<Value> {
        Ok(Value::Text(self.into()))
    }
}

impl<T: Output> Output for Option<T> {
    const TYPE: Type = T::TYPE;
    fn into_value(self) -> Result<Value> {
        self.map_or(Ok(Value::Null), T::into_value)
    }
}

impl<T: Output> Output for Result<T> {
    const TYPE: Type = T::TYPE;
    fn into_value(self) -> Result<Value> {
        self?.into_value()
    }
}

type Evaluate = Box<dyn Fn(&[Value]) -> Result<Value> + Send + Sync>;

/// One signature of a function.
pub(crate) struct Overload {
    parameters: Vec<Type>,
    result: Type,
    /// Whether the last parameter can be repeated, and arguments can be null.
    is_variadic: bool,
    evaluate: Evaluate,
}

impl Overload {
    /// Returns the cost of converting arguments of these types, or `None` if the overload does not
    /// accept them.
    fn cost(&self, types: &[DataType]) -> Option<u32> {
        if self.is_variadic {
            return (!types.is_empty()).then_some(0);
        }
        if self.parameters.len() != types.len() {
            return None;
        }

        let pairs = types.iter().zip(&self.parameters);
        pairs
            .map(|(from, to)| conversion_cost(Type::of(from), *to))
            .sum()
    }
}

/// A closure whose parameter and result types make an [`Overload`]. If any argument is null, the
/// closure is not called and the result is null.
pub(crate) trait Body<Arguments> {
    fn into_overload(self) -> Overload;
}

/// Implements [`Body`] for closures with each listed set of parameters.
macro_rules! bodies {
    ($(($($name:ident $index:tt),*))*) => {$(
        impl<$($name: Argument,)* R: Output, F: Fn($($name),*) -> R + Send + Sync + 'static> Body<($($name,)*)> for F {
            fn into_overload(self) -> Overload {
                Overload {
                    parameters: vec![$($name::TYPE),*],
                    result: R::TYPE,
                    is_variadic: false,
                    evaluate: Box::new(move |_row| self($($name::from_value(&_row[$index])),*).into_value()),
                }
            }
        }
    )*};
}

bodies!(() (A 0) (A 0, B 1) (A 0, B 1, C 2) (A 0, B 1, C 2, D 3));

/// The overloads of each function or operator. If several overloads fit equally well, the first is
/// used.
#[derive(Default)]
pub(crate) struct Functions(BTreeMap<&'static str, Vec<Overload>>);

impl Functions {
    pub(crate) fn add<Arguments>(&mut self, name: &'static str, body: impl Body<Arguments>) {
        self.0.entry(name).or_default().push(body.into_overload());
    }

    /// Adds an overload for one or more arguments of any type, which may be null.
    pub(crate) fn add_variadic<R: Output + 'static>(
        &mut self,
        name: &'static str,
        body: fn(&[Value]) -> R,
    ) {
        self.0.entry(name).or_default().push(Overload {
            parameters: vec![Type::Any],
            result: R::TYPE,
            is_variadic: true,
            evaluate: Box::new(move |row| body(row).into_value()),
        });
    }
}

/// Returns the cost of converting an argument, or `None` if there is no implicit conversion. Only
/// the order of the sums matters: exact matches come first, then widening, and parsing text comes
/// last. Unlike PostgreSQL, this treats all text like an untyped literal.
fn conversion_cost(from: Type, to: Type) -> Option<u32> {
    Some(match (from, to) {
        _ if from == to => 0,
        (Type::Null, _) => 0,
        (Type::Int, Type::Float)
        | (Type::Timestamp, Type::Timestamptz)
        | (Type::Timestamptz, Type::Timestamp) => 1,
        (Type::Int, Type::Numeric)
        | (Type::Date, Type::Timestamp)
        | (Type::Text | Type::Array, Type::Json) => 2,
        (Type::Numeric, Type::Float) | (Type::Date, Type::Timestamptz) => 3,
        (Type::Json, Type::Text) => 11,
        (_, Type::Any) => 12,
        (Type::Json, Type::Numeric) => 19,
        (Type::Text | Type::Json, _) => 20,
        _ => return None,
    })
}

/// A function or operator.
pub(super) struct Function {
    name: &'static str,
    overloads: Vec<Overload>,
}

impl Function {
    /// Returns the cheapest overload for arguments of these types.
    fn resolve(&self, types: &[DataType]) -> Result<&Overload> {
        let fitting = self
            .overloads
            .iter()
            .filter_map(|overload| Some((overload.cost(types)?, overload)));
        if let Some((_, overload)) = fitting.min_by_key(|(cost, _)| *cost) {
            return Ok(overload);
        }

        // No overload fits. Word the error as PostgreSQL does, without the `#` of an internal name.
        let name = self.name.trim_start_matches('#');
        let is_operator = !name.starts_with(char::is_alphabetic);
        let types = Vec::from_iter(types.iter().map(type_name));
        Err(match &types[..] {
            [left, right] if is_operator => {
                plan_datafusion_err!("operator does not exist: {left} {name} {right}")
            }
            _ => plan_datafusion_err!("function {name}({}) does not exist", types.join(", ")),
        })
    }

    /// Returns the type that the argument at `index` is converted to.
    pub(super) fn parameter_type(&self, types: &[DataType], index: usize) -> Option<Type> {
        self.resolve(types).ok()?.parameters.get(index).copied()
    }
}

impl std::fmt::Debug for Function {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Function {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Function {}

impl Hash for Function {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl ScalarUDFImpl for Function {
    fn name(&self) -> &str {
        self.name
    }

    fn signature(&self) -> &Signature {
        &ANY_ARGUMENTS
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        let overload = self.resolve(types)?;
        let has_zoned_argument = || {
            types.iter().zip(&overload.parameters).any(|(from, to)| {
                *to == Type::Timestamp
                    && matches!(Type::of(from), Type::Timestamptz | Type::Text | Type::Json)
            })
        };

        Ok(match overload.result {
            Type::Int | Type::Numeric => numbers::result_type(self.name, overload.result, types),
            // The session's zone is UTC, so one overload serves timestamps with and without a zone.
            // The result has a zone if an argument may have one.
            Type::Timestamp if has_zoned_argument() => Type::Timestamptz.data_type(),
            // An array function returns the same type of array as its first argument.
            Type::Array if Type::of(&types[0]) == Type::Array => types[0].clone(),
            other => other.data_type(),
        })
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let types = Vec::from_iter(call.args.iter().map(ColumnarValue::data_type));
        let overload = self.resolve(&types)?;
        let result = call.return_type();

        // Decide whether text that becomes a date or a timestamp is shifted by its UTC offset, as
        // in `'2024-01-31 23:00-05'`. PostgreSQL ignores the offset in two cases: in the cast
        // `date(..)`, and in a literal next to a date or timestamp without a zone. Text from
        // records is not affected by the second case, because `coercion` has already converted it.
        let has_local_time = types
            .iter()
            .any(|data_type| matches!(Type::of(data_type), Type::Date | Type::Timestamp));
        let applies_utc_offset =
            |index: usize| types[index].is_string() && self.name != "date" && !has_local_time;
        let prepare =
            |index: usize, value| match *overload.parameters.get(index).unwrap_or(&Type::Any) {
                to @ (Type::Date | Type::Timestamp) if applies_utc_offset(index) => {
                    convert(convert(value, Type::Timestamptz)?, to)
                }
                to => convert(value, to),
            };

        map_rows(&call, prepare, |row| {
            if !overload.is_variadic && row.contains(&Value::Null) {
                return Ok(Value::Null);
            }
            match (overload.evaluate)(row)? {
                // A JSON result is trusted to be valid, which saves parsing it.
                json @ Value::Json(_) => Ok(json),
                // The cast rounds the result and checks its range.
                value => cast(value, result),
            }
        })
    }
}

/// Evaluates a call for each row. `prepare` converts an argument, given its position. It is called
/// only once for a constant argument.
pub(super) fn map_rows(
    call: &ScalarFunctionArgs,
    prepare: impl Fn(usize, Value) -> Result<Value>,
    evaluate: impl Fn(&[Value]) -> Result<Value>,
) -> Result<ColumnarValue> {
    let is_constant = call
        .args
        .iter()
        .all(|argument| matches!(argument, ColumnarValue::Scalar(_)));
    let rows = if is_constant { 1 } else { call.number_rows };

    let mut columns = Vec::new();
    for argument in &call.args {
        let array = match argument {
            ColumnarValue::Array(array) => Arc::clone(array),
            ColumnarValue::Scalar(scalar) => scalar.to_array()?,
        };
        columns.push(Value::from_array(&array)?.into_iter());
    }

    // A constant's column has a single value, which stays in `row` for all later rows.
    let mut row = vec![Value::Null; columns.len()];
    let mut results = Vec::with_capacity(rows);
    for _ in 0..rows {
        for (index, column) in columns.iter_mut().enumerate() {
            if let Some(value) = column.next() {
                row[index] = prepare(index, value)?;
            }
        }
        results.push(evaluate(&row)?);
    }

    let array = Value::to_array(&results, call.return_type())?;
    Ok(if is_constant {
        ColumnarValue::Scalar(ScalarValue::try_from_array(&array, 0)?)
    } else {
        ColumnarValue::Array(array)
    })
}
