//! The console's client of the identity provider: the URLs to which it sends browsers, and its own
//! requests for metadata, keys and tokens.
//!
//! Nothing is cached. Sign-ins and renewals are rare, so each fetches what it needs, and a provider
//! that rotates its keys or starts after the console needs no special handling. The requests block,
//! and run on a thread through [`Provider::call`].

use std::sync::Arc;
use std::time::Duration;

use axum::http::{self, StatusCode, header};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tailwater_schema::is_confidential;
use tailwater_schema::rest::escape;
use tailwater_security::base64;
use tailwater_security::http::{agent, redact_url};
use tailwater_security::oauth::Validator;
use tailwater_security::tls::{Keystore, TlsError};
use tailwater_service::Budget;
use tokio::time::timeout;

use super::error::{OidcError, quote};
use super::pending::{PendingSignIn, StateKey};
use super::tokens::{TokenResponse, id_token_validator};
use super::{CALLBACK_PATH, OidcConfig, START_PATH};
use crate::PublicUrl;
use crate::location::Location;

/// The path of the provider's metadata below its issuer.
pub(super) const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
/// Time allowed for one request to the provider.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: u64 = 1 << 20;
/// Maximum threads that wait for the provider, in total and for one user or address. Further calls
/// wait for up to [`QUEUE_TIMEOUT`]. The threads are not those of `WorkerPool::Calls`, so that a
/// provider that hangs cannot delay calls of other services.
const CALLS_MAX: usize = 32;
const CALLS_PER_OWNER_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of an ID token in a sign-out URL. Servers commonly limit a request line to 8 KiB.
const HINT_BYTES_MAX: usize = 6 << 10;

/// The provider's metadata (OpenID Connect Discovery 1.0, section 3).
#[derive(Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    authorization_endpoint: String,
    token_endpoint: String,
    jwks_uri: String,
    end_session_endpoint: Option<String>,
    revocation_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Metadata {
    /// Checks that the metadata is that of `issuer`, and that no secret would be sent unencrypted.
    fn check(&self, issuer: &str) -> Result<(), OidcError> {
        if self.issuer != issuer {
            return Err(OidcError::OtherIssuer(quote(&self.issuer)));
        }

        let required = [
            &self.authorization_endpoint,
            &self.token_endpoint,
            &self.jwks_uri,
        ];
        let mut endpoints = required
            .into_iter()
            .chain(&self.end_session_endpoint)
            .chain(&self.revocation_endpoint);
        match endpoints.find(|url| !is_confidential(url)) {
            Some(url) => Err(OidcError::InsecureEndpoint(quote(url))),
            None => Ok(()),
        }
    }

    /// Returns whether the client secret goes into the request's body instead of its
    /// `Authorization` header, which is the default.
    fn wants_secret_in_body(&self) -> bool {
        let methods = self.token_endpoint_auth_methods_supported.as_deref();
        let has = |name: &str| {
            methods
                .unwrap_or_default()
                .iter()
                .any(|method| method == name)
        };
        has("client_secret_post") && !has("client_secret_basic")
    }
}

/// The configured identity provider.
pub(crate) struct Provider {
    pub(super) config: OidcConfig,
    pub(super) console_url: PublicUrl,
    pub(super) state_key: StateKey,
    agent: ureq::Agent,
    calls: Budget,
}

impl Provider {
    pub(crate) fn new(config: OidcConfig, console_url: PublicUrl) -> Result<Self, TlsError> {
        let trust = config.ca.as_ref().map(Keystore::file);
        Ok(Self {
            agent: agent(REQUEST_TIMEOUT, false, trust.as_ref())?,
            config,
            console_url,
            state_key: StateKey::generate(),
            calls: Budget::new(CALLS_MAX).with_owner_max(CALLS_PER_OWNER_MAX),
        })
    }

    /// Returns the URL that starts a sign-in. It is absolute, because the sign-in's cookie must be
    /// set for the host of the redirect URI even if the browser came by another name.
    pub(crate) fn start_url(&self, next: &str) -> String {
        let start = Location::new(START_PATH).with("next", next);
        format!("{}{start}", self.console_url)
    }

    fn redirect_uri(&self) -> String {
        format!("{}{CALLBACK_PATH}", self.console_url)
    }

    /// Returns the URL at which the user signs in.
    pub(super) fn authorization_url(
        &self,
        metadata: &Metadata,
        pending: &PendingSignIn,
        browser_id: &str,
    ) -> String {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.config.client_id)
            .append_pair("redirect_uri", &self.redirect_uri())
            .append_pair("scope", &self.config.scopes.join(" "))
            .append_pair("state", &self.state_key.seal(pending, browser_id))
            .append_pair("nonce", &pending.nonce)
            .append_pair("code_challenge", &pending.challenge())
            .append_pair("code_challenge_method", "S256")
            .extend_pairs(&self.config.parameters);
        with_query(&metadata.authorization_endpoint, &query.finish())
    }

    /// Returns the URL at which the user signs out, if the provider has one (OpenID Connect
    /// RP-Initiated Logout 1.0).
    pub(super) fn end_session_url(&self, metadata: &Metadata, id_token: &str) -> Option<String> {
        let endpoint = metadata.end_session_endpoint.as_ref()?;
        let sign_in_url = format!("{}/sign-in", self.console_url);

        let mut query = form_urlencoded::Serializer::new(String::new());
        query
            .append_pair("client_id", &self.config.client_id)
            .append_pair("post_logout_redirect_uri", &sign_in_url);
        if id_token.len() <= HINT_BYTES_MAX {
            query.append_pair("id_token_hint", id_token);
        }
        Some(with_query(endpoint, &query.finish()))
    }

    /// Runs `requests` on a thread, within the share of `owner`.
    pub(super) async fn call<T: Send + 'static>(
        self: &Arc<Self>,
        owner: &str,
        requests: impl FnOnce(&Self) -> Result<T, OidcError> + Send + 'static,
    ) -> Result<T, OidcError> {
        let permit = timeout(QUEUE_TIMEOUT, self.calls.acquire(owner, 1)).await;
        let permit = permit.map_err(|_| OidcError::Busy)?;

        let provider = Arc::clone(self);
        let task = tokio::task::spawn_blocking(move || {
            // The requests continue if the browser disconnects, so they keep the permit.
            let _permit = permit;
            requests(&provider)
        });
        task.await.map_err(|_| OidcError::Busy)?
    }

    /// Fetches and checks the provider's metadata.
    pub(super) fn discover(&self) -> Result<Metadata, OidcError> {
        let issuer = &self.config.issuer;
        let url = format!("{}{DISCOVERY_PATH}", issuer.trim_end_matches('/'));
        let fetched = self
            .get(&url)
            .and_then(|body| parse::<Metadata>(&url, &body));
        let metadata = fetched.map_err(|error| OidcError::Discovery(Box::new(error)))?;
        metadata.check(issuer)?;
        Ok(metadata)
    }

    /// Fetches the provider's keys, and returns a validator that has them. Call this before
    /// requesting tokens, so that a failure does not use up a code or a refresh token.
    pub(super) fn validator(&self, metadata: &Metadata) -> Result<Validator, OidcError> {
        let validator = id_token_validator();
        let keys = self.get(&metadata.jwks_uri)?;
        match validator.replace_keys(&keys) {
            Ok(_) => Ok(validator),
            Err(error) => Err(malformed(&metadata.jwks_uri, error.to_string())),
        }
    }

    /// Exchanges an authorization code for tokens.
    pub(super) fn redeem(
        &self,
        metadata: &Metadata,
        code: &str,
        verifier: &str,
    ) -> Result<TokenResponse, OidcError> {
        let redirect_uri = self.redirect_uri();
        let fields = [
            ("grant_type", "authorization_code"),
            ("code", code),
            ("redirect_uri", &redirect_uri),
            ("code_verifier", verifier),
        ];
        self.request_tokens(metadata, &fields)
    }

    /// Exchanges a refresh token for new tokens.
    pub(super) fn refresh(
        &self,
        metadata: &Metadata,
        refresh_token: &str,
    ) -> Result<TokenResponse, OidcError> {
        let fields = [
            ("grant_type", "refresh_token"),
            ("refresh_token", refresh_token),
        ];
        self.request_tokens(metadata, &fields)
    }

    /// Revokes a refresh token, if the provider supports that (RFC 7009).
    pub(super) fn revoke(&self, metadata: &Metadata, refresh_token: &str) -> Result<(), OidcError> {
        if let Some(url) = &metadata.revocation_endpoint {
            let fields = [
                ("token", refresh_token),
                ("token_type_hint", "refresh_token"),
            ];
            self.post(metadata, url, &fields)?;
        }
        Ok(())
    }

    fn request_tokens(
        &self,
        metadata: &Metadata,
        fields: &[(&str, &str)],
    ) -> Result<TokenResponse, OidcError> {
        // A resource indicator selects the access token's audience only if the token request
        // repeats it (RFC 8707, section 2.2).
        let mut fields = fields.to_vec();
        for (name, value) in &self.config.parameters {
            if name == "resource" {
                fields.push((name, value));
            }
        }

        let url = &metadata.token_endpoint;
        parse(url, &self.post(metadata, url, &fields)?)
    }

    fn get(&self, url: &str) -> Result<Vec<u8>, OidcError> {
        // Follow redirects only from HTTPS to HTTPS.
        let request = self.agent.get(url).config();
        let request = if url.starts_with("https:") {
            request.https_only(true)
        } else {
            request.max_redirects(0)
        };
        read_body(url, request.build().call())
    }

    /// Posts a form with the client's credentials (RFC 6749, section 2.3.1). Follows no redirects,
    /// so the secrets reach no other server.
    fn post(
        &self,
        metadata: &Metadata,
        url: &str,
        fields: &[(&str, &str)],
    ) -> Result<Vec<u8>, OidcError> {
        let client_id = self.config.client_id.as_str();
        let mut request = self.agent.post(url).config().max_redirects(0).build();
        let mut fields = fields.to_vec();

        match self.config.client_secret.as_deref() {
            None => fields.push(("client_id", client_id)),
            Some(secret) if metadata.wants_secret_in_body() => {
                fields.extend([("client_id", client_id), ("client_secret", secret)]);
            }
            Some(secret) => {
                let pair = format!("{}:{}", escape(client_id), escape(secret));
                let value = format!("Basic {}", base64(pair.as_bytes()));
                request = request.header(header::AUTHORIZATION, value);
            }
        }
        read_body(url, request.send_form(fields))
    }
}

/// Logs whether the provider can be used, so that a wrong setting shows before anyone signs in.
pub(crate) async fn log_availability(provider: Arc<Provider>) {
    let issuer = provider.config.issuer.as_str();
    match provider.call("startup", Provider::discover).await {
        Ok(_) => {
            let redirect_uri = provider.redirect_uri();
            tracing::info!(issuer, redirect_uri, "console found its identity provider");
        }
        Err(error) => tracing::warn!(
            issuer,
            %error,
            "console cannot use its identity provider; each sign-in tries again"
        ),
    }
}

/// Appends a query to an endpoint, which may already have one.
fn with_query(endpoint: &str, query: &str) -> String {
    let separator = if endpoint.contains('?') { '&' } else { '?' };
    format!("{endpoint}{separator}{query}")
}

/// Returns the body of a successful response.
fn read_body(
    url: &str,
    response: Result<http::Response<ureq::Body>, ureq::Error>,
) -> Result<Vec<u8>, OidcError> {
    let failed = |cause| OidcError::Request {
        url: redact_url(url),
        cause: Box::new(cause),
    };
    let mut response = response.map_err(failed)?;
    let body = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX);
    let body = body.read_to_vec().map_err(failed)?;

    let status = response.status();
    if status.is_success() {
        return Ok(body);
    }

    let fields: Value = serde_json::from_slice(&body).unwrap_or_default();
    let is_rejection = matches!(
        status,
        StatusCode::BAD_REQUEST | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN
    );
    match fields["error"].as_str() {
        Some(code) if is_rejection => Err(OidcError::rejected(
            code,
            fields["error_description"].as_str(),
        )),
        _ => Err(OidcError::Status {
            url: redact_url(url),
            status,
        }),
    }
}

fn parse<T: DeserializeOwned>(url: &str, body: &[u8]) -> Result<T, OidcError> {
    serde_json::from_slice(body).map_err(|error| malformed(url, quote(&error.to_string())))
}

fn malformed(url: &str, reason: String) -> OidcError {
    OidcError::Malformed {
        url: redact_url(url),
        reason,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rejects_metadata_with_an_unencrypted_endpoint() {
        let secure = json!({
            "issuer": "https://idp",
            "authorization_endpoint": "https://idp/auth",
            "token_endpoint": "https://idp/token",
            "jwks_uri": "https://idp/keys",
            "end_session_endpoint": "https://idp/end",
            "revocation_endpoint": "https://idp/revoke",
        });
        let check = |json: &Value| Metadata::deserialize(json).unwrap().check("https://idp");
        check(&secure).unwrap();

        for name in secure.as_object().unwrap().keys() {
            let mut changed = secure.clone();
            changed[name] = json!("http://idp");
            assert!(check(&changed).is_err(), "{name}");
        }
    }
}
