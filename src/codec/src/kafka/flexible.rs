//! Defines messages and records in Kafka's flexible encoding (KIP-482), for those that the
//! `kafka-protocol` crate does not implement.
//!
//! The [`Field`] trait reads and writes one value, and is implemented here for the primitive types,
//! arrays and nullable values. [`flexible_structs!`](crate::flexible_structs) defines a structure
//! and implements the trait for it, field by field.

use std::sync::Arc;

use bytes::{BufMut as _, Bytes, BytesMut};
use uuid::Uuid;

use super::LengthEncoding::Compact;
use super::{Reader, Write as _, truncate_str};
use crate::DecodeError;

/// A string field.
pub type Text = Arc<str>;

/// Record batches, as slices that are written without copying. Null is read as empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecordSlices(pub Vec<Bytes>);

/// The destination of an encoding. The encoded bytes are all of `pieces`, followed by `buffer`.
///
/// Ordinary fields are appended to `buffer`. Record batches are not copied: the contents of
/// `buffer` move to `pieces`, and the batches are added after them.
#[derive(Debug, Default)]
pub struct Output {
    /// Everything up to the end of the last [`RecordSlices`].
    pub pieces: Vec<Bytes>,
    /// The rest.
    pub buffer: BytesMut,
}

/// A value with a flexible encoding. `version` is that of the whole message.
pub trait Field: Sized {
    /// Reads a value.
    ///
    /// # Errors
    /// Fails if the input is truncated or invalid.
    fn read(from: &mut Reader<'_>, version: i16) -> Result<Self, DecodeError>;

    /// Appends the value.
    fn write(&self, out: &mut Output, version: i16);

    /// Reads a nullable value. The default implementation is for structures. A nullable structure
    /// starts with one byte, which is negative for null.
    ///
    /// # Errors
    /// Like [`Field::read`].
    fn read_nullable(from: &mut Reader<'_>, version: i16) -> Result<Option<Self>, DecodeError> {
        if from.i8()? < 0 {
            return Ok(None);
        }
        Self::read(from, version).map(Some)
    }

    /// Appends the marker that precedes a present value, or the encoding of null.
    fn write_presence(is_present: bool, out: &mut Output) {
        out.buffer.put_i8(if is_present { 1 } else { -1 });
    }

    /// Returns the encoding in one buffer.
    fn encoded(&self, version: i16) -> Vec<u8> {
        let mut out = Output::default();
        self.write(&mut out, version);
        out.pieces.push(out.buffer.freeze());
        out.pieces.concat()
    }
}

macro_rules! fixed_size_fields {
    ($($type:ty: $read:ident, $write:ident;)*) => {$(
        impl Field for $type {
            fn read(from: &mut Reader<'_>, _: i16) -> Result<Self, DecodeError> {
                from.$read()
            }

            fn write(&self, out: &mut Output, _: i16) {
                out.buffer.$write(*self);
            }
        }
    )*};
}

fixed_size_fields! {
    i8: i8, put_i8;
    i16: i16, put_i16;
    i32: i32, put_i32;
    i64: i64, put_i64;
    Uuid: uuid, put_uuid;
}

impl Field for bool {
    fn read(from: &mut Reader<'_>, _: i16) -> Result<Self, DecodeError> {
        Ok(from.i8()? != 0)
    }

    fn write(&self, out: &mut Output, _: i16) {
        out.buffer.put_u8((*self).into());
    }
}

impl Field for Text {
    fn read(from: &mut Reader<'_>, version: i16) -> Result<Self, DecodeError> {
        from.non_null(|from| Self::read_nullable(from, version))
    }

    fn write(&self, out: &mut Output, _: i16) {
        out.buffer.put_str(Compact, truncate_str(self));
    }

    fn read_nullable(from: &mut Reader<'_>, _: i16) -> Result<Option<Self>, DecodeError> {
        Ok(from.nullable_str(Compact)?.map(|text| {
            // The default, an empty `Arc<str>`, needs no allocation.
            if text.is_empty() {
                Self::default()
            } else {
                text.into()
            }
        }))
    }

    fn write_presence(is_present: bool, out: &mut Output) {
        // A null string is encoded like a null array.
        Vec::<i8>::write_presence(is_present, out);
    }
}

impl<T: Field> Field for Vec<T> {
    fn read(from: &mut Reader<'_>, version: i16) -> Result<Self, DecodeError> {
        from.non_null(|from| Self::read_nullable(from, version))
    }

    fn write(&self, out: &mut Output, version: i16) {
        out.buffer.put_count(Compact, self.len());
        for element in self {
            element.write(out, version);
        }
    }

    fn read_nullable(from: &mut Reader<'_>, version: i16) -> Result<Option<Self>, DecodeError> {
        from.nullable_array(Compact, 1, |from| T::read(from, version))
    }

    fn write_presence(is_present: bool, out: &mut Output) {
        // A present array needs no marker, because its count already differs from null.
        if !is_present {
            out.buffer.put_null_array(Compact);
        }
    }
}

impl<T: Field> Field for Option<T> {
    fn read(from: &mut Reader<'_>, version: i16) -> Result<Self, DecodeError> {
        T::read_nullable(from, version)
    }

    fn write(&self, out: &mut Output, version: i16) {
        T::write_presence(self.is_some(), out);
        if let Some(value) = self {
            value.write(out, version);
        }
    }
}

impl Field for RecordSlices {
    fn read(from: &mut Reader<'_>, _: i16) -> Result<Self, DecodeError> {
        match from.nullable_bytes(Compact)? {
            None | Some([]) => Ok(Self::default()),
            Some(bytes) => Ok(Self(vec![Bytes::copy_from_slice(bytes)])),
        }
    }

    fn write(&self, out: &mut Output, _: i16) {
        out.buffer
            .put_count(Compact, self.0.iter().map(Bytes::len).sum());

        // End the current piece, so that the slices can follow it without being copied.
        if !self.0.is_empty() {
            out.pieces.push(out.buffer.split().freeze());
            out.pieces.extend_from_slice(&self.0);
        }
    }
}

/// Defines structures that implement [`Field`](crate::kafka::flexible::Field).
///
/// `name: Type [since 2]` is absent before version 2, and then has its default. `[until 2]` is
/// absent after version 2. Optional tagged fields may follow the others in ascending order, as
/// `[tag 0] name: Type`.
#[macro_export]
macro_rules! flexible_structs {
    ($(
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($field:ident: $type:ty $([since $since:literal])? $([until $until:literal])?,)*
            $([tag $tag:literal] $tagged:ident: $tagged_type:ty,)*
        }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Debug, Clone, Default, PartialEq, Eq)]
        #[allow(missing_docs, reason = "the fields are those of Kafka's protocol guide")]
        $visibility struct $name {
            $($visibility $field: $type,)*
            $($visibility $tagged: Option<$tagged_type>,)*
        }

        impl $crate::kafka::flexible::Field for $name {
            fn read(from: &mut $crate::kafka::Reader<'_>, version: i16) -> Result<Self, $crate::DecodeError> {
                let mut value = Self::default();
                // Read the fields that this version has. The range of versions starts at 0, or at
                // `0 + 2` for a field with `[since 2]`.
                $(if (0 $(+ $since)?..).contains(&version) $(&& version <= $until)? {
                    value.$field = $crate::kafka::flexible::Field::read(from, version)?;
                })*
                from.tagged(|_from, _tag| {
                    $(if _tag == $tag {
                        value.$tagged = Some($crate::kafka::flexible::Field::read(_from, version)?);
                        return Ok(true);
                    })*
                    Ok(false)
                })?;
                Ok(value)
            }

            fn write(&self, out: &mut $crate::kafka::flexible::Output, version: i16) {
                use $crate::kafka::{Write, flexible::Field};
                $(if (0 $(+ $since)?..).contains(&version) $(&& version <= $until)? {
                    Field::write(&self.$field, out, version);
                })*

                // Write the number of tagged fields that are present, and then those fields.
                let present: &[u32] = &[$(self.$tagged.is_some().into()),*];
                Write::put_varint(&mut out.buffer, present.iter().sum());
                $(if let Some(value) = &self.$tagged {
                    Write::put_tagged_field(&mut out.buffer, $tag, &Field::encoded(value, version));
                })*
            }
        }
    )*};
}
