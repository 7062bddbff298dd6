//! Known-answer tests, a comparison with `xts-mode`, and the rejection of modified input.
#![allow(clippy::unwrap_used, reason = "tests")]

use aes::Aes256;
use aes::cipher::KeyInit;
use tailwater_encryption::{
    DataKey, EncryptionError, FileCipher, MasterKey, MasterKeys, ObjectCipher, UNIT_BYTES,
};
use xts_mode::{Xts128, get_tweak_default};

fn hex(text: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    (0..text.len()).step_by(2).map(byte).collect()
}

fn master(current: u8, previous: &[u8]) -> MasterKeys {
    let key = |byte: &u8| MasterKey::from_bytes([*byte; 32]);
    MasterKeys::new(key(&current), previous.iter().map(key).collect())
}

fn data_key() -> DataKey {
    DataKey::from_bytes([2; 32])
}

fn encrypt(cipher: &FileCipher, unit: u64, input: &[u8]) -> Vec<u8> {
    let mut output = vec![1; input.len()];
    cipher.encrypt(unit * UNIT_BYTES as u64, input, &mut output);
    output
}

fn decrypt(cipher: &FileCipher, unit: u64, input: &[u8]) -> Vec<u8> {
    let mut output = vec![1; input.len()];
    cipher.decrypt(unit * UNIT_BYTES as u64, input, &mut output);
    output
}

fn sealed_chunk() -> Vec<u8> {
    let mut data = *b"data";
    let tag = ObjectCipher::new(&data_key(), &[3; 32], "a").seal(5, true, &mut data);
    [&data[..], &tag].concat()
}

/// The inputs of vectors 10 to 14 of IEEE 1619-2007, with the first and last block that OpenSSL
/// computes for them.
#[test]
fn xts_matches_ieee_1619_vectors() {
    let key = |text| hex(text).try_into().unwrap();
    let cipher = FileCipher::from_keys(
        &key("2718281828459045235360287471352662497757247093699959574966967627"),
        &key("3141592653589793238462643383279502884197169399375105820974944592"),
    );
    let plaintext: Vec<u8> = (0..=255).chain(0..=255).collect();
    for (unit, first, last) in [
        (
            0xff,
            "1c3b3a102f770386e4836c99e370cf9b",
            "c4f36ffda9fcea70b9c6e693e148c151",
        ),
        (
            0xffff,
            "77a31251618a15e6b92d1d66dffe7b50",
            "a4f9e27b42af8100cb9d59cef9645803",
        ),
        (
            0xff_ffff,
            "e387aaa58ba483afa7e8eb469778317e",
            "2263a1eef52dd6888c309f5a7d712826",
        ),
        (
            0xffff_ffff,
            "bf53d2dade78e822a4d949a9bc6766b0",
            "4c82f335abb152c4a93411373aaa8220",
        ),
        (
            0xff_ffff_ffff,
            "64497e5a831e4a932c09be3e5393376d",
            "d609d273ad5b0d59631c531f6a0a57b9",
        ),
    ] {
        let stored = encrypt(&cipher, unit, &plaintext);
        assert!(stored.starts_with(&hex(first)) && stored.ends_with(&hex(last)));
        assert_eq!(decrypt(&cipher, unit, &stored), plaintext);
    }
}

#[test]
fn xts_matches_xts_mode_at_every_length() {
    for blocks in 1..=600_u64 {
        let data = [blocks as u8; 32];
        let tweak = [!blocks as u8; 32];
        let unit = blocks.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 13;
        let plaintext: Vec<u8> = (0..blocks * 16).map(|at| (at % 251) as u8).collect();
        let mut expected = plaintext.clone();
        Xts128::new(Aes256::new(&data.into()), Aes256::new(&tweak.into())).encrypt_area(
            &mut expected,
            UNIT_BYTES,
            unit.into(),
            get_tweak_default,
        );
        let cipher = FileCipher::from_keys(&data, &tweak);
        assert!(encrypt(&cipher, unit, &plaintext) == expected, "{blocks}");
        assert!(decrypt(&cipher, unit, &expected) == plaintext, "{blocks}");
    }
}

#[test]
fn torn_unit_decrypts_to_new_old_and_unwritten_sectors() {
    let cipher = FileCipher::new(&data_key(), b"a");
    let tear =
        |new: &[u8], old: &[u8]| [&new[..512], &[0; 512], &old[1024..2064], &[0; 2032]].concat();
    let new = [7; UNIT_BYTES];
    let old = [8; UNIT_BYTES];
    let stored = tear(&encrypt(&cipher, 3, &new), &encrypt(&cipher, 3, &old));
    assert_eq!(decrypt(&cipher, 3, &stored), tear(&new, &old));
}

/// The expected values were computed independently, with OpenSSL.
#[test]
fn formats_and_key_derivation_are_stable() {
    let wrapped = hex(
        "01225be3b64e4ad8ce0303030303030303030303030303030303030303030303030303030303030303f3498c0e5fe8\
         26a82fcdaffeba3a0173fa3f1c20fdb2c21885e17024980f46d263ba19fcf91578166ffd766fa24384ecf4a5540b",
    );
    assert_eq!(master(1, &[]).wrap(&data_key(), b"a", [3; 32]), wrapped);
    let key = master(1, &[]).unwrap(&wrapped, b"a").unwrap();
    assert_eq!(
        encrypt(&FileCipher::new(&key, b"a"), 1, &[0; 16]),
        hex("ac085551ae9cb7c229f3aecef6625052")
    );
    assert_eq!(
        sealed_chunk(),
        hex("0925e5e211ac8dd175364626c926ac0271a940d9")
    );
}

#[test]
fn distinguishes_wrong_master_key_from_corruption() {
    let wrapped = master(1, &[]).wrap(&data_key(), b"a", [3; 32]);
    let error = master(2, &[3]).unwrap(&wrapped, b"a").unwrap_err();
    assert!(
        matches!(error, EncryptionError::WrongKey { needed, .. } if needed == master(1, &[]).current_id())
    );
    let keys = master(2, &[1]);
    assert!(keys.unwrap(&wrapped, b"a").is_ok());
    assert!(master(1, &[]).is_current(&wrapped) && !keys.is_current(&wrapped));
    let is_corrupt = |bytes: &[u8], context: &[u8]| {
        keys.unwrap(bytes, context).err() == Some(EncryptionError::Corrupt)
    };
    assert!(is_corrupt(&wrapped, b"b"));
    for at in 0..wrapped.len() {
        let mut flipped = wrapped.clone();
        flipped[at] ^= 1;
        assert!(is_corrupt(&flipped, b"a") && is_corrupt(&wrapped[..at], b"a"));
    }
}

#[test]
fn rejects_modified_or_misplaced_chunk() {
    let opens = |salt, name, chunk, is_last, bytes: &mut [u8]| {
        let cipher = ObjectCipher::new(&data_key(), &[salt; 32], name);
        cipher.open(chunk, is_last, bytes).is_ok()
    };
    let mut chunk = sealed_chunk();
    assert!(opens(3, "a", 5, true, &mut chunk) && chunk.starts_with(b"data"));
    assert!(!opens(4, "a", 5, true, &mut sealed_chunk()));
    assert!(!opens(3, "b", 5, true, &mut sealed_chunk()));
    assert!(!opens(3, "a", 6, true, &mut sealed_chunk()));
    assert!(!opens(3, "a", 5, false, &mut sealed_chunk()));
    for at in 0..chunk.len() {
        let mut flipped = sealed_chunk();
        flipped[at] ^= 1;
        assert!(!opens(3, "a", 5, true, &mut flipped));
        assert!(!opens(3, "a", 5, true, &mut sealed_chunk()[..at]));
    }
}

#[test]
fn parses_only_base64_and_hexadecimal_keys() {
    let key = MasterKey::from_bytes([0xab; 32]);
    for text in [format!(" {}\n", *key.to_base64()), "aB".repeat(32)] {
        assert_eq!(MasterKey::parse(text.as_bytes()).unwrap().id(), key.id());
    }
    for length in [0, 16, 32, 44, 64] {
        assert!(MasterKey::parse(&vec![b'x'; length]).is_err());
    }
    assert!(!format!("{key:?}").contains("171, 171"));
}
