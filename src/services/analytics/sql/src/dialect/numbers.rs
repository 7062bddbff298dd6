//! Arithmetic that fails instead of overflowing, and PostgreSQL's rounding.

use bigdecimal::{BigDecimal, RoundingMode, Zero as _};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, exec_err};

use super::cast::parse_numeric;
use super::function::Functions;
use super::value::{FREE_SCALE, Text, Type, out_of_range};

/// The most digits before or after the point to which a number can be rounded.
const DIGITS_MAX: i64 = 400;

/// Returns the type of a function's integer or numeric result. Arrow needs a scale for the whole column.
pub(super) fn result_type(name: &str, result: Type, arguments: &[DataType]) -> DataType {
    let is_narrow =
        |it: &DataType| matches!(it, DataType::Int16 | DataType::Int32 | DataType::Date32);
    let is_arithmetic = matches!(name, "+" | "-" | "*" | "/" | "%" | "mod" | "abs");
    if result == Type::Int {
        return if is_arithmetic && arguments.iter().all(is_narrow) {
            DataType::Int32
        } else {
            DataType::Int64
        };
    }
    let scales = Vec::from_iter(arguments.iter().map(|argument| match *argument {
        DataType::Decimal128(_, scale) => scale.max(0),
        _ if argument.is_integer() => 0,
        _ => FREE_SCALE,
    }));
    let scale = match (name, &scales[..]) {
        ("*", [left, right]) => left + right,
        ("/", _) => FREE_SCALE,
        _ if is_arithmetic => scales.iter().copied().max().unwrap_or(0),
        ("round" | "trunc" | "ceil" | "ceiling" | "floor" | "sign", [_]) | ("div", _) => 0,
        // `syntax` adds the third argument if the second is a constant.
        ("round" | "trunc", [_, _, scale]) => *scale,
        _ => FREE_SCALE,
    };
    DataType::Decimal128(38, scale.min(FREE_SCALE))
}

fn integer(result: Option<i64>) -> Result<i64> {
    result.ok_or_else(|| out_of_range("bigint"))
}

/// Checks that finite operands have given a finite result.
fn finite(result: f64, operands: &[f64]) -> Result<f64> {
    match result.is_finite() || operands.iter().any(|it| !it.is_finite()) {
        true => Ok(result),
        false if result.is_nan() => exec_err!("the argument is outside the function's domain"),
        false => Err(out_of_range("double precision")),
    }
}

pub(super) fn divisor<T: bigdecimal::Zero>(value: T) -> Result<T> {
    if value.is_zero() {
        exec_err!("division by zero")
    } else {
        Ok(value)
    }
}

fn logarithm(value: f64, log: fn(f64) -> f64) -> Result<f64> {
    if value <= 0.0 {
        exec_err!("cannot take the logarithm of zero or a negative number")
    } else {
        Ok(log(value))
    }
}

fn to_digits(value: &BigDecimal, digits: i64, mode: RoundingMode) -> BigDecimal {
    value.with_scale_round(digits.clamp(-DIGITS_MAX, DIGITS_MAX), mode)
}

/// Implements `to_char` for patterns such as `FM9,990.00%`.
fn to_char(number: &BigDecimal, pattern: &str) -> Result<String> {
    let is_padded = !pattern.starts_with("FM");
    let body = pattern.strip_prefix("FM").unwrap_or(pattern);
    let places = body
        .trim_end_matches(['%', ' '])
        .replace('G', ",")
        .replace('D', ".");
    let (whole, fraction) = places.split_once('.').unwrap_or((&places, ""));
    if !whole.starts_with(['9', '0'])
        || whole.contains(|c| !"90,".contains(c))
        || fraction.contains(|c| !"90".contains(c))
    {
        return exec_err!("to_char of a number supports only patterns like FM9,990.00%");
    }
    let rounded = to_digits(number, fraction.len() as i64, RoundingMode::HalfUp);
    let mut digits = rounded
        .abs()
        .with_scale(fraction.len() as i64)
        .into_bigint_and_exponent()
        .0
        .to_string();
    digits = format!("{digits:0>width$}", width = fraction.len().max(1));
    let mut decimals = digits.split_off(digits.len() - fraction.len());
    if !is_padded {
        let kept = fraction.trim_end_matches('9').len();
        decimals.truncate(decimals.trim_end_matches('0').len().max(kept));
    }
    let zeros = whole.trim_start_matches(['9', ',']).replace(',', "").len();
    let width = zeros.max(
        (decimals.is_empty() && !places.ends_with('.')
            || rounded.is_zero() && !fraction.contains('0') && !is_padded)
            .into(),
    );
    let digits = format!("{digits:0>width$}");
    let mut rest = digits.chars().rev().peekable();
    let mut text = String::new();
    for place in whole.chars().rev() {
        text.extend(if place == ',' {
            rest.peek().map(|_| ',')
        } else {
            rest.next()
        });
    }
    let mut text = String::from_iter(text.chars().rev());
    if rest.next().is_some() {
        text = whole.replace(['9', '0'], "#");
        decimals = "#".repeat(fraction.len());
    }
    let sign = if rounded < BigDecimal::zero() {
        "-"
    } else {
        ""
    };
    let point = if places.contains('.') { "." } else { "" };
    let width = if is_padded { whole.len() + 1 } else { 0 };
    Ok(format!(
        "{:>width$}{point}{decimals}{}",
        sign.to_owned() + &text,
        &body[places.len()..]
    ))
}

pub(super) fn define(functions: &mut Functions) {
    functions.add("to_char", |a: BigDecimal, pattern: Text| {
        to_char(&a, &pattern)
    });
    functions.add("to_char", |a: i64, pattern: Text| {
        to_char(&a.into(), &pattern)
    });
    functions.add("to_char", |a: f64, pattern: Text| {
        match parse_numeric(&format!("{a:.40}")) {
            Some(exact) => to_char(&exact, &pattern),
            None => exec_err!("to_char cannot format {a}"),
        }
    });
    define_arithmetic(functions);
    define_rounding(functions);
    for name in ["^", "power", "pow"] {
        functions.add(name, |a: f64, b: f64| finite(a.powf(b), &[a, b]));
    }
    functions.add("sqrt", |a: f64| {
        if a < 0.0 {
            exec_err!("cannot take the square root of a negative number")
        } else {
            Ok(a.sqrt())
        }
    });
    functions.add("width_bucket", |a: f64, low: f64, high: f64, count: i64| {
        let bucket = (count as f64 * (a - low) / divisor(high - low)?).floor() + 1.0;
        if count > 0 && !bucket.is_nan() {
            Ok((bucket as i64).clamp(0, count.saturating_add(1)))
        } else {
            exec_err!("width_bucket needs numbers and a positive count")
        }
    });
    functions.add("degrees", |a: f64| finite(a / 1_f64.to_radians(), &[a]));
    functions.add("exp", |a: f64| finite(a.exp(), &[a]));
    functions.add("asin", |a: f64| finite(a.asin(), &[a]));
    functions.add("acos", |a: f64| finite(a.acos(), &[a]));
    functions.add("ln", |a: f64| logarithm(a, f64::ln));
    functions.add("log10", |a: f64| logarithm(a, f64::log10));
    functions.add("log", |a: f64| logarithm(a, f64::log10));
    functions.add("log", |base: f64, a: f64| -> Result<_> {
        Ok(logarithm(a, f64::log2)? / divisor(logarithm(base, f64::log2)?)?)
    });
}

fn define_arithmetic(functions: &mut Functions) {
    type Numeric = BigDecimal;
    functions.add("+", |a: i64, b: i64| integer(a.checked_add(b)));
    functions.add("+", |a: Numeric, b: Numeric| a + b);
    functions.add("+", |a: f64, b: f64| finite(a + b, &[a, b]));
    functions.add("-", |a: i64, b: i64| integer(a.checked_sub(b)));
    functions.add("-", |a: Numeric, b: Numeric| a - b);
    functions.add("-", |a: f64, b: f64| finite(a - b, &[a, b]));
    functions.add("-", |a: i64| integer(a.checked_neg()));
    functions.add("-", |a: Numeric| -a);
    functions.add("-", |a: f64| -a);
    functions.add("*", |a: i64, b: i64| integer(a.checked_mul(b)));
    functions.add("*", |a: Numeric, b: Numeric| a * b);
    functions.add("*", |a: f64, b: f64| finite(a * b, &[a, b]));
    functions.add("/", |a: i64, b: i64| integer(a.checked_div(divisor(b)?)));
    functions.add("/", |a: Numeric, b: Numeric| divisor(b).map(|b| a / b));
    functions.add("/", |a: f64, b: f64| finite(a / divisor(b)?, &[a, b]));
    functions.add("#", |a: i64, b: i64| a ^ b);
    functions.add("div", |a: Numeric, b: Numeric| {
        divisor(b).map(|b| (&a - &a % &b) / b)
    });
    for name in ["%", "mod"] {
        functions.add(name, |a: i64, b: i64| divisor(b).map(|b| a.wrapping_rem(b)));
        functions.add(name, |a: Numeric, b: Numeric| divisor(b).map(|b| a % b));
        functions.add(name, |a: f64, b: f64| divisor(b).map(|b| a % b));
    }
    functions.add("abs", |a: i64| integer(a.checked_abs()));
    functions.add("abs", |a: Numeric| a.abs());
    functions.add("abs", f64::abs);
    functions.add(
        "sign",
        |a: f64| if a.abs() > 0.0 { a.signum() } else { 0.0 },
    );
    functions.add(
        "sign",
        |a: Numeric| if a.is_zero() { a } else { &a / a.abs() },
    );
}

fn define_rounding(functions: &mut Functions) {
    // A double is rounded to the nearest even number, and a numeric away from zero.
    let rules = [
        (
            "round",
            RoundingMode::HalfUp,
            f64::round_ties_even as fn(f64) -> f64,
        ),
        ("trunc", RoundingMode::Down, f64::trunc),
        ("floor", RoundingMode::Floor, f64::floor),
        ("ceil", RoundingMode::Ceiling, f64::ceil),
        ("ceiling", RoundingMode::Ceiling, f64::ceil),
    ];
    for (name, mode, of_float) in rules {
        functions.add(name, of_float);
        functions.add(name, move |a: BigDecimal| to_digits(&a, 0, mode));
    }
    for &(name, mode, _) in &rules[..2] {
        // PostgreSQL has no such function for doubles. This one rounds their shortest decimal form.
        let of_float = move |a: f64, digits: i64| {
            let rounded = parse_numeric(&format!("{a:e}")).map(|it| to_digits(&it, digits, mode));
            rounded
                .and_then(|it| it.to_string().parse().ok())
                .unwrap_or(a)
        };
        functions.add(name, move |a: BigDecimal, digits: i64| {
            to_digits(&a, digits, mode)
        });
        functions.add(
            name,
            move |a: BigDecimal, digits: i64, _scale: BigDecimal| to_digits(&a, digits, mode),
        );
        functions.add(name, of_float);
        functions.add(name, move |a: f64, digits: i64, _scale: BigDecimal| {
            of_float(a, digits)
        });
        functions.add(name, move |a: i64, digits: i64| {
            to_digits(&a.into(), digits, mode)
        });
        functions.add(name, move |a: i64, digits: i64, _scale: BigDecimal| {
            to_digits(&a.into(), digits, mode)
        });
    }
}
