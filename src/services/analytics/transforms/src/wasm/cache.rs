//! Keeps a module's machine code in the job's directory, so that a restart need not compile it.
//!
//! A file is named after the module's digest. Its first line repeats that digest and has the digest
//! of the code, which follows. The code runs outside the sandbox's checks, so it is used only if
//!
//! - the file belongs to the service's user, and nobody else may write to it,
//! - both digests match, which excludes a torn, corrupt or misplaced file, and
//! - Wasmtime finds that its version, its settings and the CPU are still the same.
//!
//! In any other case the module is compiled again. A job never fails because of its cache.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read as _, Seek as _, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::process::geteuid;
use tailwater_analytics_api::module_digest;
use wasmtime::{Engine, Module};

/// The permissions that let other users write to a file.
const FOREIGN_WRITE: Mode = Mode::WGRP.union(Mode::WOTH);

/// The locked file of one module, which may be empty.
pub(super) struct CacheEntry {
    file: File,
    digest: String,
}

impl CacheEntry {
    /// Opens or creates the file of a module, or returns `None` if that is impossible or unsafe. It
    /// waits while another task of the job has the file, so that only one of them compiles.
    pub(super) fn lock(directory: &Path, module: &[u8]) -> Option<Self> {
        let digest = module_digest(module);
        let file = open_locked(directory, &digest).ok()?;
        Some(Self { file, digest })
    }

    /// Returns the module, if the file has code that this engine can run.
    pub(super) fn load(&mut self, engine: &Engine) -> Option<Module> {
        let mut contents = Vec::new();
        self.file.read_to_end(&mut contents).ok()?;

        let header_end = contents.iter().position(|byte| *byte == b'\n')?;
        let (header, code) = contents.split_at(header_end + 1);
        if header != self.header(code).as_bytes() {
            return None;
        }

        // SAFETY: The bytes must be the unchanged output of `Module::serialize`. Only the service's
        // user can have written this file, and the digest shows that it is what `store` wrote.
        unsafe { Module::deserialize(engine, code) }.ok()
    }

    /// Replaces the file's contents. After a failure, the digest of the code does not match.
    pub(super) fn store(mut self, module: &Module) {
        if let Ok(code) = module.serialize()
            && self.write(&code).is_err()
        {
            // Give the space back, because the disk is probably full.
            let _ = self.file.set_len(0);
        }
    }

    fn write(&mut self, code: &[u8]) -> io::Result<()> {
        let header = self.header(code);
        self.file.set_len(0)?;
        self.file.rewind()?;
        self.file.write_all(header.as_bytes())?;
        self.file.write_all(code)
    }

    fn header(&self, code: &[u8]) -> String {
        format!("{} {}\n", self.digest, module_digest(code))
    }
}

fn open_locked(directory: &Path, name: &str) -> io::Result<File> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = rustix::fs::open(directory.join(name), flags, Mode::RUSR | Mode::WUSR)?;
    let file = File::from(file);

    let metadata = file.metadata()?;
    let mode = Mode::from_raw_mode(metadata.mode());
    if metadata.uid() != geteuid().as_raw() || mode.intersects(FOREIGN_WRITE) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }

    file.lock()?;
    Ok(file)
}

/// Deletes the code of all modules but those with these digests.
pub(crate) fn retain_cached(directory: &Path, digests: &[String]) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if !digests.iter().any(|digest| entry.file_name() == **digest) {
            // Another task of the job may have been faster.
            let _ = fs::remove_file(entry.path());
        }
    }
}
