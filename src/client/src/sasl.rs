//! SASL authentication over Kafka requests (KIP-43, KIP-152, KIP-368).
//!
//! [`Connection::authenticate`] selects the mechanism with a SaslHandshake request, and then
//! exchanges the mechanism's messages in SaslAuthenticate requests. The last response gives the
//! lifetime of the session.

use std::time::Duration;

use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use tailwater_security::tls::Secret;
use tailwater_security::{ClientExchange, SaltedPassword, Scram, client_first_bearer};
use tailwater_wire::token_owner::token_owner;

use crate::client::text;
use crate::msk_iam::{self, MskIam};
use crate::{Connection, Error, Stream};

const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
const ILLEGAL_SASL_STATE: i16 = 34;

/// A SASL mechanism with its credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaslCredentials {
    /// SCRAM, which never sends the password. Also used for delegation tokens.
    Scram {
        /// The SCRAM hash function.
        mechanism: Scram,
        /// The user name or token ID.
        user: String,
        /// The password, or the token's HMAC in Base64.
        password: Secret,
        /// Whether the credentials are a delegation token.
        by_token: bool,
    },
    /// SCRAM with a password that is already salted, so that no connection repeats the key
    /// derivation.
    SaltedScram {
        /// The SCRAM hash function.
        mechanism: Scram,
        /// The user name.
        user: String,
        /// The password, salted as the server's credential is.
        password: SaltedPassword,
    },
    /// PLAIN, which sends the password unhashed.
    Plain {
        /// The user name.
        user: String,
        /// The password.
        password: Secret,
    },
    /// OAUTHBEARER, with a token from an identity provider.
    OAuthBearer(Secret),
    /// Amazon MSK's `AWS_MSK_IAM`, which signs with AWS credentials.
    MskIam(MskIam),
}

impl SaslCredentials {
    fn mechanism(&self) -> &'static str {
        match self {
            Self::Scram { mechanism, .. } | Self::SaltedScram { mechanism, .. } => mechanism.name(),
            Self::Plain { .. } => "PLAIN",
            Self::OAuthBearer(_) => "OAUTHBEARER",
            Self::MskIam(_) => msk_iam::MECHANISM,
        }
    }
}

/// The broker's response to one SASL message.
struct SaslReply {
    /// The server's next message.
    bytes: Vec<u8>,
    /// The session lifetime, or `None` if it is unlimited.
    lifetime: Option<Duration>,
}

impl<S: Stream> Connection<S> {
    /// Returns the listener's SASL mechanisms, or `None` if it does not use SASL. Must be called
    /// before any authentication, and the connection must not be used again.
    pub(crate) async fn probe_sasl_mechanisms(&mut self) -> Option<Vec<String>> {
        let version = self.version::<SaslHandshakeRequest>(1).ok()?;
        // Request the empty mechanism, which no listener offers. A listener with SASL then lists
        // its mechanisms, and a listener without SASL responds with ILLEGAL_SASL_STATE.
        let response = self
            .call(version, &SaslHandshakeRequest::default())
            .await
            .ok()?;
        let mechanisms = response.mechanisms.iter().map(|name| name.to_string());
        (response.error_code == UNSUPPORTED_SASL_MECHANISM).then(|| mechanisms.collect())
    }

    /// Authenticates. Returns the session lifetime, or `None` if it is unlimited.
    pub(crate) async fn authenticate(
        &mut self,
        sasl: &SaslCredentials,
    ) -> Result<Option<Duration>, Error> {
        let mechanism = sasl.mechanism();
        let request = SaslHandshakeRequest::default().with_mechanism(text(mechanism));
        let offered = self.call(1, &request).await?;
        Error::check(offered.error_code, None, || {
            if offered.error_code == ILLEGAL_SASL_STATE {
                return format!("the listener at {} does not use SASL", self.addr());
            }

            let offered: Vec<&str> = offered.mechanisms.iter().map(|name| &**name).collect();
            let offered = offered.join(", ");
            format!(
                "{} does not support SASL mechanism {mechanism} (enabled: {offered})",
                self.addr()
            )
        })?;

        match sasl {
            SaslCredentials::Plain { user, password } => {
                // A PLAIN message is an empty authorization identity, the user and the password,
                // separated by NUL bytes (RFC 4616).
                let message = format!("\0{user}\0{}", password.0);
                Ok(self.sasl_authenticate(message.into_bytes()).await?.lifetime)
            }
            SaslCredentials::OAuthBearer(token) => {
                let message = client_first_bearer(&token.0);
                let reply = self.sasl_authenticate(message.into_bytes()).await?;
                if reply.bytes.is_empty() {
                    return Ok(reply.lifetime);
                }
                // The server sent an error challenge. It expects a single 0x01 byte and then fails
                // the authentication.
                Ok(self.sasl_authenticate(vec![1]).await?.lifetime)
            }
            SaslCredentials::MskIam(iam) => {
                let iam = iam.clone();
                let host = self.addr().host.clone();
                let message = S::offload_io(move || iam.message(&host)).await;
                let message = message.map_err(|reason| Error::SaslCredentials {
                    addr: self.addr().clone(),
                    reason: reason.to_string(),
                })?;
                Ok(self.sasl_authenticate(message).await?.lifetime)
            }
            SaslCredentials::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => {
                let exchange = ClientExchange::new(*mechanism, user, &password.0, *by_token);
                self.scram(exchange, true).await
            }
            SaslCredentials::SaltedScram {
                mechanism,
                user,
                password,
            } => {
                let exchange =
                    ClientExchange::with_salted_password(*mechanism, user, password.clone());
                self.scram(exchange, false).await
            }
        }
    }

    /// Runs a SCRAM exchange (RFC 5802). `derives_key` says that the proof needs the slow key
    /// derivation.
    async fn scram(
        &mut self,
        mut exchange: ClientExchange,
        derives_key: bool,
    ) -> Result<Option<Duration>, Error> {
        // Send the user name and nonce, and receive the salt and iteration count.
        let challenge = self
            .sasl_authenticate(exchange.first().into_bytes())
            .await?
            .bytes;

        // Compute the proof. Run the key derivation on another thread, because the broker chooses
        // the iteration count and could stall this thread.
        let client_final = move || (exchange.client_final(&challenge), exchange);
        let (proof, exchange) = if derives_key {
            S::offload(client_final).await
        } else {
            client_final()
        };
        let proof = proof.map_err(|reason| self.sasl_error(reason))?;
        let server_final = self.sasl_authenticate(proof.into_bytes()).await?;

        // Verify the server signature, which proves that the server also knows the credentials.
        exchange
            .finish(&server_final.bytes)
            .map_err(|reason| self.sasl_error(reason))?;
        Ok(server_final.lifetime)
    }

    fn sasl_error(&self, reason: impl std::fmt::Display) -> Error {
        Error::Malformed {
            addr: self.addr().clone(),
            reason: format!("SASL exchange failed: {reason}"),
        }
    }

    /// Sends one SASL message, and returns the broker's reply.
    async fn sasl_authenticate(&mut self, message: Vec<u8>) -> Result<SaslReply, Error> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
        let version = self.version::<SaslAuthenticateRequest>(2)?;
        let response = self.call(version, &request).await?;
        let error_message = response.error_message.as_deref();
        Error::check(response.error_code, error_message, || {
            format!("authenticating to {}", self.addr())
        })?;

        // For a delegation token or a bearer token, a Tailwater broker also names its owner.
        self.token_owner = token_owner(&response).map(str::to_owned);
        let lifetime_ms = u64::try_from(response.session_lifetime_ms).unwrap_or(0);
        Ok(SaslReply {
            bytes: response.auth_bytes.to_vec(),
            lifetime: (lifetime_ms > 0).then(|| Duration::from_millis(lifetime_ms)),
        })
    }
}
