//! Logging in: SASL in Kafka's requests (KIP-43, KIP-152, KIP-368).

use std::time::Duration;

use kafka_protocol::messages::{SaslAuthenticateRequest, SaslHandshakeRequest};
use tailwater_security::tls::Secret;
use tailwater_security::{ClientExchange, Scram, client_first_bearer};

use crate::client::text;
use crate::{Connection, Error, Stream};

/// Who a client is, and how it shows that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Login {
    /// By a password that never leaves this machine; `by_token` if it is a delegation token's.
    Scram {
        /// With these hashes.
        mechanism: Scram,
        /// The user's name, or the token's id.
        user: String,
        /// The password, or the token's hash in Base64.
        password: Secret,
        /// Whether it is a token.
        by_token: bool,
    },
    /// By a password that is sent as it is.
    Plain {
        /// The user's name.
        user: String,
        /// The password.
        password: Secret,
    },
    /// By a token of an identity provider.
    OAuthBearer(Secret),
}

impl Login {
    fn mechanism(&self) -> &'static str {
        match self {
            Self::Scram { mechanism, .. } => mechanism.name(),
            Self::Plain { .. } => "PLAIN",
            Self::OAuthBearer(_) => "OAUTHBEARER",
        }
    }
}

impl<S: Stream> Connection<S> {
    /// Logs in. For how long, if not for ever.
    pub(crate) async fn log_in(&mut self, login: &Login) -> Result<Option<Duration>, Error> {
        let mechanism = login.mechanism();
        let request = SaslHandshakeRequest::default().with_mechanism(text(mechanism));
        let offered = self.call(1, &request).await?;
        Error::check(offered.error_code, None, || {
            let offered: Vec<&str> = offered.mechanisms.iter().map(|name| &**name).collect();
            let offered = offered.join(", ");
            format!("{} takes no {mechanism}; it offers {offered}", self.addr())
        })?;
        match login {
            Login::Plain { user, password } => {
                let message = format!("\0{user}\0{}", password.0);
                Ok(self.say(message.into_bytes()).await?.1)
            }
            Login::OAuthBearer(token) => {
                let (answer, lifetime) =
                    self.say(client_first_bearer(&token.0).into_bytes()).await?;
                if answer.is_empty() {
                    return Ok(lifetime);
                }
                // The server has said why; it waits for one byte, and refuses.
                Ok(self.say(vec![1]).await?.1)
            }
            Login::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => {
                let mut exchange = ClientExchange::new(*mechanism, user, &password.0, *by_token);
                let (challenge, _) = self.say(exchange.first().into_bytes()).await?;
                let prove = move || (exchange.prove(&challenge), exchange);
                let (proof, exchange) = S::offload(prove).await;
                let proof = proof.map_err(|why| self.odd(why))?;
                let (last, lifetime) = self.say(proof.into_bytes()).await?;
                // It has to know of the password, too.
                exchange.finish(&last).map_err(|why| self.odd(why))?;
                Ok(lifetime)
            }
        }
    }

    fn odd(&self, why: impl std::fmt::Display) -> Error {
        Error::Malformed {
            addr: self.addr().clone(),
            why: format!("the login: {why}"),
        }
    }

    async fn say(&mut self, message: Vec<u8>) -> Result<(Vec<u8>, Option<Duration>), Error> {
        let request = SaslAuthenticateRequest::default().with_auth_bytes(message.into());
        let version = self.version::<SaslAuthenticateRequest>(2)?;
        let answer = self.call(version, &request).await?;
        let sentence = answer.error_message.as_deref();
        Error::check(answer.error_code, sentence, || {
            format!("authenticating to {}", self.addr())
        })?;
        let lifetime = u64::try_from(answer.session_lifetime_ms).unwrap_or(0);
        let lifetime = (lifetime > 0).then(|| Duration::from_millis(lifetime));
        Ok((answer.auth_bytes.to_vec(), lifetime))
    }
}
