//! Closes the connections whose credentials have been revoked.
//!
//! SASL leaves a [`Login`] with each client connection, and each shard compares the logins of its
//! connections with the metadata once a second. Requests therefore pay nothing, and an idle or
//! waiting connection is found like any other. Connections from other nodes have no login.
//!
//! As in Kafka, a password change closes nothing: the clients would be locked out until they have
//! the new password. To end the sessions of a leaked password, remove the user and add it again.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_metadata::MetadataImage;
use tailwater_metadata::security::CredentialKey;
use tailwater_security::escape::one_line;
use tailwater_security::{Rules, Scram};
use tailwater_shards::{sleep, wall_clock_ms};

use crate::net::connection::ConnectionCommand;
use crate::net::connection_registry::ConnectionRegistry;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// What a connection's authentication depends on.
#[derive(Debug)]
pub(crate) enum Login {
    /// A user's SCRAM credential, which PLAIN uses too.
    Password(PasswordLogin),
    /// The delegation token with this ID.
    DelegationToken(Box<str>),
    /// An OAuth token that does not tell its groups, and is valid only while no role has a group.
    UnknownGroups,
}

/// A SCRAM credential as it was at the latest check.
pub(crate) struct PasswordLogin {
    key: CredentialKey,
    stored_key: Arc<[u8]>,
    /// The key with which the credential was created.
    original_key: Arc<[u8]>,
    /// The image's access version at that check.
    access_version: u64,
}

impl std::fmt::Debug for PasswordLogin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PasswordLogin").finish_non_exhaustive()
    }
}

impl PasswordLogin {
    /// Reads a credential from `image`. Returns `None` if it does not exist.
    fn read(image: &MetadataImage, key: CredentialKey) -> Option<Self> {
        let security = image.security();
        Some(Self {
            stored_key: Arc::clone(&security.credentials.get(&key)?.stored_key),
            original_key: Arc::clone(security.original_key(&key)?),
            access_version: image.access_version(),
            key,
        })
    }

    /// Follows a password change. Returns `false` if the credential has been deleted since the last
    /// check, even if it has been created again.
    fn refresh(&mut self, image: &MetadataImage) -> bool {
        if self.access_version == image.access_version() {
            return true;
        }
        let Some(current) = Self::read(image, self.key.clone()) else {
            return false;
        };

        // Loading a snapshot resets the original key, so an unchanged credential counts too.
        if current.original_key != self.original_key && current.stored_key != self.stored_key {
            return false;
        }
        *self = current;
        true
    }
}

impl Login {
    /// Returns the login of a user's credential in `image`, or `None` if there is no such
    /// credential.
    pub(super) fn password(image: &MetadataImage, user: &str, mechanism: Scram) -> Option<Self> {
        let key = CredentialKey::new(Arc::from(user), mechanism);
        PasswordLogin::read(image, key).map(Self::Password)
    }

    /// Returns why the login is no longer valid, or `None` if it still is.
    pub(crate) fn revocation(&mut self, image: &MetadataImage) -> Option<&'static str> {
        match self {
            Self::Password(password) => {
                (!password.refresh(image)).then_some("the user's credential was deleted")
            }
            Self::DelegationToken(id) => {
                let token = image.security().tokens.get(&**id);
                let has_ended = token.is_none_or(|token| token.has_expired(wall_clock_ms()));
                has_ended.then_some("the delegation token expired or was removed")
            }
            Self::UnknownGroups => needs_groups(image)
                .then_some("roles now depend on groups, which the OAuth token does not tell"),
        }
    }
}

/// Returns whether permissions depend on the groups in OAuth tokens.
pub(super) fn needs_groups(image: &MetadataImage) -> bool {
    let rules = image.settings().access.as_deref();
    rules.is_some_and(Rules::depends_on_groups)
}

/// Closes the connections in `registry` whose logins are revoked. Never returns.
pub(crate) async fn close_revoked(broker: Broker, registry: Rc<ConnectionRegistry>) {
    loop {
        let mut revoked = Vec::new();
        let image = broker.image();
        registry.each(|control| {
            if control.command() != ConnectionCommand::Close
                && let Some(reason) = control.revocation(&image)
            {
                revoked.push((Rc::clone(control), reason));
            }
        });
        drop(image);

        // Close them only after the pause. Removing a user takes a request for each mechanism, so
        // users who remove themselves would otherwise be cut off halfway.
        sleep(CHECK_INTERVAL).await;
        let mut counts = BTreeMap::new();
        for (control, reason) in revoked {
            control.send_command(ConnectionCommand::Close);
            *counts.entry((control.user(), reason)).or_insert(0_usize) += 1;
        }
        for ((user, reason), connections) in counts {
            let user = one_line(&user);
            tracing::info!(user, connections, reason, "closed revoked connections");
        }
    }
}
