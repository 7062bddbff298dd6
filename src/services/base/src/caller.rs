//! The authenticated sender of a request, through which a service's handlers reach Kafka.
//!
//! A [`Caller`] is a client address and a *login*: credentials that the broker has accepted,
//! together with the Kafka clients that use them. Each method that uses Kafka first calls
//! `Login::check`, which fails if the credentials are known to be invalid. It then passes its
//! result through `Login::observe`, which revokes the login if the broker has rejected the
//! credentials.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{AclHosts, BackgroundProducer, Client, Config, Subject, Tokio};
use tailwater_fair_share::Priority;
use tailwater_security::tls::Secret;
use tailwater_security::{Denial, Operation};

use crate::login::Login;
use crate::logins::{Logins, UNKNOWN_OWNER};
use crate::{AccessWatch, LoginId, PooledClient, ServiceError, limit_key, lock, now_ms};

/// The authenticated sender of a request, and its access to Kafka. An extension of every request to
/// a path that is not public.
///
/// Requests with the same credentials share a login, and so its clients, cached permissions and
/// state. A login is not evicted while a `Caller` refers to it. The methods that use Kafka fail
/// with status 401 if the broker rejects the credentials, and with 503 if it is unreachable or a
/// limit is reached.
#[derive(Clone)]
pub struct Caller {
    pub(crate) login: Arc<Login>,
    pub(crate) logins: Arc<Logins>,
    pub(crate) address: IpAddr,
}

impl fmt::Debug for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} at {}", self.name(), self.address)
    }
}

impl Caller {
    /// Returns the user name, a delegation token's ID, a bearer token's subject, or `ANONYMOUS`.
    /// Use it for logs and not for authorization, because the broker may derive a bearer token's
    /// principal from another claim.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.login.name
    }

    /// Returns the key under which per-user limits count this caller: the user name, or the owner
    /// of a delegation token. A user therefore cannot multiply a limit by logging in again. Without
    /// authentication, the key is the caller's address.
    #[must_use]
    pub fn principal(&self) -> String {
        if self.login.authorization.is_some() || self.login.is_certified {
            self.login.principal.clone()
        } else {
            limit_key(self.address).to_string()
        }
    }

    /// Returns whether a client certificate has named the caller, who then cannot use Kafka.
    #[must_use]
    pub fn is_certified(&self) -> bool {
        self.login.is_certified
    }

    /// Returns whether the caller may use the reserve of a budget. The service itself may, and so
    /// may an *administrator*: a user who could `Alter` the cluster when the credentials were last
    /// verified.
    ///
    /// Without authentication nobody may. All callers then have the same permissions, and a reserve
    /// that is open to all would only let one address take the shares of the others.
    #[must_use]
    pub fn priority(&self) -> Priority {
        match *lock(&self.login.administrator) {
            Some(_) => Priority::Reserved,
            None => Priority::Normal,
        }
    }

    /// Returns the owner of what the caller stores: like [`Caller::name`], but a delegation token's
    /// owner if it is known.
    #[must_use]
    pub fn owner(&self) -> &str {
        match self.login.principal.as_str() {
            UNKNOWN_OWNER => self.name(),
            principal => principal,
        }
    }

    /// Returns this caller with a private login, which does not count against its limit on logins.
    /// Nothing closes its idle clients, so use it only with [`Caller::connect`] and the audit log.
    #[must_use]
    pub fn detach(&self) -> Self {
        let login = self.login.duplicate(self.login.id);
        *lock(&login.watch) = None;
        Self {
            login: Arc::new(login),
            ..self.clone()
        }
    }

    /// Returns the address from which the request came.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns the client addresses that must not share this caller's login. ACLs name those
    /// addresses, so their permissions may differ. Each new connection to a broker updates them.
    #[must_use]
    pub fn excluded_hosts(&self) -> Arc<AclHosts> {
        self.login.kafka.excluded_hosts()
    }

    /// Returns the identifier of the login.
    #[must_use]
    pub fn login_id(&self) -> LoginId {
        self.login.id
    }

    /// Returns the `Authorization` header, to pass on to another service.
    #[must_use]
    pub fn authorization(&self) -> Option<Secret> {
        self.login.authorization.clone()
    }

    /// Returns a client from the login's pool. Its calls time out within about 15 seconds, and its
    /// cached metadata is up to 30 seconds old.
    pub async fn client(&self) -> Result<PooledClient, ServiceError> {
        self.login.check()?;
        let connect = self.login.kafka.connect();
        let principal = self.principal();
        let client = self
            .login
            .clients
            .take(&principal, connect, ServiceError::Busy);
        self.login.observe(Box::pin(client).await)
    }

    /// Opens a client that is not pooled, for a consumer or a transactional producer. The service
    /// must limit their number.
    pub async fn connect(&self) -> Result<Client<Tokio>, ServiceError> {
        self.login.check()?;
        let connected = self.login.kafka.connect().await;
        self.login.observe(connected.map_err(Into::into))
    }

    /// Starts to watch for the changes that could outdate what a `client` from [`Caller::connect`]
    /// has been told, and for those of the subjects `others`. Returns `None` if the broker does not
    /// report them, as for a delegation token or with Apache Kafka. The service must then ask again
    /// periodically.
    #[must_use]
    pub fn watch(&self, client: &Client<Tokio>, others: &[Subject]) -> Option<AccessWatch> {
        self.login.kafka.watch(client, others)
    }

    /// Returns the time until a bearer token expires, or [`Duration::MAX`].
    #[must_use]
    pub fn until_expiry(&self) -> Duration {
        self.login.until_expiry()
    }

    /// Returns the client configuration with the caller's credentials, for a process that works for
    /// the caller.
    pub fn kafka(&self) -> Result<Config, ServiceError> {
        self.login.check()?;
        let connector = &self.login.kafka;
        Ok(connector.known.append_to(connector.config.clone()))
    }

    /// Returns the login's producer, which is idempotent, waits for all replicas and does not
    /// linger. A batch can hold the records of several requests, and the broker rejects it as a
    /// whole.
    pub async fn producer(&self) -> Result<Arc<BackgroundProducer>, ServiceError> {
        self.login.check()?;
        self.login.observe(Box::pin(self.login.producer()).await)
    }

    /// Discards the login's producer after a fatal error, so that [`Caller::producer`] starts a new
    /// one. Does nothing if `failed` has already been replaced.
    pub async fn discard_producer(&self, failed: &Arc<BackgroundProducer>) {
        self.login.discard_producer(failed).await;
    }

    /// Returns the operations that the caller may perform on each topic, whether or not it exists,
    /// in the order given. An illegal topic name has none. The result is up to 5 seconds old.
    pub async fn topic_operations(
        &self,
        topics: &[&str],
    ) -> Result<Vec<Vec<Operation>>, ServiceError> {
        self.login.check()?;
        self.login.observe(
            self.login
                .permissions
                .topics(&self.login.kafka, &self.login.principal, topics)
                .await,
        )
    }

    /// Returns the operations that the caller may perform on the cluster. The result is up to 5
    /// seconds old.
    pub async fn cluster_operations(&self) -> Result<Vec<Operation>, ServiceError> {
        self.login.check()?;
        self.login
            .observe(self.login.permissions.cluster(&self.login.kafka).await)
    }

    /// Returns the login's value of type `T`, which `create` provides at first use. The value must
    /// not contain a `Caller`, because the login would then never be evicted.
    pub fn state<T: Send + Sync + 'static>(&self, create: impl FnOnce() -> T) -> Arc<T> {
        self.login.state(create)
    }

    /// Completes when the token has expired, or within seconds after the broker stops accepting
    /// the credentials or an ACL first names the caller's address. The client must then
    /// authenticate again. It takes up to a minute where [`Caller::watch`] returns `None`.
    pub async fn revoked(&self) {
        let mut hosts = self.login.kafka.acl_hosts.subscribe();
        let mut revoked = Box::pin(self.login.revoked());
        while !self.excluded_hosts().contains(self.address) {
            tokio::select! {
                () = &mut revoked => return,
                _ = hosts.changed() => {}
            }
        }
    }

    /// Records a change in the audit log. `details` must contain no secrets.
    pub fn audit_change(
        &self,
        operation: &str,
        resource_type: &str,
        resource: &str,
        details: serde_json::Value,
    ) {
        let actor = self.logins.actor(self.name(), self.address);
        self.logins
            .audit
            .change(&actor, operation, resource_type, resource, details);
    }

    /// Records a denied operation in the audit log, and within a rate limit in the process's log.
    pub fn audit_denial(&self, operation: &str, resource_type: &str, resource: &str) {
        let actor = self.logins.actor(self.name(), self.address);
        self.logins
            .audit
            .denial(&actor, operation, resource_type, resource);

        let denial = Denial {
            user: actor.user,
            operation,
            resource_type,
            resource,
        };
        let line = lock(&self.logins.denials).admit(denial, now_ms().cast_signed());
        if let Some(line) = line {
            tracing::warn!(
                user = line.user,
                operation,
                resource_type,
                resource = line.resource,
                host = %actor.address,
                service = actor.service,
                suppressed = line.suppressed,
                "authorization denied"
            );
        }
    }
}
