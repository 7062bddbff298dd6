//! The scratch brokers of `tailwater tune`, and their directories.
//!
//! A scratch broker is a child process that runs `tailwater serve` on a loopback port. It gets only
//! those of the user's settings that affect speed, so it cannot reach a real data directory,
//! cluster or bucket. Dropping a [`ScratchBroker`] kills it, and dropping a [`ScratchDir`] deletes
//! it.

use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{anyhow, bail};
use rustix::process::{Pid, Signal, kill_process};
use tailwater_client::security::random_bytes;
use tailwater_client::{Address, Config};
use tailwater_settings::Settings;
use tailwater_terminal::{notice, one_line};

use super::verdict::BrokerFlags;
use crate::child_process::CHILD_MARKER;
use crate::doctor::nearest_existing_dir;

const DIR_PREFIX: &str = "tailwater-tune-";

/// The keys that a scratch broker takes from the user's settings, and that can be swept.
pub(super) const SPEED_KEYS: [&str; 20] = [
    "shards",
    "log-shards",
    "cpus",
    "no-cpu-pinning",
    "poll",
    "spin-us",
    "napi-busy-poll-us",
    "engine",
    "latency-target",
    "memory",
    "wal-size",
    "wal-batch-size",
    "wal-max-in-flight",
    "wal-bypass-size",
    "disk-reserve",
    "disk-iops",
    "disk-bandwidth",
    "compression.type",
    "message.max.bytes",
    "log.flush.interval.messages",
];

/// Returns those of `keys` that the user has set.
pub(super) fn given(settings: &Settings, keys: &[&str]) -> BrokerFlags {
    let set = keys.iter().filter(|key| settings.is_set(key));
    set.filter_map(|key| Some(((*key).to_owned(), settings.value(key)?.0.to_owned())))
        .collect()
}

/// Returns an existing directory on the volume of `dir`, in which scratch files may be created. It
/// is never `dir` itself if that has any contents. The `offered` directories take precedence.
pub(super) fn location(dir: &Path, offered: &[PathBuf]) -> anyhow::Result<PathBuf> {
    let existing = nearest_existing_dir(dir).canonicalize()?;
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let is_on_volume = |path: &&Path| device(path) == device(&existing);

    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let has_contents = entries.any(|entry| {
        let name = entry.file_name();
        name != "lost+found" && !name.to_string_lossy().starts_with(DIR_PREFIX)
    });

    let mut choices = Vec::from_iter(offered.iter().map(PathBuf::as_path));
    if offered.is_empty() && has_contents {
        choices.extend(existing.parent());
    } else if offered.is_empty() {
        choices.push(&existing);
    }
    match choices.into_iter().find(is_on_volume) {
        Some(found) => Ok(found.to_owned()),
        None => bail!(
            "there is no place for scratch files on the volume of {}, which tune does not change: \
             name an existing directory on that volume with --scratch-dir",
            dir.display()
        ),
    }
}

/// A new directory, which is deleted on drop.
pub(super) struct ScratchDir(PathBuf);

impl ScratchDir {
    pub(super) fn create(parent: &Path) -> anyhow::Result<Self> {
        let suffix = u32::from_ne_bytes(random_bytes());
        let path = parent.join(format!("{DIR_PREFIX}{suffix:08x}"));
        std::fs::create_dir(&path).map_err(|error| {
            anyhow!(
                "cannot create {}: {error}; see --scratch-dir",
                path.display()
            )
        })?;
        Ok(Self(path))
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            notice!("warning: cannot delete {}: {error}", self.0.display());
        }
    }
}

/// Warns of the scratch directories in `parent`, which a killed `tune` may have left behind.
pub(super) fn warn_of_leftovers(parent: &Path) {
    for entry in std::fs::read_dir(parent).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(DIR_PREFIX) {
            notice!(
                "warning: {} is from another run of tune; delete it unless that is still running",
                entry.path().display()
            );
        }
    }
}

/// A running scratch broker.
pub(super) struct ScratchBroker {
    process: Child,
    /// The configuration of a client for the broker.
    pub(super) client: Config,
}

impl ScratchBroker {
    /// Starts the process, without waiting until it serves clients.
    pub(super) fn spawn(flags: &BrokerFlags) -> std::io::Result<Self> {
        #[expect(clippy::disallowed_types, reason = "this runs outside the shards")]
        let address = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;

        let mut command = Command::new(std::env::current_exe()?);
        command.args(["serve", "--log-level=off", &format!("--listen={address}")]);
        for (key, value) in flags {
            command.arg(format!("--set={key}={value}"));
        }
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("TAILWATER_") {
                command.env_remove(name);
            }
        }

        // Without a log, the pipe gets only the banner and a fatal error, so it cannot fill up. The
        // broker has its own process group, so that it does not get the terminal's signals.
        let process = command
            .env(CHILD_MARKER, "1")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()?;
        let client = Config::new(vec![Address {
            host: address.ip().to_string(),
            port: address.port(),
        }]);
        Ok(Self { process, client })
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Returns the reason if the process has exited.
    pub(super) fn exit_reason(&mut self) -> Option<String> {
        let status = self.process.try_wait().ok()??;
        let mut output = String::new();
        if let Some(mut pipe) = self.process.stderr.take() {
            // The exit status is the reason if the output is unreadable.
            let _ = pipe.read_to_string(&mut output);
        }
        let message = output
            .lines()
            .find_map(|line| line.strip_prefix("tailwater: "));
        let reason = message.map_or_else(|| status.to_string(), one_line);
        Some(format!("the broker exited: {reason}"))
    }

    /// Starts a graceful shutdown.
    pub(super) fn terminate(&self) {
        // This fails only if the process has exited.
        let _ = kill_process(Pid::from_child(&self.process), Signal::TERM);
    }
}

impl Drop for ScratchBroker {
    fn drop(&mut self) {
        // These fail only if the process has exited and has been waited for.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_files_stay_out_of_a_directory_with_contents() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        let data = root.join("data");
        assert_eq!(location(&data, &[]).unwrap(), root);

        std::fs::create_dir_all(data.join("lost+found")).unwrap();
        assert_eq!(location(&data, &[]).unwrap(), data);

        std::fs::write(data.join("root"), "").unwrap();
        assert_eq!(location(&data, &[]).unwrap(), root);
        assert!(location(&data, &["/proc".into()]).is_err());
    }

    #[test]
    fn speed_keys_exist() {
        let has = |name| tailwater_settings::BrokerKeys::has(&crate::boot::KafkaKeys, name);
        for name in SPEED_KEYS {
            let is_own = tailwater_settings::keys(&[]).any(|key| key.name == name);
            assert!(is_own || has(name), "{name}");
        }
    }
}
