//! Parses the sizes of volumes.

const DECIMAL_SUFFIXES: [&str; 7] = ["", "k", "M", "G", "T", "P", "E"];
const BINARY_SUFFIXES: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// Parses a Kubernetes quantity into whole bytes, rounded down.
///
/// The arithmetic is exact, because the API server rewrites quantities, and both forms must compare
/// as equal. It stores `1.8Ti`, for example, in thousandths of a byte: `1979120929996800m`.
pub fn parse_quantity(text: &str) -> Option<u64> {
    let suffix = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = text.strip_suffix(suffix)?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let mut numerator: u128 = format!("{whole}{fraction}").parse().ok()?;
    let mut denominator = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;

    let exponent =
        |suffixes: [&str; 7]| (0..7_u32).find(|index| suffixes[*index as usize] == suffix);
    if suffix == "m" {
        denominator = denominator.checked_mul(1000)?;
    } else if let Some(exponent) = exponent(DECIMAL_SUFFIXES) {
        numerator = numerator.checked_mul(1000_u128.pow(exponent))?;
    } else {
        let exponent = exponent(BINARY_SUFFIXES)?;
        numerator = numerator.checked_mul(1024_u128.pow(exponent))?;
    }
    (numerator / denominator).try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantity_equals_the_form_in_which_it_is_stored() {
        for (written, stored, bytes) in [
            ("1.8Ti", "1979120929996800m", 1_979_120_929_996),
            ("2.3G", "2300M", 2_300_000_000),
            ("1.5Gi", "1536Mi", 1_610_612_736),
            ("0.001M", "1000", 1000),
        ] {
            assert_eq!(parse_quantity(written), Some(bytes));
            assert_eq!(parse_quantity(stored), Some(bytes));
        }
    }

    #[test]
    fn other_text_is_no_quantity() {
        for text in ["", "Gi", "20GB", "1.2.3G", "-1G", "999Ei"] {
            assert_eq!(parse_quantity(text), None, "{text}");
        }
    }
}
