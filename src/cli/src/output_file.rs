//! Creates and replaces the files in which commands save records, secrets and settings.
//!
//! Only its owner can read a new file. A file that replaces another gets that file's owner, group,
//! mode and ACL, and is at no time open to more users than the old one.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufWriter, IsTerminal as _, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr};
use rustix::io::Errno;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;
use tailwater_terminal::{TerminalSafe, notice};

const PRIVATE_MODE: u32 = 0o600;
/// The bits of a mode that allow reading, writing and executing.
const PERMISSION_BITS: u32 = 0o777;

/// The extended attribute that holds a file's POSIX ACL. See acl(5).
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The maximum size of an extended attribute on Linux.
const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;

/// Creates a file that only its owner can read. Fails if `path` exists, also as a symbolic link.
pub(crate) fn create_private(path: &Path) -> io::Result<File> {
    File::options()
        .write(true)
        .create_new(true)
        .mode(PRIVATE_MODE)
        .open(path)
}

/// Writes `text` to a file like [`write_output`].
pub(crate) fn write_text(path: &Path, text: &str) -> anyhow::Result<()> {
    write_output(Some(path), |out, _| Ok(out.write_all(text.as_bytes())?))
}

/// Calls `fill` to write to `path` or standard output. A regular file appears atomically, once it
/// is complete.
///
/// The second argument of `fill` tells whether the output is a terminal.
pub(crate) fn write_output(
    path: Option<&Path>,
    fill: impl FnOnce(&mut dyn Write, bool) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let Some(path) = path.filter(|path| path.as_os_str() != "-") else {
        let stdout = io::stdout();
        return write_stream(stdout.lock(), stdout.is_terminal(), fill);
    };

    let named = || path.display().to_string();
    let old = match path.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        found => Some(found.with_context(named)?),
    };

    // Only regular files can be replaced by renaming, so devices and pipes are written directly.
    if old.as_ref().is_some_and(|old| !old.is_file()) {
        let device = File::options().write(true).open(path).with_context(named)?;
        let is_terminal = device.is_terminal();
        return write_stream(device, is_terminal, fill);
    }

    // Replace the target of a symbolic link, and not the link, which may be `/dev/stdout`.
    if path.is_symlink() {
        let target = path.canonicalize();
        let target = target.with_context(|| format!("cannot follow the link {}", named()))?;
        return write_atomically(&target, old.as_ref(), fill);
    }
    write_atomically(path, old.as_ref(), fill)
}

/// Calls `fill` to write to a stream, and escapes control characters if the stream is a terminal.
fn write_stream(
    stream: impl Write,
    is_terminal: bool,
    fill: impl FnOnce(&mut dyn Write, bool) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut out = TerminalSafe::new(BufWriter::new(stream), is_terminal);
    fill(&mut out, is_terminal)?;
    Ok(out.flush()?)
}

/// Calls `fill` to write `PATH.RANDOM.partial`, and renames that file to `path` once it is complete.
/// `old` describes the file that is at `path` now.
fn write_atomically(
    path: &Path,
    old: Option<&Metadata>,
    fill: impl FnOnce(&mut dyn Write, bool) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let random = u32::from_ne_bytes(tailwater_security::random_bytes());
    let mut partial = path.as_os_str().to_owned();
    partial.push(format!(".{random:08x}.partial"));
    let partial = PathBuf::from(partial);
    let named = || path.display().to_string();

    // Register signals before creating the file, so that they are queued until the cleanup thread
    // is running.
    let signals = Signals::new([SIGINT, SIGTERM])?;
    let file = create_private(&partial).with_context(named)?;

    let complete = || -> anyhow::Result<()> {
        remove_on_signal(signals, partial.clone())?;
        if let Some(old) = old {
            copy_access(path, old, &file)
                .with_context(|| format!("cannot keep the permissions of {}", named()))?;
        }

        let mut out = BufWriter::new(&file);
        fill(&mut out, false)?;
        out.flush()?;
        file.sync_all()?;
        fs::rename(&partial, path).with_context(named)
    };

    // Report the original error, not a failure to clean up.
    complete().inspect_err(|_| _ = fs::remove_file(&partial))
}

/// Gives `new` the owner, the group, the ACL and the mode of the file at `path`, which `old`
/// describes. In that order, no step grants access that the old file does not.
fn copy_access(path: &Path, old: &Metadata, new: &File) -> io::Result<()> {
    let created = new.metadata()?;
    if created.gid() != old.gid() && fchown(new, None, Some(old.gid())).is_err() {
        // The old permissions would apply to the members of another group.
        notice!(
            "warning: cannot keep the group of {}, so only you will have access to it",
            path.display()
        );
        return Ok(());
    }
    if created.uid() != old.uid() && fchown(new, Some(old.uid()), None).is_err() {
        notice!("warning: {} will belong to you", path.display());
    }

    // The new file may have inherited an ACL from its directory, which the old file need not have.
    let mut acl = vec![0; ATTRIBUTE_BYTES_MAX];
    let copied = match getxattr(path, ACL_ATTRIBUTE, &mut acl[..]) {
        Ok(length) => fsetxattr(new, ACL_ATTRIBUTE, &acl[..length], XattrFlags::empty()),
        Err(Errno::NODATA) => fremovexattr(new, ACL_ATTRIBUTE),
        Err(error) => Err(error),
    };
    if !matches!(copied, Err(Errno::NODATA | Errno::OPNOTSUPP)) {
        copied?;
    }

    // A file system without permissions, such as FAT, gives all files one mode and rejects chmod.
    let mode = old.mode() & PERMISSION_BITS;
    if created.mode() & PERMISSION_BITS != mode {
        new.set_permissions(Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Spawns a thread that deletes `file` and terminates the process on the first signal.
fn remove_on_signal(mut signals: Signals, file: PathBuf) -> io::Result<()> {
    let remove = move || {
        for signal in signals.forever() {
            // If the file has already been renamed to its final name, it is complete and is kept.
            let _ = fs::remove_file(&file);
            let _ = signal_hook::low_level::emulate_default_handler(signal);
        }
    };
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(remove)?;
    Ok(())
}
