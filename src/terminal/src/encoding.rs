//! Converts the keys and values of records between bytes and text, for the commands and the
//! console.
//!
//! Kafka stores only bytes, so the user names the [`Encoding`]. Numbers are big-endian, as Java's
//! `ShortSerializer`, `IntegerSerializer`, `LongSerializer`, `FloatSerializer` and
//! `DoubleSerializer` write them.

use std::fmt;
use std::str::FromStr;

use uuid::Uuid;

/// A binary representation of a key or value that needs no schema.
///
/// ```
/// use tailwater_terminal::Encoding;
///
/// let bytes = Encoding::Int64.to_bytes("25264385")?;
/// assert_eq!(Encoding::Hex.to_text(&bytes)?, "0000000001818101");
/// assert_eq!(Encoding::Int64.to_text(&bytes)?, "25264385");
/// # Ok::<(), tailwater_terminal::EncodingError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// Any bytes, shown as two hexadecimal digits each.
    Hex,
    /// A signed integer of 2 bytes: Java's `Short`.
    Int16,
    /// A signed integer of 4 bytes: Java's `Integer`.
    Int32,
    /// A signed integer of 8 bytes: Java's `Long`.
    Int64,
    /// An IEEE 754 number of 4 bytes: Java's `Float`.
    Float,
    /// An IEEE 754 number of 8 bytes: Java's `Double`.
    Double,
    /// A UUID of 16 bytes. Java's `UUIDSerializer` writes text instead.
    Uuid,
}

/// A key or value that does not fit its [`Encoding`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// The bytes have the wrong size.
    #[error("{encoding} needs {expected} bytes, but found {found}")]
    Size {
        /// The encoding.
        encoding: Encoding,
        /// The encoding's size in bytes.
        expected: usize,
        /// The size of the key or value in bytes.
        found: usize,
    },
    /// The text is malformed or out of range.
    #[error("expected {}", .0.expected_text())]
    Text(Encoding),
}

impl Encoding {
    /// All encodings.
    pub const ALL: [Self; 7] = [
        Self::Hex,
        Self::Int16,
        Self::Int32,
        Self::Int64,
        Self::Float,
        Self::Double,
        Self::Uuid,
    ];

    /// Returns the name by which users select the encoding, such as `int64`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hex => "hex",
            Self::Int16 => "int16",
            Self::Int32 => "int32",
            Self::Int64 => "int64",
            Self::Float => "float",
            Self::Double => "double",
            Self::Uuid => "uuid",
        }
    }

    /// Returns the encoding with this [`name`](Self::name).
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|encoding| encoding.name() == name)
    }

    /// Converts bytes to text, which [`Self::to_bytes`] accepts.
    ///
    /// # Errors
    /// The bytes do not have the encoding's size.
    pub fn to_text(self, bytes: &[u8]) -> Result<String, EncodingError> {
        // The `Debug` form of a float has an exponent where `Display` has hundreds of digits.
        Ok(match self {
            Self::Hex => hex::encode(bytes),
            Self::Int16 => i16::from_be_bytes(self.sized(bytes)?).to_string(),
            Self::Int32 => i32::from_be_bytes(self.sized(bytes)?).to_string(),
            Self::Int64 => i64::from_be_bytes(self.sized(bytes)?).to_string(),
            Self::Float => format!("{:?}", f32::from_be_bytes(self.sized(bytes)?)),
            Self::Double => format!("{:?}", f64::from_be_bytes(self.sized(bytes)?)),
            Self::Uuid => Uuid::from_bytes(self.sized(bytes)?).to_string(),
        })
    }

    /// Converts text to bytes. Whitespace around the text is ignored.
    ///
    /// # Errors
    /// The text is malformed, or the number is out of range.
    pub fn to_bytes(self, text: &str) -> Result<Vec<u8>, EncodingError> {
        let text = text.trim();
        Ok(match self {
            Self::Hex => {
                let digits = text.strip_prefix("0x").unwrap_or(text);
                hex::decode(digits).map_err(|_| EncodingError::Text(self))?
            }
            Self::Int16 => self.parse::<i16>(text)?.to_be_bytes().into(),
            Self::Int32 => self.parse::<i32>(text)?.to_be_bytes().into(),
            Self::Int64 => self.parse::<i64>(text)?.to_be_bytes().into(),
            Self::Float => self.parse_float::<f32>(text)?.to_be_bytes().into(),
            Self::Double => self.parse_float::<f64>(text)?.to_be_bytes().into(),
            Self::Uuid => self.parse::<Uuid>(text)?.into_bytes().into(),
        })
    }

    fn sized<const N: usize>(self, bytes: &[u8]) -> Result<[u8; N], EncodingError> {
        bytes.try_into().map_err(|_| EncodingError::Size {
            encoding: self,
            expected: N,
            found: bytes.len(),
        })
    }

    fn parse<T: FromStr>(self, text: &str) -> Result<T, EncodingError> {
        text.parse().map_err(|_| EncodingError::Text(self))
    }

    /// Parses a float. Rejects a number that is too large, which Rust would round to infinity.
    fn parse_float<T: FromStr + Into<f64> + Copy>(self, text: &str) -> Result<T, EncodingError> {
        let number: T = self.parse(text)?;
        let has_digits = text.bytes().any(|byte| byte.is_ascii_digit());
        if has_digits && number.into().is_infinite() {
            return Err(EncodingError::Text(self));
        }
        Ok(number)
    }

    fn expected_text(self) -> &'static str {
        match self {
            Self::Hex => "pairs of hexadecimal digits, such as 00ff",
            Self::Int16 => "an integer from -32768 to 32767",
            Self::Int32 => "an integer from -2147483648 to 2147483647",
            Self::Int64 => "an integer from -9223372036854775808 to 9223372036854775807",
            Self::Float => "a number in the range of a 32-bit float, such as 1.5",
            Self::Double => "a number in the range of a 64-bit float, such as 1.5",
            Self::Uuid => "a UUID, such as 123e4567-e89b-12d3-a456-426614174000",
        }
    }
}

impl fmt::Display for Encoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converts_in_both_directions() {
        for (encoding, text, bytes) in [
            (Encoding::Int16, "-2", "fffe"),
            (Encoding::Int32, "258", "00000102"),
            (Encoding::Int64, "25264385", "0000000001818101"),
            (Encoding::Float, "0.1", "3dcccccd"),
            (Encoding::Float, "-inf", "ff800000"),
            (Encoding::Double, "1.0", "3ff0000000000000"),
            (Encoding::Double, "1e300", "7e37e43c8800759c"),
            (
                Encoding::Uuid,
                "123e4567-e89b-12d3-a456-426614174000",
                "123e4567e89b12d3a456426614174000",
            ),
        ] {
            let bytes = Encoding::Hex.to_bytes(bytes).unwrap();
            assert_eq!(encoding.to_bytes(text).as_ref(), Ok(&bytes));
            assert_eq!(encoding.to_text(&bytes).as_deref(), Ok(text));
        }
    }

    #[test]
    fn rejects_what_does_not_fit() {
        for (encoding, text) in [
            (Encoding::Hex, "abc"),
            (Encoding::Int16, "32768"),
            (Encoding::Int64, "1.5"),
            (Encoding::Float, "1e39"),
            (Encoding::Uuid, "42"),
        ] {
            assert_eq!(encoding.to_bytes(text), Err(EncodingError::Text(encoding)));
        }

        let error = Encoding::Int64.to_text(b"four").unwrap_err();
        assert_eq!(error.to_string(), "int64 needs 8 bytes, but found 4");
    }
}
