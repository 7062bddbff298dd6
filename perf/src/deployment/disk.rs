//! A separate file system for one broker under test, or for a whole run. A benchmark can freeze the
//! file system to emulate a hanging disk, or put it on an emulated cloud volume.
//!
//! The script `perf/peers/loop-disk` does the work. It reads `freeze` and `unfreeze` from its
//! standard input, and prints a line after mounting and after each command.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, bail};

/// A file system on a loop device. A helper process owns the mount, so that it is thawed and
/// unmounted however this process ends: a process that waits for a frozen file system cannot even
/// be killed.
pub(super) struct LoopDisk {
    helper: Child,
    responses: BufReader<ChildStdout>,
    volume: Option<fuser::BackgroundSession>,
}

impl LoopDisk {
    /// Mounts an empty file system on `dir`. Its `kind` is `ext4` or `xfs`.
    pub(super) fn mount(dir: &Path, kind: &str) -> anyhow::Result<Self> {
        // The helper gets its own process group, so that Ctrl-C does not reach it.
        let mut helper = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/peers/loop-disk"))
            .arg(dir)
            .arg(kind)
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let responses = BufReader::new(helper.stdout.take().context("stdout is piped")?);
        let mut disk = Self {
            helper,
            responses,
            volume: None,
        };
        disk.wait_for_response()
            .context("cannot mount a loop device, which needs root")?;
        Ok(disk)
    }

    /// Mounts an empty file system on `dir`, backed by an emulated cloud volume.
    pub(super) fn mount_cloud_volume(dir: &Path) -> anyhow::Result<Self> {
        let volume = super::cloud_volume::mount(&dir.with_extension("img"))?;
        let mut disk = Self::mount(dir, "ext4")?;
        disk.volume = Some(volume);
        Ok(disk)
    }

    /// Blocks all writes, or lets them continue.
    pub(super) fn set_frozen(&mut self, frozen: bool) -> anyhow::Result<()> {
        let commands = self.helper.stdin.as_mut().context("stdin is piped")?;
        commands.write_all(if frozen { b"freeze\n" } else { b"unfreeze\n" })?;
        self.wait_for_response().context("fsfreeze failed")
    }

    /// Waits for a line from the helper. If the helper exits instead, fails with its error output.
    fn wait_for_response(&mut self) -> anyhow::Result<()> {
        let mut text = String::new();
        if self.responses.read_line(&mut text)? > 0 {
            return Ok(());
        }
        let errors = self.helper.stderr.as_mut().context("stderr is piped")?;
        errors.read_to_string(&mut text)?;
        bail!("{}", text.trim())
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        // `wait` first closes the helper's standard input, which makes the helper unmount and exit.
        let _ = self.helper.wait();
    }
}
