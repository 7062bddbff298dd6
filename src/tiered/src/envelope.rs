//! The envelope in which every object is stored in the bucket, so that corruption and tampering are
//! detected.
//!
//! [`seal`] cuts an object's contents into *chunks*, and wraps each in a *frame* with a checksum or
//! with encryption. [`open`] verifies the frames and returns the contents. A frame has one of two
//! layouts, where `!` is the bitwise complement:
//!
//! ```text
//! unencrypted: "TWOB" version 0 !version !0            chunk  CRC-32C
//! encrypted:   "TWOB" version 1 !version !1  salt[32]  chunk  GCM tag[16]
//! ```
//!
//! Every frame repeats the header and the salt, so a ranged read needs no second request. The
//! complements distinguish corruption from a newer version or a missing key. The CRC and the tag
//! also cover the object's name, the chunk's number and whether it is the last, so frames cannot be
//! swapped or cut off unnoticed.

use bytes::{Bytes, BytesMut};
use tailwater_encryption::{DataKey, ObjectCipher, TAG_BYTES};
use tailwater_record::{crc32c, crc32c_append};
use tailwater_shards::{random_secret, yield_now};

use crate::RemoteError;

/// The size of the contents in each frame except an object's last. Ranged reads download whole
/// chunks.
pub const CHUNK_BYTES: usize = 256 << 10;

const MAGIC: [u8; 4] = *b"TWOB";
pub(crate) const VERSION: u8 = 2;
const HEADER_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const CRC_BYTES: usize = 4;

/// The values of the header's cipher byte.
const UNENCRYPTED: u8 = 0;
const ENCRYPTED: u8 = 1;

type Salt = [u8; SALT_BYTES];

/// Returns the bytes that a frame adds to its chunk.
pub(crate) const fn overhead_bytes(is_encrypted: bool) -> usize {
    HEADER_BYTES
        + if is_encrypted {
            SALT_BYTES + TAG_BYTES
        } else {
            CRC_BYTES
        }
}

/// Returns the size of the frames that hold an object's first `content_bytes` bytes.
pub(crate) fn stored_bytes(content_bytes: u64, is_encrypted: bool) -> u64 {
    content_bytes + content_bytes.div_ceil(CHUNK_BYTES as u64) * overhead_bytes(is_encrypted) as u64
}

/// Returns the CRC-32C of an unencrypted chunk and of its place in its object.
fn checksum(name: &str, number: u64, is_last: bool, chunk: &[u8]) -> [u8; CRC_BYTES] {
    let mut crc = crc32c(name.as_bytes());
    crc = crc32c_append(crc, &number.to_le_bytes());
    crc = crc32c_append(crc, &[u8::from(is_last)]);
    crc32c_append(crc, chunk).to_le_bytes()
}

/// An object that is ready to be uploaded.
pub(crate) struct SealedObject {
    /// The object's name in the bucket.
    pub(crate) name: String,
    /// Its contents, in order.
    pub(crate) frames: Vec<Bytes>,
}

/// The encoder of one object. It draws its own salt and numbers the chunks itself, so no nonce is
/// used twice.
pub(crate) struct Sealer {
    name: String,
    cipher: Option<(Salt, ObjectCipher)>,
    frames: Vec<Bytes>,
}

impl Sealer {
    pub(crate) fn new(name: String, key: Option<&DataKey>) -> Self {
        let cipher = key.map(|key| {
            let salt = random_secret();
            (salt, ObjectCipher::new(key, &salt, &name))
        });
        Self {
            name,
            cipher,
            frames: Vec::new(),
        }
    }

    /// Starts a frame in an empty buffer. The caller then appends the chunk.
    pub(crate) fn begin_frame(&self, mut frame: BytesMut) -> BytesMut {
        let cipher = if self.cipher.is_some() {
            ENCRYPTED
        } else {
            UNENCRYPTED
        };
        frame.extend_from_slice(&MAGIC);
        frame.extend_from_slice(&[VERSION, cipher, !VERSION, !cipher]);
        if let Some((salt, _)) = &self.cipher {
            frame.extend_from_slice(salt);
        }
        frame
    }

    /// Checksums or encrypts a frame in place, and adds it to the object.
    pub(crate) fn end_frame(&mut self, mut frame: BytesMut, is_last: bool) {
        let number = self.frames.len() as u64;
        if let Some((_, cipher)) = &self.cipher {
            let tag = cipher.seal(number, is_last, &mut frame[HEADER_BYTES + SALT_BYTES..]);
            frame.extend_from_slice(&tag);
        } else {
            let crc = checksum(&self.name, number, is_last, &frame[HEADER_BYTES..]);
            frame.extend_from_slice(&crc);
        }
        self.frames.push(frame.freeze());
    }

    /// Returns the object's name and frames.
    pub(crate) fn finish(self) -> SealedObject {
        SealedObject {
            name: self.name,
            frames: self.frames,
        }
    }
}

/// Encodes a whole object, and yields between chunks. Empty contents take one frame.
pub(crate) async fn seal(name: &str, key: Option<&DataKey>, mut contents: &[u8]) -> Vec<Bytes> {
    let mut sealer = Sealer::new(name.to_owned(), key);
    loop {
        let (chunk, rest) = contents.split_at(contents.len().min(CHUNK_BYTES));
        let buffer = BytesMut::with_capacity(chunk.len() + overhead_bytes(key.is_some()));
        let mut frame = sealer.begin_frame(buffer);
        frame.extend_from_slice(chunk);
        sealer.end_frame(frame, rest.is_empty());
        if rest.is_empty() {
            return sealer.frames;
        }
        contents = rest;
        yield_now().await;
    }
}

/// Checks the header at the start of `frame`, and returns what follows it.
pub(crate) fn check_header<'a>(
    name: &str,
    frame: &'a [u8],
    has_key: bool,
) -> Result<&'a [u8], RemoteError> {
    let invalid = || RemoteError::corrupt(name, "invalid frame header");
    let fields = frame
        .strip_prefix(&MAGIC)
        .and_then(<[u8]>::split_first_chunk);
    let (&[version, cipher, not_version, not_cipher], rest) = fields.ok_or_else(invalid)?;
    if version != !not_version || cipher != !not_cipher {
        return Err(invalid());
    }

    if version != VERSION {
        return Err(RemoteError::UnsupportedVersion {
            object: name.to_owned(),
            version,
        });
    }

    match cipher {
        UNENCRYPTED if has_key => Err(RemoteError::wrong_key(
            name,
            "it is not encrypted, but --encryption-key is set",
        )),
        ENCRYPTED if !has_key => Err(RemoteError::wrong_key(
            name,
            "it is encrypted; set --encryption-key",
        )),
        UNENCRYPTED | ENCRYPTED => Ok(rest),
        _ => Err(invalid()),
    }
}

/// Consecutive frames of one object, as downloaded.
pub(crate) struct Frames<'a> {
    pub(crate) name: &'a str,
    pub(crate) stored: &'a [u8],
    /// The number of the first chunk.
    pub(crate) first_chunk: u64,
    /// Whether the last frame should be the object's last.
    pub(crate) reaches_end: bool,
}

impl Frames<'_> {
    /// Verifies the frames and appends their contents to `output`, which briefly needs room for one
    /// more tag. Yields between chunks.
    pub(crate) async fn open(
        &self,
        key: Option<&DataKey>,
        output: &mut Vec<u8>,
    ) -> Result<(), RemoteError> {
        let name = self.name;
        let frame_bytes_max = CHUNK_BYTES + overhead_bytes(key.is_some());
        let mut cipher: Option<(Salt, ObjectCipher)> = None;
        let mut stored = self.stored;
        let mut number = self.first_chunk;
        loop {
            let corrupt =
                move |problem| RemoteError::corrupt(name, format!("chunk {number} {problem}"));
            let (frame, rest) = stored.split_at(stored.len().min(frame_bytes_max));
            let is_last = self.reaches_end && rest.is_empty();
            let body = check_header(name, frame, key.is_some())?;

            if let Some(key) = key {
                // Decrypt in place at the end of `output`. All frames of an object must have the
                // same salt.
                let (salt, sealed) = body
                    .split_first_chunk()
                    .ok_or_else(|| corrupt("is truncated"))?;
                let (first_salt, cipher) =
                    cipher.get_or_insert_with(|| (*salt, ObjectCipher::new(key, salt, name)));
                let start = output.len();
                output.extend_from_slice(sealed);
                if salt != first_salt || cipher.open(number, is_last, &mut output[start..]).is_err()
                {
                    return Err(corrupt("fails authentication"));
                }
                output.truncate(output.len() - TAG_BYTES);
            } else {
                let (chunk, crc) = body
                    .split_last_chunk()
                    .ok_or_else(|| corrupt("is truncated"))?;
                if *crc != checksum(name, number, is_last, chunk) {
                    return Err(corrupt("fails its checksum"));
                }
                output.extend_from_slice(chunk);
            }

            if rest.is_empty() {
                return Ok(());
            }
            stored = rest;
            number += 1;
            yield_now().await;
        }
    }
}

/// Verifies a whole object and returns its contents.
pub(crate) async fn open(
    name: &str,
    key: Option<&DataKey>,
    stored: &[u8],
) -> Result<Bytes, RemoteError> {
    let mut contents = Vec::with_capacity(stored.len());
    let frames = Frames {
        name,
        stored,
        first_chunk: 0,
        reaches_end: true,
    };
    frames.open(key, &mut contents).await?;
    Ok(contents.into())
}
