//! Makes compiled code executable in a way that systemd's `MemoryDenyWriteExecute` allows.
//!
//! Wasmtime writes code to anonymous memory, and would then make that executable with `mprotect`.
//! The packaged unit forbids this to the broker and to all its descendants. It does allow a new
//! mapping of a file that is executable and not writable, as the dynamic loader makes. So the code
//! is copied to a sealed file in memory, which is then mapped in its place.
//!
//! Dropping the setting and having the broker restrict only itself would need Linux 6.6, and would
//! leave the services unprotected.

use std::fs::File;
use std::io::Write as _;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use rustix::mm::{MapFlags, ProtFlags, mmap};
use rustix::param::page_size;
use wasmtime::CustomCodeMemory;

/// The replacement for Wasmtime's `mprotect`.
pub(super) struct FileBackedCode;

impl CustomCodeMemory for FileBackedCode {
    fn required_alignment(&self) -> usize {
        page_size()
    }

    fn publish_executable(&self, start: *const u8, length: usize) -> wasmtime::Result<()> {
        assert!(start.addr().is_multiple_of(page_size()) && length.is_multiple_of(page_size()));

        // SAFETY: Wasmtime passes the text section of a module that it is loading. That range is
        // initialized and readable, and nothing writes to it during this call.
        let code = unsafe { std::slice::from_raw_parts(start, length) };
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let mut file = File::from(memfd_create("wasm-code", flags)?);
        file.write_all(code)?;
        fcntl_add_seals(
            &file,
            SealFlags::WRITE | SealFlags::SHRINK | SealFlags::GROW,
        )?;

        // SAFETY: The range is whole pages within a mapping that Wasmtime owns and has made
        // read-only. The new pages have the same contents, which the seals keep from changing, so
        // all references into the range stay valid. Wasmtime unmaps them with the rest.
        unsafe {
            mmap(
                start.cast_mut().cast(),
                length,
                ProtFlags::READ | ProtFlags::EXEC,
                MapFlags::PRIVATE | MapFlags::FIXED,
                &file,
                0,
            )?;
        }
        Ok(())
    }

    /// Does nothing. Without guest debugging, Wasmtime calls this only before it unmaps the code.
    fn unpublish_executable(&self, _: *const u8, _: usize) -> wasmtime::Result<()> {
        Ok(())
    }
}
