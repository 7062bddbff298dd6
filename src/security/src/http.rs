//! A blocking HTTP client for an identity provider's public keys (JWKS, RFC 7517), a broker's admin
//! API, a schema registry and an OpenTelemetry collector.
//!
//! [`keys`] fetches a JWKS, [`get`] calls the admin API, and [`JsonClient`] posts JSON. All use a
//! ureq [`agent`] with this crate's TLS configuration, no proxy and a timeout, and all limit the
//! size of the response.

mod connector;

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use ureq::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector as _, TcpConnector};

use self::connector::TlsConnector;
use crate::keystore::{Keystore, Secret};
use crate::tls::{ClientTls, TlsError};

/// The timeout for a request to an identity provider.
const PROVIDER_MAX: Duration = Duration::from_secs(10);
/// The size limit of a JWKS. One key takes about 1 kB.
const KEYS_BYTES_MAX: u64 = 1024 * 1024;
/// The size limit of an admin API response. A broker's full metrics take a few megabytes.
const RESPONSE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// The size limit of the response to a POST request.
const POST_RESPONSE_BYTES_MAX: u64 = 64 * 1024;

/// The reason why a request cannot be made, or has failed.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The truststore cannot be loaded.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The file of a `file:` URL cannot be read.
    #[error("cannot read {path}: {cause}")]
    ReadFile {
        /// The file's path.
        path: String,
        /// The operating system's error.
        cause: std::io::Error,
    },
    /// The URL of a JWKS is invalid. It is given as by [`redact_url`].
    #[error("{0} is not a valid URL")]
    InvalidUrl(String),
    /// A JWKS cannot be fetched.
    #[error("cannot fetch {redacted_url}: {cause}")]
    Fetch {
        /// The URL without credentials or a query.
        redacted_url: String,
        /// The HTTP client's error.
        cause: ureq::Error,
    },
    /// The base URL of a [`JsonClient`] is invalid.
    #[error("expected an http:// or https:// URL without credentials or a query")]
    InvalidBaseUrl,
    /// The header with this number, counted from 1, is malformed.
    #[error("header {0} is not of the form `Name: value`")]
    InvalidHeader(usize),
    /// There are more headers than a request can have.
    #[error("too many headers")]
    TooManyHeaders,
    /// The request fails or times out, or the response is too large.
    #[error("{0}")]
    Request(ureq::Error),
    /// The response's status is not 2xx.
    #[error("HTTP status {0}")]
    Status(StatusCode),
}

impl HttpError {
    /// Returns whether an HTTPS request has failed because the server does not use TLS.
    pub fn is_plaintext_server(&self) -> bool {
        let Self::Request(ureq::Error::Io(error)) = self else {
            return false;
        };
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        matches!(cause, Some(rustls::Error::InvalidMessage(_)))
    }
}

/// A response whose body is text.
#[derive(Debug)]
pub struct TextResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The whole body.
    pub body: String,
}

/// Fetches the raw JWKS from a `file://`, `https://` or `http://` URL, blocking for up to ten
/// seconds. HTTPS trusts the certificates in `trust`, or else the system's CAs, and is never
/// redirected to plain HTTP.
///
/// # Errors
/// The URL or the truststore is invalid, or the keys cannot be read or fetched.
pub fn keys(url: &str, trust: Option<&Keystore>) -> Result<Vec<u8>, HttpError> {
    if let Some(path) = url.strip_prefix("file://").or(url.strip_prefix("file:")) {
        #[expect(
            clippy::disallowed_methods,
            reason = "callers run on dedicated threads"
        )]
        let bytes = std::fs::read(path);
        return bytes.map_err(|cause| HttpError::ReadFile {
            path: path.to_owned(),
            cause,
        });
    }

    let failed = |error: ureq::Error| match error {
        // This error's own message repeats the URL, which may contain credentials.
        ureq::Error::BadUri(_) => HttpError::InvalidUrl(redact_url(url)),
        cause => HttpError::Fetch {
            redacted_url: redact_url(url),
            cause,
        },
    };

    let is_https = url.to_ascii_lowercase().starts_with("https:");
    let mut response = agent(PROVIDER_MAX, true, trust)?
        .get(url)
        .config()
        .https_only(is_https)
        .build()
        .call()
        .map_err(failed)?;
    let body = response.body_mut().with_config().limit(KEYS_BYTES_MAX);
    body.read_to_vec().map_err(failed)
}

/// Removes the parts of a URL that may hold a secret: the user information and the query.
pub fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + "://".len()));
    let without_query = rest.split(['?', '#']).next().unwrap_or_default();
    let without_user = without_query.rsplit('@').next().unwrap_or_default();
    format!("{scheme}{without_user}")
}

/// Sends a GET request to a broker's admin API at `HOST:PORT` or `https://HOST:PORT`. Returns the
/// status code and the body. `authorization` is the value of the header of that name. Without
/// `tls`, HTTPS trusts the system's CAs.
///
/// # Errors
/// The request fails, or does not complete within `at_most`.
pub fn get(
    address: &str,
    path: &str,
    authorization: Option<&Secret>,
    tls: Option<Arc<ClientConfig>>,
    at_most: Duration,
) -> Result<TextResponse, HttpError> {
    let address = if address.contains("://") {
        address.to_owned()
    } else {
        format!("http://{address}")
    };
    let tls = tls.map_or_else(|| ClientTls::default().load(), Ok)?;
    let mut request = agent_with(at_most, false, tls).get(format!("{address}{path}"));
    if let Some(Secret(value)) = authorization {
        request = request.header("Authorization", value);
    }

    let mut response = request.call().map_err(HttpError::Request)?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX);
    let text = body.read_to_string().map_err(HttpError::Request)?;
    Ok(TextResponse {
        status: response.status().as_u16(),
        body: text,
    })
}

/// A client that posts JSON to paths below one URL, reusing its connection. It follows no
/// redirects, so its headers reach no other server.
#[derive(Clone, Debug)]
pub struct JsonClient {
    agent: ureq::Agent,
    base_url: String,
    headers: HeaderMap,
}

impl JsonClient {
    /// Creates a client that sends `headers`, each of the form `Name: value`, and waits at most
    /// `timeout` for a whole request. HTTPS trusts the certificates in `trust`, or else the
    /// system's CAs.
    ///
    /// # Errors
    /// The URL, a header or the truststore is invalid. The message quotes neither URL nor header.
    pub fn new(
        base_url: &str,
        headers: &[Secret],
        trust: Option<&Keystore>,
        timeout: Duration,
    ) -> Result<Self, HttpError> {
        let is_valid = base_url.parse::<Uri>().is_ok_and(|url| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.host().is_some_and(|host| !host.is_empty())
        });
        if !is_valid || base_url.contains(['@', '?', '#']) {
            return Err(HttpError::InvalidBaseUrl);
        }

        let mut parsed = HeaderMap::new();
        for (number, Secret(line)) in (1..).zip(headers) {
            let header = line.split_once(':').and_then(|(name, value)| {
                let name: HeaderName = name.trim().parse().ok()?;
                Some((name, HeaderValue::from_str(value.trim()).ok()?))
            });
            let (name, mut value) = header.ok_or(HttpError::InvalidHeader(number))?;

            // Keep the value out of `Debug` output.
            value.set_sensitive(true);
            parsed
                .try_append(name, value)
                .map_err(|_| HttpError::TooManyHeaders)?;
        }

        Ok(Self {
            agent: agent(timeout, false, trust)?,
            base_url: base_url.trim_end_matches('/').to_owned(),
            headers: parsed,
        })
    }

    /// Posts `json` to `path` and returns the body of the response.
    ///
    /// # Errors
    /// The request fails or times out, the status is not 2xx, or the response exceeds 64 KiB.
    pub fn post(&self, path: &str, json: &str) -> Result<Vec<u8>, HttpError> {
        let mut request = self.agent.post(format!("{}{path}", self.base_url));
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }

        let request = request.content_type("application/json").config();
        let sent = request.max_redirects(0).build().send(json);
        let mut response = sent.map_err(HttpError::Request)?;
        if !response.status().is_success() {
            return Err(HttpError::Status(response.status()));
        }
        let body = response
            .body_mut()
            .with_config()
            .limit(POST_RESPONSE_BYTES_MAX);
        body.read_to_vec().map_err(HttpError::Request)
    }
}

/// Creates an HTTP agent that uses no proxy and waits `at_most` for a whole request. With
/// `has_to_succeed`, a status of 400 or above is an error. HTTPS trusts the certificates in
/// `trust`, or else the system's CAs.
///
/// # Errors
/// The truststore cannot be loaded.
pub fn agent(
    at_most: Duration,
    has_to_succeed: bool,
    trust: Option<&Keystore>,
) -> Result<ureq::Agent, TlsError> {
    let tls = ClientTls {
        trust: trust.cloned(),
        ..ClientTls::default()
    };
    Ok(agent_with(at_most, has_to_succeed, tls.load()?))
}

fn agent_with(at_most: Duration, has_to_succeed: bool, tls: Arc<ClientConfig>) -> ureq::Agent {
    let connector = TcpConnector::default().chain(TlsConnector(tls));
    let config = ureq::Agent::config_builder()
        .http_status_as_error(has_to_succeed)
        .proxy(None)
        .timeout_global(Some(at_most));
    ureq::Agent::with_parts(config.build(), connector, DefaultResolver::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_omits_the_credentials_in_a_url() {
        let url = "gopher://user:hunter2@127.0.0.1:1/keys?key=hunter2";
        assert_eq!(redact_url(url), "gopher://127.0.0.1:1/keys");
        let error = keys(url, None).unwrap_err();
        let output = format!("{error} {error:?}");
        assert!(!output.contains("hunter2"), "{output}");
    }
}
