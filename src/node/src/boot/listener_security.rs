//! Builds each listener's configuration: bind address, advertised address, TLS and SASL.
//!
//! [`listener_configs`] parses `listen` and matches the advertised addresses to the listeners by
//! name. It reads the TLS and SASL keys through [`ListenerSettings`], in which a per-listener
//! setting, `listener.name.NAME.KEY`, overrides the broker-wide one.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use tailwater_security::oauth::Expected;
use tailwater_security::tls::{ClientAuth, Keystore, Secret, ServerTls};
use tailwater_server::{
    Address, Advertised, ListenerConfig, Mechanism, OAuth, Protocol, Sasl, ShardDirect,
};
use tailwater_settings::{
    Settings, SettingsError, advertised, jaas, keyword, number, parse_listen_address,
};

use super::listeners::{Listener, Listeners, items};
use super::{InvalidValue, required};

const SCRAM: &str = "SCRAM-SHA-256,SCRAM-SHA-512";
/// Default mechanisms with TLS. PLAIN sends the password in clear text, so without TLS it must be
/// enabled explicitly.
const SCRAM_AND_PLAIN: &str = "SCRAM-SHA-256,SCRAM-SHA-512,PLAIN";
const MECHANISMS: &str = "sasl.enabled.mechanisms";
const KEYS_URL: &str = "sasl.oauthbearer.jwks.endpoint.url";
const CALLBACK: &str = "sasl.server.callback.handler.class";

const JWKS_REFRESH_MS_DEFAULT: u64 = 3_600_000;
const JWKS_REFRESH_MS_MIN: u64 = 1_000;
const CLOCK_SKEW_SECONDS_DEFAULT: u64 = 30;

/// Returns the configuration of every listener, for a broker with `shards` shards.
///
/// # Errors
/// A setting is invalid. The error names the key, its value and its source.
pub(super) fn listener_configs(
    settings: &Settings,
    shards: usize,
) -> Result<Vec<ListenerConfig>, SettingsError> {
    let known = Listeners::of(settings);
    // If a certificate is configured, an address without a protocol uses TLS.
    let default_protocol = Protocol {
        uses_tls: settings.value("tls-cert").is_some(),
        uses_sasl: false,
    };
    let bound: Vec<(Listener, SocketAddr)> = required(settings, "listen", |text| {
        let mut bound = Vec::new();
        for listener in known.for_clients(text, Some(default_protocol))? {
            let address = parse_listen_address(&listener.address)?;
            bound.push((listener, address));
        }
        Ok::<_, InvalidValue>(bound)
    })?;

    // `advertise` and `direct` have one entry for each listener, in the same order.
    let listeners: Vec<&Listener> = bound.iter().map(|(listener, _)| listener).collect();
    let advertise = advertised_addresses(settings, "advertise", &listeners)?;
    let ports: Vec<u16> = bound.iter().map(|(_, addr)| addr.port()).collect();
    let direct = shard_direct(settings, &listeners, &ports, shards)?;

    let mut configs = Vec::new();
    for (index, (listener, listen)) in bound.iter().enumerate() {
        configs.push(ListenerConfig {
            advertise: advertise[index].clone(),
            shard_direct: direct[index].clone(),
            ..listener_config(settings, listener, *listen)?
        });
    }
    Ok(configs)
}

/// Returns a listener's configuration with its TLS and SASL settings, but no advertised addresses.
fn listener_config(
    settings: &Settings,
    listener: &Listener,
    listen: SocketAddr,
) -> Result<ListenerConfig, SettingsError> {
    let listener_settings = ListenerSettings::new(settings, &listener.name);
    let Protocol {
        uses_tls,
        uses_sasl,
    } = listener.protocol;

    let tls = if uses_tls {
        Some(tls(&listener_settings, uses_sasl)?)
    } else {
        None
    };
    let sasl = if uses_sasl {
        Some(sasl(&listener_settings, uses_tls)?)
    } else {
        None
    };

    // Keep an empty list of rules, which rejects every certificate, as in Kafka.
    let principal_mapping = listener_settings
        .key("ssl.principal.mapping.rules")
        .and_then(|key| settings.value(&key))
        .map_or("DEFAULT", |(rules, _)| rules);

    Ok(ListenerConfig {
        name: listener.name.clone(),
        listen,
        advertise: None,
        shard_direct: None,
        has_own_keystore: listener_settings.has_own("ssl.keystore.location")
            || listener_settings.has_own("ssl.keystore.certificate.chain"),
        tls,
        sasl,
        principal_mapping: principal_mapping.to_owned(),
    })
}

/// Parses the advertised addresses in `key`. Returns one optional entry per listener, in listener
/// order.
fn advertised_addresses(
    settings: &Settings,
    key: &str,
    listeners: &[&Listener],
) -> Result<Vec<Option<Advertised>>, SettingsError> {
    let all = settings.parse(key, |text| {
        let mut all = vec![None; listeners.len()];
        for item in items(text) {
            let (name, address) = match item.split_once("://") {
                Some((name, address)) => (name, address),
                None if listeners.len() == 1 => ("", item),
                None => return Err(InvalidValue::UnnamedAddress),
            };
            let Address { host, port } = advertised(address)?;

            let is_named =
                |listener: &&Listener| name.is_empty() || listener.name.eq_ignore_ascii_case(name);
            let Some(index) = listeners.iter().position(is_named) else {
                return Err(InvalidValue::UnknownListener {
                    name: name.to_owned(),
                });
            };
            all[index] = Some(Advertised { host, port });
        }
        Ok(all)
    })?;
    Ok(all.unwrap_or_else(|| vec![None; listeners.len()]))
}

/// Returns each listener's `shard-direct` configuration, which gives every *shard* (broker thread)
/// its own port. Settings that need `shard-direct` are rejected if it is off.
///
/// Listeners take consecutive port ranges. With listeners on 9092 and 9093 and two shards, the
/// first listener's shards get 9094 and 9095, and the second listener's get 9096 and 9097.
fn shard_direct(
    settings: &Settings,
    listeners: &[&Listener],
    ports: &[u16],
    shards: usize,
) -> Result<Vec<Option<ShardDirect>>, SettingsError> {
    let boolean = |text: &str| keyword(text, &[("true", true), ("false", false)]);
    if !required(settings, "shard-direct", boolean)? {
        for key in ["shard-port-base", "advertise-shards"] {
            if settings.value(key).is_some() {
                return Err(settings.reject(key, "this setting requires shard-direct"));
            }
        }
        return Ok(vec![None; listeners.len()]);
    }

    // By default the shards' ports follow the highest port of any listener. If the listeners use
    // ephemeral ports, so do the shards.
    let configured_base = settings.parse("shard-port-base", |text| number(text, 0, u16::MAX))?;
    let default_base = match ports.iter().copied().max().unwrap_or(0) {
        0 => Some(0),
        highest => highest.checked_add(1),
    };
    let port_base_of = |listener_index: usize| match configured_base.or(default_base)? {
        0 => Some(0),
        base => base.checked_add(u16::try_from(listener_index * shards).ok()?),
    };

    let addresses = advertised_addresses(settings, "advertise-shards", listeners)?;
    let mut configs = Vec::new();
    for (index, advertise) in addresses.into_iter().enumerate() {
        let Some(port_base) = port_base_of(index) else {
            let reason = "the shard ports would exceed 65535: set shard-port-base";
            return Err(settings.reject("listen", reason));
        };
        configs.push(Some(ShardDirect {
            port_base,
            advertise,
        }));
    }
    Ok(configs)
}

/// A view of the settings with one listener's overrides applied.
struct ListenerSettings<'a> {
    settings: &'a Settings,
    /// `listener.name.NAME.`, in lower case as in Kafka.
    prefix: String,
    name: &'a str,
}

impl<'a> ListenerSettings<'a> {
    fn new(settings: &'a Settings, name: &'a str) -> Self {
        let prefix = format!("listener.name.{}.", name.to_lowercase());
        Self {
            settings,
            prefix,
            name,
        }
    }

    /// Returns the name under which `key` is set, preferring the per-listener name.
    fn key(&self, key: &str) -> Option<String> {
        let names = [format!("{}{key}", self.prefix), key.to_owned()];
        names
            .into_iter()
            .find(|name| self.settings.value(name).is_some())
    }

    /// Returns whether `key` is set for this listener specifically.
    fn has_own(&self, key: &str) -> bool {
        self.settings
            .value(&format!("{}{key}", self.prefix))
            .is_some()
    }

    /// Returns the trimmed value of `key`, or `None` if it is unset or empty.
    fn text(&self, key: &str) -> Option<&'a str> {
        let (text, _) = self.settings.value(&self.key(key)?)?;
        Some(text.trim()).filter(|text| !text.is_empty())
    }

    /// Returns the value of `key` for a SASL mechanism, preferring the per-mechanism setting.
    fn of_mechanism(&self, mechanism: &str, key: &str) -> Option<&'a str> {
        let prefixed = format!("{}.{key}", mechanism.to_lowercase());
        self.text(&prefixed).or_else(|| self.text(key))
    }

    /// Returns the error for an invalid or missing value of `key`.
    fn reject(&self, key: &str, reason: impl Display) -> SettingsError {
        let name = self.key(key).unwrap_or_else(|| key.to_owned());
        match self.settings.value(&name) {
            Some((value, source)) => self.settings.bad(&name, value, source, reason),
            None => Settings::missing(&name, format!("the listener {} {reason}", self.name)),
        }
    }

    /// Returns the number that `key` has for a SASL mechanism, or `default` if it is unset.
    fn number(&self, mechanism: &str, key: &str, default: u64) -> Result<u64, SettingsError> {
        match self.of_mechanism(mechanism, key) {
            None => Ok(default),
            Some(text) => text
                .parse()
                .map_err(|_| self.reject(key, "expected a whole number")),
        }
    }

    /// Returns a key store or trust store: the PEM text in the setting `inline`, or the file named
    /// by the setting `{store}.location`. If both are set, the one set for this specific listener
    /// wins; if both are set at the same level, that is an error.
    fn keystore(&self, inline: &str, store: &str) -> Result<Option<Keystore>, SettingsError> {
        let secret = |text: &str| Secret(text.to_owned());
        let location = format!("{store}.location");
        let password = self.text(&format!("{store}.password")).map(secret);
        let file = self
            .text(&location)
            .map(|path| Keystore::File(PathBuf::from(path), password));
        let text = self.text(inline).map(|text| Keystore::Text(secret(text)));

        if file.is_none() || text.is_none() {
            return Ok(file.or(text));
        }
        if self.has_own(inline) == self.has_own(&location) {
            return Err(self.reject(inline, format!("{location} is set too: remove one of them")));
        }
        Ok(if self.has_own(inline) { text } else { file })
    }
}

/// Builds a listener's TLS configuration, from either Kafka's `ssl.*` keys or Tailwater's `tls-*`
/// flags.
fn tls(
    listener_settings: &ListenerSettings<'_>,
    uses_sasl: bool,
) -> Result<ServerTls, SettingsError> {
    let flag = |name| {
        listener_settings
            .settings
            .value(name)
            .map(|(file, _)| Keystore::file(file))
    };

    // Choose the broker's certificate and key. Without `tls-key`, the key is in the certificate's
    // file.
    let chain = listener_settings.keystore("ssl.keystore.certificate.chain", "ssl.keystore")?;
    let key = listener_settings.keystore("ssl.keystore.key", "ssl.keystore")?;
    let (chain, key) = match (chain, key, flag("tls-cert")) {
        (Some(_), _, Some(_)) => {
            let reason = "conflicts with tls-cert: set only one of them";
            return Err(listener_settings.reject("ssl.keystore.location", reason));
        }
        (None, _, Some(chain)) => (chain.clone(), flag("tls-key").unwrap_or(chain)),
        (Some(chain), Some(key), None) => (chain, key),
        _ => {
            let reason = "uses TLS and needs a certificate and its key: set \
                          ssl.keystore.location, or ssl.keystore.certificate.chain and \
                          ssl.keystore.key, or tls-cert and tls-key";
            return Err(listener_settings.reject("tls-cert", reason));
        }
    };

    // Choose how clients are verified. `tls-client-ca` overrides a broker-wide truststore, but not
    // the listener's own.
    let truststore = listener_settings.keystore("ssl.truststore.certificates", "ssl.truststore")?;
    let client_ca = flag("tls-client-ca");
    let client_auth = client_auth(listener_settings, uses_sasl, client_ca.is_some())?;
    let has_own_truststore = listener_settings.has_own("ssl.truststore.certificates")
        || listener_settings.has_own("ssl.truststore.location");

    let list = |key| {
        listener_settings
            .text(key)
            .map(|text| items(text).map(str::to_owned).collect())
    };
    Ok(ServerTls {
        chain,
        key,
        key_password: listener_settings
            .text("ssl.key.password")
            .map(|text| Secret(text.to_owned())),
        trust: if has_own_truststore {
            truststore.or(client_ca)
        } else {
            client_ca.or(truststore)
        },
        client_auth,
        versions: list("ssl.enabled.protocols").unwrap_or_default(),
        ciphers: list("ssl.cipher.suites").unwrap_or_default(),
    })
}

/// Reads `ssl.client.auth`. If client certificates are requested or required, also checks that
/// `ssl.trustmanager.algorithm` selects PKIX, the only supported validation.
fn client_auth(
    listener_settings: &ListenerSettings<'_>,
    uses_sasl: bool,
    has_client_ca: bool,
) -> Result<ClientAuth, SettingsError> {
    const KEY: &str = "ssl.client.auth";
    const ALGORITHM: &str = "ssl.trustmanager.algorithm";

    // As in Kafka, a SASL_SSL listener ignores the broker-wide `ssl.client.auth` and uses only its
    // per-listener value.
    let applies = !uses_sasl || listener_settings.has_own(KEY);
    let value = if applies {
        listener_settings.text(KEY)
    } else {
        None
    };
    let client_auth = match value.map(str::to_lowercase).as_deref() {
        Some("required") => ClientAuth::Required,
        Some("requested") => ClientAuth::Requested,
        None if has_client_ca => ClientAuth::Required,
        None | Some("none") => return Ok(ClientAuth::None),
        Some(_) => {
            return Err(listener_settings.reject(KEY, "expected required, requested or none"));
        }
    };

    match listener_settings
        .text(ALGORITHM)
        .map(str::to_lowercase)
        .as_deref()
    {
        None | Some("pkix" | "sunpkix" | "x509" | "x.509" | "sunx509") => Ok(client_auth),
        Some(_) => Err(listener_settings.reject(
            ALGORITHM,
            "only PKIX validation of certificates is supported",
        )),
    }
}

/// Returns the truststore for the JWKS endpoint, which Kafka takes from the options of the login
/// module.
fn jwks_truststore(
    listener_settings: &ListenerSettings<'_>,
) -> Result<Option<Keystore>, SettingsError> {
    let mut options = oauth_jaas_options(listener_settings)?;
    if let Some(pem) = options.remove("ssl.truststore.certificates") {
        return Ok(Some(Keystore::Text(Secret(pem))));
    }
    let password = options.remove("ssl.truststore.password").map(Secret);
    let path = options.remove("ssl.truststore.location");
    Ok(path.map(|path| Keystore::File(path.into(), password)))
}

/// Returns the options of the listener's OAUTHBEARER login module.
fn oauth_jaas_options(
    listener_settings: &ListenerSettings<'_>,
) -> Result<BTreeMap<String, String>, SettingsError> {
    let text = listener_settings.of_mechanism("OAUTHBEARER", "sasl.jaas.config");
    let module = text
        .filter(|text| !text.trim().is_empty())
        .map(jaas::parse)
        .transpose();
    let module = module
        .map_err(|reason| listener_settings.reject("oauthbearer.sasl.jaas.config", reason))?;
    Ok(module.map(|module| module.options).unwrap_or_default())
}

/// Builds a listener's SASL configuration: its mechanisms, and the session limit of each.
fn sasl(listener_settings: &ListenerSettings<'_>, uses_tls: bool) -> Result<Sasl, SettingsError> {
    let default = if uses_tls { SCRAM_AND_PLAIN } else { SCRAM };
    let mut mechanisms = Vec::new();
    let mut session_max = BTreeMap::new();
    for name in items(listener_settings.text(MECHANISMS).unwrap_or(default)) {
        let Some(mechanism) = Mechanism::from_name(name) else {
            let supported = Mechanism::ALL.map(Mechanism::name).join(", ");
            let reason = format!("{name} is not supported; supported mechanisms: {supported}");
            return Err(listener_settings.reject(MECHANISMS, reason));
        };
        mechanisms.push(mechanism);

        let session_ms = listener_settings.number(name, "connections.max.reauth.ms", 0)?;
        if session_ms > 0 {
            session_max.insert(mechanism, Duration::from_millis(session_ms));
        }
    }

    let oauth = if mechanisms.contains(&Mechanism::OAuthBearer) {
        oauth(listener_settings)?
    } else {
        OAuth::default()
    };
    Ok(Sasl {
        mechanisms,
        oauth,
        session_max,
    })
}

/// Checks that the operator allows OAUTHBEARER without an expected `audience` or `issuer`, as in
/// Kafka. The broker would otherwise accept tokens that were issued for other services.
fn check_unverified_claim(
    listener_settings: &ListenerSettings<'_>,
    claim: &str,
) -> Result<(), SettingsError> {
    let expected_key = format!("sasl.oauthbearer.expected.{claim}");
    let allow_key = format!("sasl.oauthbearer.allow.unverified.{claim}");
    let is_allowed = listener_settings
        .of_mechanism("OAUTHBEARER", &allow_key)
        .is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if !is_allowed {
        let reason = format!(
            "enables OAUTHBEARER and needs the {claim} of its tokens; to accept any {claim}, set \
             {allow_key}=true"
        );
        return Err(listener_settings.reject(&expected_key, reason));
    }

    let reason = format!("is not set, so tokens are accepted whatever their {claim} is");
    listener_settings.settings.warn(&expected_key, &reason);
    Ok(())
}

/// Builds a listener's OAUTHBEARER configuration: where the signing keys come from, and which
/// claims a token needs.
fn oauth(listener_settings: &ListenerSettings<'_>) -> Result<OAuth, SettingsError> {
    let handler = listener_settings
        .of_mechanism("OAUTHBEARER", CALLBACK)
        .unwrap_or_default();
    // This is Kafka's default handler. It accepts unsigned tokens, which anyone can forge.
    let allow_unsigned = handler.ends_with(".OAuthBearerUnsecuredValidatorCallbackHandler");
    let keys_url = listener_settings
        .of_mechanism("OAUTHBEARER", KEYS_URL)
        .map(str::to_owned);
    if keys_url.is_none() && !allow_unsigned {
        let reason = "enables OAUTHBEARER and needs the https:// or file:// URL of the identity \
                      provider's JWKS";
        return Err(listener_settings.reject(KEYS_URL, reason));
    }

    // Read the claims that a token must have.
    let text = |key: &str| {
        listener_settings.of_mechanism("OAUTHBEARER", &format!("sasl.oauthbearer.{key}"))
    };
    let refresh_ms = listener_settings.number(
        "OAUTHBEARER",
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        JWKS_REFRESH_MS_DEFAULT,
    )?;
    let skew_s = listener_settings.number(
        "OAUTHBEARER",
        "sasl.oauthbearer.clock.skew.seconds",
        CLOCK_SKEW_SECONDS_DEFAULT,
    )?;
    let mut expected = Expected {
        issuer: text("expected.issuer").map(str::to_owned),
        audience: items(text("expected.audience").unwrap_or_default())
            .map(str::to_owned)
            .collect(),
        clock_skew_ms: skew_s.saturating_mul(1000),
        name_claim: text("sub.claim.name").unwrap_or("sub").to_owned(),
        scope_claim: text("scope.claim.name").unwrap_or("scope").to_owned(),
        groups_claim: text("groups.claim.name").unwrap_or("groups").to_owned(),
        required_scopes: Vec::new(),
        allow_unsigned,
    };

    if allow_unsigned {
        super::unsecured_validator::configure(
            &mut expected,
            &oauth_jaas_options(listener_settings)?,
        )
        .map_err(|reason| listener_settings.reject("oauthbearer.sasl.jaas.config", reason))?;
    } else {
        if expected.audience.is_empty() {
            check_unverified_claim(listener_settings, "audience")?;
        }
        if expected.issuer.is_none() {
            check_unverified_claim(listener_settings, "issuer")?;
        }
    }

    if keys_url
        .as_ref()
        .is_some_and(|url| url.starts_with("http://"))
    {
        let reason =
            "uses http://, so an attacker on the network can substitute keys; use https://";
        listener_settings.settings.warn(KEYS_URL, reason);
    }

    Ok(OAuth {
        expected,
        keys_url: if allow_unsigned { None } else { keys_url },
        keys_trust: jwks_truststore(listener_settings)?,
        keys_refresh: Duration::from_millis(refresh_ms.max(JWKS_REFRESH_MS_MIN)),
    })
}
