//! Who can come in, and who can read the keys.

use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use tailwater_server::ServerConfig;

use super::Asked;
use super::finding::Finding;

const LISTENERS: &str = "listeners";
const KEYS: &str = "private keys";

/// A listener, as far as it matters who can come in.
#[derive(Debug, Clone)]
pub(super) struct Door {
    pub(super) name: String,
    pub(super) address: IpAddr,
    /// Whether clients have to show who they are.
    pub(super) is_guarded: bool,
}

/// Each listener's.
pub(super) fn doors(config: &ServerConfig) -> Vec<Door> {
    let door = |listener: &tailwater_server::ListenerConfig| {
        use tailwater_security::tls::ClientAuth::Required;
        let shows = listener
            .tls
            .as_ref()
            .is_some_and(|tls| tls.client_auth == Required);
        Door {
            name: listener.name.clone(),
            address: listener.listen.ip(),
            is_guarded: listener.sasl.is_some() || shows,
        }
    };
    config.listeners.iter().map(door).collect()
}

/// Files that hold a private key.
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

pub(super) fn examine(asked: &Asked) -> Vec<Finding> {
    let mut findings = Vec::new();
    if asked.doors.is_empty() {
        return findings;
    }
    let open = asked
        .doors
        .iter()
        .find(|door| !door.is_guarded && !door.address.is_loopback());
    findings.push(match open {
        None => Finding::ok(LISTENERS, "whoever comes from elsewhere shows who they are"),
        Some(door) => Finding::advice(
            LISTENERS,
            format!("{} on {} lets everybody in", door.name, door.address),
            "tailwater serve --secure, or --listen SASL_SSL://HOST:PORT (docs/security.md)",
            "Who reaches this address can read, write and delete everything.",
        ),
    });
    for key in &asked.keys {
        let shown = key.display();
        findings.push(match std::fs::metadata(key) {
            Err(error) => Finding::not_readable(KEYS, format!("{shown}: {error}")),
            Ok(of) if of.mode() & 0o077 != 0 => Finding::problem(
                KEYS,
                format!("others than its owner can read {shown}"),
                format!("chmod 600 {shown}"),
                "Who has the key can pretend to be this broker.",
            ),
            Ok(_) => Finding::ok(KEYS, format!("only its owner reads {shown}")),
        });
    }
    findings
}

/// How well the passwords are hashed of a broker that runs.
#[cfg(feature = "tools")]
pub(super) fn passwords(client: &Path) -> Result<Finding, String> {
    use tailwater_client::security::ITERATIONS_GOOD;

    use crate::commands::shell_word;
    use crate::escape::one_line;
    const PASSWORDS: &str = "passwords";
    let all = crate::commands::credentials_of(client).map_err(|error| format!("{error:#}"))?;
    let weakest = all.iter().min_by_key(|of| of.iterations);
    Ok(match weakest {
        Some(of) if of.iterations < ITERATIONS_GOOD => Finding::advice(
            PASSWORDS,
            format!(
                "that of {} is hashed {} times",
                one_line(&of.user),
                of.iterations
            ),
            format!(
                "tailwater users add {}, which asks for a new one",
                shell_word(&of.user)
            ),
            "Who steals the data directory guesses weakly hashed ones first: a super user's opens everything.",
        ),
        _ => Finding::ok(
            PASSWORDS,
            format!("all are hashed {ITERATIONS_GOOD} times at least"),
        ),
    })
}

#[cfg(not(feature = "tools"))]
pub(super) fn passwords(_: &Path) -> Result<Finding, String> {
    Err("this binary was built without the commands that speak to a broker".to_owned())
}
