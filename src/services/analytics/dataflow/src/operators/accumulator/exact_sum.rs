//! A sum of doubles from which a value can be removed without leaving its rounding error.
//!
//! With plain doubles, `1e17 + 1 - 1e17` is 0, and a view would show that error for ever. So the
//! sum is kept as an *expansion*: a few doubles whose exact total is the exact sum (Shewchuk,
//! "Adaptive Precision Floating-Point Arithmetic", 1997). Only the result is rounded.

use serde::{Deserialize, Serialize};

use crate::{DataflowError, Result};

/// The exact sum of a multiset of doubles.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct ExactSum {
    /// Terms without common bits, smallest first.
    #[serde(rename = "t")]
    terms: Vec<f64>,
    /// The number of values that are positive infinity or NaN.
    #[serde(rename = "p")]
    positive_infinities: i64,
    /// The number of values that are negative infinity or NaN.
    #[serde(rename = "n")]
    negative_infinities: i64,
}

impl ExactSum {
    /// Adds `weight` copies of a value, or removes them if the weight is negative.
    pub(super) fn add(&mut self, value: f64, weight: i64) -> Result<()> {
        if value.is_finite() {
            return self.add_product(value, weight as f64);
        }

        if value != f64::NEG_INFINITY {
            self.positive_infinities += weight;
        }
        if value != f64::INFINITY {
            self.negative_infinities += weight;
        }
        Ok(())
    }

    /// Adds `weight` copies of a value's square. A value that is not finite is ignored.
    pub(super) fn add_square(&mut self, value: f64, weight: i64) -> Result<()> {
        if !value.is_finite() {
            return Ok(());
        }

        let square = value * value;
        self.add_product(square, weight as f64)?;
        self.add_product(value.mul_add(value, -square), weight as f64)
    }

    /// Adds all values of another sum.
    pub(super) fn add_all(&mut self, other: &Self) -> Result<()> {
        self.positive_infinities += other.positive_infinities;
        self.negative_infinities += other.negative_infinities;
        for term in &other.terms {
            self.add_product(*term, 1.0)?;
        }
        Ok(())
    }

    /// Adds a product exactly, as its rounded value and its rounding error.
    fn add_product(&mut self, left: f64, right: f64) -> Result<()> {
        let product = left * right;
        self.grow(left.mul_add(right, -product));
        self.grow(product);

        if self.terms.iter().all(|term| term.is_finite()) {
            Ok(())
        } else {
            Err(DataflowError::Limit(
                "a sum exceeds the range of a double".to_owned(),
            ))
        }
    }

    /// Adds a value to each term in turn. The rounding error of each addition replaces the term.
    fn grow(&mut self, value: f64) {
        if value == 0.0 {
            return;
        }

        let mut carried = value;
        self.terms.retain_mut(|term| {
            let sum = carried + *term;
            let added = sum - carried;
            *term = (carried - (sum - added)) + (*term - added);
            carried = sum;
            *term != 0.0
        });
        if carried != 0.0 {
            self.terms.push(carried);
        }
    }

    /// Returns the sum as a double.
    pub(super) fn value(&self) -> f64 {
        match (self.positive_infinities, self.negative_infinities) {
            // Adding zero turns the negative zero of an empty sum into a positive zero.
            (0, 0) => self.terms.iter().sum::<f64>() + 0.0,
            (_, 0) => f64::INFINITY,
            (0, _) => f64::NEG_INFINITY,
            _ => f64::NAN,
        }
    }

    /// Returns the sum of the squared distances from the mean, for the `count` values in this sum.
    /// `squares` is the sum of their squares.
    ///
    /// The formula is `(count * squares - sum * sum) / count`. Its subtraction would lose most
    /// digits in floating point, but here it is exact.
    pub(super) fn squared_deviations(&self, squares: &Self, count: i64) -> Result<f64> {
        if !self.value().is_finite() {
            return Ok(f64::NAN);
        }

        let mut difference = Self::default();
        for term in &squares.terms {
            difference.add_product(*term, count as f64)?;
        }
        for left in &self.terms {
            for right in &self.terms {
                difference.add_product(-left, *right)?;
            }
        }
        Ok(difference.value().max(0.0) / count as f64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_values_leave_no_trace() {
        let mut sum = ExactSum::default();
        for (value, weight) in [
            (1.1e17, 3),
            (f64::NAN, 1),
            (0.1, 1),
            (1.1e17, -1),
            (1.1e17, -2),
            (f64::NAN, -1),
        ] {
            sum.add(value, weight).unwrap();
        }
        assert_eq!(sum.value(), 0.1);
    }

    #[test]
    fn deviations_of_large_similar_values_keep_their_digits() {
        let mut sum = ExactSum::default();
        let mut squares = ExactSum::default();
        for value in [1e15 + 1.0, 1e15 + 2.0, 1e15 + 3.0] {
            sum.add(value, 1).unwrap();
            squares.add_square(value, 1).unwrap();
        }
        assert_eq!(sum.squared_deviations(&squares, 3).unwrap(), 2.0);
    }
}
