//! Applies a configuration from a central cluster to the local broker by running `tailwater apply`.
//! The command is a child process, so it takes no memory while the broker is idle.
//!
//! - A *site* is a remote broker, such as this one, that a central cluster manages.
//! - The *upstream* is that central cluster.
//! - The *site file* is the YAML configuration that the upstream assigns to the site.
//! - A *section* is a part of that file that `tailwater apply` reads, such as `topics` or `acls`.
//!
//! The configurator task uses [`ApplyCommand`] to apply the site file, and to save and restore the
//! sections that a rollback needs.

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use serde_json::{Map, Value};
use tailwater_client::Config;
use tailwater_fleet::SiteFile;
use tailwater_service_host::Peers;
use tokio::task::spawn_blocking;

use crate::error::{EdgeError, Result};

/// The sections that a rollback restores exactly. A mistake in them can keep the edge service from
/// reading its topics, and restoring them deletes no records.
const ACCESS_SECTIONS: [&str; 3] = ["acls", "brokers", "quotas"];

/// The flag for files from upstream, which must not read the site's files or environment.
const UNTRUSTED: &str = "--untrusted";

/// The sections of a file for `apply`.
pub(crate) type Sections = Map<String, Value>;

pub(crate) struct ApplyCommand {
    /// The flags that select the site's brokers and services.
    flags: Vec<OsString>,
}

impl ApplyCommand {
    pub(crate) fn new(local: &Config, client_config: Option<PathBuf>, peers: &Peers) -> Self {
        let brokers: Vec<_> = local.bootstrap.iter().map(ToString::to_string).collect();
        let mut flags: Vec<OsString> = vec!["--bootstrap".into(), brokers.join(",").into()];
        if let Some(path) = client_config {
            flags.extend(["--command-config".into(), path.into()]);
        }
        if let Some(registry) = &peers.registry {
            flags.extend(["--registry-url".into(), OsString::from(&registry.url)]);
        }
        if let Some(analytics) = &peers.analytics {
            flags.extend(["--analytics-url".into(), OsString::from(&analytics.url)]);
        }
        Self { flags }
    }

    /// Applies a file from upstream.
    pub(crate) async fn apply(&self, file: &SiteFile) -> Result<()> {
        let mut flags = vec![UNTRUSTED];
        if file.edge.prune {
            flags.push("--prune");
        }
        if file.edge.allow_destructive {
            flags.push("--allow-destructive");
        }
        self.apply_sections(&file.sections, &flags).await
    }

    /// Returns the current state of those [`ACCESS_SECTIONS`] that `file` can change.
    pub(crate) async fn export_access(&self, file: &SiteFile) -> Result<Sections> {
        let is_affected =
            |name: &str| ACCESS_SECTIONS.contains(&name) && file.sections.contains_key(name);
        if !ACCESS_SECTIONS.into_iter().any(is_affected) {
            return Ok(Sections::new());
        }

        let text = self.run(&["export"], String::new()).await?;
        let mut sections: Sections = serde_yaml_ng::from_slice(&text).map_err(io::Error::other)?;
        sections.retain(|name, _| is_affected(name));
        Ok(sections)
    }

    /// Restores the state that [`Self::export_access`] has returned.
    pub(crate) async fn restore_access(&self, access: &Sections) -> Result<()> {
        self.apply_sections(access, &["--prune", "--allow-destructive"])
            .await
    }

    /// Applies an earlier file again, unless that would delete something.
    pub(crate) async fn reapply(&self, previous: &SiteFile) -> Result<()> {
        self.apply_sections(&previous.sections, &[UNTRUSTED]).await
    }

    async fn apply_sections(&self, sections: &Sections, flags: &[&str]) -> Result<()> {
        if sections.is_empty() {
            return Ok(());
        }

        let words = [&["--file", "-"][..], flags].concat();
        let input = serde_yaml_ng::to_string(sections).map_err(io::Error::other)?;
        self.run(&words, input).await?;
        Ok(())
    }

    /// Runs `tailwater apply WORDS...` with `input`, and returns its standard output. This needs no
    /// timeout, because the command has one for each of its requests.
    async fn run(&self, words: &[&str], input: String) -> Result<Vec<u8>> {
        // Run this same binary. Unlike the binary's path, `/proc/self/exe` still works after an
        // upgrade has replaced the file.
        let mut command = Command::new("/proc/self/exe");
        command.arg("apply").args(words).args(&self.flags);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());

        let output = spawn_blocking(move || -> io::Result<Output> {
            let mut child = command.spawn()?;
            // This fails only if the command has exited, and its own message then says why.
            _ = child
                .stdin
                .take()
                .expect("it is piped")
                .write_all(input.as_bytes());
            child.wait_with_output()
        });
        let output = output.await??;
        if output.status.success() {
            return Ok(output.stdout);
        }

        // The command prints its error after the prefix `tailwater: `.
        let stderr = String::from_utf8_lossy(&output.stderr);
        let message = match stderr.split_once("tailwater: ") {
            Some((_, error)) => error.trim().replace('\n', " "),
            None => format!("`tailwater apply` failed with {}", output.status),
        };
        Err(EdgeError::Apply(message))
    }
}
