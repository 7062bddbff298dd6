//! Session tickets that become invalid when a listener's certificates are reloaded.
//!
//! A resumed session skips the exchange of certificates. Without this module, a client whose CA has
//! been removed from the truststore could keep connecting with the tickets that it had.

use std::sync::Arc;

use rustls::server::ProducesTickets;

use super::identity::Identities;
use super::reload::Reloading;
use super::trust::Trust;

/// A ticketer that encrypts the number of reloads into each ticket.
#[derive(Debug)]
pub(super) struct VersionedTickets {
    pub(super) inner: Arc<dyn ProducesTickets>,
    pub(super) identities: Arc<Reloading<Identities>>,
    pub(super) trust: Option<Arc<Reloading<Trust>>>,
}

impl VersionedTickets {
    fn version(&self) -> [u8; 8] {
        let trust_reloads = self.trust.as_ref().map_or(0, |trust| trust.reloads());
        (self.identities.reloads() + trust_reloads).to_le_bytes()
    }
}

impl ProducesTickets for VersionedTickets {
    fn enabled(&self) -> bool {
        self.inner.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.inner.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.inner.encrypt(&[&self.version()[..], plain].concat())
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        let versioned = self.inner.decrypt(cipher)?;
        Some(versioned.strip_prefix(&self.version()[..])?.to_vec())
    }
}
