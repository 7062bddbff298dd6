//! The blocking HTTP client with which a pipeline polls a URL or calls a webhook.
//!
//! [`HttpClient::new`] checks the settings and reads the *secrets* that they name, which are files
//! of the operator's. Callers build a request with the client's agent, and pass it through
//! [`HttpClient::complete`]. No error quotes a path, a query, a header or a response, because all
//! of these can hold credentials.

use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use tailwater_jobs::{JobError, Secrets};
use tailwater_security::tls::Keystore;
use ureq::http::{HeaderName, HeaderValue, Uri};
use ureq::{Agent, RequestBuilder};
use url::Url;

use crate::{Result, invalid};

const TIMEOUT_MS: u64 = 30_000;
/// A job's status shows a hanging server only when the request times out.
const TIMEOUT_MS_MAX: u64 = 60_000;

/// The settings that HTTP sources and webhooks share. The fields that end in `_secret` are names of
/// secrets.
pub(crate) struct HttpSettings<'a> {
    pub(crate) url: &'a str,
    pub(crate) is_url_secret: bool,
    pub(crate) headers_secret: Option<&'a str>,
    pub(crate) ca_secret: Option<&'a str>,
    pub(crate) timeout_ms: Option<u64>,
}

pub(crate) struct HttpClient {
    pub(crate) agent: Agent,
    /// The server's name in messages.
    server: String,
    headers: Vec<(HeaderName, HeaderValue)>,
}

/// Returns the URL that the settings have either directly or in a secret.
pub(crate) fn read_url(
    url: Option<&str>,
    secret: Option<&str>,
    secrets: &Secrets,
) -> Result<String> {
    match (url, secret) {
        (Some(url), None) => Ok(url.to_owned()),
        (None, Some(name)) => Ok(secrets.read(name)?.0),
        _ => invalid("set either `url` or `url_secret`"),
    }
}

/// Reads the secret `name`, which has one header in each line.
fn read_headers(name: &str, secrets: &Secrets) -> Result<Vec<(HeaderName, HeaderValue)>> {
    let parse = |line: &str| {
        let (name, value) = line.split_once(':')?;
        let mut value = HeaderValue::from_str(value.trim()).ok()?;
        value.set_sensitive(true);
        Some((name.trim().parse().ok()?, value))
    };

    match secrets.read(name)?.0.lines().map(parse).collect() {
        Some(headers) => Ok(headers),
        None => invalid(format!("secret {name} must consist of `Name: value` lines")),
    }
}

impl HttpClient {
    /// Checks the settings and reads their secrets, without connecting.
    pub(crate) fn new(settings: &HttpSettings<'_>, secrets: &Secrets) -> Result<Self> {
        let is_valid = |url: &Url| {
            matches!(url.scheme(), "http" | "https")
                && !url.authority().contains('@')
                && settings
                    .url
                    .parse::<Uri>()
                    .is_ok_and(|uri| uri.host().is_some())
        };
        let Some(url) = Url::parse(settings.url).ok().filter(is_valid) else {
            return invalid(
                "expected an http:// or https:// URL without credentials, which belong in \
                 `headers_secret`",
            );
        };

        // A secret may travel unencrypted only to this host.
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost"
            || host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback());
        let sends_secret = settings.is_url_secret || settings.headers_secret.is_some();
        if url.scheme() == "http" && (settings.ca_secret.is_some() || (sends_secret && !is_local)) {
            return invalid(
                "the URL must start with https:// to use a CA, or to send a secret to another host",
            );
        }

        let timeout_ms = settings.timeout_ms.unwrap_or(TIMEOUT_MS);
        if !(1..=TIMEOUT_MS_MAX).contains(&timeout_ms) {
            return invalid(format!(
                "`timeout_ms` must be from 1 to {TIMEOUT_MS_MAX}, not {timeout_ms}"
            ));
        }

        let trust = match settings.ca_secret {
            Some(name) => Some(Keystore::Text(secrets.read(name)?)),
            None => None,
        };

        // With `false`, the agent returns a status of 400 or above as a response and not as an
        // error.
        let timeout = Duration::from_millis(timeout_ms);
        let agent = tailwater_security::http::agent(timeout, false, trust.as_ref())
            .or_else(|error| invalid(error.to_string()))?;
        let headers = match settings.headers_secret {
            Some(name) => read_headers(name, secrets)?,
            None => Vec::new(),
        };
        let server = if settings.is_url_secret {
            "the URL in `url_secret`"
        } else {
            url.authority()
        };
        Ok(Self {
            agent,
            server: server.to_owned(),
            headers,
        })
    }

    /// Sets the configured headers, and forbids redirects, which could take the headers to another
    /// server.
    pub(crate) fn complete<B>(&self, mut request: RequestBuilder<B>) -> RequestBuilder<B> {
        if let Some(headers) = request.headers_mut() {
            for (name, value) in &self.headers {
                headers.insert(name, value.clone());
            }
        }
        request.config().max_redirects(0).build()
    }

    pub(crate) fn failed(&self, error: impl Display) -> JobError {
        JobError::Unavailable(format!("the request to {} failed: {error}", self.server))
    }
}
