//! Forwards a user's request to the process that runs a job.
//!
//! A cluster can have several *instances* of the analytics service, and a job's local data, such as
//! a search index, is on only one of them. An instance that gets a request for another's job calls
//! [`Peers::client`] for an HTTP client with that instance's URL and the user's credentials.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use tailwater_analytics_api::{AnalyticsClient, Job};
use tailwater_security::tls::Keystore;
use tailwater_service::{Caller, lock};

use crate::JobError;

/// The number of cached clients at which all are dropped.
const PEERS_MAX: usize = 64;
const TIMEOUT: Duration = Duration::from_secs(25);

/// The connections to the other instances.
#[derive(Default)]
pub struct Peers {
    trust: Option<Keystore>,
    allows_insecure: bool,
    /// The clients by URL. They have no credentials.
    clients: Mutex<HashMap<String, AnalyticsClient>>,
}

impl Peers {
    /// Trusts the CAs in `trust`, or else the system's. With `allows_insecure`, credentials may
    /// reach another host without TLS.
    #[must_use]
    pub fn new(trust: Option<Keystore>, allows_insecure: bool) -> Self {
        Self {
            trust,
            allows_insecure,
            clients: Mutex::default(),
        }
    }

    /// Returns a client of the instance that has `job`, with the caller's credentials.
    ///
    /// # Errors
    /// No instance has the job, the request `was_forwarded` already, or the credentials would not
    /// be safe.
    pub fn client(
        &self,
        job: &Job,
        caller: &Caller,
        was_forwarded: bool,
    ) -> Result<AnalyticsClient, JobError> {
        let kind = job.spec.kind();
        let name = &job.spec.name;
        let authorization = caller.authorization();

        // A request is forwarded only once, so that instances that disagree cannot pass it back and
        // forth.
        let url = match &job.instance {
            Some(url) if !was_forwarded => url,
            _ => {
                return Err(JobError::Unavailable(format!(
                    "{kind} {name} is being assigned to an instance; retry, and check \
                     --analytics-advertise if this persists"
                )));
            }
        };
        if authorization.is_some()
            && !self.allows_insecure
            && !tailwater_schema::is_confidential(url)
        {
            return Err(JobError::Unavailable(format!(
                "{kind} {name} is at {url}, where your credentials would be sent unencrypted: \
                 enable TLS, or accept the risk with --services-allow-insecure"
            )));
        }

        let mut clients = lock(&self.clients);
        if !clients.contains_key(url) {
            if clients.len() >= PEERS_MAX {
                clients.clear();
            }
            let client = AnalyticsClient::new(url, self.trust.as_ref())
                .map_err(|error| JobError::Unavailable(error.to_string()))?;
            clients.insert(url.clone(), client.with_timeout(Some(TIMEOUT)));
        }
        Ok(clients[url].with_authorization(authorization))
    }
}
