//! The console's cookies. Each holds only a random ID, so its size does not depend on the user's
//! tokens or groups.

use std::time::Duration;

use axum::http::{HeaderMap, header};

use crate::PublicUrl;

/// The name and scope of one cookie.
pub(crate) struct Cookie {
    /// The name includes the port, because browsers share cookies among all ports of a host.
    name: String,
    /// The base path, so that the host's other applications do not receive the cookie.
    path: String,
}

impl Cookie {
    pub(crate) fn new(purpose: &str, port: u16, public_url: Option<&PublicUrl>) -> Self {
        let base_path = public_url.map(PublicUrl::base_path);
        let path = base_path.filter(|path| !path.is_empty()).unwrap_or("/");
        Self {
            name: format!("tailwater_{purpose}_{port}"),
            path: path.to_owned(),
        }
    }

    /// Returns the cookie's value in a request. If two consoles' paths are nested, the browser
    /// sends the inner console's cookie first (RFC 6265, section 5.4).
    pub(crate) fn value<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        headers
            .get_all(header::COOKIE)
            .iter()
            .flat_map(|line| line.as_bytes().split(|byte| *byte == b';'))
            .filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='))
            .find(|(name, _)| *name == self.name)
            .map(|(_, value)| value)
    }

    /// Returns the `Set-Cookie` header that stores `value`.
    pub(crate) fn set(&self, value: &str, lifetime: Duration, is_https: bool) -> String {
        format!(
            "{}={value}; Path={}; HttpOnly; SameSite=Lax; Max-Age={}{}",
            self.name,
            self.path,
            lifetime.as_secs(),
            if is_https { "; Secure" } else { "" }
        )
    }

    /// Returns the `Set-Cookie` header that deletes the cookie.
    pub(crate) fn removal(&self) -> String {
        self.set("", Duration::ZERO, false)
    }
}
