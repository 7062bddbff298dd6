//! Turns the answers to `tailwater quickstart` into its output.
//!
//! A [`Plan`] holds the answers. [`Plan::toml`] renders the configuration file, and
//! [`Plan::next_steps`] renders the commands that start the broker and try it.

use std::fmt::Write as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use serde_json::Value;
use tailwater_client::Address;
use tailwater_settings::CommandLine;
use tailwater_storage::SECURE_DIR_NAME;

use crate::secure::SECURE;

/// The kind of installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setup {
    /// A broker for trying Tailwater on this machine.
    Try,
    /// One production broker.
    Node,
    /// A node of a replicated cluster.
    Cluster,
}

/// A node's place in its cluster.
#[derive(Debug)]
pub(super) struct Membership {
    /// The value of `voters`.
    pub(super) voters: String,
    /// The ID of the first node in `voters`. In a secure cluster, that node generates the CA and
    /// the secrets.
    pub(super) first_voter: i32,
    pub(super) node_id: i32,
}

/// The answers.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) setup: Setup,
    pub(super) membership: Option<Membership>,
    /// An absolute path, so that the file works from any directory.
    pub(super) data_dir: String,
    /// The address at which clients reach the broker.
    pub(super) address: Address,
    pub(super) admin: SocketAddr,
    /// Whether the broker is to run with `--secure`, which requires TLS and a password.
    pub(super) is_secure: bool,
}

/// Returns whether only this host can reach the address.
pub(super) fn is_loopback(address: &Address) -> bool {
    let ip = address.host.parse::<IpAddr>();
    ip.map_or(address.host.eq_ignore_ascii_case("localhost"), |ip| {
        ip.is_loopback()
    })
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or_else(|_| word.to_owned(), Into::into)
}

/// An entry of the configuration file.
struct Entry {
    key: &'static str,
    value: String,
    comment: &'static str,
}

impl Plan {
    /// Returns the entries of the configuration file, in order.
    fn entries(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        let mut add = |key, value, comment| {
            entries.push(Entry {
                key,
                value,
                comment,
            })
        };

        add(
            "data-dir",
            self.data_dir.clone(),
            "Where the broker stores its data.",
        );

        let address = self.address.to_string();
        if is_loopback(&self.address) {
            add("listen", address, "Only clients on this host can connect.");
        } else {
            let Address { host, port } = &self.address;
            let wildcard = if host.contains(':') {
                "[::]"
            } else {
                "0.0.0.0"
            };
            add(
                "listen",
                format!("{wildcard}:{port}"),
                "Clients can connect on all interfaces.",
            );
            add(
                "advertise",
                address,
                "The address that the broker tells clients to use.",
            );
        }
        if self.is_secure {
            add(
                SECURE,
                "true".to_owned(),
                "Clients need TLS and a password. The first startup generates both.",
            );
        }
        add(
            "admin",
            self.admin.to_string(),
            "The admin API, for metrics, health checks and `tailwater top`.",
        );

        if let Some(membership) = &self.membership {
            add(
                "node-id",
                membership.node_id.to_string(),
                "Different on each node. It cannot be changed later.",
            );
            add(
                "voters",
                membership.voters.clone(),
                "The same on all nodes.",
            );
        }
        if self.setup == Setup::Try {
            add(
                "shards",
                "1".to_owned(),
                "Use one CPU. Without this line, the broker uses all.",
            );
        }
        entries
    }

    /// Returns the settings as flags, for validation.
    pub(super) fn command_line(&self) -> CommandLine {
        let flags = self
            .entries()
            .into_iter()
            .map(|entry| (entry.key, entry.value));
        CommandLine {
            flags: flags.collect(),
            ..CommandLine::default()
        }
    }

    /// Returns the configuration file.
    pub(super) fn toml(&self) -> String {
        let mut text = "# Written by `tailwater quickstart`. `tailwater config --example` lists \
                        all keys.\n"
            .to_owned();
        for Entry {
            key,
            value,
            comment,
        } in self.entries()
        {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "\n# {comment}");

            // The values have no control characters, so their JSON form is valid TOML.
            let value = match value.parse::<i64>() {
                Ok(number) => Value::from(number),
                Err(_) if key == SECURE => Value::from(true),
                Err(_) => Value::from(value),
            };
            let _ = writeln!(text, "{key} = {value}");
        }
        text
    }

    /// Returns the commands that start the broker from `file` and try it.
    pub(super) fn next_steps(&self, file: &Path) -> String {
        let secure_dir = format!("{}/{SECURE_DIR_NAME}", self.data_dir);
        let mut connect = format!("-b {}", quoted(&self.address.to_string()));
        if self.is_secure {
            connect = format!("-F {}", quoted(&format!("{secure_dir}/client.properties")));
        }

        // In a secure cluster, the first voter generates the files that all nodes share.
        let mut text = String::new();
        if let Some(membership) = &self.membership
            && self.is_secure
        {
            let first_voter = membership.first_voter;
            text += &if membership.node_id == first_voter {
                format!(
                    "Start this node first, then copy {secure_dir} into the other nodes' data directories.\n\n"
                )
            } else {
                format!(
                    "First start node {first_voter}, and copy `{SECURE_DIR_NAME}` from its data directory to {secure_dir}.\n\n"
                )
            };
        }

        // Writing to a `String` cannot fail.
        let file = quoted(&file.to_string_lossy());
        let _ = writeln!(
            text,
            "Start the broker (add `--services console` for the web console):\n  tailwater serve --config {file}\n"
        );
        if let Some(Membership { voters, .. }) = &self.membership {
            let voters = quoted(voters);
            let security = if self.is_secure { "tls" } else { "none" };
            let _ = writeln!(
                text,
                "Set up and start each other node. The cluster forms once all voters run:\n  \
                 tailwater quickstart --setup cluster --voters {voters} --security {security}\n"
            );
        }

        text.push_str("Then, in another terminal:\n");
        if self.membership.is_some() {
            let _ = writeln!(text, "  tailwater cluster status {connect}");
        }
        let _ = writeln!(
            text,
            "  tailwater produce greetings hello {connect}\n  \
             tailwater consume greetings {connect}\n  \
             tailwater bench latency {connect}\n  \
             tailwater top {connect}"
        );
        text
    }
}
