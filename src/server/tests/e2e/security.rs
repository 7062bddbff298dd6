//! Tests of TLS, authentication, authorization and quotas, using `tailwater_client` under
//! simulation.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use tailwater_client::kafka_protocol::messages::{FetchRequest, MetadataRequest, TopicName};
use tailwater_client::kafka_protocol::protocol::StrBytes;
use tailwater_client::security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};
use tailwater_client::security::{Acl, NamePattern, Operation, Permission, ResourceType, Scram};
use tailwater_client::{
    Address, Client, Config, Connection, Error, NewTopic, Producer, ProducerConfig, Record,
    SaslCredentials,
};
use tailwater_client_shards::OnShard;
use tailwater_server::{FirstUser, Mechanism, Sasl, ServerConfig};
use tailwater_shards::{now, sleep};

use crate::cluster::{Cluster, addr, config};

const TOPIC_DENIED: i16 = 29;
const SASL_AUTHENTICATION_FAILED: i16 = 58;
const QUOTA_EXCEEDED: i16 = 89;

/// Returns a two-shard configuration with SASL and ACLs, in which `admin` is a super user.
pub(crate) fn secured_config(settings: &[(&str, &str)]) -> ServerConfig {
    let mut config = config(2);
    config.listeners[0].sasl = Some(Sasl {
        mechanisms: vec![Mechanism::Scram(Scram::Sha256), Mechanism::Plain],
        oauth: Default::default(),
        session_max: Default::default(),
    });
    config.security.first_user = Some(FirstUser {
        name: "admin".to_owned(),
        password: secret("admin's"),
    });
    let rules = [
        (
            "authorizer.class.name",
            "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        ),
        ("super.users", "User:admin"),
    ];
    for (name, value) in rules.iter().chain(settings) {
        config
            .broker
            .insert((*name).to_owned(), (*value).to_owned());
    }
    config
}

/// Adds TLS with a self-signed certificate to the server's listener, and returns the settings of a
/// client that trusts the certificate.
pub(crate) fn add_tls(server: &mut ServerConfig) -> ClientTls {
    let certified = rcgen::generate_simple_self_signed(vec![addr().ip().to_string()]).unwrap();
    let keystore = |pem: String| Keystore::Text(Secret(pem));
    server.listeners[0].tls = Some(ServerTls {
        chain: keystore(certified.cert.pem()),
        key: keystore(certified.signing_key.serialize_pem()),
        key_password: None,
        trust: None,
        client_auth: ClientAuth::None,
        versions: Vec::new(),
        ciphers: Vec::new(),
    });

    ClientTls {
        trust: Some(keystore(certified.cert.pem())),
        ..ClientTls::default()
    }
}

pub(crate) fn secret(text: &str) -> Secret {
    Secret(text.to_owned())
}

pub(crate) fn by_scram(user: &str, password: &str) -> SaslCredentials {
    SaslCredentials::Scram {
        mechanism: Scram::Sha256,
        user: user.to_owned(),
        password: secret(password),
        by_token: false,
    }
}

pub(crate) fn of(sasl: Option<SaslCredentials>) -> Config {
    let mut config = Config::new(vec![Address {
        host: addr().ip().to_string(),
        port: addr().port(),
    }]);
    config.timeout = Duration::from_secs(5);
    config.sasl = sasl;
    config
}

pub(crate) async fn connect_as(user: &str, password: &str) -> Result<Client<OnShard>, Error> {
    Client::connect(OnShard, of(Some(by_scram(user, password)))).await
}

pub(crate) async fn admin() -> Client<OnShard> {
    connect_as("admin", "admin's")
        .await
        .expect("the first user")
}

pub(crate) async fn topic(name: &str) -> Arc<str> {
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(2),
        ..NewTopic::default()
    };
    admin()
        .await
        .create_topic(&topic, false)
        .await
        .expect("a new topic");
    Arc::from(name)
}

/// Produces one record of `bytes` bytes and waits for its acknowledgement.
async fn write(
    producer: &mut Producer<OnShard>,
    topic: &Arc<str>,
    partition: i32,
    bytes: usize,
) -> Result<(), Error> {
    producer
        .send(topic, Some(partition), &record(bytes))
        .await?;
    producer.flush().await?;
    Ok(())
}

fn record(bytes: usize) -> Record {
    Record {
        value: Some(Bytes::from(vec![7; bytes])),
        ..Record::default()
    }
}

#[test]
fn acl_changes_apply_immediately_and_hide_unauthorized_topics() {
    let mut cluster = Cluster::start(61, secured_config(&[]));
    cluster.client(|_| async {
        let orders = topic("orders").await;
        let mut admin = admin().await;
        let password = secret("wonderland");
        admin
            .set_password("alice", &password, &Scram::ALL, 4096)
            .await
            .unwrap();
        let mut alice = connect_as("alice", "wonderland").await.unwrap();
        let seen = alice.describe(None).await.unwrap();
        assert!(seen.topics.is_empty(), "{:?}", seen.topics);
        let config = ProducerConfig::default();
        let mut producer = Producer::new(connect_as("alice", "wonderland").await.unwrap(), config);
        let rejected = write(&mut producer, &orders, 0, 1).await.unwrap_err();
        assert_eq!(rejected.code(), Some(TOPIC_DENIED), "{rejected}");
        let allow = |operation| Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Prefixed,
            name: "ord".into(),
            principal: "User:alice".into(),
            host: "*".into(),
            operation,
            permission: Permission::Allow,
        };
        let given = [allow(Operation::Write)];
        admin.add_acls(&given).await.unwrap();
        for partition in 0..2 {
            write(&mut producer, &orders, partition, 1).await.unwrap();
        }
        assert!(
            alice
                .describe(None)
                .await
                .unwrap()
                .topics
                .contains_key(&*orders)
        );
        admin.remove_acls(&given).await.unwrap();
        let rejected = write(&mut producer, &orders, 1, 1).await.unwrap_err();
        assert_eq!(rejected.code(), Some(TOPIC_DENIED), "{rejected}");
    });
}

#[test]
fn revoking_read_permission_invalidates_fetch_session() {
    const SESSION_NOT_FOUND: i16 = 70;
    let mut cluster = Cluster::start(72, secured_config(&[]));
    cluster.client(|_| async {
        topic("secrets").await;
        let mut admin = admin().await;
        let password = secret("wonderland");
        admin
            .set_password("alice", &password, &[Scram::Sha256], 4096)
            .await
            .unwrap();
        let allow = [Acl {
            resource: ResourceType::Topic,
            pattern: NamePattern::Literal,
            name: "secrets".into(),
            principal: "User:alice".into(),
            host: "*".into(),
            operation: Operation::Read,
            permission: Permission::Allow,
        }];
        admin.add_acls(&allow).await.unwrap();
        let config = of(Some(by_scram("alice", "wonderland")));
        let mut alice = Connection::open(&OnShard, &config.bootstrap[0], &config)
            .await
            .unwrap();
        let fetch = |id, epoch| {
            FetchRequest::default()
                .with_replica_id((-1).into())
                .with_session_id(id)
                .with_session_epoch(epoch)
        };
        let partition = FetchPartition::default().with_partition_max_bytes(1000);
        let wanted = FetchTopic::default()
            .with_topic(TopicName(StrBytes::from_static_str("secrets")))
            .with_partitions(vec![partition]);
        let began = alice
            .call(11, &fetch(0, 0).with_topics(vec![wanted]))
            .await
            .unwrap();
        let id = began.session_id;
        assert_eq!(
            (
                began.error_code,
                began.responses[0].partitions[0].error_code
            ),
            (0, 0)
        );
        assert_eq!(alice.call(11, &fetch(id, 1)).await.unwrap().error_code, 0);
        admin.remove_acls(&allow).await.unwrap();
        // An empty sessionless fetch must not re-authorize the existing session.
        assert_eq!(alice.call(11, &fetch(0, -1)).await.unwrap().error_code, 0);
        let rejected = alice.call(11, &fetch(id, 2)).await.unwrap();
        assert_eq!(rejected.error_code, SESSION_NOT_FOUND);
    });
}

#[test]
fn failed_authentication_is_delayed_and_reveals_nothing() {
    let mut cluster = Cluster::start(
        62,
        secured_config(&[("connection.failed.authentication.delay.ms", "700")]),
    );
    cluster.client(|_| async {
        admin().await;
        let mut messages = Vec::new();
        for (user, password) in [("admin", "guessed"), ("nobody", "guessed"), ("", "")] {
            let began = now();
            let rejected = connect_as(user, password).await.unwrap_err();
            assert_eq!(
                rejected.code(),
                Some(SASL_AUTHENTICATION_FAILED),
                "{rejected}"
            );
            assert!(now() - began >= Duration::from_millis(700), "{user}");
            messages.push(rejected.to_string());
        }
        assert!(
            messages.iter().all(|message| *message == messages[0]),
            "{messages:?}"
        );
        let plain = SaslCredentials::Plain {
            user: "admin".to_owned(),
            password: secret("admin's"),
        };
        Client::connect(OnShard, of(Some(plain)))
            .await
            .expect("the same credential");
    });
}

#[test]
fn requests_before_authentication_close_connection() {
    let mut cluster = Cluster::start(63, secured_config(&[]));
    cluster.client(|_| async {
        let config = of(None);
        let open = || Connection::open(&OnShard, &config.bootstrap[0], &config);
        // ApiVersions needs no authentication, so the connection opens.
        let mut unauthenticated = open().await.unwrap();
        let rejected = unauthenticated
            .call(4, &MetadataRequest::default())
            .await
            .unwrap_err();
        assert!(matches!(rejected, Error::Broken { .. }), "{rejected}");
        // A client that never authenticates is disconnected.
        let mut silent = open().await.unwrap();
        sleep(Duration::from_secs(120)).await;
        assert!(silent.call(4, &MetadataRequest::default()).await.is_err());
    });
}

#[test]
fn session_expires_without_reauthentication() {
    let mut config = secured_config(&[]);
    let sasl = config.listeners[0].sasl.as_mut().unwrap();
    let ten = Duration::from_secs(10);
    sasl.session_max
        .insert(Mechanism::Scram(Scram::Sha256), ten);
    let mut cluster = Cluster::start(64, config);
    cluster.client(|_| async {
        let config = of(Some(by_scram("admin", "admin's")));
        let open = || Connection::open(&OnShard, &config.bootstrap[0], &config);
        let mut expiring = open().await.unwrap();
        let mut reauthenticating = open().await.unwrap();
        for _ in 0..12 {
            sleep(Duration::from_secs(3)).await;
            reauthenticating
                .reauthenticate_if_due(now() - tailwater_shards::Instant::from_nanos(0))
                .await
                .unwrap();
            reauthenticating
                .call(4, &MetadataRequest::default())
                .await
                .unwrap();
        }
        assert!(expiring.call(4, &MetadataRequest::default()).await.is_err());
    });
}

#[test]
fn quota_is_shared_by_all_shards() {
    // Allow a burst of one second's quota.
    let mut cluster = Cluster::start(65, secured_config(&[("quota.window.num", "2")]));
    cluster.client(|_| async {
        let all = topic("all").await;
        let user = vec![("user".to_owned(), Some("admin".to_owned()))];
        let quotas = [("producer_byte_rate".to_owned(), Some(1e6))];
        admin().await.set_quotas(&user, &quotas).await.unwrap();
        let began = now();
        let mut producers = Vec::new();
        for partition in 0..2 {
            let producer = Producer::new(admin().await, ProducerConfig::default());
            producers.push((partition, producer));
        }
        // Produce 6 MB in total over both shards.
        for _ in 0..30 {
            for (partition, producer) in &mut producers {
                write(producer, &all, *partition, 100_000).await.unwrap();
            }
        }
        let took = now() - began;
        let expected = Duration::from_millis(4_500)..Duration::from_millis(6_500);
        assert!(expected.contains(&took), "{took:?}");
    });
}

#[test]
fn mutation_quota_rejects_excess_partitions() {
    let mut cluster = Cluster::start(66, secured_config(&[("controller.quota.window.num", "2")]));
    cluster.client(|_| async {
        let user = vec![("user".to_owned(), None)];
        let quotas = [("controller_mutation_rate".to_owned(), Some(1.0))];
        admin().await.set_quotas(&user, &quotas).await.unwrap();
        topic("first").await;
        let mut admin = admin().await;
        let another = NewTopic {
            name: "second".to_owned(),
            partitions: Some(2),
            ..NewTopic::default()
        };
        let rejected = admin.create_topic(&another, false).await.unwrap_err();
        assert_eq!(rejected.code(), Some(QUOTA_EXCEEDED), "{rejected}");
        sleep(Duration::from_secs(3)).await;
        admin.create_topic(&another, false).await.unwrap();
    });
}

#[test]
fn the_audit_log_can_be_a_topic() {
    let mut config = secured_config(&[]);
    config.security.audit_log = Some("topic:audit".to_owned());
    let mut cluster = Cluster::start(67, config);
    cluster.client(|_| async {
        connect_as("admin", "guessed").await.unwrap_err();
        sleep(Duration::from_secs(5)).await;
        let mut admin = admin().await;
        let audit = admin.topic("audit").await.unwrap();
        let ends = admin.bounds(&audit).await.unwrap();
        assert!(ends.values().any(|offsets| offsets.end > 0), "{ends:?}");
    });
}

#[test]
fn tls_round_trips_records_and_rejects_plaintext_client() {
    let mut config = config(2);
    let tls = add_tls(&mut config).load().unwrap();
    let mut cluster = Cluster::start(68, config);
    cluster.client(|_| async move {
        assert!(Client::connect(OnShard, of(None)).await.is_err());
        let mut encrypted = of(None);
        encrypted.tls = Some(tls);
        let connect = || Client::connect(OnShard, encrypted.clone());
        let topic = NewTopic {
            name: "t".to_owned(),
            ..NewTopic::default()
        };
        connect()
            .await
            .unwrap()
            .create_topic(&topic, false)
            .await
            .unwrap();
        let mut producer = Producer::new(connect().await.unwrap(), ProducerConfig::default());
        let topic: Arc<str> = Arc::from("t");
        for size in [1, 5_000, 16_384, 700_000] {
            write(&mut producer, &topic, 0, size).await.unwrap();
        }
        let mut consumer = tailwater_client::Consumer::new(connect().await.unwrap());
        consumer.assign(&topic, 0, 0);
        let mut sizes = Vec::new();
        while sizes.len() < 4 {
            for fetched in consumer.poll(Duration::from_millis(500)).await.unwrap() {
                let records = fetched.records.into_iter();
                sizes.extend(records.map(|record| record.value.map_or(0, |value| value.len())));
            }
        }
        assert_eq!(sizes, [1, 5_000, 16_384, 700_000]);
    });
}

#[test]
fn client_certificate_determines_principal() {
    let authority = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec![addr().ip().to_string()]).unwrap();
    params
        .distinguished_name
        .push(rcgen::DnType::CommonName, "alice");
    let certificate = params.self_signed(&authority).unwrap().pem();
    let text = |text: &str| Keystore::Text(secret(text));
    let chain = text(&certificate);
    let key = text(&authority.serialize_pem());
    let mut config = secured_config(&[("super.users", "User:alice")]);
    config.security.first_user = None;
    config.listeners[0].sasl = None;
    config.listeners[0].principal_mapping = "RULE:^CN=([^,]*).*$/$1/".to_owned();
    config.listeners[0].tls = Some(ServerTls {
        chain: chain.clone(),
        key: key.clone(),
        key_password: None,
        trust: Some(chain.clone()),
        client_auth: ClientAuth::Required,
        versions: vec!["TLSv1.2".to_owned()],
        ciphers: Vec::new(),
    });
    let of = |identity| {
        let tls = ClientTls {
            trust: Some(chain.clone()),
            identity,
            ..ClientTls::default()
        };
        let mut config = of(None);
        config.tls = Some(tls.load().unwrap());
        config
    };
    let shown = of(Some((chain.clone(), key)));
    let hidden = of(None);
    let mut cluster = Cluster::start(69, config);
    cluster.client(|_| async move {
        assert!(Client::connect(OnShard, hidden).await.is_err());
        let mut alice = Client::connect(OnShard, shown).await.unwrap();
        let topic = NewTopic {
            name: "t".to_owned(),
            ..NewTopic::default()
        };
        alice
            .create_topic(&topic, false)
            .await
            .expect("alice is a super user");
    });
}

#[test]
fn user_names_and_passwords_allow_any_character() {
    let mut cluster = Cluster::start(70, secured_config(&[]));
    cluster.client(|_| async {
        let mut admin = admin().await;
        for (user, password) in [("a=b,c", "p=a,s"), ("Ünï 😀", "пароль"), ("\u{202e}x", " ")]
        {
            let known = secret(password);
            let set = admin.set_password(user, &known, &[Scram::Sha256], 4096);
            set.await.unwrap();
            connect_as(user, password).await.unwrap();
            assert!(connect_as(user, "other").await.is_err());
        }
    });
}

#[test]
fn fetch_and_connection_rate_quotas_are_enforced() {
    let settings = [
        ("quota.window.num", "2"),
        ("connection.failed.authentication.delay.ms", "0"),
    ];
    let mut cluster = Cluster::start(71, secured_config(&settings));
    cluster.client(|_| async {
        let all = topic("all").await;
        let mut producer = Producer::new(admin().await, ProducerConfig::default());
        for _ in 0..30 {
            write(&mut producer, &all, 0, 100_000).await.unwrap();
        }
        let user = vec![("user".to_owned(), Some("admin".to_owned()))];
        let quotas = [("consumer_byte_rate".to_owned(), Some(1e6))];
        let mut admin = admin().await;
        admin.set_quotas(&user, &quotas).await.unwrap();
        let mut consumer =
            tailwater_client::Consumer::new(connect_as("admin", "admin's").await.unwrap());
        consumer.assign(&all, 0, 0);
        let began = now();
        let mut read = 0;
        while read < 30 {
            let fetched = consumer.poll(Duration::from_millis(500)).await.unwrap();
            read += fetched.iter().map(|of| of.records.len()).sum::<usize>();
        }
        // The throttle time of the last fetch delays the next one.
        consumer.poll(Duration::from_millis(10)).await.unwrap();
        assert!(
            now() - began >= Duration::from_millis(1_900),
            "{:?}",
            now() - began
        );
        let address = vec![("ip".to_owned(), None)];
        let quotas = [("connection_creation_rate".to_owned(), Some(5.0))];
        admin.set_quotas(&address, &quotas).await.unwrap();
        let mut rejected = 0;
        let config = of(None);
        for _ in 0..20 {
            let opened = Connection::open(&OnShard, &config.bootstrap[0], &config).await;
            rejected += usize::from(opened.is_err());
        }
        assert!((10..20).contains(&rejected), "{rejected}");
    });
}

#[test]
fn a_password_presented_as_a_delegation_token_is_rejected() {
    let mut config = secured_config(&[]);
    config.security.token_secret = Some(secret("key"));
    Cluster::start(73, config).client(|_| async {
        let sasl = SaslCredentials::Scram {
            mechanism: Scram::Sha256,
            user: "admin".to_owned(),
            password: secret("admin's"),
            by_token: true,
        };
        let rejected = Client::connect(OnShard, of(Some(sasl))).await.unwrap_err();
        assert_eq!(
            rejected.code(),
            Some(SASL_AUTHENTICATION_FAILED),
            "{rejected}"
        );
    });
}

#[test]
fn an_empty_secret_disables_delegation_tokens() {
    const TOKENS_DISABLED: i16 = 61;
    let mut config = secured_config(&[]);
    config.security.token_secret = Some(secret(""));
    Cluster::start(74, config).client(|_| async {
        let rejected = admin().await.create_token(&[], None).await.unwrap_err();
        assert_eq!(rejected.code(), Some(TOKENS_DISABLED), "{rejected}");
    });
}

#[test]
fn client_without_credentials_reports_that_sasl_is_required() {
    Cluster::start(74, secured_config(&[])).client(|_| async {
        let mut client = Client::connect(OnShard, of(None)).await.unwrap();
        let error = client.describe(None).await.unwrap_err();
        let expected = "requires SASL authentication (SCRAM-SHA-256, PLAIN)";
        assert!(error.to_string().ends_with(expected), "{error}");
        assert!(!error.is_retriable());
    });
}
