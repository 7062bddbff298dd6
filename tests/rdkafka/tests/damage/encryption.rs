//! The run with encryption at rest. To locate the live bytes, it decrypts the files as
//! `docs/internals/storage.md` describes, without the storage crate.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tailwater_encryption::{FileCipher, MasterKey, MasterKeys, WRAPPED_KEY_BYTES};
use uuid::Uuid;

use crate::common::disk;
use crate::live_ranges::Live;

const KEY: [u8; 32] = [7; 32];
const KEY_VARIABLE: &str = "DAMAGE_MASTER_KEY";
/// The position of the wrapped directory key in the root file.
const DIRECTORY_KEY_AT: usize = 76;

pub(crate) fn is_enabled() -> bool {
    std::env::var_os(KEY_VARIABLE).is_some()
}

/// Runs this test in an environment from which every broker and `verify` inherits a master key.
pub(crate) fn run_again(flips: u64, seed: u64) {
    println!("with encryption:");
    let status = Command::new(std::env::current_exe().expect("the test has a path"))
        .args(["--flips", &flips.to_string(), "--seed", &seed.to_string()])
        .env(KEY_VARIABLE, &*MasterKey::from_bytes(KEY).to_base64())
        .env("TAILWATER_ENCRYPTION_KEY", format!("env:{KEY_VARIABLE}"))
        .status();
    assert!(status.expect("the test starts").success());
}

/// Returns the two copies of the key in each topic's key file.
pub(crate) fn key_copies(data: &Path) -> Live {
    let copies = [0, 4096].map(|at| at..at + WRAPPED_KEY_BYTES as u64);
    let files = disk::files(data)
        .into_iter()
        .filter(|file| file.ends_with("key"));
    files.map(|file| (file, copies.to_vec())).collect()
}

/// Reads a file of a data directory, and decrypts it if this run uses encryption.
pub(crate) fn read_plaintext(file: &Path) -> Vec<u8> {
    let stored = fs::read(file).expect("readable");
    if !is_enabled() {
        return stored;
    }
    let data = file.ancestors().find(|dir| dir.join("root").is_file());
    let data = data.expect("the file is in a data directory");
    let name = file
        .strip_prefix(data)
        .expect("an ancestor")
        .to_string_lossy();
    let (first, _) = name.split_once('/').expect("a subdirectory");
    let unwrap = |path: PathBuf, at: usize, context: &[u8]| {
        let wrapped = &fs::read(path).expect("readable")[at..][..WRAPPED_KEY_BYTES];
        let master = MasterKeys::new(MasterKey::from_bytes(KEY), Vec::new());
        master.unwrap(wrapped, context).expect("an intact key")
    };
    let key = match Uuid::try_parse(first) {
        Ok(topic) => unwrap(
            data.join(first).join("key"),
            0,
            &[b"local topic ", &topic.as_bytes()[..]].concat(),
        ),
        Err(_) => unwrap(data.join("root"), DIRECTORY_KEY_AT, b"data directory"),
    };
    let mut plaintext = vec![0; stored.len()];
    let name = name.trim_start_matches("wal/");
    FileCipher::new(&key, name.as_bytes()).decrypt(0, &stored, &mut plaintext);
    plaintext
}
