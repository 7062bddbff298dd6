//! Restricts what a file for `tailwater apply` may refer to, according to who wrote it.
//!
//! A file can refer to other files, such as schemas, and to secrets as `env:NAME` or `file:PATH`.
//! The local user's references are read from this host. A file that arrives over the HTTP API, or
//! is applied with `--untrusted`, must not read anything on this host. Its secrets come with the
//! request instead.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, bail};
use tailwater_client::security::tls::Secret;
use tailwater_client::{ConfigChange, ConfigResource};
use tailwater_settings::client::credentials;

use super::change::{Action, Change};

static NO_SECRETS: BTreeMap<String, String> = BTreeMap::new();

/// Who wrote a file: the local user, or a remote caller.
#[derive(Clone, Copy)]
pub(super) enum Origin<'a> {
    /// The user of this process. Relative paths start at this directory.
    Local(&'a Path),
    /// A caller who must not read this host's files or environment. The map has the value of each
    /// secret reference.
    Remote(&'a BTreeMap<String, String>),
}

impl<'a> Origin<'a> {
    pub(super) const WITHOUT_SECRETS: Origin<'static> = Origin::Remote(&NO_SECRETS);

    /// Returns the directory at which relative paths start, or `None` if no file may be read.
    pub(super) fn directory(self) -> Option<&'a Path> {
        match self {
            Self::Local(directory) => Some(directory),
            Self::Remote(_) => None,
        }
    }

    /// Resolves `env:NAME` or `file:PATH`. `command:` is not supported, because showing the diff of
    /// a proposed file must not run a command.
    pub(super) fn secret(self, reference: &str) -> anyhow::Result<Secret> {
        match (self, reference.split_once(':')) {
            (Self::Local(_), Some(("env", _))) => credentials::secret(reference),
            (Self::Local(directory), Some(("file", path))) => {
                credentials::secret(&format!("file:{}", directory.join(path).display()))
            }
            (Self::Remote(secrets), Some(("env" | "file", _))) => {
                let missing = || {
                    format!(
                        "`{reference}` is not read on this host: an HTTP request must supply its \
                         value in `secrets`"
                    )
                };
                secrets
                    .get(reference)
                    .cloned()
                    .map(Secret)
                    .with_context(missing)
            }
            // Do not quote the text, because it may be the secret itself.
            _ => bail!("a password must be a reference: env:NAME or file:PATH"),
        }
    }
}

/// Returns a configuration key in the change that makes a broker open a file, such as a keystore.
pub(super) fn broker_file_key(change: &Change) -> Option<&str> {
    let Action::AlterConfigs(ConfigResource::ClusterDefault | ConfigResource::Broker(_), changes) =
        &change.action
    else {
        return None;
    };
    changes.iter().find_map(|change| match change {
        ConfigChange::Set(key, value) if key.ends_with(".location") || value.contains("file:") => {
            Some(key.as_str())
        }
        _ => None,
    })
}
