//! Arithmetic that fails instead of overflowing, and PostgreSQL's rounding and number formatting.
//!
//! [`define`] registers each operator and function as a Rust closure that is called for every row.
//! A name that is added several times has an overload for each list of argument types. `FREE_SCALE`
//! is the number of decimal places of a `numeric` that is declared without a scale.

use bigdecimal::{BigDecimal, RoundingMode, Zero as _};
use datafusion::arrow::datatypes::DataType;
use datafusion::common::{Result, exec_err};

use super::cast::parse_numeric;
use super::function::Functions;
use super::power::power;
use super::value::{FREE_SCALE, Text, Type, out_of_range};

/// The most digits before or after the point to which a number can be rounded.
const DIGITS_MAX: i64 = 400;

/// Returns the Arrow type of a function's integer or numeric result. In PostgreSQL each numeric
/// value has its own scale, but Arrow needs one scale for the whole column before any row is seen.
pub(super) fn result_type(name: &str, result: Type, arguments: &[DataType]) -> DataType {
    let is_narrow = |argument: &DataType| {
        matches!(
            argument,
            DataType::Int16 | DataType::Int32 | DataType::Date32
        )
    };
    let is_arithmetic = matches!(name, "+" | "-" | "*" | "/" | "%" | "mod" | "abs");
    if result == Type::Int {
        return if is_arithmetic && arguments.iter().all(is_narrow) {
            DataType::Int32
        } else {
            DataType::Int64
        };
    }

    // Derive the scale of a numeric result from the scales of the arguments.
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
        // For `round(x, 2)`, the `syntax` module adds a third argument: a numeric with the scale 2.
        ("round" | "trunc", [_, _, scale]) => *scale,
        _ => FREE_SCALE,
    };
    DataType::Decimal128(38, scale.min(FREE_SCALE))
}

/// Turns the overflow of checked integer arithmetic into an error.
fn integer(result: Option<i64>) -> Result<i64> {
    result.ok_or_else(|| out_of_range("bigint"))
}

/// Checks that finite operands have given a finite result.
fn finite(result: f64, operands: &[f64]) -> Result<f64> {
    if result.is_finite() || operands.iter().any(|operand| !operand.is_finite()) {
        Ok(result)
    } else if result.is_nan() {
        exec_err!("the argument is outside the function's domain")
    } else {
        Err(out_of_range("double precision"))
    }
}

/// Returns `value`, or fails if it is zero.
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

/// Rounds to `digits` decimal places. A negative number of places rounds to tens, hundreds and so
/// on.
fn to_digits(value: &BigDecimal, digits: i64, mode: RoundingMode) -> BigDecimal {
    value.with_scale_round(digits.clamp(-DIGITS_MAX, DIGITS_MAX), mode)
}

/// A pattern of `to_char` for numbers, such as `FM9,990.00%`.
///
/// `9` is a digit that is omitted if it is a leading zero, and `0` is a digit that is always shown.
/// The prefix `FM` removes the padding, and the trailing zeros in the places of `9`s. `G` and `D`
/// are other names for the comma and the point.
struct NumberPattern<'a> {
    is_padded: bool,
    /// The places before the point, with their commas: `9,990`.
    whole: String,
    has_point: bool,
    /// The places after the point: `00`.
    fraction: String,
    /// The percent signs and spaces at the end.
    suffix: &'a str,
}

impl<'a> NumberPattern<'a> {
    fn parse(pattern: &'a str) -> Result<Self> {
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

        Ok(Self {
            is_padded: !pattern.starts_with("FM"),
            whole: whole.to_owned(),
            has_point: places.contains('.'),
            fraction: fraction.to_owned(),
            suffix: &body[places.len()..],
        })
    }

    /// Puts the digits before the point into their places, from the right. Returns `None` if there
    /// are too few places.
    fn fill_whole(&self, digits: &str) -> Option<String> {
        let mut rest = digits.chars().rev().peekable();
        let mut reversed = String::new();
        for place in self.whole.chars().rev() {
            if place != ',' {
                reversed.extend(rest.next());
            } else if rest.peek().is_some() {
                reversed.push(',');
            }
        }
        rest.next()
            .is_none()
            .then(|| reversed.chars().rev().collect())
    }
}

/// Implements `to_char` for numbers. For example, 1234.5 with the pattern `FM9,990.00` gives
/// `1,234.50`.
fn to_char(number: &BigDecimal, pattern: &str) -> Result<String> {
    let pattern = NumberPattern::parse(pattern)?;
    let scale = pattern.fraction.len();

    // Round the number, and split its digits at the point.
    let rounded = to_digits(number, scale as i64, RoundingMode::HalfUp);
    let (unscaled, _) = rounded
        .abs()
        .with_scale(scale as i64)
        .into_bigint_and_exponent();
    let mut digits = format!("{:0>width$}", unscaled.to_string(), width = scale.max(1));
    let mut decimals = digits.split_off(digits.len() - scale);
    if !pattern.is_padded {
        let required = pattern.fraction.trim_end_matches('9').len();
        decimals.truncate(decimals.trim_end_matches('0').len().max(required));
    }

    // Add leading zeros from the pattern's first `0` on. Show one zero where the number would
    // otherwise have no digit.
    let mut digits_min = pattern
        .whole
        .trim_start_matches(['9', ','])
        .replace(',', "")
        .len();
    let ends_with_point = pattern.has_point && scale == 0;
    let lacks_decimals = decimals.is_empty() && !ends_with_point;
    let is_bare_zero = rounded.is_zero() && !pattern.fraction.contains('0') && !pattern.is_padded;
    if lacks_decimals || is_bare_zero {
        digits_min = digits_min.max(1);
    }
    let digits = format!("{digits:0>digits_min$}");

    // A number that does not fit is shown as `#` in every place.
    let mut whole = match pattern.fill_whole(&digits) {
        Some(whole) => whole,
        None => {
            decimals = "#".repeat(scale);
            pattern.whole.replace(['9', '0'], "#")
        }
    };
    if rounded < BigDecimal::zero() {
        whole.insert(0, '-');
    }

    // The padding includes one place for the sign.
    let width = if pattern.is_padded {
        pattern.whole.len() + 1
    } else {
        0
    };
    let point = if pattern.has_point { "." } else { "" };
    Ok(format!(
        "{whole:>width$}{point}{decimals}{}",
        pattern.suffix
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
        functions.add(name, |a: BigDecimal, b: BigDecimal| power(&a, &b));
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

    // In PostgreSQL, `#` is bitwise exclusive or.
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
    // Each rule has a name, the mode for a numeric, and the function for a double. As in
    // PostgreSQL, `round(2.5)` is 3 for a numeric but 2 for a double, whose ties go to the even
    // neighbour.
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

    // `round` and `trunc`, the first two rules, also take a number of digits. If that number is a
    // constant, the `syntax` module adds a third argument. Its value is unused: its type tells
    // [`result_type`] the result's scale.
    for &(name, mode, _) in &rules[..2] {
        // PostgreSQL has no such function for doubles. This one rounds their shortest decimal form.
        let of_float = move |a: f64, digits: i64| {
            let rounded =
                parse_numeric(&format!("{a:e}")).map(|exact| to_digits(&exact, digits, mode));
            rounded
                .and_then(|rounded| rounded.to_string().parse().ok())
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
