//! Transparent encryption of [`File`](crate::File)s.
//!
//! The broker installs a [`FileKeys`] on each shard with [`set_file_keys`]. `File::open` asks it
//! for the cipher of every file, and the file then passes its writes through [`encrypt`] and its
//! reads through [`decrypt`].
//!
//! The keys are a property of the shard, not an argument of `open`, so that no caller can forget
//! them.

use std::any::Any;
use std::io;
use std::path::Path;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_encryption::{CIPHER_BLOCK_BYTES, FileCipher};

use crate::buf::{DmaBuf, SharedBuf};
use crate::context;

/// The source of the ciphers of a shard's files.
pub trait FileKeys: Any {
    /// Returns the cipher of a file that has just been opened, or `None` if it is not encrypted. If
    /// `for_writing`, the key must be stored before this returns.
    fn cipher<'a>(
        &'a self,
        path: &'a Path,
        for_writing: bool,
    ) -> LocalBoxFuture<'a, io::Result<Option<Rc<FileCipher>>>>;
}

/// Sets the keys of the files that the current shard opens from now on.
pub fn set_file_keys(keys: Option<Rc<dyn FileKeys>>) {
    context::with(|context| context.file_keys.replace(keys));
}

/// Returns the current shard's keys.
pub fn file_keys() -> Option<Rc<dyn FileKeys>> {
    context::with(|context| context.file_keys.borrow().clone())
}

/// Encrypts the bytes that will be written at file position `pos`. The result is a copy, because
/// consumers may be reading `plaintext`.
pub(crate) fn encrypt<'a>(
    cipher: &'a FileCipher,
    pos: u64,
    plaintext: &'a [u8],
) -> LocalBoxFuture<'a, SharedBuf> {
    Box::pin(async move {
        let step = |at, from: &_, to: &mut _| cipher.encrypt(pos + at, from, to);
        DmaBuf::mapped_in_steps(plaintext, step).await.freeze()
    })
}

/// Decrypts the result of a read. A partial cipher block at the end, which only a damaged file has,
/// is omitted.
pub(crate) fn decrypt(cipher: &FileCipher, pos: u64, stored: Bytes) -> LocalBoxFuture<'_, Bytes> {
    Box::pin(async move {
        let (whole_blocks, _partial_block) = stored.as_chunks::<CIPHER_BLOCK_BYTES>();
        let ciphertext = whole_blocks.as_flattened();
        if ciphertext.is_empty() {
            return Bytes::new();
        }

        let step = |at, from: &_, to: &mut _| cipher.decrypt(pos + at, from, to);
        DmaBuf::mapped_in_steps(ciphertext, step)
            .await
            .freeze()
            .bytes()
    })
}
