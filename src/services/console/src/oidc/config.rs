//! The `console-oidc-*` settings, and their validation at startup. Validation never contacts the
//! provider, so a provider that is down cannot keep the broker from starting.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tailwater_schema::is_confidential;
use tailwater_security::tls::Keystore;
use tailwater_service::BEARER;
use tailwater_service_host::Trust;
use tailwater_settings::secrets::first_line;
use tailwater_settings::{Settings, SettingsError, keyword};

use super::provider::DISCOVERY_PATH;
use crate::PublicUrl;
use crate::keys::KEYS;

const ISSUER_KEY: &str = "console-oidc-issuer";

/// The parameters of the authorization request that the flow depends on.
const RESERVED_PARAMETERS: [&str; 9] = [
    "client_id",
    "code_challenge",
    "code_challenge_method",
    "nonce",
    "redirect_uri",
    "response_mode",
    "response_type",
    "scope",
    "state",
];

/// The console's registration at an OpenID Connect provider.
#[derive(Clone, Serialize, Deserialize)]
pub struct OidcConfig {
    /// The provider's issuer identifier, exactly as in its tokens.
    pub issuer: String,
    /// The console's client ID.
    pub client_id: String,
    /// The client secret, or `None` for a public client.
    pub client_secret: Option<String>,
    /// The scopes to request, including `openid`.
    pub scopes: Vec<String>,
    /// Further parameters of the authorization request, as names and values.
    pub parameters: Vec<(String, String)>,
    /// The token with which the console authenticates to the brokers.
    pub broker_token: BrokerToken,
    /// The file with the CAs that verify the provider, or `None` for the system's.
    pub ca: Option<PathBuf>,
    /// Whether the provider is the only way to sign in.
    pub is_exclusive: bool,
}

/// One of the two tokens that a provider issues for a user.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BrokerToken {
    /// The access token, whose format and audience the provider chooses.
    Access,
    /// The ID token, which is always a JWT whose audience is the client ID.
    Id,
}

/// The reason why the value of a `console-oidc-*` key is invalid.
#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error(
        "expected an https:// URL without credentials or a query; http:// is accepted only on \
         loopback"
    )]
    Issuer,
    #[error("expected the issuer, without {DISCOVERY_PATH}")]
    DiscoveryUrl,
    #[error("expected NAME=VALUE pairs that are joined by &")]
    Parameters,
    #[error("the console sets the parameter {0} itself")]
    ReservedParameter(String),
}

impl OidcConfig {
    /// Reads the settings. Returns `None` if they name no issuer.
    pub(crate) fn of(
        settings: &Settings,
        public_url: Option<&PublicUrl>,
    ) -> Result<Option<Self>, SettingsError> {
        let Some(issuer) = settings.parse(ISSUER_KEY, parse_issuer)? else {
            let mut names = KEYS.iter().map(|key| key.name);
            let unused =
                names.find(|name| name.starts_with("console-oidc-") && settings.is_set(name));
            return match unused {
                Some(name) => Err(settings.reject(name, "it needs --console-oidc-issuer")),
                None => Ok(None),
            };
        };
        check_public_url(settings, public_url)?;

        let client_id = settings.value("console-oidc-client-id");
        let Some((client_id, _)) = client_id.filter(|(id, _)| !id.is_empty()) else {
            let reason = "set --console-oidc-client-id to the console's client ID at this provider";
            return Err(settings.reject(ISSUER_KEY, reason));
        };

        // Fail now on CAs that the services process could not load.
        let ca = settings.path("console-oidc-ca");
        if let Some(file) = &ca
            && let Err(error) = Trust::from(Keystore::file(file)).load()
        {
            return Err(settings.reject("console-oidc-ca", error));
        }

        let client_secret = settings.parse("console-oidc-client-secret", first_line)?;
        let scopes = settings.value("console-oidc-scopes");
        let parameters = settings.parse("console-oidc-parameters", parse_parameters)?;
        let broker_token = settings.parse("console-oidc-token", |text| {
            keyword(
                text,
                &[("access", BrokerToken::Access), ("id", BrokerToken::Id)],
            )
        })?;
        Ok(Some(Self {
            issuer,
            client_id: client_id.to_owned(),
            client_secret: client_secret.map(|secret| secret.0),
            scopes: parse_scopes(scopes.map_or("", |(text, _)| text)),
            parameters: parameters.unwrap_or_default(),
            broker_token: broker_token.expect("the key has a default"),
            ca,
            is_exclusive: settings.switch("console-oidc-only")?,
        }))
    }

    /// Fails if the settings name an issuer, but the console cannot present tokens to the brokers.
    pub(crate) fn check_mechanisms(
        settings: &Settings,
        mechanisms: &[String],
    ) -> Result<(), SettingsError> {
        let has_bearer = mechanisms
            .iter()
            .any(|name| name.eq_ignore_ascii_case(BEARER));
        if has_bearer || !settings.is_set(ISSUER_KEY) {
            return Ok(());
        }

        let reason = "the console presents each user's token to the brokers, so its Kafka listener \
                      must use SASL, as with --secure, must have OAUTHBEARER in \
                      sasl.enabled.mechanisms, and must use TLS unless it is on loopback. \
                      `tailwater services` also needs it in -X sasl.mechanism";
        Err(settings.reject(ISSUER_KEY, reason))
    }
}

impl fmt::Debug for OidcConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut config = f.debug_struct("OidcConfig");
        config.field("issuer", &self.issuer);
        config.field("client_id", &self.client_id);
        config.finish_non_exhaustive()
    }
}

/// Checks that there is a URL to which the provider can safely send browsers back.
fn check_public_url(settings: &Settings, url: Option<&PublicUrl>) -> Result<(), SettingsError> {
    let Some(url) = url else {
        let reason = "the provider must send browsers back to the console: set --console-url to \
                      the URL at which they open it";
        return Err(settings.reject(ISSUER_KEY, reason));
    };

    if !is_confidential(url.origin()) && !settings.switch("console-allow-insecure")? {
        let reason = "sign-in codes and session cookies would cross the network unencrypted: use \
                      https://, or accept the risk with --console-allow-insecure";
        return Err(settings.reject("console-url", reason));
    }
    Ok(())
}

fn parse_issuer(text: &str) -> Result<String, InvalidValue> {
    if !is_confidential(text) || text.contains(['@', '?', '#']) {
        return Err(InvalidValue::Issuer);
    }
    if text.ends_with(DISCOVERY_PATH) {
        return Err(InvalidValue::DiscoveryUrl);
    }
    Ok(text.to_owned())
}

/// Splits a list of scopes at commas or spaces. The result always begins with `openid`, without
/// which a provider issues no ID token.
fn parse_scopes(text: &str) -> Vec<String> {
    let listed = text.split([',', ' ']);
    let others = listed.filter(|scope| !matches!(*scope, "" | "openid"));
    let all = std::iter::once("openid").chain(others);
    all.map(str::to_owned).collect()
}

fn parse_parameters(text: &str) -> Result<Vec<(String, String)>, InvalidValue> {
    let mut parameters = Vec::new();
    for (name, value) in form_urlencoded::parse(text.as_bytes()).into_owned() {
        if name.is_empty() || value.is_empty() {
            return Err(InvalidValue::Parameters);
        }
        if RESERVED_PARAMETERS.contains(&name.as_str()) {
            return Err(InvalidValue::ReservedParameter(name));
        }
        parameters.push((name, value));
    }
    Ok(parameters)
}
