//! Encrypts the objects that the broker uploads to object storage, with AES-256-GCM.
//!
//! The caller splits an object into numbered *chunks*, and calls [`ObjectCipher::seal`] for each.
//! Every chunk has its own authentication tag, so a ranged read can decrypt it with
//! [`ObjectCipher::open`] without downloading the rest.
//!
//! An object's key is derived from a data key and a random salt that is new each time the object is
//! encrypted, so the chunk number is a unique nonce. The object's name, the chunk number and a flag
//! for the last chunk are associated data.

use ring::aead::{Aad, LessSafeKey, NONCE_LEN, Nonce};

use crate::{DataKey, EncryptionError};

/// The length of the authentication tag that follows each chunk.
pub const TAG_BYTES: usize = 16;

/// The cipher of one upload of one object.
///
/// The object's name, the chunk number and a last-chunk flag are authenticated, so chunks cannot be
/// reordered or moved to another object, and an object cannot be truncated unnoticed.
#[derive(Debug)]
pub struct ObjectCipher {
    key: Box<LessSafeKey>,
    object_name: String,
}

impl ObjectCipher {
    /// Derives an object's cipher. The chunk number is the nonce, so a writer must use a new random
    /// `salt` each time that it encrypts an object, and seal each chunk number once.
    #[must_use]
    pub fn new(key: &DataKey, salt: &[u8; 32], object_name: &str) -> Self {
        Self {
            key: Box::new(key.derive_gcm("object", salt)),
            object_name: object_name.to_owned(),
        }
    }

    /// Encrypts a chunk of less than 64 GiB in place, and returns its tag.
    #[must_use]
    pub fn seal(&self, chunk: u64, is_last: bool, data: &mut [u8]) -> [u8; TAG_BYTES] {
        let (nonce, aad) = self.parameters(chunk, is_last);
        let tag = self.key.seal_in_place_separate_tag(nonce, aad, data);
        let tag = tag.expect("a chunk is shorter than GCM's limit");
        std::array::from_fn(|index| tag.as_ref()[index])
    }

    /// Decrypts a chunk in place. The plaintext is all but the last [`TAG_BYTES`] bytes.
    ///
    /// # Errors
    /// [`EncryptionError::Corrupt`] if authentication fails. The buffer's contents are then
    /// unspecified.
    pub fn open(
        &self,
        chunk: u64,
        is_last: bool,
        data_and_tag: &mut [u8],
    ) -> Result<(), EncryptionError> {
        let (nonce, aad) = self.parameters(chunk, is_last);
        let opened = self.key.open_in_place(nonce, aad, data_and_tag);
        opened.map(drop).map_err(|_| EncryptionError::Corrupt)
    }

    /// Returns a chunk's nonce, which holds its number and the last-chunk flag, and its associated
    /// data, which is the nonce followed by the object's name.
    fn parameters(&self, chunk: u64, is_last: bool) -> (Nonce, Aad<Vec<u8>>) {
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&chunk.to_le_bytes());
        nonce[8] = u8::from(is_last);
        let aad = [&nonce, self.object_name.as_bytes()].concat();
        (Nonce::assume_unique_for_key(nonce), Aad::from(aad))
    }
}
