//! The credentials that a service sends to a worker process, so that the worker can connect to
//! Kafka as the user for whom it works.

use serde::{Deserialize, Serialize};
use tailwater_client::SaslCredentials;
use tailwater_security::Scram;
use tailwater_security::tls::Secret;

/// The serializable form of a caller's [`SaslCredentials`].
#[derive(Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "it mirrors `SaslCredentials`")]
pub enum WorkerCredentials {
    Scram {
        mechanism: String,
        user: String,
        password: String,
        by_token: bool,
    },
    Plain(String, String),
    Bearer(String),
}

impl From<SaslCredentials> for WorkerCredentials {
    fn from(credentials: SaslCredentials) -> Self {
        match credentials {
            SaslCredentials::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => Self::Scram {
                mechanism: mechanism.name().to_owned(),
                user,
                password: password.0,
                by_token,
            },
            SaslCredentials::Plain { user, password } => Self::Plain(user, password.0),
            SaslCredentials::OAuthBearer(token) => Self::Bearer(token.0),
            SaslCredentials::SaltedScram { .. } | SaslCredentials::MskIam(_) => {
                unreachable!("callers log in with a password or a token")
            }
        }
    }
}

impl From<WorkerCredentials> for SaslCredentials {
    fn from(credentials: WorkerCredentials) -> Self {
        match credentials {
            WorkerCredentials::Scram {
                mechanism,
                user,
                password,
                by_token,
            } => Self::Scram {
                mechanism: Scram::from_name(&mechanism).expect("it is the name of a mechanism"),
                user,
                password: Secret(password),
                by_token,
            },
            WorkerCredentials::Plain(user, password) => Self::Plain {
                user,
                password: Secret(password),
            },
            WorkerCredentials::Bearer(token) => Self::OAuthBearer(Secret(token)),
        }
    }
}
