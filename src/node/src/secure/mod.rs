//! `serve --secure`: generates a CA, a broker certificate, an admin user and client configuration
//! files in the data directory, and protects every listener with them.
//!
//! [`prepare`] runs at every startup. It writes the files that are missing, and then sets the
//! ordinary TLS, SASL and authorizer keys as if the user had set them. In a cluster the first voter
//! also generates the cluster secret, and the other nodes need a copy of its files.
//!
//! Passwords are never printed, only the paths of the files that contain them. Only their owner can
//! read those files.

pub(crate) mod authority;
mod client_files;
mod listeners;
pub(crate) mod protection;
pub(crate) mod services;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use tailwater_admin::AdminAuth;
use tailwater_security::tls::{InvalidNameScope, Keystore, NameScope, Secret, ServerTls};
use tailwater_security::{Acl, Token};
use tailwater_server::{ClusterConfig, FirstUser, ServerConfig};
use tailwater_settings::secrets::exclude_memory_from_core_dump;
use tailwater_settings::{Settings, Source, advertised};
use tailwater_storage::SECURE_DIR_NAME;

use self::authority::{Authority, with_neighbours};
use self::client_files::ClientFiles;
use crate::{boot, encryption};

/// The key that turns this module on.
pub(crate) const SECURE: &str = "secure";
const SECURE_DIR: &str = "secure-dir";
const AUTHORIZER: &str = "authorizer.class.name";

/// The admin user's name.
const ADMIN: &str = "admin";

/// The file with the secret that the nodes of a cluster share.
const CLUSTER_SECRET: &str = "cluster.secret";

/// The permissions of a file that only its owner may read.
const SECRET_MODE: u32 = 0o600;

/// The permissions of a file that everyone may read.
const PUBLIC_MODE: u32 = 0o644;

/// The file with the admin API's token, which is the same on all nodes.
const ADMIN_TOKEN: &str = "admin.token";

/// The files with the password of the services' user, and with the secret of delegation tokens.
const SERVICES_PASSWORD: &str = "services.password";
const TOKEN_SECRET: &str = "token.secret";

/// The files with the trusted certificates, and with the key that issues the nodes' certificates.
const CA_CERTIFICATE: &str = "ca.pem";
const CA_KEY: &str = "ca-key.pem";

/// The files with the node's certificate and its private key.
const SERVER_CERTIFICATE: &str = "server.pem";
const SERVER_KEY: &str = "server-key.pem";

/// What the broker needs from `--secure` besides its settings.
pub(crate) struct Secure {
    /// The client configuration files, which a cluster node keeps up to date.
    pub(crate) client_files: Arc<ClientFiles>,
    /// The SASL user and the ACLs to create for the services beside the broker, such as the schema
    /// registry. `None` if no enabled service needs them.
    pub(crate) services_user: Option<(FirstUser, Vec<Acl>)>,
}

/// The directory with the generated certificates and secrets.
struct SecureDir {
    dir: PathBuf,
}

/// Generates any missing files and updates `settings` to use them.
///
/// # Errors
/// A setting conflicts with `--secure`, or a file cannot be written.
pub(crate) fn prepare(settings: &mut Settings) -> anyhow::Result<Secure> {
    let text = |name| settings.value(name).map(|(text, _)| text.to_owned());

    if let Some(conflict) = conflict(settings) {
        bail!(conflict);
    }

    let listen = text("listen").unwrap_or_default();
    let listen = without_protocol(&listen);
    let advertise = text("advertise");
    let advertise = without_protocol(advertise.as_deref().unwrap_or(listen));
    let host = client_host(advertise);
    let port = client_port(advertise, listen);
    let address = host_and_port(&host, &port);
    let secure = SecureDir {
        dir: directory(settings)?,
    };
    let in_dir = |reason: anyhow::Error| anyhow!("{}: {reason}", secure.dir.display());

    // Generate the certificates and the secrets.
    let cluster = secure.use_cluster_files(settings)?;
    let mut hosts = listeners::host_names(settings);
    hosts.insert(host.clone());
    hosts.extend(cluster.iter().map(|cluster| cluster.advertise.host.clone()));
    let names = parse_names(hosts.iter().map(String::as_str))?;
    let scopes = ca_scopes(settings, &names, cluster.as_ref())?;
    let password = secure
        .write_files(&host, &names, scopes, cluster.is_some())
        .map_err(in_dir)?;
    let services_user =
        services::prepare(&secure, settings).map_err(|error| in_dir(error.into()))?;

    // Write the client configuration files.
    let client_files = ClientFiles {
        dir: secure.dir.clone(),
        address,
        password,
        service_urls: listeners::service_urls(settings, &host)?,
    };
    let voters = cluster.map_or_else(Vec::new, |cluster| {
        likely_voter_addresses(&cluster, &host, &port)
    });
    client_files
        .write(&voters)
        .map_err(|error| in_dir(error.into()))?;

    // Point the settings at the files, and add the admin user to the configured super users.
    let file = |name: &str| secure.dir.join(name).display().to_string();
    let others = match settings.value("super.users") {
        Some((users, _)) if !users.is_empty() => format!("{users};"),
        _ => String::new(),
    };
    let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    for (name, value) in [
        ("listen", format!("SASL_SSL://{listen}")),
        ("tls-cert", file(SERVER_CERTIFICATE)),
        ("tls-key", file(SERVER_KEY)),
        ("first-user", format!("{ADMIN}={}", file("admin.password"))),
        ("super.users", format!("{others}User:{ADMIN}")),
        (AUTHORIZER, authorizer.to_owned()),
    ] {
        settings.put(name, value, Source::Flag("--secure".to_owned()));
    }
    listeners::secure_all(&secure.dir, settings)?;

    Ok(Secure {
        client_files: Arc::new(client_files),
        services_user,
    })
}

/// Returns the reason why `--secure` cannot apply, if it would overwrite one of the settings.
fn conflict(settings: &Settings) -> Option<String> {
    let text = |name| settings.value(name).map_or("", |(text, _)| text);
    for key in [
        "tls-cert",
        "first-user",
        "services-user",
        "ssl.keystore.location",
        AUTHORIZER,
    ] {
        if !text(key).is_empty() {
            return Some(format!(
                "--secure conflicts with {key}, which it sets itself: remove one of them"
            ));
        }
    }

    let listen = without_protocol(text("listen"));
    let is_single = !listen.contains("://") && !listen.contains(',');
    (!is_single).then(|| {
        format!("--secure supports only a single SASL_SSL listener, but listen is `{listen}`")
    })
}

/// Makes the settings valid without the generated files, for a command that only inspects them.
pub(crate) fn ignore_protocol(settings: &mut Settings) {
    for key in ["listen", "advertise"] {
        if let Some((address, source)) = settings.value(key) {
            let address = without_protocol(address).to_owned();
            let source = source.clone();
            settings.put(key, address, source);
        }
    }
}

/// Parses the names in a list, and skips its empty items.
fn parse_names<'a>(
    names: impl Iterator<Item = &'a str>,
) -> Result<BTreeSet<NameScope>, InvalidNameScope> {
    let names = names.filter(|name| !name.trim().is_empty());
    names.map(str::parse).collect()
}

/// Returns the names for which a new CA may issue certificates, given this node's `names`.
fn ca_scopes(
    settings: &Settings,
    names: &BTreeSet<NameScope>,
    cluster: Option<&ClusterConfig>,
) -> anyhow::Result<BTreeSet<NameScope>> {
    let voters = cluster.iter().flat_map(|cluster| &cluster.voters);
    let mut hosts = parse_names(voters.map(|voter| voter.address.host.as_str()))?;
    hosts.extend(names.iter().cloned());

    let listed = settings.parse("secure-hosts", |text| parse_names(text.split(',')))?;
    hosts.extend(listed.unwrap_or_default());
    Ok(with_neighbours(&hosts))
}

/// Sets a key on behalf of `--secure`, unless the user has set it.
fn put_unless_set(settings: &mut Settings, key: &str, value: String) {
    if !settings.is_set(key) {
        settings.put(key, value, Source::Flag("--secure".to_owned()));
    }
}

/// Guesses the voters' addresses for clients, for the time until the node has joined them. If this
/// node advertises the `host` that it has in the cluster, the others probably do too, with the same
/// `port`.
fn likely_voter_addresses(cluster: &ClusterConfig, host: &str, port: &str) -> Vec<String> {
    if cluster.advertise.host != host {
        return Vec::new();
    }
    let voters = cluster.voters.iter();
    voters
        .map(|voter| host_and_port(&voter.address.host, port))
        .collect()
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address.
fn host_and_port(host: &str, port: &str) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns the absolute path of the directory for the generated files.
///
/// # Errors
/// The directory is inside an encrypted data directory. Clients and other nodes read the files, so
/// the files cannot be encrypted.
pub(crate) fn directory(settings: &Settings) -> anyhow::Result<PathBuf> {
    let path = |name| settings.parse(name, |text| std::path::absolute(text));
    let data_dir = path("data-dir")?.unwrap_or_default();
    let dir = path(SECURE_DIR)?.unwrap_or_else(|| data_dir.join(SECURE_DIR_NAME));
    if settings.is_set(encryption::KEY) && dir.starts_with(data_dir) {
        bail!(
            "--secure would leave private keys and passwords unencrypted in the data directory; \
             with --encryption-key, set --secure-dir to a directory that is protected like the \
             master key"
        );
    }
    Ok(dir)
}

/// Returns the private key files that `--secure` has generated in `dir`.
pub(crate) fn key_files(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let files = [CA_KEY, SERVER_KEY].map(|name| dir.join(name));
    files.into_iter().filter(|file| file.exists())
}

/// Returns the node's certificate, if `--secure` has generated one in `dir`.
pub(crate) fn node_certificate(dir: &Path) -> Option<ServerTls> {
    let file = |name| Keystore::file(dir.join(name));
    let exists = dir.join(SERVER_CERTIFICATE).exists();
    exists.then(|| ServerTls::new(file(SERVER_CERTIFICATE), file(SERVER_KEY)))
}

/// Excludes process memory from core dumps if the broker holds keys or passwords, whichever program
/// collects the dump. This applies with or without `--secure`.
pub(crate) fn exclude_secrets_from_core_dump(
    settings: &Settings,
    config: &ServerConfig,
    admin_api: &AdminAuth,
) {
    let has_secrets = config
        .listeners
        .iter()
        .any(|listener| listener.tls.is_some() || listener.sasl.is_some())
        || config.link_secrets.is_some()
        || config.security.cluster_secret.is_some()
        || config.encryption.is_some()
        || config
            .remote
            .as_ref()
            .is_some_and(|remote| !remote.url.starts_with("file://"))
        || admin_api.tls.is_some()
        || admin_api.token.is_some()
        || settings.value("otlp-headers").is_some();
    if has_secrets {
        exclude_memory_from_core_dump();
    }
}

/// Strips the optional `SASL_SSL://` prefix.
fn without_protocol(address: &str) -> &str {
    address.strip_prefix("SASL_SSL://").unwrap_or(address)
}

/// Returns the host that clients connect to. A wildcard address cannot be advertised, so it
/// becomes `localhost`.
fn client_host(advertise: &str) -> String {
    advertised(advertise).map_or_else(|_| "localhost".to_owned(), |address| address.host)
}

/// Returns the port that clients connect to. An advertised port of 0 stands for the listener's
/// port.
fn client_port(advertise: &str, listen: &str) -> String {
    let port = |address: &str| address.rsplit_once(':').map(|(_, port)| port.to_owned());
    port(advertise)
        .filter(|port| port != "0")
        .or_else(|| port(listen))
        .unwrap_or_default()
}

/// Writes a file atomically and durably, with the permissions `mode`.
fn write(path: &Path, text: &str, mode: u32) -> io::Result<()> {
    let temporary = path.with_extension("new");

    // Remove what an interrupted write has left, which may have another mode.
    let _ = fs::remove_file(&temporary);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    fs::File::open(path.with_file_name("."))?.sync_all()
}

impl SecureDir {
    /// Points the settings of a cluster node at the files that all nodes share. Returns the node's
    /// cluster configuration, or `None` for a standalone broker.
    ///
    /// # Errors
    /// The node would generate a CA that the other nodes do not trust.
    fn use_cluster_files(&self, settings: &mut Settings) -> anyhow::Result<Option<ClusterConfig>> {
        let Some(cluster) = boot::cluster_config(settings)? else {
            return Ok(None);
        };

        // Only the first voter generates the shared files. Every other node must have a copy.
        let first = cluster.voters.first().expect("there is a voter").node_id;
        let is_first = settings
            .value("node-id")
            .is_some_and(|(id, _)| id.trim().parse() == Ok(first));
        let mut shared = [CA_CERTIFICATE, CA_KEY, "admin.password", CLUSTER_SECRET].into_iter();
        if !is_first && let Some(missing) = shared.find(|name| !self.dir.join(name).exists()) {
            let dir = self.dir.display();
            bail!(
                "{dir}/{missing} does not exist. With --secure all nodes share their CA and \
                 secrets: start node {first} first, then copy its `{SECURE_DIR_NAME}` directory \
                 to {dir}"
            );
        }

        for (key, name) in [
            ("cluster-secret-file", CLUSTER_SECRET),
            ("cluster-ca", CA_CERTIFICATE),
        ] {
            put_unless_set(settings, key, self.dir.join(name).display().to_string());
        }
        Ok(Some(cluster))
    }

    /// Returns the secret in a file, which is generated if it does not exist.
    fn secret(&self, name: &str) -> io::Result<String> {
        let path = self.dir.join(name);
        if let Ok(secret) = fs::read_to_string(&path) {
            return Ok(secret.trim_end().to_owned());
        }
        let secret = tailwater_security::base64(&tailwater_security::random_bytes::<24>());
        write(&path, &format!("{secret}\n"), SECRET_MODE)?;
        Ok(secret)
    }

    /// Writes the files that are missing among those whose secrets all nodes must share.
    ///
    /// A node may have been set up from a copy without these files, so their secrets are derived
    /// from the CA's key. They are stored so that they outlast that key.
    fn store_derived_secrets(&self) -> io::Result<()> {
        let key = fs::read_to_string(self.dir.join(CA_KEY))?;
        for (name, purpose) in [
            (ADMIN_TOKEN, ADMIN_TOKEN),
            (SERVICES_PASSWORD, services::USER),
            (TOKEN_SECRET, services::TOKEN_SECRET_KEY),
        ] {
            let path = self.dir.join(name);
            if !path.try_exists()? {
                let secret = tailwater_security::base64(&Token::hmac(purpose, key.trim())[..24]);
                write(&path, &format!("{secret}\n"), SECRET_MODE)?;
            }
        }
        Ok(())
    }

    /// Writes the certificates and the secrets, and returns the admin user's password. The node's
    /// certificate is for `names`, which include `host`. If there is no CA, the new one is for
    /// `ca_scopes`.
    fn write_files(
        &self,
        host: &str,
        names: &BTreeSet<NameScope>,
        ca_scopes: BTreeSet<NameScope>,
        is_cluster: bool,
    ) -> anyhow::Result<Secret> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;

        let authority = match Authority::load(&self.dir)? {
            Some(authority) => authority,
            None => Authority::generate(&self.dir, ca_scopes)?,
        };
        authority.issue(&self.dir, host, names)?;

        if is_cluster {
            self.secret(CLUSTER_SECRET)?;
        }
        self.store_derived_secrets()?;
        Ok(Secret(self.secret("admin.password")?))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use tailwater_security::tls::{ClientTls, check_handshake};

    use super::*;

    #[test]
    fn restart_keeps_ca_and_password() {
        let dir = tempfile::tempdir().unwrap();
        let secure = SecureDir {
            dir: dir.path().join("secure"),
        };
        let start = |host: &str| {
            let names = parse_names([host].into_iter()).unwrap();
            let scopes = parse_names(["example"].into_iter()).unwrap();
            let client_files = ClientFiles {
                dir: secure.dir.clone(),
                address: "broker.example:9092".to_owned(),
                password: secure.write_files(host, &names, scopes, false).unwrap(),
                service_urls: Vec::new(),
            };
            client_files.write(&[]).unwrap();
            client_files
        };
        let read = |name: &str| fs::read_to_string(secure.dir.join(name)).unwrap();
        let kept = ["ca.pem", "admin.password", "client.properties", ADMIN_TOKEN];
        start("broker.example");
        let first = kept.map(read);
        let client_files = start("other.example");
        assert_eq!(kept.map(read), first);
        for name in [
            "ca-key.pem",
            "server-key.pem",
            "admin.password",
            "client.properties",
            "kcat.conf",
            ADMIN_TOKEN,
        ] {
            let mode = fs::metadata(secure.dir.join(name))
                .unwrap()
                .permissions()
                .mode();
            assert_eq!(mode & 0o077, 0, "{name}");
        }
        assert!(!client_files.next_steps().contains(first[1].trim()));
        let file = |name: &str| Keystore::file(secure.dir.join(name));
        let server = ServerTls::new(file("server.pem"), file("server-key.pem"));
        let client = ClientTls {
            trust: Some(file("ca.pem")),
            ..ClientTls::default()
        };
        check_handshake(
            client.load().unwrap(),
            server.load().unwrap(),
            "other.example",
        )
        .unwrap();
    }
}
