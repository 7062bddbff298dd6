//! The certificate authority (CA) that `--secure` generates, and the nodes' certificates.
//!
//! People import `ca.pem` into browsers, and every node can issue certificates. The CA is therefore
//! limited to the names of the cluster, and has two levels:
//!
//! ```text
//! root       in ca.pem       its key signs the issuer, and is never stored
//!   issuer   in ca-key.pem   with its key, and with name constraints
//!     node   in server.pem   followed by the issuer; replaced at every startup
//! ```
//!
//! Constraints on the root alone would not do, because Java ignores those of a trusted certificate.
//! The CA of release 0.1.0 has one level and no constraints. Its `ca-key.pem` has only the root's
//! key, which then signs the node's certificate.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;

use anyhow::{Context as _, anyhow, bail};
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
    PKCS_ECDSA_P256_SHA256,
};
use tailwater_security::tls::{CertificateNames, Keystore, NameScope};

use super::{
    CA_CERTIFICATE, CA_KEY, PUBLIC_MODE, SECRET_MODE, SERVER_CERTIFICATE, SERVER_KEY, write,
};
use crate::machine;

/// The common name of the certificate that signs the nodes' certificates.
const ISSUER_NAME: &str = "Tailwater's own authority";

/// The highest number of a host that the CA allows for: `h1` permits `h0` to `h32`.
const HOST_NUMBER_MAX: u32 = 32;

/// The sizes of the network that the CA permits around a private address.
const PRIVATE_V4_PREFIX_BITS: u8 = 16;
const PRIVATE_V6_PREFIX_BITS: u8 = 64;

/// The part of the CA that issues the nodes' certificates.
pub(super) struct Authority {
    key: KeyPair,
    /// The issuer's certificate in PEM. Empty if the root is the issuer.
    certificate: String,
    /// The names for which the CA may issue certificates. Empty if it has no constraints.
    permitted: BTreeSet<NameScope>,
}

impl Authority {
    /// Loads the CA in `dir`. Returns `None` if there is none.
    pub(super) fn load(dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = dir.join(CA_KEY);
        let pem = match fs::read_to_string(&path) {
            Ok(pem) => pem,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            Err(error) => bail!("cannot read {CA_KEY}: {error}"),
        };

        let key_bytes = pem.find("-----BEGIN CERTIFICATE").unwrap_or(pem.len());
        let (key, certificate) = pem.split_at(key_bytes);
        let issuer = CertificateNames::read_all(&Keystore::file(path))?.pop();
        Ok(Some(Self {
            key: KeyPair::from_pem(key).map_err(|error| anyhow!("{CA_KEY} is invalid: {error}"))?,
            certificate: certificate.to_owned(),
            permitted: issuer.map(|issuer| issuer.permitted).unwrap_or_default(),
        }))
    }

    /// Generates a CA for this host and for the names in `scopes`, and writes it to `dir`. The
    /// certificates that were in `ca.pem` stay there, after the new one.
    pub(super) fn generate(dir: &Path, mut scopes: BTreeSet<NameScope>) -> anyhow::Result<Self> {
        // A constraint applies only to names of its own type, so there must be one of each type.
        scopes.extend(local_names());
        scopes.insert(NameScope::network(Ipv4Addr::LOCALHOST.into(), 8));
        let is_redundant = |scope: &NameScope| {
            let mut others = scopes.iter().filter(|other| *other != scope);
            others.any(|other| other.covers(scope))
        };
        let mut permitted = scopes.clone();
        permitted.retain(|scope| !is_redundant(scope));

        // Give the root a unique name, so that a truststore can hold several.
        let serial = u32::from_le_bytes(tailwater_security::random_bytes());
        let root_params = ca_params(&format!("Tailwater CA {serial:08x}"), 1, &permitted);
        let root_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let root = root_params.self_signed(&root_key)?.pem();

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_params(ISSUER_NAME, 0, &permitted)
            .signed_by(&key, &Issuer::new(root_params, root_key))?
            .pem();

        // Write the key last, because a later startup takes it to mean that the CA is complete.
        let earlier_roots = match fs::read_to_string(dir.join(CA_CERTIFICATE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read?,
        };
        write(
            &dir.join(CA_CERTIFICATE),
            &(root + &earlier_roots),
            PUBLIC_MODE,
        )?;
        write(
            &dir.join(CA_KEY),
            &(key.serialize_pem() + &certificate),
            SECRET_MODE,
        )?;
        Ok(Self {
            key,
            certificate,
            permitted,
        })
    }

    /// Writes a new key and certificate for this node to `dir`. Every startup does this, so that
    /// the certificate has the current names.
    ///
    /// # Errors
    /// The CA may not issue a certificate for one of `names`.
    pub(super) fn issue(
        &self,
        dir: &Path,
        host: &str,
        names: &BTreeSet<NameScope>,
    ) -> anyhow::Result<()> {
        let is_permitted = |name: &NameScope| {
            self.permitted.is_empty() || self.permitted.iter().any(|scope| scope.covers(name))
        };
        let missing = Vec::from_iter(names.iter().filter(|name| !is_permitted(name)));
        if !missing.is_empty() {
            let missing = join(missing);
            bail!(
                "the CA may not issue a certificate for {missing}: run `{} --hosts {missing}`, and \
                 copy the new {CA_CERTIFICATE} to all nodes and clients",
                replace_command(dir)
            );
        }

        // Nothing depends on the machine's own name, which changes with every container.
        let mut names = names.clone();
        names.extend(local_names().filter(is_permitted));

        let mut params =
            CertificateParams::new(Vec::from_iter(names.iter().map(NameScope::to_string)))?;
        params.distinguished_name.push(DnType::CommonName, host);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let issuer = Issuer::new(ca_params(ISSUER_NAME, 0, &self.permitted), &self.key);
        let chain = params.signed_by(&key, &issuer)?.pem() + &self.certificate;
        write(&dir.join(SERVER_KEY), &key.serialize_pem(), SECRET_MODE)?;
        write(&dir.join(SERVER_CERTIFICATE), &chain, PUBLIC_MODE)?;
        Ok(())
    }
}

/// Returns the command line that runs [`replace`].
pub(crate) fn replace_command(dir: &Path) -> String {
    let dir = dir.to_string_lossy();
    let dir = shlex::try_quote(&dir).unwrap_or_default();
    format!("tailwater keys new-ca {dir}")
}

/// Runs `tailwater keys new-ca`: generates a CA for the names of the one in `dir` and for `hosts`.
pub(crate) fn replace(dir: &Path, hosts: &[NameScope]) -> anyhow::Result<()> {
    let shown = dir.display();
    let in_dir = |reason: anyhow::Error| anyhow!("{shown}: {reason}");
    let previous = Authority::load(dir).map_err(in_dir)?.with_context(|| {
        format!("{shown} has no {CA_KEY}: name the directory `secure` in a data directory")
    })?;

    // Store the secrets that release 0.1.0 derived from the key, which is about to be replaced.
    let secure = super::SecureDir {
        dir: dir.to_owned(),
    };
    secure
        .store_derived_secrets()
        .map_err(|error| in_dir(error.into()))?;

    let mut scopes = previous.permitted;
    if scopes.is_empty() {
        scopes = with_neighbours(&names_in_use(dir)?);
    }
    scopes.extend(with_neighbours(&hosts.iter().cloned().collect()));
    let authority = Authority::generate(dir, scopes).map_err(in_dir)?;

    println!(
        "generated a CA for {}\n\
         {shown}/{CA_CERTIFICATE} now has the new CA first, and then the earlier ones. Next:\n  \
         1. Copy {CA_CERTIFICATE} to all nodes and clients. Running nodes reload it.\n  \
         2. Copy {CA_KEY} to all nodes, which use it from their next startup on.\n  \
         3. To retire the earlier CAs, restart all nodes, and then remove them from every copy of \
         {CA_CERTIFICATE} and from browsers.",
        join(&authority.permitted)
    );
    Ok(())
}

/// Returns the names in this node's certificate, and those of the nodes in the client files.
fn names_in_use(dir: &Path) -> anyhow::Result<BTreeSet<NameScope>> {
    let chain = CertificateNames::read_all(&Keystore::file(dir.join(SERVER_CERTIFICATE)))?;
    let mut names = BTreeSet::from_iter(chain.into_iter().flat_map(|names| names.hosts));

    let properties = fs::read_to_string(dir.join("client.properties")).unwrap_or_default();
    let servers = properties
        .lines()
        .find_map(|line| line.strip_prefix("bootstrap.servers="));
    for server in servers.unwrap_or_default().split(',') {
        if let Ok(address) = tailwater_settings::advertised(server) {
            names.extend(address.host.parse::<NameScope>());
        }
    }
    Ok(names)
}

/// Returns whether `ca.pem` in `dir` has a CA that can issue certificates for any name.
pub(crate) fn has_unconstrained_root(dir: &Path) -> bool {
    let roots = CertificateNames::read_all(&Keystore::file(dir.join(CA_CERTIFICATE)));
    roots.is_ok_and(|roots| roots.iter().any(|root| root.permitted.is_empty()))
}

/// Returns `names`, and the names that nodes are likely to have if they are added later.
pub(super) fn with_neighbours(names: &BTreeSet<NameScope>) -> BTreeSet<NameScope> {
    let mut scopes = names.clone();
    for name in names {
        match *name {
            NameScope::Domain(ref domain) => {
                scopes.extend(renumbered(domain).into_iter().map(NameScope::Domain));
            }
            NameScope::Network {
                address: IpAddr::V4(address),
                ..
            } if address.is_private() => {
                scopes.insert(NameScope::network(address.into(), PRIVATE_V4_PREFIX_BITS));
            }
            NameScope::Network {
                address: IpAddr::V6(address),
                ..
            } if address.is_unique_local() => {
                scopes.insert(NameScope::network(address.into(), PRIVATE_V6_PREFIX_BITS));
            }
            NameScope::Network { .. } => {}
        }
    }
    scopes
}

/// Returns the names that differ from `name` in the last number of the first label.
fn renumbered(name: &str) -> Vec<String> {
    // In a name with two labels, such as `web1.com`, the other numbers have other owners.
    if name.matches('.').count() == 1 {
        return Vec::new();
    }
    let label = name.split('.').next().unwrap_or_default();
    let Some(last_digit) = label.rfind(|letter: char| letter.is_ascii_digit()) else {
        return Vec::new();
    };

    let (numbered, suffix) = name.split_at(last_digit + 1);
    let prefix = numbered.trim_end_matches(|letter: char| letter.is_ascii_digit());
    let digits = &numbered[prefix.len()..];
    let width = if digits.starts_with('0') {
        digits.len()
    } else {
        1
    };
    let numbers = 0..=HOST_NUMBER_MAX;
    numbers
        .map(|number| format!("{prefix}{number:0width$}{suffix}"))
        .collect()
}

/// Returns the names under which a host reaches itself.
fn local_names() -> impl Iterator<Item = NameScope> {
    let loopback = [
        NameScope::Domain("localhost".to_owned()),
        NameScope::network(Ipv4Addr::LOCALHOST.into(), 32),
        NameScope::network(Ipv6Addr::LOCALHOST.into(), 128),
    ];
    loopback
        .into_iter()
        .chain(machine::host_name().parse::<NameScope>())
}

fn join<'a>(scopes: impl IntoIterator<Item = &'a NameScope>) -> String {
    Vec::from_iter(scopes.into_iter().map(NameScope::to_string)).join(",")
}

/// Returns the parameters of a CA's certificate, which may have `levels_below` more CAs below it.
fn ca_params(name: &str, levels_below: u8, permitted: &BTreeSet<NameScope>) -> CertificateParams {
    let subtree = |scope: &NameScope| match scope {
        NameScope::Domain(domain) => GeneralSubtree::DnsName(domain.clone()),
        NameScope::Network {
            address,
            prefix_bits,
        } => GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(*address, *prefix_bits)),
    };

    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(levels_below));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.name_constraints = Some(NameConstraints {
        permitted_subtrees: permitted.iter().map(subtree).collect(),
        excluded_subtrees: Vec::new(),
    });

    // Name constraints do not cover certificates for mail or for code, so exclude those uses.
    if levels_below == 0 {
        params.use_authority_key_identifier_extension = true;
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
    }
    params
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_are_only_hosts_of_the_same_owner() {
        for (name, other, is_neighbour) in [
            ("h1", "h32", true),
            ("h1", "h33", false),
            ("kafka-01a.example.com", "kafka-07a.example.com", true),
            ("kafka-0.example.com", "kafka-12.example.com", true),
            ("kafka-1.example.com", "www.example.com", false),
            ("kafka.eu1.example.com", "kafka.eu2.example.com", false),
            ("web1.com", "web2.com", false),
            ("10.1.0.5", "10.1.7.9", true),
            ("10.1.0.5", "10.2.0.5", false),
            ("192.0.2.1", "192.0.2.2", false),
        ] {
            let scopes = with_neighbours(&BTreeSet::from([name.parse().unwrap()]));
            let other = other.parse().unwrap();
            let is_covered = scopes.iter().any(|scope| scope.covers(&other));
            assert_eq!(is_covered, is_neighbour, "{other}");
        }
    }
}
