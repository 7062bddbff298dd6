//! Staging memory where there is a kernel: mapped files, which the page cache keeps.

use std::ffi::c_void;
use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{Ordering, compiler_fence};

use rustix::fs::{FallocateFlags, fallocate, fstatfs};
use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::names::off_loop;

/// File systems that write a file's bytes where they had room for them once, as statfs(2) tells them:
/// tmpfs, ext4 and XFS. Another may find no room for a store, and end the process for it.
const MAGICS: [u32; 3] = [0x0102_1994, 0xef53, 0x5846_5342];

/// Who may read what is in it: this user. Records may be private, and the directory is everybody's.
const MODE: u32 = 0o600;

/// A mapped file, unmapped when dropped.
pub(crate) struct Mapped {
    data: NonNull<u8>,
    bytes: usize,
}

// SAFETY: the mapping belongs to the process, not to a thread, and nothing but this value knows of
// it.
unsafe impl Send for Mapped {}

impl Drop for Mapped {
    fn drop(&mut self) {
        // SAFETY: it was mapped with this address and length, and nobody has a reference into it.
        let unmapped = unsafe { munmap(self.data.as_ptr().cast::<c_void>(), self.bytes) };
        if let Err(error) = unmapped {
            tracing::debug!(%error, "staging memory stays mapped");
        }
    }
}

impl Mapped {
    /// `from` fits there, as the caller has checked.
    pub(crate) fn write(&self, at: usize, from: &[u8]) {
        // SAFETY: `at` lies within the mapping.
        let to = unsafe { self.data.add(at) };
        // SAFETY: the range lies within the mapping, which is writable; `from` is memory of Rust's,
        // and so no part of it. No reference to it exists: it is never read here.
        unsafe { to.copy_from_nonoverlapping(NonNull::from(from).cast(), from.len()) };
        // Who comes after a kill sees the stores that had been made, in their order.
        compiler_fence(Ordering::SeqCst);
    }
}

pub(crate) async fn create(path: &Path, bytes: usize) -> io::Result<Mapped> {
    let path = path.to_owned();
    off_loop(move || {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(MODE)
            .open(&path)?;
        map(&file, bytes).inspect_err(|_| {
            // What is there of it would keep memory from everybody.
            drop(fs::remove_file(&path));
        })
    })
    .await
}

/// Whether such files can be made there. This one never has a name.
pub(crate) fn probe(dir: &Path) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    let options = options.read(true).write(true).mode(MODE);
    let file = options.custom_flags(libc::O_TMPFILE).open(dir)?;
    require_place(&file)
}

fn require_place(file: &fs::File) -> io::Result<()> {
    let magic = u32::try_from(fstatfs(file)?.f_type);
    if magic.is_ok_and(|magic| MAGICS.contains(&magic)) {
        return Ok(());
    }
    let what = "its file system is not tmpfs, ext4 or XFS, and may need more room for what is written again";
    Err(io::Error::new(io::ErrorKind::Unsupported, what))
}

fn map(file: &fs::File, bytes: usize) -> io::Result<Mapped> {
    require_place(file)?;
    fallocate(file, FallocateFlags::empty(), 0, bytes as u64)?;
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: a new mapping, at an address that the kernel chooses, of a file whose pages are all
    // there.
    let data = unsafe { mmap(null_mut(), bytes, access, MapFlags::SHARED, file, 0)? };
    let data = NonNull::new(data.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
    Ok(Mapped { data, bytes })
}

pub(crate) async fn read(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    let path = path.to_owned();
    off_loop(move || {
        // Neither a link nor a pipe is followed or waited for.
        let mut options = fs::OpenOptions::new();
        let options = options
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK);
        let file = options.open(&path)?;
        let found = file.metadata()?;
        let is_own = found.uid() == rustix::process::geteuid().as_raw();
        if !is_own || !found.is_file() || found.len() > bytes_max {
            tracing::warn!(path = %path.display(), "this is no staging ring of ours");
            return Err(io::ErrorKind::NotFound.into());
        }
        let mut bytes = Vec::with_capacity(found.len() as usize);
        file.take(bytes_max).read_to_end(&mut bytes)?;
        Ok(bytes)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_that_may_have_no_room_for_a_store_is_refused() {
        let file = fs::File::open("/proc/self/status").unwrap();
        let refused = require_place(&file).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::Unsupported);
    }
}
