//! Powers of numerics, which are exact to the last decimal place of the result.
//!
//! A whole exponent is repeated multiplication. Any other is `exp(exponent * ln(base))`. Both are
//! computed with many more digits than a `numeric` has, and the caller rounds the result.

use std::num::NonZeroU64;

use bigdecimal::{
    BigDecimal, Context, FromPrimitive as _, One as _, RoundingMode, Signed as _, ToPrimitive as _,
    Zero as _,
};
use datafusion::common::{Result, exec_err};

use super::value::{FREE_SCALE, out_of_range};

/// The significant digits of intermediate results. An exponent can multiply the error of the
/// logarithm by 10^20, and the result has up to 38 digits.
const WORKING_DIGITS: NonZeroU64 = NonZeroU64::new(70).unwrap();
/// The digits before the point of a `numeric` without a declared scale.
const WHOLE_DIGITS_MAX: f64 = (38 - FREE_SCALE) as f64;

/// Returns `base` to the power of `exponent`.
pub(super) fn power(base: &BigDecimal, exponent: &BigDecimal) -> Result<BigDecimal> {
    if exponent.is_zero() {
        return Ok(BigDecimal::one());
    } else if base.is_zero() && exponent.is_negative() {
        return exec_err!("zero raised to a negative power is undefined");
    } else if base.is_zero() {
        return Ok(BigDecimal::zero());
    } else if base.is_negative() && !exponent.is_integer() {
        return exec_err!("a negative number raised to a non-integer power is not a real number");
    }

    // Estimate the result's digits first, so that a huge exponent cannot take unlimited time.
    let magnitude = base.abs();
    let estimated_log = approximate_ln(&magnitude);
    let digits = estimated_log * exponent.to_f64().unwrap_or_default() / std::f64::consts::LN_10;
    if digits >= WHOLE_DIGITS_MAX {
        return exec_err!(
            "{base} ^ {exponent} is out of range for numeric; cast its base to double precision"
        );
    } else if digits < -2.0 * f64::from(FREE_SCALE) {
        return Ok(BigDecimal::zero());
    }

    let context = Context::new(WORKING_DIGITS, RoundingMode::HalfEven);
    let result = match exponent.to_i32().filter(|_| exponent.is_integer()) {
        Some(whole) => magnitude.powi_with_context(whole.into(), &context),
        None => {
            let log = ln(&magnitude, estimated_log, &context)?;
            (exponent * log).exp_with_context(&context)
        }
    };

    let is_negative = base.is_negative() && !exponent.half().is_integer();
    Ok(if is_negative { -result } else { result })
}

/// Returns the natural logarithm of a positive number, with the precision of a double even near 1.
fn approximate_ln(value: &BigDecimal) -> f64 {
    let from_one = (value - BigDecimal::one()).to_f64().unwrap_or_default();
    if from_one.abs() < 0.5 {
        from_one.ln_1p()
    } else {
        value.to_f64().unwrap_or_default().ln()
    }
}

/// Refines an estimate of the natural logarithm with Newton's method, each step of which doubles
/// the number of correct digits.
fn ln(value: &BigDecimal, estimate: f64, context: &Context) -> Result<BigDecimal> {
    let mut log = BigDecimal::from_f64(estimate).ok_or_else(|| out_of_range("numeric"))?;
    for _ in 0..2 {
        let ratio = value * (-&log).exp_with_context(context);
        log = context.round_decimal(log + ratio - BigDecimal::one());
    }
    Ok(log)
}
