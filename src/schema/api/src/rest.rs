//! The blocking HTTP transport of the schema registry's client and the analytics service's client.
//!
//! [`RestClient`] sends requests to paths below one base URL, with the user's credentials, time
//! limits and a limit on the response's size. An error response is returned with its status and its
//! unparsed body, which each client converts to an error type of its own.

use std::net::IpAddr;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tailwater_client::SaslCredentials;
use tailwater_security::tls::{Keystore, Secret};
use tailwater_security::{base64, http};
use ureq::Body;
use ureq::http::{Method, Request, Response, Uri, header};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 32 << 20;

/// A failure of a [`RestClient`].
#[derive(Debug, thiserror::Error)]
pub enum RestError {
    /// The URL or the truststore cannot be used.
    #[error("{0}")]
    InvalidUrl(String),
    /// There was no complete response.
    #[error("{0}")]
    Unreachable(String),
    /// The status is not 2xx.
    #[error("HTTP status {0}")]
    Rejected(ureq::http::StatusCode, Vec<u8>),
    /// The body is not the expected JSON.
    #[error("{0}")]
    InvalidResponse(String),
}

/// A blocking client for the paths below one URL. It follows no redirects, so credentials reach no
/// other server.
#[derive(Debug, Clone)]
pub struct RestClient {
    agent: ureq::Agent,
    url: String,
    content_type: &'static str,
    /// The value of the `Authorization` header.
    pub authorization: Option<Secret>,
    /// The time limit of a request, including the body of its response. The default is 30 seconds.
    pub timeout: Option<Duration>,
}

impl RestClient {
    /// Creates a client without connecting. HTTPS trusts the certificates in `trust`, or else the
    /// system's CAs.
    ///
    /// # Errors
    /// The URL or the truststore is invalid.
    pub fn new(
        url: &str,
        trust: Option<&Keystore>,
        content_type: &'static str,
    ) -> Result<Self, RestError> {
        let is_valid = url.parse::<Uri>().is_ok_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.host().is_some_and(|host| !host.is_empty())
        });
        if !is_valid || url.contains(['@', '?', '#']) {
            let reason = "expected an http:// or https:// URL without credentials or a query";
            return Err(RestError::InvalidUrl(reason.to_owned()));
        }

        // With `false`, the agent returns an error status as an ordinary response, so that `send`
        // can read its body.
        Ok(Self {
            agent: http::agent(REQUEST_TIMEOUT, false, trust)
                .map_err(|error| RestError::InvalidUrl(error.to_string()))?,
            url: url.trim_end_matches('/').to_owned(),
            content_type,
            authorization: None,
            timeout: Some(REQUEST_TIMEOUT),
        })
    }

    /// Sends a request and parses a JSON response of up to 32 MiB.
    pub fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<T, RestError> {
        let response = self.read(self.send(method, path, body)?)?;
        serde_json::from_slice(&response)
            .map_err(|error| RestError::InvalidResponse(error.to_string()))
    }

    /// Sends a request, and returns a successful response with its body unread.
    pub fn send(
        &self,
        method: Method,
        path: &str,
        body: String,
    ) -> Result<Response<Body>, RestError> {
        let mut request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header(header::CONTENT_TYPE, self.content_type);
        if let Some(Secret(value)) = &self.authorization {
            request = request.header(header::AUTHORIZATION, value);
        }
        let request = request
            .body(body)
            .map_err(|error| RestError::InvalidUrl(error.to_string()))?;

        // Do not follow redirects, which could send the credentials to another server.
        let request = self.agent.configure_request(request).max_redirects(0);
        let request = request
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_global(self.timeout);
        let response = self
            .agent
            .run(request.build())
            .map_err(|error| self.unreachable(&error))?;

        match response.status() {
            status if status.is_success() => Ok(response),
            status => Err(RestError::Rejected(status, self.read(response)?)),
        }
    }

    /// Reads a response's body, up to [`RESPONSE_BYTES_MAX`].
    fn read(&self, mut response: Response<Body>) -> Result<Vec<u8>, RestError> {
        let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX);
        body.read_to_vec().map_err(|error| self.unreachable(&error))
    }

    fn unreachable(&self, error: &ureq::Error) -> RestError {
        RestError::Unreachable(format!("{}: {error}", self.url))
    }
}

/// Returns the `Authorization` header for Kafka credentials. Returns `None` for salted SCRAM
/// and AWS credentials, which lack the password that Basic authentication needs.
pub fn authorization(credentials: &SaslCredentials) -> Option<Secret> {
    use SaslCredentials::{MskIam, OAuthBearer, Plain, SaltedScram, Scram};
    Some(Secret(match credentials {
        Scram { user, password, .. } | Plain { user, password } => {
            let pair = format!("{user}:{}", password.0);
            format!("Basic {}", base64(pair.as_bytes()))
        }
        OAuthBearer(Secret(token)) => format!("Bearer {token}"),
        SaltedScram { .. } | MskIam(_) => return None,
    }))
}

/// Returns whether requests to `url` cannot be read on the network, because it is HTTPS or on
/// loopback.
pub fn is_confidential(url: &str) -> bool {
    url.parse::<Uri>().is_ok_and(|url| {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        url.scheme_str() == Some("https") || host == "localhost" || is_loopback
    })
}

/// Percent-encodes a path segment.
pub fn escape(segment: &str) -> String {
    // Form encoding writes a space as `+`, which a path would take literally.
    let encoded: String = form_urlencoded::byte_serialize(segment.as_bytes()).collect();
    encoded.replace('+', "%20")
}
