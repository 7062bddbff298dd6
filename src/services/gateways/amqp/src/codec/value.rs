//! Reading and writing AMQP's encoded values (AMQP 1.0, 1.2), which make up all frames and
//! messages.
//!
//! A value starts with a format code, which gives its type and says how to find its length. A
//! *described* value is a value with a *descriptor*, a number or symbol that says what it means.
//! [`Value::read`] only finds the end of a value, and the accessors decode the content on demand.
//! The input is untrusted, so reading allocates nothing, and only [`Value::validate`] recurses, to
//! a fixed depth.
//!
//! ```text
//! fixed width   code data                          71 00 00 00 07       int 7
//! variable      code size data                     a1 02 68 69          string "hi"
//! list or map   code size count values             c0 03 02 41 40       [true, null]
//! array         code size count code data...       e0 04 02 54 01 02    ints 1 and 2
//! described     00 descriptor value                00 53 24 45          accepted
//! ```

use bytes::BufMut;

use crate::error::{Failure, Result};

// Format codes. A type with a size has a short form, listed here, whose size and count take one
// byte each. Its long form adds `LONG_FORM` to the code, and uses four bytes for each.
pub(crate) const DESCRIBED: u8 = 0x00;
pub(crate) const NULL: u8 = 0x40;
pub(crate) const TRUE: u8 = 0x41;
pub(crate) const FALSE: u8 = 0x42;
const EMPTY_LIST: u8 = 0x45;
pub(crate) const SMALL_ULONG: u8 = 0x53;
const BOOLEAN: u8 = 0x56;
pub(crate) const UINT: u8 = 0x70;
pub(crate) const INT: u8 = 0x71;
pub(crate) const FLOAT: u8 = 0x72;
pub(crate) const LONG: u8 = 0x81;
pub(crate) const DOUBLE: u8 = 0x82;
pub(crate) const TIMESTAMP: u8 = 0x83;
pub(crate) const UUID: u8 = 0x98;
pub(crate) const BINARY: u8 = 0xa0;
pub(crate) const STRING: u8 = 0xa1;
pub(crate) const SYMBOL: u8 = 0xa3;
pub(crate) const LIST: u8 = 0xc0;
pub(crate) const MAP: u8 = 0xc1;
pub(crate) const ARRAY: u8 = 0xe0;
const LONG_FORM: u8 = 0x10;

const DEPTH_MAX: usize = 32;
/// The limit on an array whose elements take no space, such as nulls. Other counts are limited by
/// the size of the input.
const EMPTY_ELEMENTS_MAX: usize = 16;

/// The two names of a described type (1.5). A peer may send either.
#[derive(Clone, Copy)]
pub(crate) struct Descriptor {
    code: u8,
    symbol: &'static str,
}

impl Descriptor {
    pub(crate) const fn new(code: u8, symbol: &'static str) -> Self {
        Self { code, symbol }
    }

    fn matches(self, descriptor: Value<'_>) -> bool {
        match descriptor.typed_integer() {
            Some(TypedInteger {
                type_name: "ulong",
                number,
            }) => number == i128::from(self.code),
            _ => descriptor.kind() == SYMBOL && descriptor.data == self.symbol.as_bytes(),
        }
    }
}

/// An integer type.
pub(crate) struct IntegerType {
    pub(crate) name: &'static str,
    /// The format codes, of which the first has the full width.
    pub(crate) codes: &'static [u8],
    pub(crate) bytes: usize,
    pub(crate) is_signed: bool,
}

const fn integer(
    name: &'static str,
    codes: &'static [u8],
    bytes: usize,
    is_signed: bool,
) -> IntegerType {
    IntegerType {
        name,
        codes,
        bytes,
        is_signed,
    }
}

pub(crate) const INTEGER_TYPES: &[IntegerType] = &[
    integer("uint", &[UINT, 0x52, 0x43], 4, false),
    integer("ulong", &[0x80, SMALL_ULONG, 0x44], 8, false),
    integer("ubyte", &[0x50], 1, false),
    integer("ushort", &[0x60], 2, false),
    integer("byte", &[0x51], 1, true),
    integer("short", &[0x61], 2, true),
    integer("int", &[INT, 0x54], 4, true),
    integer("long", &[LONG, 0x55], 8, true),
    integer("timestamp", &[TIMESTAMP], 8, true),
];

/// A value whose length has been checked against the input, but whose content has not been checked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Value<'a> {
    code: u8,
    /// The bytes after the format code and the size.
    pub(crate) data: &'a [u8],
    /// All bytes. Empty for an element of an array, which has no format code of its own.
    pub(crate) encoded: &'a [u8],
}

fn too_deep() -> Failure {
    Failure::malformed(format!(
        "a value is nested more than {DEPTH_MAX} levels deep"
    ))
}

fn take<'a>(input: &mut &'a [u8], bytes: usize) -> Result<&'a [u8]> {
    input
        .split_off(..bytes)
        .ok_or_else(|| Failure::malformed("a value is truncated"))
}

/// Reads a size or a count.
fn take_length(input: &mut &[u8], code: u8) -> Result<usize> {
    let bytes = take(input, if code & LONG_FORM == 0 { 1 } else { 4 })?;
    Ok(bytes
        .iter()
        .fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// Takes the data of a value whose format code has been read.
fn take_data<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8]> {
    // The upper half of a format code gives the width of a fixed type.
    let bytes = match code {
        0x40..=0x45 => 0,
        0x50..=0x56 => 1,
        0x60 | 0x61 => 2,
        0x70..=0x74 => 4,
        0x80..=0x84 => 8,
        0x94 | UUID => 16,
        _ if matches!(
            code & !LONG_FORM,
            BINARY | STRING | SYMBOL | LIST | MAP | ARRAY
        ) =>
        {
            take_length(input, code)?
        }
        _ => {
            return Err(Failure::malformed(format!(
                "unknown format code {code:#04x}"
            )));
        }
    };
    take(input, bytes)
}

/// An integer or a timestamp.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct TypedInteger {
    /// The name of the AMQP type, such as `ulong`.
    pub(crate) type_name: &'static str,
    pub(crate) number: i128,
}

/// The two parts of a described value.
pub(crate) struct DescribedValue<'a> {
    pub(crate) descriptor: Value<'a>,
    pub(crate) content: Value<'a>,
}

impl<'a> Value<'a> {
    pub(crate) const NULL: Self = Self {
        code: NULL,
        data: &[],
        encoded: &[NULL],
    };

    /// Takes the first value from `input`.
    pub(crate) fn read(input: &mut &'a [u8]) -> Result<Self> {
        let start = *input;
        let mut data = *input;

        // A described value consists of two values, either of which can be described again. Count
        // the values that are still missing, instead of recursing.
        let mut missing = 1_usize;
        let mut descriptors = 0;
        while missing > 0 {
            let code = take(input, 1)?[0];
            if code == DESCRIBED {
                if descriptors > DEPTH_MAX {
                    return Err(too_deep());
                }
                descriptors += 1;
                missing += 1;
            } else {
                data = take_data(input, code)?;
                missing -= 1;
            }
        }

        let code = start[0];
        let encoded = &start[..start.len() - input.len()];
        if code == DESCRIBED {
            data = &encoded[1..];
        }
        Ok(Self {
            code,
            data,
            encoded,
        })
    }

    /// Parses `input` as exactly one valid value, which is going to be nested `depth` levels deep.
    pub(crate) fn parse(mut input: &'a [u8], depth: usize) -> Option<Self> {
        Self::read(&mut input)
            .ok()
            .filter(|value| input.is_empty() && value.validate_at(depth).is_ok())
    }

    /// Returns the format code, in its short form if the type has a size.
    pub(crate) fn kind(self) -> u8 {
        match self.code {
            EMPTY_LIST => LIST,
            BINARY.. => self.code & !LONG_FORM,
            code => code,
        }
    }

    pub(crate) fn non_null(self) -> Option<Self> {
        (self.code != NULL).then_some(self)
    }

    fn mismatch(self, expected: &str) -> Failure {
        Failure::malformed(format!(
            "expected {expected}, found format code {:#04x}",
            self.code
        ))
    }

    /// Returns the value if its [`Self::kind`] is `kind`.
    pub(crate) fn require(self, kind: u8) -> Result<Self> {
        if self.kind() != kind {
            return Err(self.mismatch(&format!("{kind:#04x}")));
        }
        Ok(self)
    }

    /// Returns the type's name and the number, if the value is an integer or a timestamp.
    pub(crate) fn typed_integer(self) -> Option<TypedInteger> {
        let integer_type = INTEGER_TYPES
            .iter()
            .find(|candidate| candidate.codes.contains(&self.code))?;

        // Starting with all bits set extends the sign of a negative number.
        let is_negative = integer_type.is_signed && self.data[0] >= 0x80;
        let mut number: i128 = if is_negative { -1 } else { 0 };
        for &byte in self.data {
            number = number << 8 | i128::from(byte);
        }
        Some(TypedInteger {
            type_name: integer_type.name,
            number,
        })
    }

    /// Returns an integer of any type, if `T` can hold it.
    pub(crate) fn integer<T: TryFrom<i128>>(self) -> Result<T> {
        let number = self
            .typed_integer()
            .and_then(|integer| integer.number.try_into().ok());
        number.ok_or_else(|| self.mismatch(std::any::type_name::<T>()))
    }

    pub(crate) fn optional_integer<T: TryFrom<i128>>(self) -> Result<Option<T>> {
        self.non_null().map(Self::integer).transpose()
    }

    /// Returns a boolean. Null is false.
    pub(crate) fn flag(self) -> Result<bool> {
        match (self.code, self.data) {
            (TRUE, _) | (BOOLEAN, [1]) => Ok(true),
            (NULL | FALSE, _) | (BOOLEAN, [0]) => Ok(false),
            _ => Err(self.mismatch("a boolean")),
        }
    }

    /// Returns a string or a symbol.
    pub(crate) fn text(self) -> Result<&'a str> {
        match (self.kind(), str::from_utf8(self.data)) {
            (STRING, Ok(text)) => Ok(text),
            (SYMBOL, Ok(text)) if text.is_ascii() => Ok(text),
            _ => Err(self.mismatch("a UTF-8 string or an ASCII symbol")),
        }
    }

    pub(crate) fn optional_text(self) -> Result<Option<&'a str>> {
        self.non_null().map(Self::text).transpose()
    }

    /// Returns the descriptor and the content of a described value.
    pub(crate) fn described(self) -> Result<DescribedValue<'a>> {
        let mut data = self.require(DESCRIBED)?.data;
        Ok(DescribedValue {
            descriptor: Self::read(&mut data)?,
            content: Self::read(&mut data)?,
        })
    }

    /// Looks up the descriptor of a described value in `types`. Returns the entry that it finds,
    /// and the value's content.
    pub(crate) fn one_of<T: Copy>(self, types: &[(Descriptor, T)]) -> Result<(T, Self)> {
        let DescribedValue {
            descriptor,
            content,
        } = self.described()?;
        for &(candidate, entry) in types {
            if candidate.matches(descriptor) {
                return Ok((entry, content));
            }
        }

        let (example, _) = types[0];
        Err(Failure::malformed(format!(
            "expected a descriptor such as {}",
            example.symbol
        )))
    }

    /// Returns the content of a described value that must have the given descriptor.
    pub(crate) fn described_as(self, descriptor: Descriptor) -> Result<Self> {
        let ((), content) = self.one_of(&[(descriptor, ())])?;
        Ok(content)
    }

    /// Returns the first `N` elements of a list. Missing ones are null.
    pub(crate) fn fields<const N: usize>(self) -> Result<[Self; N]> {
        let mut fields = [Self::NULL; N];
        for (field, element) in fields.iter_mut().zip(self.require(LIST)?.elements()?) {
            *field = element?;
        }
        Ok(fields)
    }

    /// Returns the keys and values of a map. Null counts as an empty map.
    pub(crate) fn entries(self) -> Result<impl Iterator<Item = Result<(Self, Self)>>> {
        let mut elements = match self.non_null() {
            Some(map) => map.require(MAP)?.elements()?,
            None => Elements::default(),
        };
        Ok(std::iter::from_fn(move || {
            let key = elements.next()?;
            let value = elements.next()?;
            Some(key.and_then(|key| Ok((key, value?))))
        }))
    }

    /// Returns the elements of a list, a map or an array. The caller must have checked the kind.
    pub(crate) fn elements(self) -> Result<Elements<'a>> {
        let mut elements = Elements {
            rest: self.data,
            ..Elements::default()
        };
        let rest = &mut elements.rest;
        if self.code != EMPTY_LIST {
            elements.count = take_length(rest, self.code)?;
        }

        // The elements of an array share one format code, and possibly a descriptor.
        if self.kind() == ARRAY && !rest.is_empty() {
            let mut code = take(rest, 1)?[0];
            if code == DESCRIBED {
                elements.descriptor = Some(Self::read(rest)?);
                code = take(rest, 1)?[0];
            }
            elements.code = Some(code);
        }

        // Check the count, so that a few bytes cannot cause a long loop.
        let is_too_many = elements.count > rest.len().max(EMPTY_ELEMENTS_MAX);
        let has_key_without_value = self.kind() == MAP && elements.count % 2 == 1;
        if is_too_many || has_key_without_value {
            return Err(Failure::malformed("a compound value has an invalid count"));
        }
        Ok(elements)
    }

    /// Checks all content, so that it can be passed to other clients.
    pub(crate) fn validate(self) -> Result<()> {
        self.validate_at(0)
    }

    fn validate_at(self, depth: usize) -> Result<()> {
        let nested = |value: Self| value.validate_at(depth + 1);
        match self.kind() {
            _ if depth > DEPTH_MAX => Err(too_deep()),
            STRING | SYMBOL => self.text().map(drop),
            DESCRIBED => {
                let DescribedValue {
                    descriptor,
                    content,
                } = self.described()?;
                nested(descriptor)?;
                nested(content)
            }
            LIST | MAP | ARRAY => {
                let mut elements = self.elements()?;
                if let Some(descriptor) = elements.descriptor {
                    nested(descriptor)?;
                }
                for element in &mut elements {
                    nested(element?)?;
                }
                if !elements.rest.is_empty() {
                    return Err(Failure::malformed(
                        "a compound value is larger than its elements",
                    ));
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

/// An iterator over the elements of a compound value.
#[derive(Default)]
pub(crate) struct Elements<'a> {
    rest: &'a [u8],
    count: usize,
    /// The constructor that the elements of an array share.
    code: Option<u8>,
    descriptor: Option<Value<'a>>,
}

impl<'a> Iterator for Elements<'a> {
    type Item = Result<Value<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.count = self.count.checked_sub(1)?;
        Some(match self.code {
            Some(code) => take_data(&mut self.rest, code).map(|data| Value {
                code,
                data,
                encoded: &[],
            }),
            None => Value::read(&mut self.rest),
        })
    }
}

/// Appends a value of a fixed width.
pub(crate) fn put_fixed(out: &mut Vec<u8>, code: u8, data: &[u8]) {
    out.push(code);
    out.put_slice(data);
}

/// Appends a binary, a string or a symbol.
pub(crate) fn put_variable(out: &mut Vec<u8>, kind: u8, data: &[u8]) {
    match u8::try_from(data.len()) {
        Ok(size) => put_fixed(out, kind, &[size]),
        Err(_) => put_fixed(out, kind | LONG_FORM, &(data.len() as u32).to_be_bytes()),
    }
    out.put_slice(data);
}

/// Appends a list or a map. `put_elements` appends the elements and returns their number, which for
/// a map counts both keys and values.
pub(crate) fn put_compound(
    out: &mut Vec<u8>,
    kind: u8,
    put_elements: impl FnOnce(&mut Vec<u8>) -> usize,
) {
    let start = out.len() + 1;
    put_fixed(out, kind | LONG_FORM, &[0; 8]);
    let count = put_elements(out);

    // Fill in the size and the count. The size covers everything after its own four bytes.
    let mut header = &mut out[start..];
    let size = header.len() - 4;
    header.put_u32(size as u32);
    header.put_u32(count as u32);
}
