//! Master keys, data keys and key wrapping.
//!
//! A [`DataKey`] encrypts data. It is stored only in wrapped form, that is, encrypted with the
//! operator's [`MasterKey`]. Rotating the master key therefore rewrites only the wrapped keys,
//! which have this layout (lengths in bytes):
//!
//! ```text
//!   version | master key ID | salt | encrypted data key | GCM tag | checksum
//!      1    |       8       |  32  |         32         |   16    |    4
//! ```
//!
//! No key is used directly. Each use derives its own with HKDF-SHA-256 (RFC 5869) and a label.

use std::fmt;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{aead, digest, hkdf};
use zeroize::Zeroizing;

use crate::{EncryptionError, TAG_BYTES};

const KEY_BYTES: usize = 32;
const VERSION: u8 = 1;
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;

/// The length of a wrapped key: version, master key ID, salt, encrypted key, tag and checksum. The
/// checksum needs no key, so a damaged ID is reported as corruption and not as a wrong key.
pub const WRAPPED_KEY_BYTES: usize =
    1 + ID_BYTES + SALT_BYTES + KEY_BYTES + TAG_BYTES + CHECKSUM_BYTES;

/// A 256-bit key that encrypts the data of one topic or directory. It is erased when dropped.
#[derive(Clone)]
pub struct DataKey(Zeroizing<[u8; KEY_BYTES]>);

impl DataKey {
    /// Creates a key from uniformly random bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(Zeroizing::new(bytes))
    }

    /// Derives an independent key for each combination of `label` and `context`.
    pub(crate) fn derive(&self, label: &str, context: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
        let mut derived = Zeroizing::new([0; KEY_BYTES]);
        hkdf::Salt::new(hkdf::HKDF_SHA256, b"tailwater")
            .extract(&*self.0)
            .expand(&[label.as_bytes(), &[0], context], hkdf::HKDF_SHA256)
            .and_then(|output| output.fill(&mut *derived))
            .expect("the output has the length of one digest");
        derived
    }

    pub(crate) fn derive_gcm(&self, label: &str, salt: &[u8; SALT_BYTES]) -> aead::LessSafeKey {
        let key = aead::UnboundKey::new(&aead::AES_256_GCM, &*self.derive(label, salt));
        aead::LessSafeKey::new(key.expect("the key has 256 bits"))
    }
}

impl fmt::Debug for DataKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DataKey").finish_non_exhaustive()
    }
}

/// The public fingerprint of a master key, displayed as 16 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId([u8; ID_BYTES]);

impl KeyId {
    /// Returns the ID of the master key that wrapped a data key.
    ///
    /// # Errors
    /// [`EncryptionError::Corrupt`] if `wrapped` is damaged.
    pub fn of_wrapped(wrapped: &[u8]) -> Result<Self, EncryptionError> {
        let wrapped = WrappedKey::parse(wrapped).ok_or(EncryptionError::Corrupt)?;
        Ok(wrapped.master)
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// A 256-bit key that the operator supplies, and that only wraps data keys.
#[derive(Debug, Clone)]
pub struct MasterKey {
    id: KeyId,
    secret: DataKey,
}

impl MasterKey {
    /// Creates a key from uniformly random bytes.
    #[must_use]
    pub fn from_bytes(bytes: [u8; 32]) -> Self {
        let secret = DataKey::from_bytes(bytes);
        let fingerprint = secret.derive("key id", &[]);
        let id = KeyId(std::array::from_fn(|index| fingerprint[index]));
        Self { id, secret }
    }

    /// Parses 32 bytes in base64 or hexadecimal, and ignores surrounding whitespace.
    ///
    /// # Errors
    /// [`EncryptionError::InvalidKey`] for anything else, so that a password is never taken for a
    /// key.
    pub fn parse(text: &[u8]) -> Result<Self, EncryptionError> {
        let text = text.trim_ascii();
        let digit = |byte: u8| char::from(byte).to_digit(16);
        let byte = |pair: &[u8]| u8::try_from(digit(pair[0])? * 16 + digit(pair[1])?).ok();

        // Text of 64 characters is hexadecimal, because 32 bytes in base64 have 44.
        let bytes = Zeroizing::new(if text.len() == 2 * KEY_BYTES {
            text.chunks(2).map(byte).collect()
        } else {
            STANDARD.decode(text).ok()
        });
        let bytes = bytes.as_deref().and_then(|bytes| bytes.try_into().ok());
        Ok(Self::from_bytes(bytes.ok_or(EncryptionError::InvalidKey)?))
    }

    /// Returns the secret key in base64, as [`Self::parse`] accepts it.
    #[must_use]
    pub fn to_base64(&self) -> Zeroizing<String> {
        Zeroizing::new(STANDARD.encode(self.secret.0.as_slice()))
    }

    /// Returns the key's fingerprint.
    #[must_use]
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Returns the key and nonce that wrap one data key. The nonce can be fixed, because each salt
    /// gives another key.
    fn wrapping_key(&self, salt: &[u8; SALT_BYTES]) -> (aead::LessSafeKey, aead::Nonce) {
        let nonce = aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN]);
        (self.secret.derive_gcm("wrap", salt), nonce)
    }
}

/// The current master key, and previous ones that only unwrap. Clones share the keys.
#[derive(Debug, Clone)]
pub struct MasterKeys {
    current: Arc<MasterKey>,
    previous: Arc<[MasterKey]>,
}

impl MasterKeys {
    /// Creates the set. `previous` is empty except during a rotation.
    #[must_use]
    pub fn new(current: MasterKey, previous: Vec<MasterKey>) -> Self {
        Self {
            current: Arc::new(current),
            previous: previous.into(),
        }
    }

    /// Returns the fingerprint of the current key.
    #[must_use]
    pub fn current_id(&self) -> KeyId {
        self.current.id
    }

    /// Returns whether there is a previous key.
    #[must_use]
    pub fn has_previous(&self) -> bool {
        !self.previous.is_empty()
    }

    /// Wraps `key` with the current master key, into [`WRAPPED_KEY_BYTES`] bytes. `context` says
    /// what the key is for, and is authenticated. `salt` must be random and new for every call.
    #[must_use]
    pub fn wrap(&self, key: &DataKey, context: &[u8], salt: [u8; 32]) -> Vec<u8> {
        let (cipher, nonce) = self.current.wrapping_key(&salt);
        let mut sealed = *key.0;
        let tag = cipher
            .seal_in_place_separate_tag(nonce, aead::Aad::from(context), &mut sealed)
            .expect("a key is shorter than GCM's limit");

        let id = &self.current.id.0;
        let mut wrapped = [&[VERSION][..], id, &salt, &sealed, tag.as_ref()].concat();
        wrapped.extend(checksum(&wrapped));
        wrapped
    }

    /// Unwraps a key with whichever master key wrapped it.
    ///
    /// # Errors
    /// [`EncryptionError::WrongKey`] if that key is not in this set, and
    /// [`EncryptionError::Corrupt`] if `wrapped` is damaged or has another `context`.
    pub fn unwrap(&self, wrapped: &[u8], context: &[u8]) -> Result<DataKey, EncryptionError> {
        let wrapped = WrappedKey::parse(wrapped).ok_or(EncryptionError::Corrupt)?;
        let mut all = std::iter::once(&*self.current).chain(&*self.previous);
        let master = all.find(|key| key.id == wrapped.master);
        let master = master.ok_or(EncryptionError::WrongKey {
            needed: wrapped.master,
            configured: self.current.id,
        })?;

        let (cipher, nonce) = master.wrapping_key(wrapped.salt);
        let mut buffer = Zeroizing::new(*wrapped.sealed);
        let key = cipher
            .open_in_place(nonce, aead::Aad::from(context), &mut *buffer)
            .map_err(|_| EncryptionError::Corrupt)?;
        Ok(DataKey::from_bytes(std::array::from_fn(|index| key[index])))
    }

    /// Returns whether `wrapped` is intact and was wrapped by the current master key.
    #[must_use]
    pub fn is_current(&self, wrapped: &[u8]) -> bool {
        KeyId::of_wrapped(wrapped) == Ok(self.current.id)
    }
}

/// The fields of a wrapped key.
struct WrappedKey<'a> {
    master: KeyId,
    salt: &'a [u8; SALT_BYTES],
    sealed: &'a [u8; KEY_BYTES + TAG_BYTES],
}

impl<'a> WrappedKey<'a> {
    /// Returns `None` if the length, the version or the checksum is wrong.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (covered, stored) = bytes.split_last_chunk()?;
        let (id, rest) = covered.strip_prefix(&[VERSION])?.split_first_chunk()?;
        let (salt, sealed) = rest.split_first_chunk()?;
        let wrapped = Self {
            master: KeyId(*id),
            salt,
            sealed: sealed.try_into().ok()?,
        };
        (checksum(covered) == *stored).then_some(wrapped)
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = digest::digest(&digest::SHA256, bytes);
    std::array::from_fn(|index| hash.as_ref()[index])
}
