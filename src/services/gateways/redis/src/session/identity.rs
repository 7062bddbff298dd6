//! A client's identity: its authenticated user, and the names that it gives itself.
//!
//! A connection must have a valid user. [`Identity::expired`] tells the session to close the
//! connection when the client fails to authenticate in time, or when its credentials are revoked.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_service::ConnectionPermit;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::command::Credentials;
use crate::error::{RedisError, Result};
use crate::gateway::{Gateway, User};
use crate::resp::Protocol;

const AUTHENTICATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The identity of one connection.
pub(super) struct Identity {
    pub(super) id: i64,
    pub(super) name: String,
    pub(super) library_name: String,
    pub(super) library_version: String,
    pub(super) user: Option<Arc<User>>,
    gateway: Arc<Gateway>,
    address: IpAddr,
    /// The connection's place in the server's connection limit. Unless it is assigned to a user,
    /// the server may evict the connection for any new one.
    permit: ConnectionPermit,
    authentication_deadline: Instant,
    /// The task that waits for the user's credentials to be revoked. Waiting takes a lock that
    /// other connections with the same credentials need. A separate task keeps running while this
    /// connection is blocked on a slow client.
    revocation: JoinSet<()>,
}

impl Identity {
    pub(super) fn new(gateway: Arc<Gateway>, address: IpAddr, permit: ConnectionPermit) -> Self {
        Self {
            id: gateway.next_client_id.fetch_add(1, Ordering::Relaxed),
            name: String::new(),
            library_name: String::new(),
            library_version: String::new(),
            user: None,
            gateway,
            address,
            permit,
            authentication_deadline: Instant::now() + AUTHENTICATION_TIMEOUT,
            revocation: JoinSet::new(),
        }
    }

    /// Returns to the state of a new connection, which is authenticated only if the broker needs no
    /// credentials.
    pub(super) async fn reset(&mut self) -> Result<()> {
        self.sign_out();
        self.name.clear();
        if self.gateway.context.requires_credentials() {
            Ok(())
        } else {
            self.authenticate(&Credentials::default()).await
        }
    }

    fn sign_out(&mut self) {
        if self.user.take().is_some() {
            self.revocation = JoinSet::new();
            self.authentication_deadline = Instant::now() + AUTHENTICATION_TIMEOUT;
            self.permit.set_idle();
        }
    }

    /// Changes the user. As in Redis, the previous user stays if the credentials are rejected.
    pub(super) async fn authenticate(&mut self, credentials: &Credentials) -> Result<()> {
        let gateway = Arc::clone(&self.gateway);
        let caller = Box::pin(gateway.context.authenticate(
            &credentials.user,
            &credentials.password,
            self.address,
        ))
        .await?;

        // Count the connection for the new user.
        self.sign_out();
        self.permit.assign(&caller)?;
        self.permit.keep_open();

        let watched = caller.clone();
        self.revocation
            .spawn(async move { watched.revoked().await });
        let client = gateway
            .context
            .register_client(caller.name(), self.address, &self.name);
        self.user = Some(Arc::new(User {
            gateway,
            caller,
            client,
        }));
        Ok(())
    }

    /// Updates the entry in the gateway's list of clients.
    pub(super) fn update_listing(&self, protocol: Protocol) {
        if let Some(user) = &self.user {
            let details = format!(
                "RESP{} {} {}",
                protocol as u8, self.library_name, self.library_version
            );
            user.client.set_id(&self.name);
            user.client.set_details(details.trim_end());
        }
    }

    /// Completes when the client has not authenticated in time, or its credentials are no longer
    /// valid.
    pub(super) async fn expired(&mut self) -> RedisError {
        // Without a user there is no task, so `join_next` returns `None` at once.
        if self.revocation.join_next().await.is_some() {
            return RedisError::WrongPass("the credentials are no longer valid");
        }
        sleep_until(self.authentication_deadline).await;
        RedisError::NoAuth
    }
}
