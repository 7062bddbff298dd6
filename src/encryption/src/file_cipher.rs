//! AES-256-XTS (IEEE 1619) for local files.
//!
//! A file is divided into data units of 4 KiB. Block `j` of unit `n` is encrypted as follows, where
//! the multiplication is in GF(2^128):
//!
//! ```text
//!   mask       = AES(tweak key, n) * x^j
//!   ciphertext = AES(data key, plaintext ^ mask) ^ mask
//! ```
//!
//! The mode is written on the `aes` crate's parallel block interface, because `xts-mode` encrypts
//! one block at a time and is several times slower. The tests compare the two. Only whole blocks
//! are supported, without ciphertext stealing.
//!
//! Storage relies on aligned direct I/O, on positions that it computes in advance, and on sectors
//! that are written independently. XTS keeps all three. An authenticated mode would need a stored
//! nonce and tag for each block: a nonce derived from the position would repeat, because WAL files
//! are recycled and torn tails are written again.

use std::fmt;

use aes::cipher::consts::U16;
use aes::cipher::{
    Array, BlockCipherDecBackend, BlockCipherDecClosure, BlockCipherDecrypt, BlockCipherEncBackend,
    BlockCipherEncClosure, BlockCipherEncrypt, BlockSizeUser, KeyInit,
};
use aes::{Aes256, Aes256Enc, Block};

use crate::DataKey;

/// The size of an AES block. Each is encrypted independently, so a write may be torn at any
/// multiple of this.
pub const CIPHER_BLOCK_BYTES: usize = 16;

/// The size of an XTS data unit. The unit's number in its file is the tweak.
pub const UNIT_BYTES: usize = 4096;

const UNIT_BLOCKS: usize = UNIT_BYTES / CIPHER_BLOCK_BYTES;

/// The cipher of one file. It preserves lengths, and does not authenticate.
pub struct FileCipher {
    data: Aes256,
    tweak: Aes256Enc,
}

impl FileCipher {
    /// Derives the cipher of the file `name` from the key of its topic or directory.
    #[must_use]
    pub fn new(key: &DataKey, name: &[u8]) -> Self {
        Self::from_keys(
            &key.derive("xts data", name),
            &key.derive("xts tweak", name),
        )
    }

    /// Creates a cipher from Key1 and Key2 of IEEE 1619, which must differ.
    #[must_use]
    pub fn from_keys(data_key: &[u8; 32], tweak_key: &[u8; 32]) -> Self {
        Self {
            data: Aes256::new(data_key.into()),
            tweak: Aes256Enc::new(tweak_key.into()),
        }
    }

    /// Encrypts the bytes that belong at byte `position` of the file.
    ///
    /// # Panics
    /// Unless `position` is a multiple of [`UNIT_BYTES`], and both lengths are the same multiple of
    /// [`CIPHER_BLOCK_BYTES`].
    pub fn encrypt(&self, position: u64, input: &[u8], output: &mut [u8]) {
        let units = Units::new(&self.tweak, position, input, output);
        self.data.encrypt_with_backend(units);
    }

    /// Decrypts the bytes that were read at byte `position` of the file.
    ///
    /// A cipher block of zeros was never written, and decrypts to zeros like a hole in an
    /// unencrypted file. Encryption produces such a block with probability 2^-128.
    ///
    /// # Panics
    /// As [`Self::encrypt`].
    pub fn decrypt(&self, position: u64, input: &[u8], output: &mut [u8]) {
        let units = Units::new(&self.tweak, position, input, output);
        self.data.decrypt_with_backend(units);
    }
}

impl fmt::Debug for FileCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileCipher").finish_non_exhaustive()
    }
}

/// Consecutive data units to encrypt or decrypt.
///
/// This type implements the `aes` crate's closure traits. That crate calls it from a function that
/// is compiled for the CPU's widest vector instructions. Everything below is inlined into that
/// function, so that its loops use those instructions too.
struct Units<'a> {
    tweak: &'a Aes256Enc,
    /// The number of the first unit in its file.
    first: u64,
    input: &'a [u8],
    output: &'a mut [u8],
}

impl<'a> Units<'a> {
    fn new(tweak: &'a Aes256Enc, position: u64, input: &'a [u8], output: &'a mut [u8]) -> Self {
        assert!(position.is_multiple_of(UNIT_BYTES as u64));
        assert!(input.len().is_multiple_of(CIPHER_BLOCK_BYTES));
        assert_eq!(input.len(), output.len());
        Self {
            tweak,
            first: position / UNIT_BYTES as u64,
            input,
            output,
        }
    }

    /// Computes `cipher(input ^ mask) ^ mask` for every block. With `keeps_zeros`, an input block
    /// of zeros stays zeros.
    #[inline(always)]
    fn transform(self, keeps_zeros: bool, cipher: impl Fn(&mut [Block])) {
        let mut masks = Masks([[0; 2]; UNIT_BLOCKS]);
        let units = self.input.chunks(UNIT_BYTES);
        for (number, (input, output)) in
            (self.first..).zip(units.zip(self.output.chunks_mut(UNIT_BYTES)))
        {
            // Derive the unit's masks from its number.
            let mut tweak = Block::from(u128::from(number).to_le_bytes());
            self.tweak.encrypt_block(&mut tweak);
            masks.fill(u128::from_le_bytes(tweak.0));
            let masks = masks.0.as_flattened();

            // Mask the input, 64 bits at a time. Note any word of zeros, so that the search for
            // blocks of zeros can usually be skipped.
            let words = output.as_chunks_mut().0.iter_mut().zip(input.as_chunks().0);
            let mut has_zero_word = false;
            for ((to, from), mask) in words.zip(masks) {
                let word = u64::from_le_bytes(*from);
                has_zero_word |= word == 0;
                *to = (word ^ mask).to_le_bytes();
            }

            // Run the cipher on the whole unit, and mask the result again.
            cipher(Block::slice_as_chunks_mut(output).0);
            for (word, mask) in output.as_chunks_mut().0.iter_mut().zip(masks) {
                *word = (u64::from_le_bytes(*word) ^ mask).to_le_bytes();
            }

            if keeps_zeros && has_zero_word {
                copy_zero_blocks(input, output);
            }
        }
    }
}

impl BlockSizeUser for Units<'_> {
    type BlockSize = U16;
}

impl BlockCipherEncClosure for Units<'_> {
    #[inline(always)]
    fn call<B: BlockCipherEncBackend<BlockSize = U16>>(self, backend: &B) {
        // Do not keep blocks of zeros (`false`): plaintext zeros must be encrypted like any data.
        self.transform(
            false,
            #[inline(always)]
            |blocks| {
                let (groups, rest) = Array::slice_as_chunks_mut(blocks);
                for group in groups {
                    backend.encrypt_par_blocks_inplace(group);
                }
                for block in rest {
                    backend.encrypt_block_inplace(block);
                }
            },
        );
    }
}

impl BlockCipherDecClosure for Units<'_> {
    #[inline(always)]
    fn call<B: BlockCipherDecBackend<BlockSize = U16>>(self, backend: &B) {
        // Keep blocks of zeros (`true`), because they are parts of the file that were never
        // written.
        self.transform(
            true,
            #[inline(always)]
            |blocks| {
                let (groups, rest) = Array::slice_as_chunks_mut(blocks);
                for group in groups {
                    backend.decrypt_par_blocks_inplace(group);
                }
                for block in rest {
                    backend.decrypt_block_inplace(block);
                }
            },
        );
    }
}

fn copy_zero_blocks(input: &[u8], output: &mut [u8]) {
    for (to, from) in output.as_chunks_mut().0.iter_mut().zip(input.as_chunks().0) {
        if *from == [0; CIPHER_BLOCK_BYTES] {
            *to = *from;
        }
    }
}

/// The XTS masks of one data unit. Entry `j` holds the low and high word of the mask of block `j`,
/// which is the encrypted tweak times x^j in GF(2^128).
#[repr(align(64))]
struct Masks([[u64; 2]; UNIT_BLOCKS]);

impl Masks {
    /// The number of masks that are computed independently of each other, which lets the compiler
    /// vectorize.
    const STRIDE: usize = 32;

    /// Computes all masks from the encrypted `tweak`. The first `STRIDE` masks come from the tweak
    /// itself, and each later mask from the one `STRIDE` places before it.
    #[inline(always)]
    fn fill(&mut self, tweak: u128) {
        for (index, mask) in self.0[..Self::STRIDE].iter_mut().enumerate() {
            *mask = times_x_to_the([tweak as u64, (tweak >> 64) as u64], index);
        }
        for index in Self::STRIDE..UNIT_BLOCKS {
            self.0[index] = times_x_to_the(self.0[index - Self::STRIDE], Self::STRIDE);
        }
    }
}

/// Multiplies by x^`power` modulo x^128 + x^7 + x^2 + x + 1, in constant time. `power` is at most
/// 57, because the reduction shifts `power` bits left by 7, and they must still fit in 64 bits.
#[inline(always)]
fn times_x_to_the([low, high]: [u64; 2], power: usize) -> [u64; 2] {
    // Take the top `power` bits of each word. The shift has two steps, because a single shift by 64
    // would overflow when `power` is 0.
    let carry = low >> 1 >> (63 - power);
    let overflow = high >> 1 >> (63 - power);

    // Reduce the bits beyond x^127, using x^128 = x^7 + x^2 + x + 1.
    let reduced = overflow ^ (overflow << 1) ^ (overflow << 2) ^ (overflow << 7);
    [(low << power) ^ reduced, (high << power) | carry]
}
