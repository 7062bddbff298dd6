//! Configuration written for Kafka, against the built binary: plug-in classes, secrets, clamped
//! values, client files, and the limits on what clients can store in metadata.

use std::fs;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use tailwater_kit::produce_one;
use tailwater_kit::{Broker, Options, binary, finish, raw, scratch};

/// A secret that the tests put in the broker's input. It must never appear in any output.
const SECRET: &str = "Hunter2Hunter2";
const SASL: &str = "SASL_PLAINTEXT://127.0.0.1:0";
const JAVA: &str = "org.apache.kafka.common.security";
const INVALID_REQUEST: i16 = 42;

/// A scratch directory with a `server.properties`.
struct Setup {
    dir: TempDir,
    options: Options,
}

impl Setup {
    fn new(properties: &str) -> Self {
        let dir = scratch();
        let file = dir.path().join("server.properties");
        let properties = properties.replace("DIR", text(dir.path()));
        fs::write(&file, properties).expect("written");
        let options = Options::new(&dir.path().join("data"))
            .flag("--config", text(&file))
            .log(&dir.path().join("log"), "warn");
        Self { dir, options }
    }

    /// Writes a file into the scratch directory and returns its path.
    fn file(&self, name: &str, contents: &str) -> String {
        let path = self.dir.path().join(name);
        fs::write(&path, contents).expect("written");
        text(&path).to_owned()
    }

    /// Starts a broker with SASL and a user `admin`.
    fn start_with_sasl(&self, password: &str) -> Broker {
        let user = format!("admin={}", self.file("password", password));
        let options = self.options.clone().flag("--first-user", &user);
        let options = options.set("sasl.enabled.mechanisms", "PLAIN");
        options.start_on(SASL)
    }

    fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).expect("a log")
    }

    /// Returns the error of a startup that must fail.
    fn error(&self) -> String {
        let (status, error) = finish(self.options.command(SASL));
        assert!(!status.success(), "{error}");
        assert!(!error.contains(SECRET), "{error}");
        error
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn plug_ins_that_could_restrict_access_fail_startup() {
    for prefix in [
        "",
        "listener.name.sasl_plaintext.",
        "listener.name.a.oauthbearer.",
    ] {
        for key in [
            "sasl.server.callback.handler.class",
            "sasl.oauthbearer.jwt.validator.class",
            "sasl.login.class",
            "ssl.engine.factory.class",
            "ssl.provider",
            "ssl.trustmanager.algorithm",
            "security.providers",
            "principal.builder.class",
            "authorizer.class.name",
            "client.quota.callback.class",
            "create.topic.policy.class.name",
            "alter.config.policy.class.name",
        ] {
            let error = Setup::new(&format!("{prefix}{key}=com.example.Tenant")).error();
            assert!(error.contains(&format!("`{prefix}{key}`")), "{error}");
        }
    }
}

#[test]
fn login_modules_and_options_that_could_restrict_access_fail_startup() {
    let key = "listener.name.sasl_plaintext.plain.sasl.jaas.config";
    for value in [
        format!("com.example.Ldap required bind=\"{SECRET}\";"),
        format!("{JAVA}.plain.PlainLoginModule required; com.example.Ldap required;"),
        format!("{JAVA}.plain.PlainLoginModule required password \"{SECRET}\";"),
        format!("{JAVA}.plain.PlainLoginModule required user_a=\"{SECRET}\";"),
    ] {
        let error = Setup::new(&format!("sasl.enabled.mechanisms=PLAIN\n{key}={value}")).error();
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn listener_keys_that_would_be_ignored_fail_startup() {
    for (key, value) in [
        ("SASL_PLAINTEXT.sasl.enabled.mechanisms", "SCRAM-SHA-512"),
        ("sasl_plaintext.plain.sasl.enabled.mechanisms", "PLAIN"),
        ("sasl_plaintext.PLAIN.connections.max.reauth.ms", "1000"),
        ("sasl_plaintext.sasl.enabled.mechanisms", ""),
        ("sasl_plaintext.sasl.server.max.receive.size", "1000"),
    ] {
        let key = format!("listener.name.{key}");
        let error = Setup::new(&format!("{key}={value}")).error();
        assert!(error.contains(&key), "{error}");
    }
}

#[test]
fn placeholders_are_never_taken_literally() {
    let key = "delegation.token.secret.key";
    let provider = "config.providers=file\nconfig.providers.file.class=\
                    org.apache.kafka.common.config.provider.FileConfigProvider";
    for properties in [
        format!("{key}=${{file:/etc/secrets:key}}"),
        format!("{provider}\n{key}=${{file:DIR/missing:key}}"),
        format!("{provider}\n{key}=${{file:DIR/server.properties:missing}}"),
    ] {
        let error = Setup::new(&properties).error();
        assert!(error.contains(key), "{error}");
    }
}

#[test]
fn errors_never_contain_secrets() {
    let misplaced_key = format!("-----BEGIN PRIVATE KEY----- {SECRET} -----END PRIVATE KEY-----");
    for properties in [
        // A continuation backslash is deliberately missing, so the secret is parsed as a separate
        // property.
        format!("ssl.keystore.key=-----BEGIN PRIVATE KEY----- \\\n AAAA\n {SECRET}\n"),
        format!("ssl.keystore.password=\n{SECRET}"),
        format!("admin-token={SECRET}"),
        format!("first-user=alice={SECRET}"),
        format!("ssl.keystore.location={misplaced_key}"),
    ] {
        Setup::new(&properties).error();
    }
    let mut setup = Setup::new("");
    let pair = format!("ssl.keystore.password:{SECRET}");
    setup.options = setup.options.flag("--set", &pair);
    setup.error();
}

#[test]
fn a_secret_on_the_command_line_logs_a_warning() {
    let setup = Setup::new("");
    let key = "delegation.token.secret.key";
    let broker = setup.options.clone().set(key, SECRET).start();
    assert!(!broker.block.contains(SECRET));
    broker.stop_cleanly();
    let log = setup.log();
    assert!(log.contains(key) && log.contains("command line"), "{log}");
    assert!(!log.contains(SECRET), "{log}");
}

#[test]
fn audit_log_that_cannot_be_written_fails_startup() {
    let mut setup = Setup::new("");
    let file = setup.dir.path().join("missing/audit.log");
    setup.options = setup.options.flag("--audit-log", text(&file));
    let error = setup.error();
    assert!(
        error.contains("audit-log") && error.contains("cannot write"),
        "{error}"
    );
}

#[test]
fn risky_oauth_settings_log_warnings() {
    let setup = Setup::new(
        "sasl.enabled.mechanisms=OAUTHBEARER
         sasl.oauthbearer.jwks.endpoint.url=http://127.0.0.1:1/jwks
         sasl.oauthbearer.expected.issuer=https://idp
         sasl.oauthbearer.allow.unverified.audience=true",
    );
    setup.options.start_on(SASL).stop_cleanly();
    let log = setup.log();
    assert!(
        log.contains("use https://") && log.contains("expected.audience"),
        "{log}"
    );
}

#[test]
fn values_that_kafka_accepts_are_clamped_with_a_warning() {
    let pairs = [
        ("message.max.bytes", "2147483647"),
        ("socket.request.max.bytes", "2147483647"),
        ("max.connections", "2147483646"),
        ("log.retention.ms", "-2"),
        ("offsets.topic.segment.bytes", "1024"),
        ("transaction.state.log.num.partitions", "20000"),
        ("inter.broker.protocol.version", "3.9"),
    ];
    let lines = pairs.map(|(key, value)| format!("{key}={value}\n"));
    let setup = Setup::new(&(lines.concat() + "advertised.listeners=PLAINTEXT://:9092"));
    setup.options.start().stop_cleanly();
    let log = setup.log();
    for (key, _) in pairs {
        assert!(log.contains(key), "{key}: {log}");
    }
}

#[test]
fn intervals_of_long_max_do_not_overflow() {
    let keys = [
        "connections.max.idle.ms",
        "log.retention.check.interval.ms",
        "log.retention.ms",
        "log.roll.ms",
        "log.flush.interval.ms",
        "offsets.retention.check.interval.ms",
        "delegation.token.expiry.check.interval.ms",
    ];
    let lines = keys.map(|key| format!("{key}={}\n", i64::MAX));
    let setup = Setup::new(&(lines.concat() + "log.write.caching=true"));
    let broker = setup.options.start();
    assert_eq!(produce_one(&broker.bootstrap(), "t", "value").0, 0);
    broker.stop_cleanly();
}

#[test]
fn inline_pem_with_continuation_lines_is_accepted() {
    let setup = Setup::new("");
    let secure = setup.dir.path().join("secure");
    let mut generator = Options::new(&secure);
    generator.flags.push("--secure".to_owned());
    generator.start().stop_cleanly();
    let inline = |name: &str| {
        let pem = fs::read_to_string(secure.join("secure").join(name)).expect("generated");
        pem.trim().replace('\n', " \\\n  ")
    };
    let properties = format!(
        "ssl.keystore.type=PEM\nssl.keystore.key={}\nssl.keystore.certificate.chain={}\n\
         ssl.client.auth=required\nssl.enabled.protocols=TLSv1.2,TLSv1.1,TLSv1\n\
         ssl.truststore.certificates={}",
        inline("server-key.pem"),
        inline("server.pem"),
        // A bundle larger than the 32,767 bytes that Kafka allows for dynamic values.
        vec![inline("ca.pem"); 100].join(" \\\n"),
    );
    setup.file("server.properties", &properties);
    setup.options.start_on("SSL://127.0.0.1:0").stop_cleanly();
}

#[test]
fn client_files_are_parsed_as_by_kafkas_tools() {
    let setup = Setup::new("");
    let broker = setup.start_with_sasl("a\"b\\c\td;");
    let properties = format!(
        "bootstrap.servers=SASL_PLAINTEXT://{},\nacks=all\nsecurity.protocol = SASL_PLAINTEXT \n\
         key.serializer=org.apache.kafka.common.serialization.StringSerializer\nsasl.mechanism: PLAIN\n\
         sasl.jaas.config={JAVA}.plain.PlainLoginModule REQUIRED \\\n  /* password=old */ \\\n  {}",
        broker.addr, r#"username = admin password='a"b\\\\c\\td;' ; // comment"#
    );
    let mut command = Command::new(binary());
    command.env("XDG_CONFIG_HOME", setup.dir.path());
    command.args(["topics", "list", "-F"]);
    command.arg(setup.file("client.properties", &properties));
    let (status, error) = finish(command);
    assert!(status.success(), "{error}");
    broker.stop_cleanly();
}

fn string(value: &str) -> Vec<u8> {
    let length = i16::try_from(value.len()).expect("a short string");
    [&length.to_be_bytes(), value.as_bytes()].concat()
}

fn call(stream: &mut TcpStream, api: i16, version: i16, body: &[&[u8]]) -> Vec<u8> {
    raw::call(stream, &raw::request(api, version, 1, &body.concat())).expect("a response")
}

/// Connects as `admin` with the password `pw`.
fn authenticate(broker: &Broker) -> TcpStream {
    let mut stream = broker.connect();
    call(&mut stream, 17, 1, &[&string("PLAIN")]);
    let response = call(&mut stream, 36, 0, &[&9_i32.to_be_bytes(), b"\0admin\0pw"]);
    assert_eq!(raw::i16_at(&response, 4), 0);
    stream
}

/// Returns the error code of CreateDelegationToken.
fn create_token(stream: &mut TcpStream, renewers: i32, renewer_bytes: usize) -> i16 {
    let renewer = [string("User"), string(&"r".repeat(renewer_bytes))].concat();
    let all = renewer.repeat(usize::try_from(renewers).expect("not negative"));
    let body: [&[u8]; 3] = [&renewers.to_be_bytes(), &all, &(-1_i64).to_be_bytes()];
    raw::i16_at(&call(stream, 38, 1, &body), 4)
}

#[test]
fn oversized_metadata_is_rejected() {
    let setup = Setup::new(
        "delegation.token.secret.key=k\nsuper.users=User:admin\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    );
    let broker = setup.start_with_sasl("pw");
    let mut stream = authenticate(&broker);
    let one = 1_i32.to_be_bytes();
    let long = string(&"n".repeat(32_000));
    let token = create_token(&mut stream, 100, 32_000);
    let principal = string("User:a");
    let host = string("*");
    let acl: [&[u8]; 7] = [&one, &[2], &long, &[3], &principal, &host, &[3, 3]];
    let acl = raw::i16_at(&call(&mut stream, 30, 1, &acl), 12);
    let user = string("user");
    let key = string("producer_byte_rate");
    let rate = 1_f64.to_be_bytes();
    let quota: [&[u8]; 8] = [&one, &one, &user, &long, &one, &key, &rate, &[0, 0]];
    let quota = raw::i16_at(&call(&mut stream, 49, 0, &quota), 12);
    assert_eq!([token, acl, quota], [INVALID_REQUEST; 3]);
    broker.stop_cleanly();
}

#[test]
fn an_empty_token_secret_disables_delegation_tokens() {
    const DELEGATION_TOKEN_AUTH_DISABLED: i16 = 61;
    let setup = Setup::new("delegation.token.secret.key= ");
    let broker = setup.start_with_sasl("pw");
    let code = create_token(&mut authenticate(&broker), 0, 0);
    assert_eq!(code, DELEGATION_TOKEN_AUTH_DISABLED);
    broker.stop_cleanly();
}
