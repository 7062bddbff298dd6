//! Encoded values (AMQP 1.0, 1.2). Reading one allocates nothing, and only [`Value::validate`] recurses, to a fixed depth.

use bytes::BufMut;

use crate::error::{Failure, Result};

// Format codes. Those with a size are the short form, to which the long form adds `LONG_FORM`.
pub(crate) const DESCRIBED: u8 = 0x00;
pub(crate) const NULL: u8 = 0x40;
pub(crate) const TRUE: u8 = 0x41;
pub(crate) const FALSE: u8 = 0x42;
const EMPTY_LIST: u8 = 0x45;
pub(crate) const SMALL_ULONG: u8 = 0x53;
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
/// The most elements of an array in which they take no space.
const EMPTY_ELEMENTS_MAX: usize = 16;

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

/// A value whose extent has been checked, but not its content.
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
    Ok(bytes.iter().fold(0, |sum, it| sum << 8 | usize::from(*it)))
}

fn take_data<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8]> {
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
        let mut missing = 1_usize;
        let mut descriptors = 0;
        while missing > 0 {
            match take(input, 1)?[0] {
                DESCRIBED if descriptors > DEPTH_MAX => return Err(too_deep()),
                DESCRIBED => (missing, descriptors) = (missing + 1, descriptors + 1),
                code => (data, missing) = (take_data(input, code)?, missing - 1),
            }
        }
        let code = start[0];
        let encoded = &start[..start.len() - input.len()];
        let data = if code == DESCRIBED {
            &encoded[1..]
        } else {
            data
        };
        Ok(Self {
            code,
            data,
            encoded,
        })
    }

    /// Returns the value if `input` is exactly one, and valid inside `depth` other values.
    pub(crate) fn parse(mut input: &'a [u8], depth: usize) -> Option<Self> {
        Self::read(&mut input)
            .ok()
            .filter(|it| input.is_empty() && it.validate_at(depth).is_ok())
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

    pub(crate) fn require(self, kind: u8) -> Result<Self> {
        (self.kind() == kind)
            .then_some(self)
            .ok_or_else(|| self.mismatch(&format!("{kind:#04x}")))
    }

    pub(crate) fn typed_integer(self) -> Option<(&'static str, i128)> {
        let of = INTEGER_TYPES
            .iter()
            .find(|it| it.codes.contains(&self.code))?;
        let sign = -i128::from(of.is_signed && self.data[0] >= 0x80);
        Some((
            of.name,
            self.data
                .iter()
                .fold(sign, |sum, it| sum << 8 | i128::from(*it)),
        ))
    }

    /// Returns an integer of any type, if `T` can hold it.
    pub(crate) fn integer<T: TryFrom<i128>>(self) -> Result<T> {
        let number = self.typed_integer().and_then(|it| it.1.try_into().ok());
        number.ok_or_else(|| self.mismatch(std::any::type_name::<T>()))
    }

    pub(crate) fn optional_integer<T: TryFrom<i128>>(self) -> Result<Option<T>> {
        self.non_null().map(Self::integer).transpose()
    }

    /// Returns a boolean. Null is false.
    pub(crate) fn flag(self) -> Result<bool> {
        match (self.code, self.data) {
            (TRUE, _) | (0x56, [1]) => Ok(true),
            (NULL | FALSE, _) | (0x56, [0]) => Ok(false),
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
    pub(crate) fn described(self) -> Result<(Self, Self)> {
        let mut data = self.require(DESCRIBED)?.data;
        Ok((Self::read(&mut data)?, Self::read(&mut data)?))
    }

    /// Returns the content of a described value, and which of `types` it is. Each is a numeric and a symbolic descriptor.
    pub(crate) fn one_of<T: Copy>(self, types: &[(u8, &str, T)]) -> Result<(T, Self)> {
        let (descriptor, content) = self.described()?;
        let found = match descriptor.typed_integer() {
            Some(("ulong", code)) => types.iter().find(|it| i128::from(it.0) == code),
            _ if descriptor.kind() == SYMBOL => {
                types.iter().find(|it| it.1.as_bytes() == descriptor.data)
            }
            _ => None,
        };
        let unexpected =
            || Failure::malformed(format!("expected a descriptor such as {}", types[0].1));
        Ok((found.ok_or_else(unexpected)?.2, content))
    }

    /// Returns the first `N` elements of a list. Missing ones are null.
    pub(crate) fn fields<const N: usize>(self) -> Result<[Self; N]> {
        let mut fields = [Self::NULL; N];
        for (field, element) in fields.iter_mut().zip(self.require(LIST)?.elements()?) {
            *field = element?;
        }
        Ok(fields)
    }

    /// Returns the keys and values of a map. Null has none.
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

    /// Returns the elements of what must be a list, a map or an array.
    pub(crate) fn elements(self) -> Result<Elements<'a>> {
        let mut elements = Elements {
            rest: self.data,
            ..Elements::default()
        };
        let rest = &mut elements.rest;
        if self.code != EMPTY_LIST {
            elements.count = take_length(rest, self.code)?;
        }
        if self.kind() == ARRAY && !rest.is_empty() {
            let mut code = take(rest, 1)?[0];
            if code == DESCRIBED {
                elements.descriptor = Some(Self::read(rest)?);
                code = take(rest, 1)?[0];
            }
            elements.code = Some(code);
        }
        if elements.count > rest.len().max(EMPTY_ELEMENTS_MAX)
            || self.kind() == MAP && elements.count % 2 == 1
        {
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
                let (descriptor, content) = self.described()?;
                nested(descriptor)?;
                nested(content)
            }
            LIST | MAP | ARRAY => {
                let mut elements = self.elements()?;
                elements.descriptor.map_or(Ok(()), nested)?;
                elements.try_for_each(|it| nested(it?))?;
                match elements.rest {
                    [] => Ok(()),
                    _ => Err(Failure::malformed(
                        "a compound value is larger than its elements",
                    )),
                }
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

/// Appends a list or a map. `put_elements` returns their number, in which keys count too.
pub(crate) fn put_compound(
    out: &mut Vec<u8>,
    kind: u8,
    put_elements: impl FnOnce(&mut Vec<u8>) -> usize,
) {
    let start = out.len() + 1;
    put_fixed(out, kind | LONG_FORM, &[0; 8]);
    let count = put_elements(out);
    let mut header = &mut out[start..];
    let size = header.len() - 4;
    header.put_u32(size as u32);
    header.put_u32(count as u32);
}
