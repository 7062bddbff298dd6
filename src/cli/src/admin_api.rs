//! A client for the broker's admin HTTP API (`serve --admin`), and helpers that read its responses.
//!
//! The diagnostic commands, such as `latency` and `top`, use one client for each node. In the
//! responses, a *shard* is one of the broker's threads (one per CPU), and a *stage* is
//! one step in the processing of a request, such as waiting for replication.

use std::sync::Arc;
use std::time::Duration;

use anyhow::bail;
use clap::Args;
use serde_json::Value;
use tailwater_client::Config;
use tailwater_client::security::http::{HttpError, TextResponse};
use tailwater_client::security::tls::Secret;
use tailwater_schema::rest::authorization;
use tailwater_settings::client::{Target, credentials};
use tailwater_terminal::Usage;

use crate::NoResponse;

/// Timeout of one request, unless the Kafka client's is shorter.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The environment variable that holds the admin API token, or a reference to the token such as
/// `file:PATH`.
const TOKEN: &str = "TAILWATER_ADMIN_API_TOKEN";
const UNAUTHORIZED: u16 = 401;
const FORBIDDEN: u16 = 403;
/// The status with which the admin API reports that it could not check the credentials in time.
const GATEWAY_TIMEOUT: u16 = 504;
const HTTPS: &str = "https://";
/// The environment variable with the address of the admin API.
pub(crate) const ADDRESS_VARIABLE: &str = "TAILWATER_ADMIN_URL";
pub(crate) const ADDRESS_DEFAULT: &str = "127.0.0.1:9644";

/// The address of the admin API.
#[derive(Debug, Clone, Args)]
pub(crate) struct AdminApiClient {
    /// Address of the broker's admin API (`serve --admin`) [default: $TAILWATER_ADMIN_URL, or
    /// 127.0.0.1:9644]
    #[arg(long, value_name = "HOST:PORT")]
    admin: Option<String>,
    /// The Kafka client's configuration, whose TLS settings and credentials also apply here.
    #[arg(skip)]
    kafka: Option<Arc<Config>>,
}

/// An HTTP response of the admin API.
pub(crate) struct AdminResponse {
    pub(crate) status: i32,
    pub(crate) body: String,
}

impl AdminApiClient {
    pub(crate) fn at(address: &str, kafka: &Config) -> Self {
        Self {
            admin: Some(address.to_owned()),
            kafka: Some(Arc::new(kafka.clone())),
        }
    }

    /// Returns this client with the TLS settings of `target`, and without its credentials.
    pub(crate) fn with_tls_of(&self, target: &Target) -> anyhow::Result<Self> {
        let mut kafka = target.config()?;
        kafka.sasl = None;
        Ok(Self::at_named(&self.address(), &kafka))
    }

    /// Returns the address from `--admin`, from the environment, or the default, in that order.
    pub(crate) fn address(&self) -> String {
        let variable = std::env::var(ADDRESS_VARIABLE).ok();
        let address = self.admin.clone().or(variable);
        address.unwrap_or_else(|| ADDRESS_DEFAULT.to_owned())
    }

    /// Returns a client for an address that the user has named. An address without a scheme gets
    /// HTTPS if the Kafka client uses TLS, unless the server turns out not to.
    pub(crate) fn at_named(address: &str, kafka: &Config) -> Self {
        if address.contains("://") || kafka.tls.is_none() {
            return Self::at(address, kafka);
        }

        let with_tls = Self::at(&format!("{HTTPS}{address}"), kafka);
        match with_tls.send("/healthz", None) {
            Err(error) if error.is_plaintext_server() => Self::at(address, kafka),
            _ => with_tls,
        }
    }

    /// Sends a GET request and returns the status and body. Fails if access is rejected.
    pub(crate) fn get(&self, path: &str) -> anyhow::Result<AdminResponse> {
        let address = self.address();

        // The path may contain user input. Replace spaces, control characters and non-ASCII
        // characters, which are not valid in a URL.
        let path: String = path
            .chars()
            .map(|c| if c.is_ascii_graphic() { c } else { '?' })
            .collect();

        // Prefer the token, because it also works while the broker cannot check its users.
        let token = match std::env::var(TOKEN) {
            Ok(source) => Some(Secret(format!(
                "Bearer {}",
                credentials::secret(&source)?.0
            ))),
            Err(_) => None,
        };
        let has_token = token.is_some();
        let header = token.or_else(|| self.user_authorization());
        let TextResponse { status, body } = self
            .send(&path, header.as_ref())
            .map_err(|error| no_response(&address, &error))?;

        let reason = body.trim();
        match status {
            UNAUTHORIZED if has_token => {
                bail!("the admin API at {address} rejected the token in {TOKEN}")
            }
            UNAUTHORIZED if header.is_none() => bail!(
                "the admin API at {address} requires a token: set {TOKEN}=file:PATH. If both it and \
                 the Kafka listener use TLS, the Kafka credentials in -F or --profile work too, \
                 except for an address in {ADDRESS_VARIABLE}"
            ),
            UNAUTHORIZED | FORBIDDEN | GATEWAY_TIMEOUT => {
                bail!("the admin API at {address} rejected the request: {reason}")
            }
            _ => Ok(AdminResponse {
                status: status.into(),
                body,
            }),
        }
    }

    /// Returns the `Authorization` header with the user's Kafka credentials, if they can be sent
    /// safely. That needs TLS to the Kafka listener too, because an attacker on the network could
    /// otherwise choose the address that discovery returns.
    fn user_authorization(&self) -> Option<Secret> {
        let kafka = self.kafka.as_ref()?;
        if kafka.tls.is_none() || !self.address().starts_with(HTTPS) {
            return None;
        }
        authorization(kafka.sasl.as_ref()?)
    }

    /// Sends a GET request with the Kafka client's TLS settings.
    fn send(&self, path: &str, authorization: Option<&Secret>) -> Result<TextResponse, HttpError> {
        let tls = self.kafka.as_ref().and_then(|kafka| kafka.tls.clone());
        let timeout = match &self.kafka {
            Some(kafka) => kafka.request_timeout.min(REQUEST_TIMEOUT),
            None => REQUEST_TIMEOUT,
        };
        tailwater_client::security::http::get(&self.address(), path, authorization, tls, timeout)
    }

    /// Sends a GET request and parses the JSON response. Status 400 means that the user's arguments
    /// were invalid, so it becomes a usage error.
    pub(crate) fn json(&self, path: &str) -> anyhow::Result<Value> {
        let AdminResponse { status, body } = self.get(path)?;
        let message = body.trim();
        match status {
            200 => Ok(serde_json::from_str(&body)?),
            400 if !message.is_empty() => Err(Usage(message.to_owned()).into()),
            _ if !message.is_empty() => bail!("{message}"),
            _ => bail!(
                "unexpected HTTP status {status} from {}; check that this is a Tailwater admin API",
                self.address()
            ),
        }
    }
}

/// Explains why a request to the admin API at `address` got no response.
fn no_response(address: &str, error: &HttpError) -> NoResponse {
    // Only a refused connection shows that nothing listens at the address.
    let step = if error.to_string().contains("Connection refused") {
        let address = address.trim_start_matches(HTTPS);
        format!(
            "enable it with `tailwater serve --admin {address}`, or select another broker with \
             --admin HOST:PORT"
        )
    } else if address.starts_with(HTTPS) {
        "check that this is the address of the broker's `serve --admin`, and that -F or --profile \
         names the CA of its certificate"
            .to_owned()
    } else {
        "check that this is the address of the broker's `serve --admin`, which differs from its \
         Kafka listener; if it uses TLS, pass the client settings with -F or --profile"
            .to_owned()
    };
    NoResponse(format!(
        "cannot reach the admin API at {address} ({error}); {step}"
    ))
}

/// Returns each shard's value of a metric from OpenMetrics text.
pub(crate) fn shard_values(metrics: &str, name: &str) -> Vec<f64> {
    let prefix = format!("{name}{{shard=\"");
    let lines = metrics.lines().filter(|line| line.starts_with(&prefix));
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse().ok());
    values.collect()
}

/// Converts a JSON number from nanoseconds to microseconds.
pub(crate) fn us(nanos: &Value) -> Value {
    let nanos = nanos.as_u64();
    nanos.map_or(Value::Null, |nanos| (nanos / 1_000).into())
}

/// Formats nanoseconds in a readable unit.
pub(crate) fn duration(nanos: u64) -> String {
    match nanos {
        0..10_000 => format!("{nanos} ns"),
        10_000..10_000_000 => format!("{} us", nanos / 1_000),
        10_000_000..10_000_000_000 => format!("{} ms", nanos / 1_000_000),
        _ => format!("{} s", nanos / 1_000_000_000),
    }
}

/// Returns the longest stage in a JSON object of stage times.
pub(crate) fn longest(stages: &Value) -> Option<(&str, u64)> {
    let stages = stages.as_object()?.iter();
    let stages = stages.map(|(name, nanos)| (name.as_str(), nanos.as_u64().unwrap_or(0)));
    stages.max_by_key(|(_, nanos)| *nanos)
}
