//! The checks of `tailwater doctor` for TLS certificates: when they expire, and whether the
//! generated CA is limited to the cluster's names.

use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use tailwater_security::tls::{Keystore, ServerTls, TlsError, truststore_expiry_s};
use tailwater_server::ServerConfig;
use tailwater_settings::Settings;

use super::finding::Finding;
use crate::secure;

const CERTIFICATES: &str = "certificates";

/// The remaining validity below which a certificate should be renewed. The alert has the same.
const RENEWAL_PERIOD: SignedDuration = SignedDuration::from_hours(14 * 24);

/// The keys that name a PEM file with CA certificates.
const TRUSTSTORE_KEYS: [&str; 6] = [
    "cluster-ca",
    "admin-client-ca",
    "services-ca",
    "mqtt-client-ca",
    "console-oidc-ca",
    "otlp-ca",
];

/// Checks the configured certificates. `secure_dir` has the generated ones, if `secure` is on.
pub(super) fn run_checks(
    config: &ServerConfig,
    settings: &Settings,
    secure_dir: Option<&Path>,
) -> Vec<Finding> {
    let listeners = config.listeners.iter();
    let mut chains = Vec::from_iter(listeners.filter_map(|listener| listener.tls.clone()));
    let mut truststores = Vec::from_iter(chains.iter().filter_map(|tls| tls.trust.clone()));

    let file = |key: &str| settings.path(key).map(Keystore::file);
    truststores.extend(TRUSTSTORE_KEYS.into_iter().filter_map(file));
    for prefix in ["services", "console"] {
        if let Some(chain) = file(&format!("{prefix}-tls-cert")) {
            let key = file(&format!("{prefix}-tls-key")).unwrap_or_else(|| chain.clone());
            chains.push(ServerTls::new(chain, key));
        }
    }
    chains.extend(secure_dir.and_then(secure::node_certificate));

    // Several keys may name the same file.
    let mut findings = Vec::new();
    let chains = chains.iter().map(|tls| expiry(&tls.chain, tls.expiry_s()));
    let truststores = truststores
        .iter()
        .map(|store| expiry(store, truststore_expiry_s(store)));
    for finding in chains.chain(truststores) {
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    }

    if let Some(dir) = secure_dir
        && secure::authority::has_unconstrained_root(dir)
    {
        findings.push(Finding::advice(
            CERTIFICATES,
            format!("a CA in {}/ca.pem can sign for any site", dir.display()),
            format!(
                "{}, and all steps that it prints (docs/tls.md)",
                secure::authority::replace_command(dir)
            ),
            "whoever gets a node's files can impersonate any site to a browser that trusts this CA",
        ));
    }
    findings
}

/// Returns the finding for the certificates in `store`, which expire at this Unix time.
fn expiry(store: &Keystore, expiry_s: Result<Option<i64>, TlsError>) -> Finding {
    let name = store.name();
    let expiry = match expiry_s {
        Ok(expiry_s) => expiry_s.and_then(|expiry_s| Timestamp::from_second(expiry_s).ok()),
        Err(error) => return Finding::not_readable(CERTIFICATES, error.to_string()),
    };
    let Some(expiry) = expiry else {
        return Finding::ok(CERTIFICATES, format!("{name} does not expire"));
    };

    let change = "replace the file; a running broker reloads it (docs/tls.md)";
    let reason = "TLS connections fail once a certificate has expired";
    let remaining = expiry.duration_since(Timestamp::now());
    if remaining.is_negative() {
        let observed = format!("{name} expired at {expiry}");
        return Finding::problem(CERTIFICATES, observed, change, reason);
    }

    let observed = format!("{name} expires at {expiry}");
    if remaining < RENEWAL_PERIOD {
        Finding::advice(CERTIFICATES, observed, change, reason)
    } else {
        Finding::ok(CERTIFICATES, observed)
    }
}
