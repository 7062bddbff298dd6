//! The console's sessions. A [`Session`] holds a signed-in user's Kafka credentials and idle
//! connections, and the changes that await the user's confirmation.
//!
//! Signing in calls [`Sessions::start`], whose random ID becomes the cookie, and each request looks
//! the ID up with [`Sessions::resume`]. Sessions exist only in memory. If the broker requires no
//! authentication, all browsers share one anonymous session.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use tailwater_client::SaslCredentials;
use tailwater_security::ANONYMOUS;
use tailwater_service::{Administrator, Budget, ClientPool};
use tokio::time::{Instant, sleep};

use crate::changes::PlannedChange;
use crate::history::OffsetRate;
use crate::lock;
use crate::oidc::Grant;

/// One permit for each Kafka client that sessions are using. The other services have their own, so
/// that neither side can block the other.
static CLIENTS_IN_USE: LazyLock<Budget> = LazyLock::new(|| Budget::new(512));

/// Maximum sessions. At the limit, the longest-idle one of the user who has the most ends.
const SESSIONS_MAX: usize = 256;
const IDLE_MAX: Duration = Duration::from_mins(30);
pub(crate) const LIFETIME_MAX: Duration = Duration::from_hours(12);
/// Maximum unconfirmed changes, and maximum notices, per session. The oldest is dropped.
const RECENT_MAX: usize = 16;
/// The time for which a planned change can be confirmed.
const RECENT_AGE_MAX: Duration = Duration::from_mins(10);

/// Returns an unguessable identifier.
pub(crate) fn random_id() -> String {
    let bytes = tailwater_security::random_bytes::<16>();
    format!("{:032x}", u128::from_le_bytes(bytes))
}

/// A few recent values under random IDs, newest first.
pub(crate) struct Recent<T>(Mutex<VecDeque<RecentEntry<T>>>);

struct RecentEntry<T> {
    id: String,
    inserted: Instant,
    value: T,
}

impl<T: Clone> Recent<T> {
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Stores `value` and returns its ID. Drops the oldest value at the limit.
    pub(crate) fn insert(&self, value: T) -> String {
        let id = random_id();
        let mut all = lock(&self.0);
        all.push_front(RecentEntry {
            id: id.clone(),
            inserted: Instant::now(),
            value,
        });
        all.truncate(RECENT_MAX);
        id
    }

    pub(crate) fn get(&self, id: &str) -> Option<T> {
        lock(&self.0)
            .iter()
            .find(|entry| entry.id == id)
            .map(|entry| entry.value.clone())
    }

    pub(crate) fn take(&self, id: &str) -> Option<T> {
        let mut all = lock(&self.0);
        let index = all.iter().position(|entry| entry.id == id)?;
        all.remove(index).map(|entry| entry.value)
    }

    fn expire(&self, now: Instant) {
        lock(&self.0).retain(|entry| now < entry.inserted + RECENT_AGE_MAX);
    }
}

/// A user who signs in.
pub(crate) struct Identity {
    /// The name that the console shows.
    pub(crate) user: String,
    pub(crate) credentials: SaslCredentials,
}

/// One signed-in browser, or all browsers if the broker requires no authentication.
pub(crate) struct Session {
    /// The name with which the user signed in, or the owner of their bearer token.
    pub(crate) user: Option<String>,
    /// The name under which limits count this session: the user, or the owner of a delegation token.
    pub(crate) principal: String,
    /// Set if the user was an administrator at sign-in.
    pub(crate) administrator: Option<Administrator>,
    kafka: Mutex<KafkaAccess>,
    /// The user's tokens, if they signed in through OpenID Connect.
    pub(crate) grant: Option<Arc<Grant>>,
    pub(crate) csrf_token: String,
    /// The changes to the cluster that have been validated and await confirmation, by the ID in the
    /// confirmation form.
    pub(crate) planned: Recent<PlannedChange>,
    /// The messages that report applied changes. URLs refer to them by ID, so a link cannot inject
    /// text.
    pub(crate) notices: Recent<String>,
    has_ended: AtomicBool,
    /// The write rate of the topics that this user may describe.
    pub(crate) offset_rate: Mutex<OffsetRate>,
}

/// A session's current credentials, and the clients that have authenticated with them.
struct KafkaAccess {
    credentials: Option<SaslCredentials>,
    clients: Arc<ClientPool>,
}

impl KafkaAccess {
    fn new(credentials: Option<SaslCredentials>) -> Self {
        Self {
            credentials,
            clients: ClientPool::new(&CLIENTS_IN_USE),
        }
    }
}

impl Session {
    /// Creates a session for a user, or an anonymous session.
    pub(crate) fn new(identity: Option<Identity>) -> Self {
        let user = identity.as_ref().map(|identity| identity.user.clone());
        let credentials = identity.map(|identity| identity.credentials);
        Self {
            principal: user.as_deref().unwrap_or(ANONYMOUS).to_owned(),
            administrator: None,
            user,
            kafka: Mutex::new(KafkaAccess::new(credentials)),
            grant: None,
            csrf_token: random_id(),
            planned: Recent::new(),
            notices: Recent::new(),
            has_ended: AtomicBool::new(false),
            offset_rate: Mutex::default(),
        }
    }

    pub(crate) fn credentials(&self) -> Option<SaslCredentials> {
        lock(&self.kafka).credentials.clone()
    }

    pub(crate) fn clients(&self) -> Arc<ClientPool> {
        Arc::clone(&lock(&self.kafka).clients)
    }

    /// Replaces the credentials with a renewed token. This also drops the idle clients, whose
    /// connections the broker closes when the old token expires.
    pub(crate) fn replace_credentials(&self, credentials: SaslCredentials) {
        *lock(&self.kafka) = KafkaAccess::new(Some(credentials));
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    fn expire(&self, now: Instant) {
        self.clients().expire(now);
        self.planned.expire(now);
        self.notices.expire(now);
    }
}

struct SessionEntry {
    session: Arc<Session>,
    started: Instant,
    last_used: Instant,
}

impl SessionEntry {
    fn is_valid(&self, now: Instant) -> bool {
        now < self.started + LIFETIME_MAX && now < self.last_used + IDLE_MAX
    }
}

/// All sessions, by the ID in their cookie.
pub(crate) struct Sessions {
    signed_in: Mutex<BTreeMap<String, SessionEntry>>,
    /// The only session, if the broker requires no authentication.
    anonymous: Option<Arc<Session>>,
}

impl Sessions {
    pub(crate) fn new(requires_sign_in: bool) -> Self {
        let anonymous = (!requires_sign_in).then(|| Arc::new(Session::new(None)));
        Self {
            signed_in: Mutex::default(),
            anonymous,
        }
    }

    /// Adds a session and returns its ID.
    pub(crate) fn start(&self, session: Session, now: Instant) -> String {
        let mut all = lock(&self.signed_in);

        if all.len() >= SESSIONS_MAX {
            let mut counts = BTreeMap::<&str, usize>::new();
            for entry in all.values() {
                *counts.entry(&entry.session.principal).or_default() += 1;
            }
            let victim = all.iter().max_by_key(|(_, entry)| {
                (counts[&*entry.session.principal], Reverse(entry.last_used))
            });
            if let Some(id) = victim.map(|(id, _)| id.clone()) {
                all.remove(&id);
            }
        }

        let id = random_id();
        let session = Arc::new(session);
        all.insert(
            id.clone(),
            SessionEntry {
                session,
                started: now,
                last_used: now,
            },
        );
        id
    }

    /// Returns the session with this ID and marks it as used.
    pub(crate) fn resume(&self, id: &str, now: Instant) -> Option<Arc<Session>> {
        if self.anonymous.is_some() {
            return self.anonymous.clone();
        }
        let mut all = lock(&self.signed_in);
        let entry = all.get_mut(id).filter(|entry| entry.is_valid(now))?;
        entry.last_used = now;
        Some(Arc::clone(&entry.session))
    }

    pub(crate) fn end(&self, session: &Arc<Session>) {
        // The session's live tails (streams of new records) check this flag, and end too.
        session.has_ended.store(true, Ordering::Relaxed);
        lock(&self.signed_in).retain(|_, entry| !Arc::ptr_eq(&entry.session, session));
    }
}

/// Drops expired sessions with their credentials, and closes old connections.
pub(crate) async fn expire_periodically(sessions: &Sessions) {
    loop {
        sleep(Duration::from_secs(10)).await;
        let now = Instant::now();

        let mut all = lock(&sessions.signed_in);
        all.retain(|_, entry| entry.is_valid(now));
        let signed_in = all.values().map(|entry| &entry.session);
        for session in signed_in.chain(&sessions.anonymous) {
            session.expire(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_security::tls::Secret;

    use super::*;

    fn session(user: &str) -> Session {
        Session::new(Some(Identity {
            user: user.to_owned(),
            credentials: SaslCredentials::OAuthBearer(Secret(String::new())),
        }))
    }

    #[test]
    fn session_ends_when_idle_or_old() {
        let sessions = Sessions::new(true);
        let start = Instant::now();
        let [idle, busy] = ["a", "b"].map(|user| sessions.start(session(user), start));
        assert!(sessions.resume("", start).is_none());
        assert!(sessions.resume(&idle, start + IDLE_MAX).is_none());
        let mut minutes = (0..2000).map(Duration::from_mins);
        let ended = minutes.find(|after| sessions.resume(&busy, start + *after).is_none());
        assert_eq!(ended, Some(LIFETIME_MAX));
    }

    #[test]
    fn greedy_users_cannot_evict_the_sessions_of_others() {
        let sessions = Sessions::new(true);
        let now = Instant::now();
        let first = sessions.start(session("first"), now);
        for number in 0..2 * SESSIONS_MAX {
            let greedy = session(&(number % 32).to_string());
            sessions.start(greedy, now + Duration::from_secs(1));
        }
        assert!(sessions.resume(&first, now).is_some());
        assert_eq!(lock(&sessions.signed_in).len(), SESSIONS_MAX);
    }

    #[test]
    fn recent_values_are_limited_and_taken_once() {
        let recent = Recent::new();
        let ids: Vec<_> = (0..=RECENT_MAX).map(|value| recent.insert(value)).collect();
        assert_eq!(recent.get(&ids[0]), None);
        assert_eq!(
            [recent.take(&ids[1]), recent.take(&ids[1])],
            [Some(1), None]
        );
        recent.expire(Instant::now() + RECENT_AGE_MAX);
        assert_eq!(recent.get(&ids[2]), None);
    }
}
