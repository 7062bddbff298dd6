//! The renewal of temporary credentials, which an endpoint on loopback issues.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use jiff::Timestamp;
use tailwater_cloud::{AwsCredentialChain, CloudStore};
use tailwater_shards::object_store::{Lane, ObjectError, ObjectErrorKind, ObjectStore, PutMode};

use crate::fake_s3::FakeS3;

/// A lifetime with which `object_store` wants to renew a token at once, but which outlasts a test.
const DUE_LIFETIME: Duration = Duration::from_secs(230);
const TIMEOUT: Duration = Duration::from_secs(25);

/// Formats the response that issues a token with a lifetime.
type TokenFormat = fn(&str, Duration) -> String;

#[derive(Clone, Copy)]
enum Behavior {
    Issue(&'static str, Duration),
    Fail,
    /// Responds only when the behavior has changed.
    Hang,
}

struct EndpointState {
    behavior: Behavior,
    /// The number of requests since the behavior was set.
    requests: usize,
}

/// A credential endpoint.
struct Endpoint {
    url: String,
    format: TokenFormat,
    state: Mutex<EndpointState>,
    changed: Condvar,
}

impl Endpoint {
    fn start(format: TokenFormat) -> Arc<Self> {
        Self::start_on(TcpListener::bind("127.0.0.1:0").unwrap(), format)
    }

    fn start_on(listener: TcpListener, format: TokenFormat) -> Arc<Self> {
        let endpoint = Arc::new(Self {
            url: format!("http://{}", listener.local_addr().unwrap()),
            format,
            state: Mutex::new(EndpointState {
                behavior: Behavior::Fail,
                requests: 0,
            }),
            changed: Condvar::new(),
        });
        let shared = Arc::clone(&endpoint);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let endpoint = Arc::clone(&shared);
                std::thread::spawn(move || endpoint.serve(stream.unwrap()));
            }
        });
        endpoint
    }

    fn set(&self, behavior: Behavior) {
        *self.state.lock().unwrap() = EndpointState {
            behavior,
            requests: 0,
        };
        self.changed.notify_all();
    }

    fn requests(&self) -> usize {
        self.state.lock().unwrap().requests
    }

    fn serve(&self, mut stream: TcpStream) -> Option<()> {
        let mut reader = BufReader::new(&stream);
        let lines = reader.by_ref().lines().map_while(Result::ok);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        let length = head
            .iter()
            .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        std::io::read_to_string(reader.take(length.unwrap_or(0))).ok()?;

        let mut state = self.state.lock().unwrap();
        state.requests += 1;
        let is_hanging = |state: &mut EndpointState| matches!(state.behavior, Behavior::Hang);
        let behavior = self.changed.wait_while(state, is_hanging).unwrap().behavior;

        // EC2 issues a session token and names the role before it issues credentials.
        let is_preliminary = ["/api/token ", "/security-credentials/ "]
            .iter()
            .any(|path| head.first().is_some_and(|line| line.contains(path)));
        let (status, body) = match behavior {
            Behavior::Issue(..) if is_preliminary => (200, "word".to_owned()),
            Behavior::Issue(token, lifetime) => (200, (self.format)(token, lifetime)),
            Behavior::Fail | Behavior::Hang => (503, String::new()),
        };
        let length = body.len();
        let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: {length}");
        write!(stream, "{head}\r\n\r\n{body}").ok()
    }
}

fn aws_format(token: &str, lifetime: Duration) -> String {
    let expiry = Timestamp::now() + lifetime;
    format!(
        r#"{{"AccessKeyId" : "id", "SecretAccessKey" : "key", "Token" : "{token}",
            "Expiration" : "{expiry}"}}"#
    )
}

fn oauth_format(token: &str, lifetime: Duration) -> String {
    let seconds = lifetime.as_secs();
    format!(r#"{{"access_token":"{token}","ext_expires_in":86400,"expires_in":{seconds}}}"#)
}

/// Azure's `expires_in` may count from the time when it cached the token.
fn managed_identity_format(token: &str, lifetime: Duration) -> String {
    let expiry = (Timestamp::now() + lifetime).as_second();
    format!(r#"{{"access_token":"{token}","expires_in":"86400","expires_on":"{expiry}"}}"#)
}

fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out until {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Checks a client through `token_in_use`, which makes a request and returns the token that it had.
fn assert_renews_in_background(endpoint: &Endpoint, token_in_use: impl Fn() -> String) {
    endpoint.set(Behavior::Issue("first", DUE_LIFETIME));
    assert!(token_in_use().ends_with("first"));

    for (outage, attempts) in [(Behavior::Fail, 3), (Behavior::Hang, 1)] {
        endpoint.set(outage);
        eventually("a renewal is attempted", || {
            let has_attempted = endpoint.requests() >= attempts;
            assert!(token_in_use().ends_with("first"));
            has_attempted
        });
    }

    endpoint.set(Behavior::Issue("second", DUE_LIFETIME));
    eventually("the new token is used", || {
        token_in_use().ends_with("second")
    });
}

/// Writes an object, and fails if that takes long.
fn put(store: &dyn ObjectStore) -> Result<(), ObjectError> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().unwrap();
    let request = store.put("a", Vec::new(), PutMode::Overwrite);
    let response = runtime.block_on(async { tokio::time::timeout(TIMEOUT, request).await });
    response.expect("the request does not wait for a renewal")
}

/// Checks a bucket whose credentials come from `endpoint`, and are sent in `header`.
fn assert_uses_token_until_it_expires(
    endpoint: &Endpoint,
    url: &str,
    credentials: &[(&str, &str)],
    header: &str,
) {
    let bucket = FakeS3::start();
    bucket.respond_with(200, "", "");
    let mut variables = vec![
        ("AZURE_STORAGE_ENDPOINT", &*bucket.endpoint),
        ("AZURE_ALLOW_HTTP", "true"),
        ("AZURE_STORAGE_ACCOUNT", "account"),
        ("AZURE_MSI_ENDPOINT", &*endpoint.url),
        ("GOOGLE_BASE_URL", &*bucket.endpoint),
        ("GOOGLE_ALLOW_HTTP", "true"),
    ];
    variables.extend(credentials);
    let store: CloudStore = bucket.open(url, &variables).unwrap();

    assert_renews_in_background(endpoint, || {
        put(&store).unwrap();
        bucket.last_header(header)
    });

    // A lane that has not been used yet has the token too.
    endpoint.set(Behavior::Fail);
    put(&*store.in_lane(Lane::Journal).unwrap()).unwrap();

    // The bucket accepts any token, so only the client can know that this one has expired.
    endpoint.set(Behavior::Issue("short", Duration::from_secs(2)));
    eventually("the short token is used", || {
        put(&store).unwrap();
        bucket.last_header(header).ends_with("short")
    });
    endpoint.set(Behavior::Fail);
    eventually("the token has expired", || put(&store).is_err());
    let error = put(&store).unwrap_err();
    assert_eq!(error.kind, ObjectErrorKind::Denied, "{error}");
    assert!(
        error.detail.contains("cannot obtain credentials"),
        "{error}"
    );

    endpoint.set(Behavior::Issue("last", DUE_LIFETIME));
    put(&store).unwrap();
    assert!(bucket.last_header(header).ends_with("last"));
}

#[test]
fn aws_instance_role() {
    let endpoint = Endpoint::start(aws_format);
    let variables = [("AWS_METADATA_ENDPOINT", &*endpoint.url)];
    assert_uses_token_until_it_expires(&endpoint, "s3://b", &variables, "x-amz-security-token");
}

#[test]
fn aws_pod_identity_without_a_runtime() {
    let endpoint = Endpoint::start(aws_format);
    let token_file = tempfile::NamedTempFile::new().unwrap();
    let variables = [
        ("AWS_METADATA_ENDPOINT", &*endpoint.url),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*endpoint.url),
        (
            "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
            token_file.path().to_str().unwrap(),
        ),
    ];
    let chain = AwsCredentialChain::new(variables.map(|(name, value)| (name.into(), value.into())));
    let chain = chain.unwrap();
    assert_renews_in_background(&endpoint, || {
        chain.current().unwrap().token.clone().unwrap()
    });
}

#[test]
fn azure_managed_identity() {
    let endpoint = Endpoint::start(managed_identity_format);
    assert_uses_token_until_it_expires(&endpoint, "az://b", &[], "authorization");
}

#[test]
fn azure_client_secret() {
    let endpoint = Endpoint::start(oauth_format);
    let variables = [
        ("AZURE_AUTHORITY_HOST", &*endpoint.url),
        ("AZURE_CLIENT_ID", "client"),
        ("AZURE_CLIENT_SECRET", "secret"),
        ("AZURE_TENANT_ID", "tenant"),
    ];
    assert_uses_token_until_it_expires(&endpoint, "az://b", &variables, "authorization");
}

/// `object_store` takes both addresses of Google's metadata server from the process's environment.
/// This test therefore runs itself in a process that has no other variables, and whose standard
/// input is the endpoint's socket.
#[test]
fn google_metadata_server() {
    const IS_CHILD: &str = "TEST_ENDPOINT_IS_STDIN";
    if std::env::var_os(IS_CHILD).is_some() {
        let listener = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
        let endpoint = Endpoint::start_on(listener.into(), oauth_format);
        return assert_uses_token_until_it_expires(&endpoint, "gs://b", &[], "authorization");
    }

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "renewal::google_metadata_server"])
        .env_clear()
        .env(IS_CHILD, "1")
        .env("GCE_METADATA_HOST", &address)
        .env("GCE_METADATA_IP", &address)
        .stdin(OwnedFd::from(listener))
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(output.contains("ok. 1 passed"), "{output}");
}
