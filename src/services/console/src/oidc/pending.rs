//! A sign-in that waits for the browser to return from the provider.
//!
//! Anyone can start a sign-in, so the console stores none: a flood of them uses no memory, and
//! cannot evict a real user's. The sign-in instead travels in the `state` parameter, encrypted with
//! a key that exists only in this process.
//!
//! The encryption also authenticates a random ID from a cookie. A `state` therefore opens only for
//! the browser that started it, so an attacker can neither redeem a stolen callback URL nor sign a
//! victim in to the attacker's account (RFC 9700, section 4.7).

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tailwater_security::random_bytes;

use crate::session::random_id;

/// The time that a user has to sign in at the provider.
pub(super) const PENDING_TIME_MAX: Duration = Duration::from_mins(15);
/// Maximum length of the page to continue to. Providers and proxies limit the length of URLs, so a
/// longer one is replaced by the overview.
const NEXT_BYTES_MAX: usize = 1024;

/// What the callback needs to know about the start of a sign-in.
#[derive(Serialize, Deserialize)]
pub(super) struct PendingSignIn {
    /// The value that the ID token must repeat.
    pub(super) nonce: String,
    /// The PKCE code verifier.
    pub(super) verifier: String,
    /// The page to continue to.
    pub(super) next: String,
    /// The Unix time from which the sign-in is no longer accepted.
    expires_ms: i64,
}

impl PendingSignIn {
    pub(super) fn new(next: &str, now_ms: i64) -> Self {
        let next = if next.len() <= NEXT_BYTES_MAX {
            next
        } else {
            "/"
        };
        Self {
            nonce: random_id(),
            verifier: URL_SAFE_NO_PAD.encode(random_bytes::<32>()),
            next: next.to_owned(),
            expires_ms: now_ms + PENDING_TIME_MAX.as_millis() as i64,
        }
    }

    /// Returns the PKCE code challenge for the method S256.
    pub(super) fn challenge(&self) -> String {
        URL_SAFE_NO_PAD.encode(digest(&SHA256, self.verifier.as_bytes()))
    }
}

/// The key that turns a [`PendingSignIn`] into a `state` parameter and back.
pub(super) struct StateKey(LessSafeKey);

impl StateKey {
    pub(super) fn generate() -> Self {
        let key = UnboundKey::new(&CHACHA20_POLY1305, &random_bytes::<32>());
        Self(LessSafeKey::new(key.expect("the key has 256 bits")))
    }

    /// Returns the `state` for a sign-in of the browser with this ID.
    pub(super) fn seal(&self, pending: &PendingSignIn, browser_id: &str) -> String {
        let nonce = random_bytes::<NONCE_LEN>();
        let mut sealed = serde_json::to_vec(pending).expect("the fields are strings and a number");
        self.0
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(browser_id),
                &mut sealed,
            )
            .expect("the plaintext is short");
        URL_SAFE_NO_PAD.encode([nonce.as_slice(), &sealed].concat())
    }

    /// Returns the sign-in in `state`, unless it has expired or was not sealed by this key for this
    /// browser.
    pub(super) fn open(&self, state: &str, browser_id: &str, now_ms: i64) -> Option<PendingSignIn> {
        let mut bytes = URL_SAFE_NO_PAD.decode(state).ok()?;
        let (nonce, sealed) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let json = self.0.open_in_place(nonce, Aad::from(browser_id), sealed);

        let pending: PendingSignIn = serde_json::from_slice(json.ok()?).ok()?;
        (now_ms < pending.expires_ms).then_some(pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_opens_only_in_time_for_its_browser_and_process() {
        let key = StateKey::generate();
        let pending = PendingSignIn::new("/topics", 0);
        let state = key.seal(&pending, "browser");
        assert_eq!(key.open(&state, "browser", 0).unwrap().next, "/topics");

        assert!(key.open(&state, "browser", pending.expires_ms).is_none());
        assert!(key.open(&state, "other", 0).is_none());
        assert!(StateKey::generate().open(&state, "browser", 0).is_none());
        for length in 0..state.len() {
            assert!(key.open(&state[..length], "browser", 0).is_none());
        }
    }

    #[test]
    fn long_link_does_not_make_a_long_state() {
        let pending = PendingSignIn::new(&"/".repeat(NEXT_BYTES_MAX + 1), 0);
        assert_eq!(pending.next, "/");
    }
}
