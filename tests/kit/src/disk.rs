//! Helpers to assert that a directory is unchanged and to corrupt its files.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{DefaultHasher, Hasher};
use std::path::{Path, PathBuf};

/// The size and content hash of every file below a directory, by relative path. Directories map to
/// `None`.
pub type Contents = BTreeMap<PathBuf, Option<(usize, u64)>>;

/// Reads the contents of `dir` recursively.
pub fn contents(dir: &Path) -> Contents {
    let mut found = Contents::new();
    gather(dir, dir, &mut found);
    found
}

fn gather(root: &Path, dir: &Path, into: &mut Contents) {
    for entry in fs::read_dir(dir).into_iter().flatten() {
        let path = entry.expect("an entry").path();
        let name = path
            .strip_prefix(root)
            .expect("the path is inside the directory")
            .to_owned();
        if path.is_dir() {
            into.insert(name, None);
            gather(root, &path, into);
        } else {
            let bytes = fs::read(&path).expect("readable");
            let mut hasher = DefaultHasher::new();
            hasher.write(&bytes);
            into.insert(name, Some((bytes.len(), hasher.finish())));
        }
    }
}

/// Asserts that nothing below `dir` was created, removed or modified.
pub fn assert_unaltered(dir: &Path, before: &Contents) {
    let after = contents(dir);
    for (name, now) in &after {
        assert_eq!(
            Some(now),
            before.get(name),
            "{} was modified or created",
            name.display()
        );
    }
    for name in before.keys() {
        assert!(after.contains_key(name), "{} was removed", name.display());
    }
}

/// Returns all files below `dir`, sorted by path.
pub fn files(dir: &Path) -> Vec<PathBuf> {
    contents(dir)
        .into_iter()
        .filter(|(_, file)| file.is_some())
        .map(|(n, _)| dir.join(n))
        .collect()
}

/// Flips one bit of the byte at `position`.
pub fn flip(file: &Path, position: usize) {
    let mut bytes = fs::read(file).expect("readable");
    bytes[position] ^= 0x10;
    fs::write(file, bytes).expect("writable");
}

/// Byte positions of fields in the header block of Tailwater's files.
pub mod header {
    pub const VERSION: usize = 8;
    pub const INCOMPATIBLE: usize = 16;
    pub const CRC: usize = 4096 - 4;
}

/// Sets a byte in a file's header block and recomputes the block's checksum.
pub fn patch_header(file: &Path, position: usize, byte: u8) {
    let mut bytes = fs::read(file).expect("readable");
    bytes[position] = byte;
    let sum = tailwater_record::crc32c(&bytes[..header::CRC]);
    bytes[header::CRC..4096].copy_from_slice(&sum.to_le_bytes());
    fs::write(file, bytes).expect("writable");
}

/// Copies a directory recursively.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("readable") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).expect("copied");
        }
    }
}
