//! Converts a client's security properties to its TLS and SASL configuration.
//!
//! The caller offers each property to [`Credentials::take`], which accepts both the Java and the
//! librdkafka names, and then calls [`Credentials::apply`]. Secrets can be given by *reference*
//! (`file:PATH`, `env:NAME`, `command:WORDS`) and are read only when needed.

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use tailwater_client::msk_iam::{self, MskIam};
use tailwater_client::security::Scram;
use tailwater_client::security::tls::{ClientTls, Keystore, Secret};
use tailwater_client::{Config, SaslCredentials};
use tailwater_security::Protocol;
use tailwater_terminal::{Usage, notice};

use super::aws_credentials::ReferencedCredentials;
use crate::jaas::{self, LoginModule};

/// Settings that hold a secret.
const SECRETS: &[&str] = &[
    "sasl.password",
    "sasl.oauthbearer.token",
    "sasl.aws.credentials",
    "sasl.jaas.config",
    "ssl.keystore.password",
    "ssl.truststore.password",
    "ssl.key.password",
    "ssl.keystore.key",
    "ssl.key.pem",
];

/// Returns whether the setting `key` holds a secret.
pub fn is_secret_key(key: &str) -> bool {
    SECRETS.contains(&key)
}

/// Returns whether `value` is a reference to a secret instead of a literal secret.
pub fn is_reference(value: &str) -> bool {
    let prefixes = ["file:", "env:", "command:"];
    prefixes.iter().any(|prefix| value.starts_with(prefix))
}

/// Warns that the command-line option `argument` contains a literal secret instead of a reference
/// such as `file:PATH`.
pub fn warn_of_command_line_secret(argument: &str) {
    notice!(
        "warning: {argument}: a secret on the command line is visible to all local users; use \
         file:PATH, env:NAME or command:WORDS"
    );
}

/// Rejects a `KEY=VALUE` setting that contains a literal secret. Such a setting must not be saved
/// in a connection profile.
pub fn check_no_secret(setting: &str) -> Result<(), Usage> {
    let (key, value) = setting.split_once('=').unwrap_or((setting, ""));
    if is_secret_key(key) && !is_reference(value) {
        Err(Usage(format!(
            "a profile cannot store secrets: use {key}=file:PATH, {key}=env:NAME or \
             {key}=command:WORDS"
        )))
    } else {
        Ok(())
    }
}

/// Resolves a secret reference, or returns the literal value.
pub fn secret(value: &str) -> anyhow::Result<Secret> {
    let text = if let Some(path) = value.strip_prefix("file:") {
        let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?;
        text.lines().next().unwrap_or_default().to_owned()
    } else if let Some(name) = value.strip_prefix("env:") {
        // Discard the error of `std::env::var`: it would quote a value that is not UTF-8, revealing
        // the secret.
        let value = std::env::var(name).ok();
        value.with_context(|| format!("the variable {name} is not set, or is not UTF-8"))?
    } else if let Some(words) = value.strip_prefix("command:") {
        run_secret_command(words)?
    } else {
        value.to_owned()
    };
    Ok(Secret(text))
}

/// Runs the command line `words` without a shell, and returns its output without final line breaks.
fn run_secret_command(words: &str) -> anyhow::Result<String> {
    let words = shlex::split(words).unwrap_or_default();
    let (program, arguments) = words
        .split_first()
        .context("`command:` must be followed by a program")?;

    let output = Command::new(program)
        .args(arguments)
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot run {program}"))?;
    if !output.status.success() {
        bail!("{program} failed: {}", output.status);
    }

    let text =
        String::from_utf8(output.stdout).context("the secret command's output is not UTF-8")?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

/// The security settings, by canonical key name.
#[derive(Default)]
pub struct Credentials(BTreeMap<String, String>);

impl Credentials {
    /// Stores a security setting. Returns `false` if `key` is not one; the caller handles unknown
    /// keys.
    pub fn take(&mut self, key: &str, value: &str) -> bool {
        let name = match key {
            // Store librdkafka's keys under the names of their Java equivalents.
            "sasl.mechanisms" => "sasl.mechanism",
            "ssl.ca.location" => "ssl.truststore.location",
            "ssl.certificate.location" => "ssl.keystore.location",
            "ssl.ca.pem" => "ssl.truststore.certificates",
            "ssl.certificate.pem" => "ssl.keystore.certificate.chain",
            "ssl.key.pem" => "ssl.keystore.key",
            "security.protocol"
            | "sasl.mechanism"
            | "sasl.username"
            | "sasl.password"
            | "sasl.jaas.config"
            | "sasl.oauthbearer.token"
            | "sasl.aws.credentials"
            | "sasl.aws.region"
            | "ssl.truststore.location"
            | "ssl.truststore.password"
            | "ssl.keystore.location"
            | "ssl.keystore.password"
            | "ssl.key.location"
            | "ssl.key.password"
            | "ssl.keystore.key"
            | "ssl.keystore.certificate.chain"
            | "ssl.truststore.certificates"
            | "ssl.endpoint.identification.algorithm"
            | "ssl.enabled.protocols"
            | "ssl.cipher.suites"
            | "ssl.crl.location"
            | "enable.ssl.certificate.verification" => key,
            // Ignored: the store type is detected from the file, and only Java needs the handler
            // classes.
            "ssl.truststore.type"
            | "ssl.keystore.type"
            | "sasl.login.callback.handler.class"
            | "sasl.client.callback.handler.class" => {
                return true;
            }
            _ => return false,
        };

        self.0.insert(name.to_owned(), value.to_owned());
        true
    }

    fn text(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    fn secret(&self, key: &str) -> anyhow::Result<Option<Secret>> {
        self.text(key).map(secret).transpose()
    }

    /// Applies the TLS and SASL settings to a client configuration.
    pub fn apply(&self, config: &mut Config) -> anyhow::Result<()> {
        let protocol = self
            .text("security.protocol")
            .unwrap_or("PLAINTEXT")
            .to_uppercase();
        let Some(Protocol {
            uses_tls,
            uses_sasl,
        }) = Protocol::from_name(&protocol)
        else {
            let text = format!(
                "invalid security.protocol {protocol}: expected PLAINTEXT, SSL, SASL_PLAINTEXT or \
                 SASL_SSL"
            );
            return Err(Usage(text).into());
        };

        if uses_tls {
            config.tls = Some(self.tls()?.load().map_err(anyhow::Error::msg)?);
        }
        if uses_sasl {
            config.sasl = Some(self.sasl_credentials()?);
        }
        Ok(())
    }

    /// Returns the trimmed value of `key`, or `None` if it is unset or empty.
    fn non_empty(&self, key: &str) -> Option<&str> {
        self.text(key)
            .map(str::trim)
            .filter(|text| !text.is_empty())
    }

    /// Returns a key store or trust store: the PEM text in the setting `inline`, or the file that
    /// the setting `location` names. Only a file can have a `password`.
    fn keystore(
        &self,
        inline: &str,
        location: &str,
        password: Option<Secret>,
    ) -> anyhow::Result<Option<Keystore>> {
        let path = self.non_empty(location);
        let Some(pem) = self.non_empty(inline) else {
            return Ok(path.map(|path| Keystore::File(path.into(), password)));
        };
        if path.is_some() {
            bail!(Usage(format!(
                "{inline} and {location} are both set: remove one of them"
            )));
        }

        // Handle `file:` here, because `secret` would read only the first line of the PEM file.
        Ok(Some(match pem.strip_prefix("file:") {
            Some(path) => Keystore::file(path),
            None => Keystore::Text(secret(pem)?),
        }))
    }

    /// Returns the TLS settings, with their secrets resolved.
    pub fn tls(&self) -> anyhow::Result<ClientTls> {
        let text = |key: &str| self.non_empty(key);
        let password = |key: &str| text(key).map(secret).transpose();
        let list = |key: &str| {
            let items = text(key).unwrap_or_default().split(',').map(str::trim);
            items
                .filter(|item| !item.is_empty())
                .map(str::to_owned)
                .collect()
        };

        if text("ssl.crl.location").is_some() {
            bail!(Usage(
                "ssl.crl.location: revocation lists are not supported".to_owned()
            ));
        }

        // Load the client's certificate. Without a separate key, the key is in the same store.
        let chain = self.keystore(
            "ssl.keystore.certificate.chain",
            "ssl.keystore.location",
            password("ssl.keystore.password")?,
        )?;
        let key = self.keystore("ssl.keystore.key", "ssl.key.location", None)?;
        let identity = match (chain, key) {
            (None, Some(_)) => bail!(Usage(
                "a private key needs its certificate: set ssl.keystore.certificate.chain or \
                 ssl.certificate.location"
                    .to_owned()
            )),
            (chain, key) => chain.map(|chain| (chain.clone(), key.unwrap_or(chain))),
        };

        // Java clients disable host name verification with an empty value, and librdkafka with
        // `none`.
        let algorithm = self
            .text("ssl.endpoint.identification.algorithm")
            .map(str::trim);
        Ok(ClientTls {
            trust: self.keystore(
                "ssl.truststore.certificates",
                "ssl.truststore.location",
                password("ssl.truststore.password")?,
            )?,
            identity,
            key_password: password("ssl.key.password")?,
            skips_verification: text("enable.ssl.certificate.verification") == Some("false"),
            skips_hostname_check: matches!(algorithm, Some("" | "none")),
            versions: list("ssl.enabled.protocols"),
            ciphers: list("ssl.cipher.suites"),
        })
    }

    fn sasl_credentials(&self) -> anyhow::Result<SaslCredentials> {
        let missing = |key: &str| {
            Usage(format!(
                "SASL is enabled, but {key} is not set: pass -X {key}=VALUE, or set it in the \
                 properties file (-F FILE)"
            ))
        };
        let mechanism = self.text("sasl.mechanism").unwrap_or("SCRAM-SHA-256");

        // Java clients put the credentials in `sasl.jaas.config`. librdkafka's keys take
        // precedence.
        let jaas = self
            .secret("sasl.jaas.config")?
            .filter(|text| !text.0.is_empty());
        let jaas = jaas.map(|text| jaas::parse(&text.0)).transpose();
        let jaas = jaas.map_err(|reason| Usage(format!("sasl.jaas.config: {reason}")))?;
        let option = |name: &str| jaas.as_ref()?.options.get(name).cloned();

        if mechanism == "OAUTHBEARER" {
            let token = self.secret("sasl.oauthbearer.token")?;
            return Ok(SaslCredentials::OAuthBearer(
                token.ok_or_else(|| missing("sasl.oauthbearer.token"))?,
            ));
        }

        if mechanism == msk_iam::MECHANISM {
            return self.msk_iam(jaas.as_ref());
        }

        let user = self.text("sasl.username").map(str::to_owned);
        let user = user.or_else(|| option("username"));
        let password = self.secret("sasl.password")?;
        let password = password.or_else(|| option("password").map(Secret));
        let user = user.ok_or_else(|| missing("sasl.username"))?;
        let password = password.ok_or_else(|| missing("sasl.password"))?;

        if mechanism == "PLAIN" {
            return Ok(SaslCredentials::Plain { user, password });
        }
        let Some(mechanism) = Scram::from_name(mechanism) else {
            let text = format!(
                "unsupported sasl.mechanism {mechanism}: expected SCRAM-SHA-256, SCRAM-SHA-512, \
                 PLAIN, OAUTHBEARER or AWS_MSK_IAM"
            );
            return Err(Usage(text).into());
        };
        Ok(SaslCredentials::Scram {
            mechanism,
            user,
            password,
            by_token: option("tokenauth").is_some_and(|value| value.eq_ignore_ascii_case("true")),
        })
    }

    /// Returns the settings of Amazon MSK's IAM authentication.
    fn msk_iam(&self, jaas: Option<&LoginModule>) -> anyhow::Result<SaslCredentials> {
        // The options of AWS's Java library select another identity, so they must not be ignored.
        let mut options = jaas.iter().flat_map(|jaas| jaas.options.keys());
        if let Some(name) = options.find(|name| *name == "awsProfileName" || *name == "awsRoleArn")
        {
            bail!(Usage(format!(
                "sasl.jaas.config: {name} is not supported; remove it, and set \
                 sasl.aws.credentials=command:aws configure export-credentials --profile NAME"
            )));
        }

        let mut iam = MskIam {
            region: self.non_empty("sasl.aws.region").map(str::to_owned),
            source: None,
        };
        if let Some(reference) = self.non_empty("sasl.aws.credentials") {
            iam.source = Some(Arc::new(ReferencedCredentials::new(reference)));
        }
        Ok(SaslCredentials::MskIam(iam))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(settings: &[&str]) -> anyhow::Result<Config> {
        let mut credentials = Credentials::default();
        for setting in settings {
            let (key, value) = setting.split_once('=').unwrap();
            assert!(credentials.take(key, value), "{key}");
        }
        let mut config = Config::new(Vec::new());
        credentials.apply(&mut config)?;
        Ok(config)
    }

    #[test]
    fn java_and_librdkafka_settings_are_equivalent() {
        let jaas = "sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule \
                    required username=\"alice\" password=\"a b;c\";";
        let of_java = [
            "security.protocol=SASL_PLAINTEXT",
            "sasl.mechanism=SCRAM-SHA-512",
            jaas,
        ];
        let of_kcat = [
            "security.protocol=sasl_plaintext",
            "sasl.mechanisms=SCRAM-SHA-512",
            "sasl.username=alice",
            "sasl.password=a b;c",
        ];
        let sasl = config(&of_java).unwrap().sasl.unwrap();
        assert_eq!(config(&of_kcat).unwrap().sasl.unwrap(), sasl);
        assert!(!format!("{sasl:?}").contains("a b"), "{sasl:?}");
        for invalid in [
            "security.protocol=KERBEROS",
            "security.protocol=SASL_PLAINTEXT",
        ] {
            assert!(config(&[invalid]).is_err(), "{invalid}");
        }
    }

    #[test]
    fn profile_accepts_secret_references_but_not_literals() {
        assert!(check_no_secret("sasl.password=secret").is_err());
        for kept in [
            "sasl.password=env:PASSWORD",
            "sasl.username=alice",
            "client.id=a=b",
        ] {
            assert!(check_no_secret(kept).is_ok(), "{kept}");
        }
        assert_eq!(secret("command:echo 'a b'").unwrap().0, "a b");
        assert!(secret("command:false").is_err() && secret("env:NOBODY_SETS_THIS").is_err());
    }
}
