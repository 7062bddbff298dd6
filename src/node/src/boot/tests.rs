//! Tests of loading configurations that were written for Kafka.

use std::io::Write;
use std::path::{Path, PathBuf};

use tailwater_security::Scram;
use tailwater_server::Mechanism;

use super::*;

fn kafka_file(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../tests/kafka")
        .join(name)
}

fn load(file: &Path, environment: &[(&str, &str)]) -> Result<Settings, String> {
    let line = CommandLine {
        file: Some(file.to_owned()),
        ..CommandLine::default()
    };
    let environment = environment.iter();
    let environment = environment.map(|(name, value)| ((*name).into(), (*value).into()));
    settings_of(&line, environment).map_err(|error| error.to_string())
}

fn load_text(text: &str, environment: &[(&str, &str)]) -> Result<Settings, String> {
    let file = tempfile::Builder::new().suffix(".properties").tempfile();
    let mut file = file.expect("a scratch file");
    file.write_all(text.as_bytes()).expect("written");
    load(file.path(), environment)
}

fn value<'a>(settings: &'a Settings, name: &str) -> Option<&'a str> {
    settings.value(name).map(|(value, _)| value)
}

#[test]
fn log_shards_follow_the_setting_then_the_configured_then_the_estimated_limit() {
    let data_dir = tempfile::tempdir().unwrap();
    let count = |extra: &str| {
        let text = format!("shards=16\ndata-dir={}\n{extra}", data_dir.path().display());
        let config = server_config(&load_text(&text, &[])?).map_err(|error| error.to_string())?;
        Ok::<_, String>(config.log_shard_count())
    };
    assert_eq!(count(""), Ok(16));

    let estimate = data_dir
        .path()
        .join(tailwater_server::ESTIMATED_IOPS_FILE_NAME);
    std::fs::write(&estimate, "\0\0").unwrap();
    assert_eq!(count(""), Ok(16), "a torn file");
    std::fs::write(&estimate, "6020\n").unwrap();
    for (extra, expected) in [
        ("", 8),
        ("disk-iops=3000", 4),
        ("disk-iops=100", 1),
        ("disk-iops=80000", 16),
        ("disk-iops=3000\nwal-dir=/dev/shm/wal", 8),
        ("disk-iops=3000\nlog-shards=6", 6),
        ("log-shards=20", 16),
        ("disk-iops=3000\nshard-direct=true", 16),
    ] {
        assert_eq!(count(extra), Ok(expected), "{extra}");
    }

    let error = count("log-shards=2\nshard-direct=true").unwrap_err();
    assert!(error.contains("conflicts with `shard-direct`"), "{error}");
}

#[test]
fn kafka_sample_configuration_is_translated() {
    let settings = load(&kafka_file("server.properties"), &[]).unwrap();
    for (name, expected) in [
        ("listen", "PLAINTEXT://0.0.0.0:9092"),
        ("advertise", "PLAINTEXT://localhost:9092"),
        ("data-dir", "/tmp/kraft-combined-logs"),
        ("node-id", "1"),
        ("log.retention.hours", "168"),
    ] {
        assert_eq!(value(&settings, name), Some(expected), "{name}");
    }
    let config = server_config(&settings).unwrap();
    let ignored = ignored_kafka_keys(&config);
    for name in ["num.network.threads", "socket.send.buffer.bytes"] {
        assert!(ignored.iter().any(|ignored| ignored == name), "{ignored:?}");
    }
    for name in ["num.partitions", "listeners", "log.dirs", "process.roles"] {
        assert!(
            !ignored.iter().any(|ignored| ignored == name),
            "{ignored:?}"
        );
    }

    let settings = load(&kafka_file("broker.properties"), &[]).unwrap();
    assert_eq!(
        value(&settings, "listen"),
        Some("PLAINTEXT://localhost:9092")
    );
    assert_eq!(value(&settings, "node-id"), Some("2"));
    server_config(&settings).unwrap();
}

#[test]
fn source_precedence_applies_across_key_aliases() {
    let environment = [
        ("TAILWATER_DATA_DIR", "/data"),
        ("TAILWATER_ADVERTISED_LISTENERS", "PLAINTEXT://outside:9092"),
    ];
    let settings = load(&kafka_file("server.properties"), &environment).unwrap();
    assert_eq!(value(&settings, "data-dir"), Some("/data"));
    assert_eq!(
        value(&settings, "advertise"),
        Some("PLAINTEXT://outside:9092")
    );
    let message = load_text("log.dirs=/a\ndata-dir=/b", &[]).unwrap_err();
    assert!(
        message.contains("log.dirs") && message.contains("`data-dir`"),
        "{message}"
    );
}

#[test]
fn empty_host_advertises_the_host_name() {
    let settings = load_text("listeners=PLAINTEXT://:9095", &[]).unwrap();
    let name = machine::host_name();
    assert_eq!(value(&settings, "listen"), Some("PLAINTEXT://0.0.0.0:9095"));
    assert_eq!(
        value(&settings, "advertise"),
        Some(&*format!("PLAINTEXT://{name}:0"))
    );
    let settings = load_text("listeners=PLAINTEXT://[::1]:9095", &[]).unwrap();
    assert_eq!(value(&settings, "listen"), Some("PLAINTEXT://[::1]:9095"));
    assert_eq!(value(&settings, "advertise"), None);
    assert_eq!(
        server_config(&settings).unwrap().listeners[0]
            .listen
            .to_string(),
        "[::1]:9095"
    );
}

#[test]
fn legacy_keys_behave_as_in_kafka() {
    let settings = load_text("broker.id=-1\nlog.dir=/old\nadvertised.listeners=", &[]).unwrap();
    assert_eq!(value(&settings, "node-id"), Some("1"));
    assert_eq!(value(&settings, "data-dir"), Some("/old"));
    let settings = load_text("broker.id=7\nlog.dir=/old\nlog.dirs=/new/", &[]).unwrap();
    assert_eq!(value(&settings, "node-id"), Some("7"));
    assert_eq!(value(&settings, "data-dir"), Some("/new/"));
    let settings = load_text("broker.id=7\nnode.id=7", &[]).unwrap();
    assert_eq!(value(&settings, "node-id"), Some("7"));
}

#[test]
fn unsupported_topology_is_rejected_with_reason() {
    for (text, expected_message) in [
        (
            "listeners=CONTROLLER://:9093",
            "unknown listener name CONTROLLER",
        ),
        ("listeners=:9092", "NAME://HOST:PORT"),
        (
            "advertised.listeners=PLAINTEXT://0.0.0.0:9092",
            "no client can connect",
        ),
        (
            "listeners=PLAINTEXT://h:1\nadvertised.listeners=PLAINTEXT://h:99999",
            "from 0 to 65535",
        ),
        ("log.dirs=/a,/b", "found 2 directories"),
        ("broker.id=1\nnode.id=2", "node.id, which is 2"),
        (
            "process.roles=controller",
            "controller-only nodes are not supported",
        ),
        (
            "controller.quorum.voters=2@b:9093\nnode.id=1",
            "`2@b:9093` is another",
        ),
        (
            "controller.quorum.bootstrap.servers=elsewhere:9093",
            "`elsewhere:9093` is another",
        ),
    ] {
        let message = load_text(text, &[]).unwrap_err();
        assert!(message.contains(expected_message), "{text}: {message}");
        assert!(message.contains(".properties"), "{message}");
    }
    for text in [
        "default.replication.factor=3",
        "remote.log.storage.system.enable=true",
    ] {
        let message = server_config(&load_text(text, &[]).unwrap())
            .unwrap_err()
            .to_string();
        assert!(message.contains("supports only"), "{message}");
    }
}

#[test]
fn remote_storage_settings_are_applied_and_validated() {
    let config = |url, text| {
        let settings = load_text(text, &[("TAILWATER_REMOTE_STORAGE", url)]).unwrap();
        server_config(&settings).map_err(|error| error.to_string())
    };
    let text = "remote.log.storage.system.enable=true\nremote.log.manager.task.interval.ms=250\nremote-roll-interval=2m";
    let remote = config("file:///bucket", text).unwrap().remote.unwrap();
    assert_eq!((remote.task_interval_ms, remote.roll_ms), (250, 120_000));
    for (url, text, expected) in [
        ("file://relative", "", "file:///PATH"),
        ("s3://id:secret@bucket", "", "[hidden]"),
        (
            "file:///bucket",
            "remote.log.storage.system.enable=false",
            "conflicts",
        ),
        (
            "file:///bucket",
            "log.local.retention.ms=-1",
            "must not be -1",
        ),
    ] {
        let message = config(url, text).unwrap_err();
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn local_controller_addresses_are_accepted() {
    for text in [
        "controller.quorum.voters=1@localhost:9093",
        "controller.quorum.voters=1@kafka-0.kafka:9093\nnode.id=1",
        "controller.quorum.bootstrap.servers=127.0.0.1:9093",
        "controller.quorum.bootstrap.servers=[::1]:9093",
        "controller.quorum.bootstrap.servers=me:9093\nadvertised.listeners=PLAINTEXT://me:9092",
        "controller.quorum.voters=",
    ] {
        load_text(text, &[]).unwrap();
    }
}

#[test]
fn unknown_key_is_rejected_with_suggestion() {
    let message = load_text("num.io.thread=3", &[]).unwrap_err();
    assert!(
        message.contains("did you mean `num.io.threads`?"),
        "{message}"
    );
    let message = load_text("zookeeper.connect=localhost:2181", &[]).unwrap_err();
    assert!(message.contains("Kafka 4"), "{message}");
}

#[test]
fn no_key_collides_with_kubernetes_variables() {
    // Kubernetes variables are recognized by name and value, so try each kind of value.
    for value in ["10.0.0.7", "9092", "tcp://10.0.0.7:9092", "tcp"] {
        let native = tailwater_settings::keys(&[]).map(|key| key.name);
        for name in native.chain(BrokerSettings::names()) {
            let variable = name.to_uppercase().replace(['.', '-'], "_");
            assert!(
                !tailwater_settings::set_by_kubernetes(&variable, value),
                "{name}"
            );
        }
    }
}

#[test]
fn per_listener_settings_override_global_ones() {
    let text = "listeners=INSIDE://:9092,OUTSIDE://127.0.0.1:9093,CTL://:9094\n\
                advertised.listeners=INSIDE://in:9092,OUTSIDE://out:443\n\
                controller.listener.names=CTL\n\
                listener.security.protocol.map=INSIDE:PLAINTEXT,OUTSIDE:SASL_SSL,CTL:PLAINTEXT\n\
                ssl.keystore.location=/all.pem\n\
                listener.name.outside.ssl.keystore.location=/outside.pem\n\
                listener.name.outside.sasl.enabled.mechanisms=PLAIN\n\
                listener.name.outside.connections.max.reauth.ms=60000";
    let config = server_config(&load_text(text, &[]).unwrap()).unwrap();
    let [inside, outside] = &config.listeners[..] else {
        panic!("two listeners")
    };
    assert_eq!(
        (inside.protocol().name(), &*inside.name),
        ("PLAINTEXT", "INSIDE")
    );
    assert_eq!(inside.listen.to_string(), "0.0.0.0:9092");
    assert_eq!(outside.advertise.as_ref().unwrap().port, 443);
    let tls = outside.tls.as_ref().unwrap();
    let files = [tls.chain.path(), tls.key.path()];
    assert_eq!(files, [Some(Path::new("/outside.pem")); 2]);
    let sasl = outside.sasl.as_ref().unwrap();
    assert_eq!(sasl.mechanisms, [Mechanism::Plain]);
    assert_eq!(sasl.session_max[&Mechanism::Plain], Duration::from_secs(60));
}

#[test]
fn unsupported_security_settings_are_rejected() {
    let secret = "user_alice=\"wonderland\"";
    let oauth = "listeners=SASL_PLAINTEXT://localhost:1\nsasl.enabled.mechanisms=OAUTHBEARER\n\
                 sasl.oauthbearer.jwks.endpoint.url=https://idp/keys";
    for (text, expected_message) in [
        ("listeners=SSL://h:1", "needs a certificate"),
        (
            "listeners=SASL_PLAINTEXT://localhost:1\nsasl.enabled.mechanisms=GSSAPI",
            "GSSAPI is not supported",
        ),
        (
            "listeners=SASL_PLAINTEXT://localhost:1\nsasl.enabled.mechanisms=OAUTHBEARER",
            "JWKS",
        ),
        (oauth, "sasl.oauthbearer.allow.unverified.audience=true"),
        (
            &format!("{oauth}\nsasl.oauthbearer.expected.audience=kafka"),
            "sasl.oauthbearer.allow.unverified.issuer=true",
        ),
        (
            &format!(
                "listeners=SASL_PLAINTEXT://localhost:1\nsasl.enabled.mechanisms=PLAIN\n\
                      listener.name.sasl_plaintext.plain.sasl.jaas.config=PlainLoginModule required {secret};"
            ),
            "tailwater users add",
        ),
    ] {
        let message = server_config(&load_text(&text.replace("h:1", "localhost:1"), &[]).unwrap());
        let message = message.unwrap_err().to_string();
        assert!(
            message.contains(expected_message) && !message.contains("wonderland"),
            "{text}: {message}"
        );
    }
    let text = "listeners=SASL_PLAINTEXT://localhost:1";
    let config = server_config(&load_text(text, &[]).unwrap()).unwrap();
    // PLAIN is not a default without TLS, because it would send passwords in clear text.
    assert_eq!(
        config.listeners[0].sasl.as_ref().unwrap().mechanisms,
        [Scram::Sha256, Scram::Sha512].map(Mechanism::Scram)
    );
}

#[test]
fn listener_addresses_may_have_any_form_that_kafka_accepts() {
    let text = "listeners=plaintext://::1:9092\nadvertised.listeners=PLAINTEXT://:19092 ";
    let config = server_config(&load_text(text, &[]).unwrap()).unwrap();
    assert_eq!(config.listeners[0].listen.to_string(), "[::1]:9092");
    let advertised = config.listeners[0].advertise.clone().unwrap();
    assert_eq!(
        (advertised.host, advertised.port),
        (machine::host_name(), 19092)
    );
}

#[test]
fn keys_of_listeners_that_are_not_served_get_a_warning() {
    let text = "listeners=SASL_PLAINTEXT://localhost:1,CTL://:2\ncontroller.listener.names=CTL\n\
                listener.name.ctl.plain.sasl.jaas.config=\
                org.apache.kafka.common.security.plain.PlainLoginModule required user_a=b;\n\
                listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config=\
                org.apache.kafka.common.security.scram.ScramLoginModule required username=user_a;\n\
                listener.name.sasl_plaintext.scram-sha-256.connections.max.reauth.ms=1000\n\
                listener.name.typo.ssl.client.auth=required";
    let settings = load_text(text, &[]).unwrap();
    server_config(&settings).unwrap();
    let keys: Vec<_> = settings
        .warnings()
        .into_iter()
        .map(|warning| warning.key)
        .collect();
    assert_eq!(keys, ["listener.name.typo.ssl.client.auth"]);
}

#[test]
fn plug_ins_from_the_environment_are_rejected() {
    for variable in [
        "TAILWATER_SASL_SERVER_CALLBACK_HANDLER_CLASS",
        "TAILWATER_LISTENER_NAME_A_PLAIN_SASL_SERVER_CALLBACK_HANDLER_CLASS",
    ] {
        let config = load_text("", &[(variable, "com.example.A")])
            .and_then(|settings| server_config(&settings).map_err(|error| error.to_string()));
        let error = config.unwrap_err();
        assert!(error.contains(variable), "{error}");
        assert!(error.matches("com.example.A").count() <= 1, "{error}");
    }
}
