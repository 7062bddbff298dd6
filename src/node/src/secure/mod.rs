//! `serve --secure`: generates a CA, a broker certificate, an admin user and client configuration
//! files in the data directory, and protects every listener with them.
//!
//! [`prepare`] runs at every startup. It writes the files that are missing, and then sets the
//! ordinary TLS, SASL and authorizer keys as if the user had set them. In a cluster the first voter
//! also generates the cluster secret, and the other nodes need a copy of its files.
//!
//! Passwords are never printed, only the paths of the files that contain them. Only their owner can
//! read those files.

mod client_files;
mod listeners;
pub(crate) mod services;

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use tailwater_admin::AdminAuth;
use tailwater_security::tls::Secret;
use tailwater_security::{Acl, Token};
use tailwater_server::{ClusterConfig, FirstUser, ServerConfig};
use tailwater_settings::secrets::exclude_memory_from_core_dump;
use tailwater_settings::{Settings, Source, advertised};
use tailwater_storage::SECURE_DIR_NAME;

use self::client_files::ClientFiles;
use crate::{boot, encryption, machine};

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

    // Reject the settings that would be overwritten below.
    for key in [
        "tls-cert",
        "first-user",
        "services-user",
        "ssl.keystore.location",
        "authorizer.class.name",
    ] {
        if text(key).is_some_and(|text| !text.is_empty()) {
            bail!("--secure conflicts with {key}, which it sets itself: remove one of them");
        }
    }

    let listen = text("listen").unwrap_or_default();
    let listen = without_protocol(&listen);
    if listen.contains("://") || listen.contains(',') {
        bail!("--secure supports only a single SASL_SSL listener, but listen is `{listen}`");
    }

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
    let mut other_names = listeners::host_names(settings);
    other_names.extend(cluster.iter().map(|cluster| cluster.advertise.host.clone()));
    let password = secure
        .write_files(&host, other_names, cluster.is_some())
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
        ("authorizer.class.name", authorizer.to_owned()),
    ] {
        settings.put(name, value, Source::Flag("--secure".to_owned()));
    }
    listeners::secure_all(&secure.dir, settings)?;

    Ok(Secure {
        client_files: Arc::new(client_files),
        services_user,
    })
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
    let dir = path("secure-dir")?.unwrap_or_else(|| data_dir.join(SECURE_DIR_NAME));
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
    let files = ["ca-key.pem", SERVER_KEY].map(|name| dir.join(name));
    files.into_iter().filter(|file| file.exists())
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

/// Writes a file atomically, with the permissions `mode`.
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
    fs::rename(temporary, path)
}

/// Returns the CA's certificate parameters, which together with its key are enough to issue
/// certificates.
fn ca_params() -> Result<CertificateParams, rcgen::Error> {
    let mut params = CertificateParams::new(Vec::new())?;
    params
        .distinguished_name
        .push(DnType::CommonName, "Tailwater's own authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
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
        let mut shared = ["ca.pem", "ca-key.pem", "admin.password", CLUSTER_SECRET].into_iter();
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
            ("cluster-ca", "ca.pem"),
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

    /// Returns a secret for `purpose` that is the same on all nodes. It is derived from the CA's
    /// key, which the nodes share.
    fn derived_secret(&self, purpose: &str) -> io::Result<String> {
        let key = fs::read_to_string(self.dir.join("ca-key.pem"))?;
        Ok(tailwater_security::base64(
            &Token::hmac(purpose, key.trim())[..24],
        ))
    }

    /// Writes the certificates and the secrets, and returns the admin user's password. The node's
    /// certificate is for `host` and `other_names`.
    fn write_files(
        &self,
        host: &str,
        other_names: BTreeSet<String>,
        is_cluster: bool,
    ) -> anyhow::Result<Secret> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.dir)?;

        let ca_key = self.load_or_generate_ca()?;
        self.generate_server_certificate(ca_key, host, other_names)?;
        if is_cluster {
            self.secret(CLUSTER_SECRET)?;
        }

        let token = self.derived_secret(ADMIN_TOKEN)?;
        write(
            &self.dir.join(ADMIN_TOKEN),
            &format!("{token}\n"),
            SECRET_MODE,
        )?;
        Ok(Secret(self.secret("admin.password")?))
    }

    /// Returns the CA's key. The first startup generates the key and the CA's certificate.
    fn load_or_generate_ca(&self) -> anyhow::Result<KeyPair> {
        let key_path = self.dir.join("ca-key.pem");
        if let Ok(pem) = fs::read_to_string(&key_path) {
            return Ok(KeyPair::from_pem(&pem)?);
        }

        // Write the key last, because a later startup takes it to mean that the CA is complete.
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_params()?.self_signed(&key)?;
        write(&self.dir.join("ca.pem"), &certificate.pem(), PUBLIC_MODE)?;
        write(&key_path, &key.serialize_pem(), SECRET_MODE)?;
        Ok(key)
    }

    /// Generates the broker's key and certificate. Every startup does this, so that the certificate
    /// has the current host names.
    fn generate_server_certificate(
        &self,
        ca_key: KeyPair,
        host: &str,
        other_names: BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let mut names = other_names;
        names.extend([host, "localhost", "127.0.0.1", "::1"].map(str::to_owned));
        names.insert(machine::host_name());

        let mut params = CertificateParams::new(Vec::from_iter(names))?;
        params.distinguished_name.push(DnType::CommonName, host);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let issuer = Issuer::new(ca_params()?, ca_key);
        let certificate = params.signed_by(&key, &issuer)?;
        write(
            &self.dir.join(SERVER_KEY),
            &key.serialize_pem(),
            SECRET_MODE,
        )?;
        write(
            &self.dir.join(SERVER_CERTIFICATE),
            &certificate.pem(),
            PUBLIC_MODE,
        )?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use tailwater_security::tls::{ClientTls, Keystore, ServerTls};

    use super::*;

    #[test]
    fn restart_keeps_ca_and_password() {
        let dir = tempfile::tempdir().unwrap();
        let secure = SecureDir {
            dir: dir.path().join("secure"),
        };
        let start = |host: &str| {
            let client_files = ClientFiles {
                dir: secure.dir.clone(),
                address: "broker.example:9092".to_owned(),
                password: secure.write_files(host, BTreeSet::new(), false).unwrap(),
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
        let tls = ServerTls {
            chain: file("server.pem"),
            key: file("server-key.pem"),
            key_password: None,
            trust: None,
            client_auth: tailwater_security::tls::ClientAuth::None,
            versions: Vec::new(),
            ciphers: Vec::new(),
        };
        tls.load().unwrap();
        let client = ClientTls {
            trust: Some(file("ca.pem")),
            ..ClientTls::default()
        };
        client.load().unwrap();
    }
}
