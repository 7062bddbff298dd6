//! A sum of doubles from which a value can be removed without leaving its rounding error.

use serde::{Deserialize, Serialize};

use crate::{DataflowError, Result};

/// A floating-point expansion (Shewchuk, "Adaptive Precision Floating-Point Arithmetic", 1997).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ExactSum {
    /// Terms without common bits, smallest first.
    terms: Vec<f64>,
    /// The numbers of positive and of negative infinities. NaN counts as both.
    infinite: [i64; 2],
}

impl ExactSum {
    pub(crate) fn add(&mut self, value: f64, weight: i64) -> Result<()> {
        if !value.is_finite() {
            self.infinite[0] += weight * i64::from(value != f64::NEG_INFINITY);
            self.infinite[1] += weight * i64::from(value != f64::INFINITY);
            return Ok(());
        }
        let product = value * weight as f64;
        if weight.abs() > 1 {
            self.grow(value.mul_add(weight as f64, -product));
        }
        self.grow(product);
        if self.terms.iter().all(|term| term.is_finite()) {
            Ok(())
        } else {
            Err(DataflowError::Limit(
                "a sum exceeds the range of a double".to_owned(),
            ))
        }
    }

    fn grow(&mut self, mut carried: f64) {
        self.terms.retain_mut(|term| {
            let sum = carried + *term;
            let added = sum - carried;
            *term = (carried - (sum - added)) + (*term - added);
            carried = sum;
            *term != 0.0
        });
        self.terms.push(carried);
    }

    pub(crate) fn value(&self) -> f64 {
        match self.infinite {
            [0, 0] => self.terms.iter().sum::<f64>() + 0.0,
            [_, 0] => f64::INFINITY,
            [0, _] => f64::NEG_INFINITY,
            _ => f64::NAN,
        }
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
}
