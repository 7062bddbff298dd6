//! The security checks of `tailwater doctor`.
//!
//! [`run_checks`] looks for listeners that accept unauthenticated remote clients, for an admin API
//! that is more open than the listeners, and for private keys that other users can read.
//! [`passwords`] connects to a running broker and looks for low SCRAM iteration counts.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::anyhow;
use tailwater_client::{ScramCredentialInfo, block_on};
use tailwater_security::ITERATIONS_DEFAULT;
use tailwater_server::ServerConfig;
use tailwater_settings::client::Target;
use tailwater_settings::{Settings, SettingsError};
use tailwater_terminal::{one_line, shell_word};

use super::CheckInputs;
use super::finding::Finding;
use crate::boot;
use crate::secure::protection::requires_authentication;

const LISTENERS: &str = "listeners";
const ADMIN_API: &str = "admin API";
const KEYS: &str = "private keys";

/// The setting that makes the admin API's local clients authenticate.
pub(super) const AUTHENTICATE_LOOPBACK: &str = "admin-authenticate-loopback";

/// The bits of a file's mode that grant access to users other than its owner.
pub(super) const GROUP_AND_OTHER_PERMISSIONS: u32 = 0o077;

/// The access-related properties of a listener.
#[derive(Debug, Clone)]
pub(super) struct ListenerAccess {
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// Whether the listener requires SASL or a client certificate.
    pub(super) requires_authentication: bool,
}

/// Returns the access-related properties of each listener.
pub(super) fn listener_access(config: &ServerConfig) -> Vec<ListenerAccess> {
    let endpoint = |listener: &tailwater_server::ListenerConfig| ListenerAccess {
        name: listener.name.clone(),
        address: listener.listen.ip(),
        requires_authentication: requires_authentication(listener),
    };
    config.listeners.iter().map(endpoint).collect()
}

/// Returns whether the admin API is enabled, and serves local clients without credentials.
pub(super) fn is_admin_api_open_locally(settings: &Settings) -> bool {
    let is_enabled = matches!(boot::admin_address(settings), Ok(Some(_)));
    let requires_certificate = settings.value("admin-client-ca").is_some();
    let trusts_loopback = matches!(settings.switch(AUTHENTICATE_LOOPBACK), Ok(false));
    is_enabled && trusts_loopback && !requires_certificate
}

/// Returns the configured private key files.
pub(super) fn keys(config: &ServerConfig) -> Vec<PathBuf> {
    let all = config
        .listeners
        .iter()
        .filter_map(|listener| listener.tls.as_ref());
    let mut files: Vec<PathBuf> = all
        .filter_map(|tls| tls.key.path())
        .map(PathBuf::from)
        .collect();
    files.sort();
    files.dedup();
    files
}

pub(super) fn run_checks(inputs: &CheckInputs) -> Vec<Finding> {
    let mut findings = Vec::new();
    if inputs.listeners.is_empty() {
        return findings;
    }

    let open = inputs
        .listeners
        .iter()
        .find(|listener| !listener.requires_authentication && !listener.address.is_loopback());
    findings.push(match open {
        None => Finding::ok(
            LISTENERS,
            "no listener accepts unauthenticated remote clients",
        ),
        Some(listener) => Finding::advice(
            LISTENERS,
            format!(
                "{} on {} accepts unauthenticated clients",
                listener.name, listener.address
            ),
            "tailwater serve --secure, or --listen SASL_SSL://HOST:PORT (docs/security.md)",
            "anyone who can reach this address can read, write and delete all data",
        ),
    });

    // If a listener needs no credentials, local users can read more there than in the admin API.
    let mut listeners = inputs.listeners.iter();
    let do_all_authenticate = listeners.all(|listener| listener.requires_authentication);
    if do_all_authenticate && inputs.is_admin_api_open_locally {
        findings.push(Finding::advice(
            ADMIN_API,
            "local clients need no credentials, although the listeners require them",
            format!("tailwater serve --{AUTHENTICATE_LOOPBACK} (docs/securing-services.md)"),
            "every user of this host can read the recent log, and the names of topics, groups and \
             clients",
        ));
    }

    for key in &inputs.keys {
        let shown = key.display();
        findings.push(match std::fs::metadata(key) {
            Err(error) => Finding::not_readable(KEYS, format!("{shown}: {error}")),
            Ok(metadata) if metadata.mode() & GROUP_AND_OTHER_PERMISSIONS != 0 => Finding::problem(
                KEYS,
                format!("{shown} is accessible to users other than its owner"),
                format!("chmod 600 {shown}"),
                "anyone with the key can impersonate this broker",
            ),
            Ok(_) => Finding::ok(KEYS, format!("{shown} is readable only by its owner")),
        });
    }
    findings
}

/// Returns the finding for settings that lack a protection which the data directory has had.
pub(super) fn lost_protection(error: &SettingsError) -> Finding {
    Finding::problem(
        LISTENERS,
        error.to_string(),
        "pass the same settings as to `tailwater serve`",
        "the broker does not start with these settings",
    )
}

/// Checks the SCRAM iteration counts on a running broker.
pub(super) fn passwords(client: &Path) -> anyhow::Result<Finding> {
    const PASSWORDS: &str = "passwords";
    let all = credentials_of(client).map_err(|error| anyhow!("{error:#}"))?;
    let weakest = all.iter().min_by_key(|credential| credential.iterations);
    Ok(match weakest {
        Some(credential) if credential.iterations < ITERATIONS_DEFAULT => Finding::advice(
            PASSWORDS,
            format!(
                "the password of {} uses only {} SCRAM iterations",
                one_line(&credential.user),
                credential.iterations
            ),
            format!(
                "tailwater users add {} (prompts for a new password)",
                shell_word(&credential.user)
            ),
            "a low iteration count makes passwords easier to crack from a stolen data directory; \
             a super user's password grants full access",
        ),
        _ => Finding::ok(
            PASSWORDS,
            format!("all use at least {ITERATIONS_DEFAULT} SCRAM iterations"),
        ),
    })
}

/// Lists the SCRAM credentials of all users, connecting with the client properties file `settings`.
fn credentials_of(settings: &Path) -> anyhow::Result<Vec<ScramCredentialInfo>> {
    let mut client = Target::of_file(settings).connect()?;
    Ok(block_on(client.credentials())?)
}
