//! TLS and SASL settings of the load generator.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail};
use clap::Args;
use tailwater_client::security::Scram;
use tailwater_client::security::tls::{ClientTls, Keystore, Secret};
use tailwater_client::{Address, Config, SaslCredentials};

/// TLS configuration and SASL credentials. The default has neither.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClientSecurity {
    pub(crate) tls: Option<Arc<rustls::ClientConfig>>,
    pub(crate) sasl: Option<SaslCredentials>,
}

impl ClientSecurity {
    /// Returns the client configuration for the broker at `addr`.
    pub(crate) fn config(&self, addr: SocketAddr) -> Config {
        let mut config = Config::new(vec![Address {
            host: addr.ip().to_string(),
            port: addr.port(),
        }]);
        crate::client::CLIENT_ID.clone_into(&mut config.client_id);
        config.tls.clone_from(&self.tls);
        config.sasl.clone_from(&self.sasl);
        config
    }
}

#[derive(Args)]
pub(crate) struct SecurityArgs {
    /// Enable TLS and trust the CA certificates in this PEM file.
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
    /// SASL user name.
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// File whose first line is the SASL password, or the token for OAUTHBEARER.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// SASL mechanism: SCRAM-SHA-256, SCRAM-SHA-512, PLAIN or OAUTHBEARER.
    #[arg(long, default_value = "SCRAM-SHA-512", requires = "password_file")]
    mechanism: String,
}

impl SecurityArgs {
    /// Loads the CA and password files.
    pub(crate) fn read(&self) -> anyhow::Result<ClientSecurity> {
        let tls = self.tls_ca.as_ref().map(|path| {
            let tls = ClientTls {
                trust: Some(Keystore::File(path.clone(), None)),
                ..ClientTls::default()
            };
            tls.load().map_err(anyhow::Error::msg)
        });
        let sasl = self.password_file.as_deref().map(|path| self.sasl(path));
        Ok(ClientSecurity {
            tls: tls.transpose()?,
            sasl: sasl.transpose()?,
        })
    }

    fn sasl(&self, path: &Path) -> anyhow::Result<SaslCredentials> {
        let text = std::fs::read_to_string(path);
        let text = text.with_context(|| format!("cannot read {}", path.display()))?;
        let password = Secret(text.lines().next().unwrap_or_default().to_owned());

        let mechanism = self.mechanism.as_str();
        if mechanism == "OAUTHBEARER" {
            return Ok(SaslCredentials::OAuthBearer(password));
        }

        let user = self
            .user
            .clone()
            .context("--password-file requires --user")?;
        match Scram::from_name(mechanism) {
            _ if mechanism == "PLAIN" => Ok(SaslCredentials::Plain { user, password }),
            Some(mechanism) => Ok(SaslCredentials::Scram {
                mechanism,
                user,
                password,
                by_token: false,
            }),
            None => bail!("unknown SASL mechanism {mechanism}"),
        }
    }
}
