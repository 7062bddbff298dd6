//! Encryption at rest: key wrapping, AES-256-XTS for local files and AES-256-GCM for objects.
//!
//! This crate has no I/O and no source of randomness. Callers pass in keys and salts, which must
//! come from a cryptographically secure generator.
//!
//! ```
//! use tailwater_encryption::{DataKey, FileCipher, MasterKey, MasterKeys};
//!
//! let master = MasterKeys::new(MasterKey::from_bytes([1; 32]), Vec::new());
//! let wrapped = master.wrap(&DataKey::from_bytes([2; 32]), b"topic", [3; 32]);
//! let cipher = FileCipher::new(&master.unwrap(&wrapped, b"topic")?, b"0/0.log");
//!
//! let (mut stored, mut read) = ([0; 16], [0; 16]);
//! cipher.encrypt(0, b"sixteen bytes ..", &mut stored);
//! cipher.decrypt(0, &stored, &mut read);
//! assert_eq!(&read, b"sixteen bytes ..");
//! # Ok::<(), tailwater_encryption::EncryptionError>(())
//! ```

mod file_cipher;
mod keys;
mod object_cipher;

pub use file_cipher::{CIPHER_BLOCK_BYTES, FileCipher, UNIT_BYTES};
pub use keys::{DataKey, KeyId, MasterKey, MasterKeys, WRAPPED_KEY_BYTES};
pub use object_cipher::{ObjectCipher, TAG_BYTES};
pub use zeroize::Zeroizing;

/// Error of parsing a key, unwrapping one, or decrypting. It never contains key material.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    /// The data key is intact, but was wrapped by a master key that is not configured.
    #[error(
        "wrong encryption key: the data needs the master key with ID {needed}, but \
         --encryption-key has ID {configured}; pass the needed key as --encryption-key, or as \
         --encryption-previous-key to rotate"
    )]
    WrongKey {
        /// The master key that wrapped the data key.
        needed: KeyId,
        /// The current master key.
        configured: KeyId,
    },
    /// A wrapped key or a chunk is damaged, or belongs somewhere else.
    #[error("the encrypted data is corrupt or was modified")]
    Corrupt,
    /// The text of a master key is in none of the accepted formats.
    #[error(
        "a master key must be 32 random bytes in base64 or hexadecimal; create one with \
         `tailwater keys generate`"
    )]
    InvalidKey,
}
