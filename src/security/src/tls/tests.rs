//! Handshakes in memory, and over loopback for HTTPS. Files written by `openssl` and `keytool` are
//! tested in `tests/system/security/test_tls.py`.

use p12_keystore::{KeyStore, KeyStoreEntry, PrivateKey, PrivateKeyChain};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, GeneralSubtree, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, NameConstraints, SigningKey as _,
};
use rustls::{ClientConnection, Connection, ServerConnection};

use super::*;
use crate::asn1::{self, BIT_STRING, SEQUENCE, encode};

/// A certificate with its key.
struct TestCertificate {
    params: CertificateParams,
    key: KeyPair,
    der: Vec<u8>,
}

fn cert(
    name: &str,
    issuer: Option<&TestCertificate>,
    change: impl FnOnce(&mut CertificateParams),
) -> TestCertificate {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    change(&mut params);
    let key = KeyPair::generate().unwrap();
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, &Issuer::from_params(&issuer.params, &issuer.key)),
        None => params.self_signed(&key),
    };
    let der = certificate.unwrap().der().to_vec();
    TestCertificate { params, key, der }
}

fn as_ca(params: &mut CertificateParams) {
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
}

fn expired(params: &mut CertificateParams) {
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
}

fn ca(name: &str) -> TestCertificate {
    cert(name, None, as_ca)
}

fn leaf(name: &str, issuer: &TestCertificate) -> TestCertificate {
    cert(name, Some(issuer), |_| {})
}

/// Reduces a certificate to the fields of X.509 v1, and signs it with the key of `signer`.
fn to_v1(mut cert: TestCertificate, signer: &TestCertificate) -> TestCertificate {
    let certificate = asn1::fields(&cert.der).unwrap();
    let fields = certificate[0].children(SEQUENCE).unwrap();
    let fields: Vec<_> = fields[1..7].iter().map(|field| field.encoded).collect();
    let signed = encode(SEQUENCE, &fields);
    let signature = encode(BIT_STRING, &[&[0], &signer.key.sign(&signed).unwrap()]);
    cert.der = encode(SEQUENCE, &[&signed, certificate[1].encoded, &signature]);
    cert
}

fn text(text: &str) -> Keystore {
    Keystore::Text(Secret(text.to_owned()))
}

/// Writes certificates on one line, as continuation lines in a properties file give them.
fn pem(certs: &[&TestCertificate]) -> Keystore {
    let block = |cert: &&TestCertificate| {
        format!(
            "-----BEGIN CERTIFICATE----- {} -----END CERTIFICATE----- ",
            crate::base64(&cert.der)
        )
    };
    text(&certs.iter().map(block).collect::<String>())
}

fn server(identity: &TestCertificate, trust: Option<Keystore>) -> ServerTls {
    ServerTls {
        chain: pem(&[identity]),
        key: text(&identity.key.serialize_pem()),
        key_password: None,
        client_auth: if trust.is_some() {
            ClientAuth::Required
        } else {
            ClientAuth::None
        },
        trust,
        versions: Vec::new(),
        ciphers: Vec::new(),
    }
}

/// Checks whether a handshake with the host `broker.example` succeeds, which must not depend on the
/// TLS version.
fn connects(server: &ServerTls, client: &ClientTls) -> bool {
    let [old, new] = ["TLSv1.2", "TLSv1.3"].map(|version| {
        let client = ClientTls {
            versions: vec![version.to_owned()],
            ..client.clone()
        };
        let host = "broker.example".try_into().unwrap();
        let mut from =
            Connection::from(ClientConnection::new(client.load().unwrap(), host).unwrap());
        let mut to = Connection::from(ServerConnection::new(server.load().unwrap()).unwrap());
        while from.wants_write() {
            let mut records = Vec::new();
            while from.wants_write() {
                from.write_tls(&mut records).unwrap();
            }
            let mut rest = &records[..];
            while !rest.is_empty() {
                to.read_tls(&mut rest).unwrap();
                if to.process_new_packets().is_err() {
                    return false;
                }
            }
            std::mem::swap(&mut from, &mut to);
        }
        !from.is_handshaking() && !to.is_handshaking()
    });
    assert_eq!(old, new);
    new
}

/// Checks whether a listener with this truststore accepts the client with this chain.
fn accepts(trust: &Keystore, chain: &[&TestCertificate]) -> bool {
    let client = ClientTls {
        identity: Some((pem(chain), text(&chain[0].key.serialize_pem()))),
        skips_verification: true,
        ..ClientTls::default()
    };
    connects(&server(&ca("broker"), Some(trust.clone())), &client)
}

#[expect(
    clippy::disallowed_methods,
    reason = "keystores are read from real files"
)]
fn file(dir: &tempfile::TempDir, bytes: &[u8], password: &str) -> Keystore {
    let path = dir.path().join("store");
    std::fs::write(&path, bytes).unwrap();
    Keystore::File(path, Some(Secret(password.to_owned())))
}

#[test]
fn truststore_with_a_private_key_trusts_its_trusted_entries_and_not_the_keys_ca() {
    let x = ca("X");
    let y = ca("Y");
    let broker = leaf("broker", &x);
    let certificate =
        |cert: &TestCertificate| p12_keystore::Certificate::from_der(&cert.der).unwrap();
    let key = PrivateKey::from_der(&broker.key.serialize_der()).unwrap();
    let entry = PrivateKeyChain::new("id", key, [certificate(&broker), certificate(&x)]);
    let mut store = KeyStore::new();
    store.add_entry("broker", KeyStoreEntry::PrivateKeyChain(entry));
    store.add_entry("y", KeyStoreEntry::Certificate(certificate(&y)));
    let bytes = store
        .writer("secret")
        .encryption_iterations(1)
        .mac_iterations(1)
        .write()
        .unwrap();
    let dir = tempfile::tempdir().unwrap();
    let trust = file(&dir, &bytes, "secret");
    assert!(accepts(&trust, &[&leaf("of Y", &y)]));
    assert!(!accepts(&trust, &[&leaf("of X", &x), &x]));
    assert!(accepts(&trust, &[&broker]));
    assert!(!accepts(
        &trust,
        &[&leaf("issued by the broker", &broker), &broker]
    ));

    let mut tampered = bytes.clone();
    tampered[bytes.len() - 20] ^= 1;
    for (bytes, password) in [(&bytes, "hunter2"), (&tampered, "secret")] {
        let error = file(&dir, bytes, password)
            .trusted_certificates()
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("integrity check") && !error.contains(password),
            "{error}"
        );
    }
}

#[test]
fn only_a_ca_may_issue_certificates() {
    let root = ca("root");
    let without_cert_sign = cert("no keyCertSign", Some(&root), |params| {
        as_ca(params);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    });
    for issuer in [leaf("no CA", &root), without_cert_sign] {
        let issued = leaf("admin", &issuer);
        assert!(accepts(&pem(&[&issuer]), &[&issuer]));
        assert!(!accepts(&pem(&[&issuer]), &[&issued, &issuer]));
        assert!(!accepts(&pem(&[&root]), &[&issued, &issuer]));
    }
}

#[test]
fn rejects_expired_certificates_and_keys_that_may_not_sign() {
    let root = ca("root");
    let old = cert("old", None, expired);
    assert!(!accepts(&pem(&[&old]), &[&old]));
    let encrypts_only = cert("a", Some(&root), |params| {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::KeyEncipherment];
    });
    assert!(!accepts(&pem(&[&root]), &[&encrypts_only]));
}

#[test]
fn explains_why_a_ca_certificate_cannot_be_a_peers_own() {
    let root = ca("root");
    let peer = cert("peer", Some(&root), as_ca).der.into();
    let algorithms = ring_provider(&[])
        .unwrap()
        .signature_verification_algorithms;
    let now =
        rustls::pki_types::UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 30));
    let trust = Trust::load(&pem(&[&root])).unwrap();
    let verified = trust.verify(
        &peer,
        &[],
        webpki::KeyUsage::client_auth(),
        now,
        &algorithms,
    );
    let error = verified.err().unwrap().to_string();
    assert!(
        error.contains("CA:TRUE") && error.contains("openssl x509"),
        "{error}"
    );
}

#[test]
fn validates_the_path_of_a_v1_certificate() {
    let (root, impostor) = (ca("root"), ca("root"));
    let trust = pem(&[&root]);
    let alice = to_v1(leaf("alice", &root), &root);
    assert!(accepts(&trust, &[&alice]));
    assert_eq!(distinguished_name(&alice.der).as_deref(), Some("CN=alice"));
    let intermediate = cert("intermediate", Some(&root), as_ca);
    let bob = to_v1(leaf("bob", &intermediate), &intermediate);
    assert!(accepts(&trust, &[&bob, &intermediate]));
    assert!(!accepts(&trust, &[&bob]));

    assert!(!accepts(
        &trust,
        &[&to_v1(leaf("forged", &root), &impostor), &impostor]
    ));
    assert!(!accepts(
        &trust,
        &[&to_v1(cert("old", Some(&root), expired), &root)]
    ));
    assert!(!accepts(
        &trust,
        &[&leaf("issued by alice", &alice), &alice]
    ));
    assert!(!accepts(
        &trust,
        &[&to_v1(leaf("issued by alice", &alice), &alice), &alice]
    ));
    let mut renamed = alice;
    let at = renamed
        .der
        .windows(5)
        .position(|name| name == b"alice")
        .unwrap();
    renamed.der[at..at + 5].copy_from_slice(b"admin");
    assert!(!accepts(&trust, &[&renamed]));
}

#[test]
fn client_checks_chain_and_host_name_separately() {
    let root = ca("root");
    let client = |trust: &TestCertificate, skips_hostname_check| ClientTls {
        trust: Some(pem(&[trust])),
        skips_hostname_check,
        ..ClientTls::default()
    };
    let v1 = |name| server(&to_v1(leaf(name, &root), &root), None);
    assert!(connects(&v1("broker.example"), &client(&root, false)));
    assert!(connects(&v1("*.example"), &client(&root, false)));
    assert!(!connects(&v1("other.example"), &client(&root, false)));
    assert!(connects(&v1("other.example"), &client(&root, true)));
    assert!(!connects(
        &v1("broker.example"),
        &client(&ca("other"), true)
    ));

    let with_other_name = cert("broker.example", Some(&root), |params| {
        params.subject_alt_names =
            vec![rcgen::SanType::DnsName("other.example".try_into().unwrap())];
    });
    assert!(!connects(
        &server(&with_other_name, None),
        &client(&root, false)
    ));
    let constrained = cert("constrained", None, |params| {
        as_ca(params);
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName("other.example".to_owned())],
            excluded_subtrees: Vec::new(),
        });
    });
    assert!(!connects(
        &server(&leaf("broker.example", &constrained), None),
        &client(&constrained, false)
    ));
}

#[test]
fn errors_and_debug_output_omit_key_material() {
    let identity = ca("broker");
    let key = identity.key.serialize_pem();
    let data = key.lines().nth(2).unwrap();
    for store in [
        text(&key.replace("-----END PRIVATE KEY-----", "")),
        text(&key.replace("KEY-----\n", "KEY").replace('\n', " ")),
        text(&key.replacen("\nM", "\n!", 1)),
        text(&key.replace("PRIVATE KEY", "CERTIFICATE")),
        text(&key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY")),
        Keystore::file(&key),
        Keystore::file(crate::base64(&identity.key.serialize_der())),
    ] {
        for tls in [
            ServerTls {
                key: store.clone(),
                ..server(&identity, None)
            },
            ServerTls {
                chain: store.clone(),
                ..server(&identity, None)
            },
            server(&identity, Some(store.clone())),
        ] {
            let error = tls.load().unwrap_err();
            let output = format!("{error} {error:?} {tls:?}");
            assert!(!output.contains(data) && output.len() < 700, "{output}");
        }
    }
}

#[test]
fn rejects_oversized_files_and_forged_jks_lengths() {
    assert!(
        Keystore::file("/dev/zero")
            .trusted_certificates()
            .unwrap_err()
            .to_string()
            .contains("larger than")
    );
    let dir = tempfile::tempdir().unwrap();
    let key_entry = [
        &b"\xfe\xed\xfe\xed\0\0\0\x02\xff\xff\xff\xff\0\0\0\x01"[..],
        &[0; 10],
    ]
    .concat();
    for tail in [&[0xff; 4][..], &[0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff]] {
        let store = file(&dir, &[&key_entry, tail].concat(), "secret");
        assert!(
            store
                .trusted_certificates()
                .unwrap_err()
                .to_string()
                .contains("corrupt")
        );
    }
}

#[test]
fn names_the_setting_that_cannot_be_honoured() {
    let identity = ca("broker");
    let error = |change: &dyn Fn(&mut ServerTls)| {
        let mut tls = server(&identity, None);
        change(&mut tls);
        tls.load()
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    };
    let list = |names: &str| names.split(',').map(str::to_owned).collect();
    assert!(error(&|tls| tls.client_auth = ClientAuth::Required).contains("tls-client-ca"));
    assert!(
        error(&|tls| tls.ciphers = list("TLS_RSA_WITH_NULL_MD5"))
            .contains("TLS_AES_128_GCM_SHA256")
    );
    assert!(error(&|tls| tls.versions = list("TLSv1.1")).contains("ssl.enabled.protocols=TLSv1.1"));
    assert_eq!(
        error(&|tls| tls.versions = list("TLSv1.2,TLSv1.1,TLSv1")),
        ""
    );
    assert!(
        error(&|tls| tls.key = text(&ca("other").key.serialize_pem())).contains("does not match")
    );
    assert!(error(&|tls| tls.key = pem(&[&identity])).contains("no private key"));
    assert_eq!(
        error(&|tls| tls.chain = pem(&[&ca("first"), &identity])),
        ""
    );
}

/// Checks whether a JWKS can be fetched from an HTTPS endpoint on loopback that presents the
/// certificate `endpoint`.
#[expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the HTTP client blocks on real sockets"
)]
fn fetches_jwks(endpoint: &TestCertificate, trust: &Keystore) -> bool {
    use std::io::{BufRead as _, BufReader, Write as _};

    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/keys", listener.local_addr().unwrap());
    let session = ServerConnection::new(server(endpoint, None).load().unwrap()).unwrap();
    let serving = std::thread::spawn(move || -> std::io::Result<()> {
        let mut stream = rustls::StreamOwned::new(session, listener.accept()?.0);
        for line in BufReader::new(&mut stream).lines() {
            if line?.is_empty() {
                break;
            }
        }
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}")
    });
    let keys = crate::http::keys(&url, Some(trust));
    let served = serving.join().unwrap();
    served.is_ok() && keys.is_ok_and(|keys| keys == b"{}")
}

#[test]
fn trusted_jwks_endpoint_certificate_cannot_issue_others() {
    let on_loopback = |params: &mut CertificateParams| {
        params.subject_alt_names = vec![rcgen::SanType::IpAddress([127, 0, 0, 1].into())];
    };
    let pinned = cert("pinned", None, on_loopback);
    assert!(fetches_jwks(&pinned, &pem(&[&pinned])));
    let forged = cert("forged", Some(&pinned), on_loopback);
    assert!(!fetches_jwks(&forged, &pem(&[&pinned])));
    let root = ca("root");
    assert!(fetches_jwks(
        &cert("issued", Some(&root), on_loopback),
        &pem(&[&root])
    ));
    assert!(!fetches_jwks(&leaf("other.example", &root), &pem(&[&root])));
}
