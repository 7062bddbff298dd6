//! Reads and writes *deletion vectors*, each of which has the positions of all deleted rows of one
//! data file ("Deletion Vectors" in Delta Lake's protocol).
//!
//! A commit that deletes rows removes each affected file, and adds it again with a new vector. All
//! vectors of a commit share one file:
//!
//! ```text
//! version (1) | size (4) | magic (4), 64-bit Roaring bitmap | CRC-32 (4) | size (4) | ...
//! ```

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use roaring::{RoaringBitmap, RoaringTreemap};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{OrFatal, Result, blocking};
use crate::location::{Location, READ_BYTES_MAX};

const FORMAT_VERSION: u8 = 1;
const MAGIC: u32 = 1_681_511_377;
/// The size of a vector's length field, and that of its checksum.
const FIELD_BYTES: usize = 4;
/// The values of [`Descriptor::storage_type`].
const BY_UUID: &str = "u";
const BY_URL: &str = "p";
const INLINE: &str = "i";
/// The digits of Z85 (<https://rfc.zeromq.org/spec/32/>), which encodes four bytes in five.
const Z85_DIGITS: &[u8; 85] =
    b"0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#";
const UUID_DIGITS: usize = 20;

/// The reference to a vector in an `add` or `remove` action.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Descriptor {
    storage_type: String,
    path_or_inline_dv: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    offset: Option<u32>,
    size_in_bytes: u32,
    cardinality: u64,
}

impl Descriptor {
    /// Returns the text that identifies the vector among those of one data file.
    pub(super) fn id(&self) -> String {
        let kind = &self.storage_type;
        let path = &self.path_or_inline_dv;
        match self.offset {
            Some(offset) => format!("{kind}{path}@{offset}"),
            None => format!("{kind}{path}"),
        }
    }

    /// Reads the vector of the data file `name`.
    pub(super) async fn read(&self, location: &Location, name: &str) -> Result<RoaringBitmap> {
        let action = format!("read the deletion vector of {name}");
        let size = self.size_in_bytes as usize;
        if size > READ_BYTES_MAX {
            return Err(format!("it exceeds {READ_BYTES_MAX} bytes")).or_fatal(&action);
        }

        let data = if self.storage_type == INLINE {
            let bytes = decode_z85(&self.path_or_inline_dv).filter(|bytes| bytes.len() >= size);
            let bytes = bytes.ok_or("it is not valid Z85").or_fatal(&action)?;
            Bytes::from(bytes).slice(..size)
        } else {
            let file = self.file_name(location)?;
            let file = file.ok_or("its location is invalid").or_fatal(&action)?;
            let start = u64::from(self.offset.unwrap_or(size_of_val(&FORMAT_VERSION) as u32));
            let range = start..start + (size + 2 * FIELD_BYTES) as u64;
            let ranges = std::slice::from_ref(&range);
            let frames = location.get_ranges(&file, ranges, size).await?;
            let data = frames.first().and_then(unframe);
            data.ok_or("its checksum is wrong").or_fatal(&action)?
        };

        let cardinality = self.cardinality;
        blocking(move || {
            let rows = decode(&data).filter(|rows| rows.len() == cardinality);
            rows.ok_or("it is corrupt").or_fatal(&action)
        })
        .await
    }

    /// Returns the name of the vector's file below `location`, or `None` if it has no valid one.
    fn file_name(&self, location: &Location) -> Result<Option<String>> {
        let path = &self.path_or_inline_dv;
        if self.storage_type == BY_URL {
            let url = percent_decode_str(path).decode_utf8_lossy();
            let local = url.strip_prefix("file://").or(url.strip_prefix("file:"));
            let name = location
                .name_of(&url)
                .or_else(|_| location.name_of(local.unwrap_or(&url)))?;
            return Ok(Some(name.to_owned()));
        }

        // The UUID may follow the name of a directory.
        let name = path
            .len()
            .checked_sub(UUID_DIGITS)
            .filter(|_| self.storage_type == BY_UUID)
            .and_then(|start| {
                let (directory, digits) = path.split_at_checked(start)?;
                let name = file_name(Uuid::from_slice(&decode_z85(digits)?).ok()?);
                let separator = if directory.is_empty() { "" } else { "/" };
                Some(format!("{directory}{separator}{name}"))
            });
        Ok(name)
    }
}

/// The file with the vectors of one commit, in memory.
pub(super) struct VectorFile {
    id: Uuid,
    bytes: Vec<u8>,
}

impl VectorFile {
    pub(super) fn new() -> Self {
        Self {
            id: Uuid::now_v7(),
            bytes: vec![FORMAT_VERSION],
        }
    }

    /// Appends a vector, and returns the reference to it.
    pub(super) fn push(&mut self, rows: &RoaringBitmap) -> Result<Descriptor> {
        const WRITING: &str = "write a deletion vector";
        let mut data = MAGIC.to_le_bytes().to_vec();
        RoaringTreemap::from_bitmaps([(0, rows.clone())])
            .serialize_into(&mut data)
            .or_fatal(WRITING)?;

        // The log stores both numbers as signed integers.
        let offset = i32::try_from(self.bytes.len()).or_fatal(WRITING)?;
        let size = i32::try_from(data.len()).or_fatal(WRITING)?;
        self.bytes.extend(size.to_be_bytes());
        self.bytes.extend(&data);
        self.bytes.extend(crc32fast::hash(&data).to_be_bytes());
        Ok(Descriptor {
            storage_type: BY_UUID.to_owned(),
            path_or_inline_dv: encode_z85(self.id.as_bytes()),
            offset: Some(offset.cast_unsigned()),
            size_in_bytes: size.cast_unsigned(),
            cardinality: rows.len(),
        })
    }

    /// Stores the file, unless it has no vectors.
    pub(super) async fn upload(self, location: &Location) -> Result<()> {
        if self.bytes == [FORMAT_VERSION] {
            return Ok(());
        }
        location.put(&file_name(self.id), self.bytes.into()).await
    }
}

fn file_name(id: Uuid) -> String {
    format!("deletion_vector_{id}.bin")
}

/// Returns a stored vector without its length and checksum, if both are right.
fn unframe(frame: &Bytes) -> Option<Bytes> {
    let (size, rest) = frame.split_first_chunk::<FIELD_BYTES>()?;
    let (data, checksum) = rest.split_last_chunk::<FIELD_BYTES>()?;
    let is_intact = u32::from_be_bytes(*size) as usize == data.len()
        && u32::from_be_bytes(*checksum) == crc32fast::hash(data);
    is_intact.then(|| frame.slice_ref(data))
}

/// Decodes the positions below 2^32. A sink reads no file with more rows.
fn decode(data: &[u8]) -> Option<RoaringBitmap> {
    let bitmaps = data.strip_prefix(&MAGIC.to_le_bytes())?;
    let rows = RoaringTreemap::deserialize_from(bitmaps).ok()?;
    let lowest = rows.bitmaps().find(|(high_bits, _)| *high_bits == 0);
    Some(lowest.map(|(_, rows)| rows.clone()).unwrap_or_default())
}

/// Encodes bytes whose number is a multiple of four.
fn encode_z85(bytes: &[u8]) -> String {
    let mut text = String::new();
    for group in bytes.as_chunks::<4>().0 {
        let number = u32::from_be_bytes(*group);
        for exponent in (0..5).rev() {
            let digit = number / 85_u32.pow(exponent) % 85;
            text.push(char::from(Z85_DIGITS[digit as usize]));
        }
    }
    text
}

fn decode_z85(text: &str) -> Option<Vec<u8>> {
    let (groups, []) = text.as_bytes().as_chunks::<5>() else {
        return None;
    };
    let mut bytes = Vec::new();
    for group in groups {
        let mut number: u32 = 0;
        for character in group {
            let digit = Z85_DIGITS.iter().position(|digit| digit == character)?;
            number = number.checked_mul(85)?.checked_add(digit as u32)?;
        }
        bytes.extend(number.to_be_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn z85_matches_the_example_of_its_specification() {
        let bytes = [0x86, 0x4F, 0xD2, 0x6F, 0xB5, 0x59, 0xF7, 0x5B];
        assert_eq!(encode_z85(&bytes), "HelloWorld");
        assert_eq!(decode_z85("HelloWorld").unwrap(), bytes);
        assert_eq!(decode_z85("#####"), None);
    }

    #[tokio::test]
    async fn vectors_are_read_from_each_kind_of_storage_and_checked() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().to_str().unwrap();
        let location = Location::open(root, &Vec::new()).await.unwrap();
        let rows = RoaringBitmap::from([3, 4, 70_000]);

        let mut file = VectorFile::new();
        file.push(&RoaringBitmap::from([1])).unwrap();
        let stored = file.push(&rows).unwrap();
        let name = format!("ab/{}", file_name(file.id));
        let mut bytes = file.bytes;
        location.put(&name, bytes.clone().into()).await.unwrap();

        let mut inline = bytes[stored.offset.unwrap() as usize + FIELD_BYTES..].to_vec();
        inline.truncate(inline.len() / 4 * 4);
        let variant = |kind: &str, path: String| Descriptor {
            storage_type: kind.to_owned(),
            path_or_inline_dv: path,
            ..stored.clone()
        };
        let descriptors = [
            variant(BY_UUID, format!("ab{}", stored.path_or_inline_dv)),
            variant(BY_URL, format!("file://{root}/{name}")),
            variant(INLINE, encode_z85(&inline)),
        ];
        for descriptor in &descriptors {
            assert_eq!(descriptor.read(&location, "a").await.unwrap(), rows);
        }

        let last_data_byte = bytes.len() - FIELD_BYTES - 1;
        bytes[last_data_byte] ^= 1;
        location.put(&name, bytes.into()).await.unwrap();
        let error = descriptors[0].read(&location, "a").await.unwrap_err();
        assert!(error.to_string().contains("checksum"), "{error}");
    }
}
