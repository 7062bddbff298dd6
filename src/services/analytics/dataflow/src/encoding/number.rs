//! The bytes of a number in a row. An integer has the same bytes in all numeric types.
//!
//! ```text
//!   300      82 01 2c 00            0x80 plus the length, the whole part, no fraction
//!   2.05     81 02 01 01 06 00      a decimal fraction: each digit plus one, and a zero
//!   2.5e0    81 02 02 <8 bytes>     a binary fraction: the bits of the whole double
//!   1e30     b0 <8 bytes>           a double of at least 2^64, an infinity or NaN
//! ```
//!
//! A negative number has the inverted bytes of its magnitude, so all numbers of one type sort as
//! their bytes do.

use datafusion::arrow::datatypes::i256;

use super::row_reader::RowReader;
use crate::{DataflowError, Result};

const ZERO_TAG: u8 = 0x80;
const HUGE_TAG: u8 = 0xb0;
const NO_FRACTION: u8 = 0;
const DECIMAL_FRACTION: u8 = 1;
const BINARY_FRACTION: u8 = 2;
/// The least double whose whole part does not fit in 64 bits.
const HUGE: f64 = 18_446_744_073_709_551_616.0;

/// Inverts bytes, which reverses their order.
pub(super) fn invert(bytes: &mut [u8]) {
    for byte in bytes {
        *byte = !*byte;
    }
}

/// Appends what `write_magnitude` writes, inverted if the number is negative.
#[inline]
fn write_signed(out: &mut Vec<u8>, is_negative: bool, write_magnitude: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    write_magnitude(out);
    if is_negative {
        invert(&mut out[start..]);
    }
}

#[inline]
fn write_whole(out: &mut Vec<u8>, big_endian: &[u8]) {
    let zeros = big_endian.iter().take_while(|byte| **byte == 0).count();
    let digits = &big_endian[zeros..];
    out.push(ZERO_TAG + digits.len() as u8);
    out.extend_from_slice(digits);
}

#[inline]
pub(super) fn write_integer(out: &mut Vec<u8>, value: i64) {
    write_signed(out, value < 0, |out| {
        write_whole(out, &value.unsigned_abs().to_be_bytes());
        out.push(NO_FRACTION);
    });
}

/// Appends a double. Both zeros have the same bytes, and so have all NaNs.
pub(super) fn write_float(out: &mut Vec<u8>, value: f64) {
    let magnitude = if value.is_nan() { f64::NAN } else { value }.abs();
    write_signed(out, value < 0.0, |out| {
        if magnitude.is_nan() || magnitude >= HUGE {
            out.push(HUGE_TAG);
        } else {
            write_whole(out, &(magnitude as u64).to_be_bytes());
            if magnitude.fract() == 0.0 {
                out.push(NO_FRACTION);
                return;
            }
            out.push(BINARY_FRACTION);
        }
        out.extend(magnitude.to_be_bytes());
    });
}

fn power_of_ten(exponent: usize) -> i256 {
    i256::from(10).wrapping_pow(exponent as u32)
}

/// Appends a decimal with `scale` places.
pub(super) fn write_decimal(out: &mut Vec<u8>, unscaled: i256, scale: usize) {
    let magnitude = unscaled.wrapping_abs();
    let mut whole = magnitude;
    let mut fraction = i256::ZERO;
    if scale > 0 {
        let unit = power_of_ten(scale);
        whole = magnitude.wrapping_div(unit);
        fraction = magnitude.wrapping_sub(whole.wrapping_mul(unit));
    }

    write_signed(out, unscaled.is_negative(), |out| {
        write_whole(out, &whole.to_be_bytes());
        if fraction == i256::ZERO {
            out.push(NO_FRACTION);
            return;
        }

        let digits = format!("{:0>scale$}", fraction.to_string());
        let digits = digits.trim_end_matches('0').bytes();
        out.push(DECIMAL_FRACTION);
        out.extend(digits.map(|digit| digit - b'0' + 1));
        out.push(0);
    });
}

/// A number as it was written, whose column may have another type by now.
pub(super) enum Number {
    Exact { unscaled: i256, scale: usize },
    Float(f64),
}

fn inexact() -> DataflowError {
    DataflowError::Limit(
        "a stored number does not fit exactly in the type that its column has now".to_owned(),
    )
}

impl Number {
    #[inline]
    pub(super) fn read(row: &mut RowReader<'_>) -> Result<Self> {
        if row.peek()? >= ZERO_TAG {
            return Self::read_magnitude(row);
        }

        Ok(match row.inverted(Self::read_magnitude)? {
            Self::Float(magnitude) => Self::Float(-magnitude),
            Self::Exact { unscaled, scale } => Self::Exact {
                unscaled: unscaled.wrapping_neg(),
                scale,
            },
        })
    }

    #[inline]
    fn read_magnitude(row: &mut RowReader<'_>) -> Result<Self> {
        let read_float = |row: &mut RowReader<'_>| {
            Ok::<_, DataflowError>(Self::Float(f64::from_be_bytes(row.padded(8)?)))
        };
        let tag = row.next()?;
        if tag == HUGE_TAG {
            return read_float(row);
        }

        let whole_bytes = usize::from(tag - ZERO_TAG);
        let mut unscaled = i256::from_be_bytes(row.padded(whole_bytes)?);
        let mut scale = 0;
        match row.next()? {
            NO_FRACTION => {}
            BINARY_FRACTION => return read_float(row),
            _ => {
                while let digit @ 1.. = row.next()? {
                    let shifted = unscaled.wrapping_mul(10.into());
                    unscaled = shifted.wrapping_add(i32::from(digit - 1).into());
                    scale += 1;
                }
            }
        }
        Ok(Self::Exact { unscaled, scale })
    }

    /// Returns the unscaled value of a decimal with `places` places.
    #[inline]
    pub(super) fn to_decimal(&self, places: usize) -> Result<i256> {
        match *self {
            Self::Exact { unscaled, scale } if scale == places => Ok(unscaled),
            Self::Exact { unscaled, scale } if scale < places => unscaled
                .checked_mul(power_of_ten(places - scale))
                .ok_or_else(inexact),
            _ => Err(inexact()),
        }
    }

    #[inline]
    pub(super) fn to_integer(&self) -> Result<i64> {
        let wide = self.to_decimal(0)?.to_i128().ok_or_else(inexact)?;
        wide.try_into().map_err(|_| inexact())
    }

    /// Returns a double. Rounding an integer is an error, because its row would get other bytes.
    /// A decimal fraction is read as a double only in a result, whose bytes identify nothing.
    #[inline]
    pub(super) fn to_float(&self) -> Result<f64> {
        match *self {
            Self::Float(value) => return Ok(value),
            Self::Exact { scale: 0, .. } => {}
            Self::Exact { unscaled, scale } => {
                return format!("{unscaled}e-{scale}")
                    .parse()
                    .map_err(|_| inexact());
            }
        }

        let whole = self.to_decimal(0)?.to_i128().ok_or_else(inexact)?;
        let value = whole as f64;
        if value as i128 == whole {
            Ok(value)
        } else {
            Err(inexact())
        }
    }
}
