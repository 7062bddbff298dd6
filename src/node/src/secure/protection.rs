//! Keeps a data directory from losing its protection because a flag was forgotten.
//!
//! Every startup records in the file `protection` how the broker was protected, one word per line.
//! The next startup turns `secure` on again if it was on, and fails if TLS, authentication or the
//! authorizer would be gone. Only `secure=false` lifts both.
//!
//! A directory has no such file if release 0.1.0 wrote it, or if it is new or restored. It then
//! counts as secure if it has the generated CA, and the server checks that the stored ACLs and
//! users have an effect.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use tailwater_security::tls::ClientAuth;
use tailwater_server::{ListenerConfig, RunningServer, ServerConfig};
use tailwater_settings::{Settings, SettingsError, Source};
use tailwater_storage::SECURE_DIR_NAME;

use super::{AUTHORIZER, CA_KEY, PUBLIC_MODE, SECURE, SECURE_DIR, conflict, write};

const FILE_NAME: &str = "protection";

/// The line that records `secure=false`. The line for `true` is the key's name.
const TURNED_OFF: &str = "secure=false";

/// The start of the line with the absolute `secure-dir`, if that key was set.
const SECURE_DIR_PREFIX: &str = "secure-dir=";

/// The protections without which a directory that has had them does not start.
const TLS: &str = "TLS";
const AUTHENTICATION: &str = "authentication";
const AUTHORIZATION: &str = "authorization";

/// The keys whose absence exposes no records, and is only logged.
const OPTIONAL_KEYS: [&str; 4] = [
    "audit-log",
    "admin-tls",
    "admin-client-ca",
    "admin-authenticate-loopback",
];

/// The interval at which a pending record checks whether the node is ready.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The protection of a data directory at its previous startup, and at this one.
pub(crate) struct Protection {
    path: PathBuf,
    /// The lines of the file, if it exists.
    previous: Option<BTreeSet<String>>,
    /// The lines for this startup, which are complete after [`Self::check`].
    current: BTreeSet<String>,
    /// Whether the record must wait until the server has found no users in the metadata.
    awaits_users: bool,
}

impl Protection {
    /// Reads the record of the data directory, and sets `secure` and `secure-dir` from it unless
    /// the user has set them.
    ///
    /// # Errors
    /// A setting is invalid, or the record cannot be read.
    pub(crate) fn recall(settings: &mut Settings) -> Result<Self, SettingsError> {
        let data_dir = settings.path("data-dir").unwrap_or_default();
        let path = data_dir.join(FILE_NAME);
        let previous = match fs::read_to_string(&path) {
            Ok(text) => Some(BTreeSet::from_iter(text.lines().map(str::to_owned))),
            // The server reports what is wrong with a directory that cannot have the file.
            Err(_) if !path.exists() => None,
            Err(error) => {
                let reason = format!("cannot read {}: {error}", path.display());
                return Err(settings.reject("data-dir", reason));
            }
        };

        let mut lines = previous.iter().flatten();
        if let Some(dir) = lines.find_map(|line| line.strip_prefix(SECURE_DIR_PREFIX)) {
            settings.put_default(SECURE_DIR, dir);
        }

        let was_secure = match &previous {
            Some(lines) => lines.contains(SECURE),
            None => {
                let default_dir = data_dir.join(SECURE_DIR_NAME);
                let dir = settings.path(SECURE_DIR).unwrap_or(default_dir);
                dir.join(CA_KEY).exists()
            }
        };

        // Settings that conflict with `secure` are the operator's own security configuration, and
        // an embedded broker cannot use the generated one. `check` then decides if they are enough.
        let mut protection = Self {
            path,
            previous,
            current: BTreeSet::new(),
            awaits_users: false,
        };
        if was_secure && !settings.is_set(SECURE) {
            if conflict(settings).is_none() && !settings.is_embedded {
                let source = Source::File(protection.path.clone());
                settings.put(SECURE, "true".to_owned(), source);
            } else {
                let previous = protection.previous.get_or_insert_default();
                previous.extend([TLS, AUTHENTICATION, AUTHORIZATION].map(str::to_owned));
            }
        }
        Ok(protection)
    }

    fn had(&self, line: &str) -> bool {
        let previous = self.previous.as_ref();
        previous.is_some_and(|lines| lines.contains(line))
    }

    /// Compares the protection in `config` with the previous one, and tells the server what it must
    /// check in the metadata.
    ///
    /// # Errors
    /// A protection would be lost, and the user has not turned it off.
    pub(crate) fn check(
        &mut self,
        settings: &Settings,
        config: &mut ServerConfig,
    ) -> Result<(), SettingsError> {
        let is_secure = settings.switch(SECURE)?;
        let is_turned_off = settings.is_set(SECURE) && !is_secure;
        let authorizer = settings.value(AUTHORIZER);
        let uses_tls = config
            .listeners
            .iter()
            .any(|listener| listener.tls.is_some());
        let authenticates = config.listeners.iter().any(requires_authentication);
        let authorizes = authorizer.is_some_and(|(class, _)| !class.trim().is_empty());

        let mut lost = Vec::new();
        for (name, is_on) in [
            (TLS, uses_tls),
            (AUTHENTICATION, authenticates),
            (AUTHORIZATION, authorizes),
        ] {
            if is_on {
                self.current.insert(name.to_owned());
            } else if self.had(name) {
                lost.push(name);
            }
        }
        if !lost.is_empty() && !is_turned_off {
            let reason = format!(
                "this directory was protected, and would now start without {}: restore the \
                 security settings, or turn the protection off with --secure=false",
                lost.join(" and ")
            );
            return Err(settings.reject("data-dir", reason));
        }

        for key in OPTIONAL_KEYS {
            let value = settings.value(key);
            if value.is_some_and(|(value, _)| value != "false") {
                self.current.insert(key.to_owned());
            } else if self.had(key) && !settings.is_set(key) && !is_turned_off {
                settings.warn(key, "was set at the previous startup, and is off now");
            }
        }

        // Remember `secure=false` until there is an authorizer again, because the ACLs remain.
        let stays_off = is_turned_off || self.had(TURNED_OFF);
        if is_secure {
            self.current.insert(SECURE.to_owned());
            if let Some(dir) = settings.parse(SECURE_DIR, |text| std::path::absolute(text))? {
                let line = format!("{SECURE_DIR_PREFIX}{}", dir.display());
                self.current.insert(line);
            }
        } else if stays_off && !authorizes {
            self.current.insert(TURNED_OFF.to_owned());
        }

        // Users are often created before authentication is turned on, so they are a sign of a
        // forgotten flag only where there is no record. An empty node may join a cluster that has
        // such users.
        let is_joining = config.cluster.is_some() && !self.path.with_file_name("root").exists();
        let is_unknown = self.previous.is_none() && !is_joining;
        self.awaits_users = !stays_off && is_unknown && !authenticates && !authorizes;
        config.security.acls_need_authorizer = !stays_off;
        config.security.users_need_authentication = self.awaits_users;
        Ok(())
    }

    /// Records this startup's protection, once `server` has accepted it. A cluster node learns of
    /// the users only when it joins, and an earlier record would let a second attempt pass.
    pub(crate) fn store(self, server: &RunningServer) {
        let Some(status) = server.node_status().filter(|_| self.awaits_users) else {
            return self.write();
        };
        let status = Arc::downgrade(&status);
        let write_when_ready = move || {
            while let Some(is_ready) = status.upgrade().map(|status| status.is_ready()) {
                if is_ready {
                    return self.write();
                }
                thread::sleep(READY_POLL_INTERVAL);
            }
        };
        let thread = thread::Builder::new().name("protection".to_owned());
        if let Err(error) = thread.spawn(write_when_ready) {
            tracing::error!(%error, "cannot record the protection of the data directory");
        }
    }

    fn write(&self) {
        if self.previous.as_ref() == Some(&self.current) {
            return;
        }
        let mut text = String::new();
        for line in &self.current {
            text.push_str(line);
            text.push('\n');
        }

        // A full disk must not stop the broker, which can free space only while it runs.
        if let Err(error) = write(&self.path, &text, PUBLIC_MODE) {
            let path = self.path.display();
            tracing::error!(%path, %error, "cannot record the protection of the data directory");
        }
    }
}

/// Returns whether a listener requires SASL or a client certificate.
pub(crate) fn requires_authentication(listener: &ListenerConfig) -> bool {
    let tls = listener.tls.as_ref();
    listener.sasl.is_some() || tls.is_some_and(|tls| tls.client_auth == ClientAuth::Required)
}
