//! Parses the listener lists in the broker's settings: `NAME://HOST:PORT,...`.
//!
//! As in Kafka, `listener.security.protocol.map` maps each name to a security protocol.
//! [`Listeners`] holds that map, and separates the client listeners from the controller listeners.
//! Kafka's `listeners` key requires the names, whereas Tailwater's `listen` key also accepts a
//! *bare* `HOST:PORT`.

use std::collections::BTreeMap;

use tailwater_server::Protocol;
use tailwater_settings::Settings;

/// The mapping from listener names to security protocols.
pub(super) struct Listeners {
    /// The security protocol of each listener name.
    protocols: BTreeMap<String, String>,
    /// Names of controller listeners, which do not serve clients.
    controllers: Vec<String>,
}

/// A client listener.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Listener {
    /// The listener name, in upper case as Kafka normalizes it.
    pub(super) name: String,
    /// The security protocol.
    pub(super) protocol: Protocol,
    /// HOST:PORT; the host may be empty.
    pub(super) address: String,
}

/// The reason why a list of listeners is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenerError {
    #[error("at least one client listener is required")]
    NoClientListener,
    #[error("expected NAME://HOST:PORT, not `{item}`")]
    MissingName { item: String },
    #[error(
        "listener {name} appears twice: give each listener a unique name (NAME://HOST:PORT) and \
         map it to a protocol in listener.security.protocol.map"
    )]
    DuplicateName { name: String },
    #[error(
        "unknown listener name {name}: add it to listener.security.protocol.map or \
         controller.listener.names"
    )]
    UnknownName { name: String },
    #[error("listener.security.protocol.map maps {name} to the unknown protocol {protocol}")]
    UnknownProtocol { name: String, protocol: String },
}

/// Splits a comma-separated list into trimmed, non-empty items.
pub(super) fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',')
        .map(str::trim)
        .filter(|item| !item.is_empty())
}

impl Listeners {
    /// Reads the mapping from `settings`.
    pub(super) fn of(settings: &Settings) -> Self {
        let text = |name| settings.value(name).map(|(text, _)| text.trim());
        Self::new(
            text("listener.security.protocol.map"),
            text("controller.listener.names"),
        )
    }

    /// Builds the mapping from `listener.security.protocol.map` and `controller.listener.names`.
    /// Without a map, each protocol name maps to itself.
    fn new(map: Option<&str>, controllers: Option<&str>) -> Self {
        const PROTOCOLS: &str =
            "PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_PLAINTEXT:SASL_PLAINTEXT,SASL_SSL:SASL_SSL";
        let upper = |text: &str| text.trim().to_uppercase();
        let pairs = items(map.unwrap_or(PROTOCOLS)).filter_map(|pair| pair.split_once(':'));
        Self {
            protocols: pairs
                .map(|(name, protocol)| (upper(name), upper(protocol)))
                .collect(),
            controllers: items(controllers.unwrap_or_default()).map(upper).collect(),
        }
    }

    /// Returns the client listeners in `list`, in order. There must be at least one, and names must
    /// be unique.
    ///
    /// An address without a name uses the protocol `bare` and is named after it. If `bare` is
    /// `None`, such an address is an error.
    ///
    /// # Errors
    /// Describes the first invalid entry.
    pub(super) fn for_clients(
        &self,
        list: &str,
        bare: Option<Protocol>,
    ) -> Result<Vec<Listener>, ListenerError> {
        let mut listeners: Vec<Listener> = Vec::new();
        for item in items(list) {
            let Some(listener) = self.parse_entry(item, bare)? else {
                continue;
            };
            if listeners.iter().any(|other| other.name == listener.name) {
                return Err(ListenerError::DuplicateName {
                    name: listener.name,
                });
            }
            listeners.push(listener);
        }

        if listeners.is_empty() {
            Err(ListenerError::NoClientListener)
        } else {
            Ok(listeners)
        }
    }

    /// Returns the address of the first controller listener in `list`.
    pub(super) fn controller_address<'a>(&self, list: &'a str) -> Option<&'a str> {
        let mut named = items(list).filter_map(|item| item.split_once("://"));
        let found = named.find(|(name, _)| self.controllers.contains(&name.to_uppercase()));
        found.map(|(_, address)| address)
    }

    /// Returns the protocol of a controller listener that is not plaintext, if there is one.
    pub(super) fn secured_controller_protocol(&self) -> Option<&str> {
        let protocols = self
            .controllers
            .iter()
            .filter_map(|name| self.protocols.get(name));
        protocols
            .map(String::as_str)
            .find(|protocol| *protocol != "PLAINTEXT")
    }

    /// Parses one entry of a listener list. Returns `None` for a controller listener.
    fn parse_entry(
        &self,
        item: &str,
        bare: Option<Protocol>,
    ) -> Result<Option<Listener>, ListenerError> {
        let (name, address) = match (item.split_once("://"), bare) {
            (Some((name, address)), _) => (name.to_uppercase(), address),
            (None, Some(bare)) => (bare.name().to_owned(), item),
            (None, None) => {
                return Err(ListenerError::MissingName {
                    item: item.to_owned(),
                });
            }
        };
        if self.controllers.contains(&name) {
            return Ok(None);
        }

        let protocol = match (self.protocols.get(&name), bare) {
            (Some(protocol), _) => {
                Protocol::from_name(protocol).ok_or_else(|| ListenerError::UnknownProtocol {
                    name: name.clone(),
                    protocol: protocol.clone(),
                })?
            }
            (None, Some(bare)) if bare.name() == name => bare,
            (None, _) => return Err(ListenerError::UnknownName { name }),
        };

        Ok(Some(Listener {
            name,
            protocol,
            address: address.to_owned(),
        }))
    }
}

/// Formats listeners as `NAME://HOST:PORT,...`.
pub(super) fn list(listeners: &[Listener]) -> String {
    let item = |listener: &Listener| format!("{}://{}", listener.name, listener.address);
    listeners.iter().map(item).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAINTEXT: Protocol = Protocol {
        uses_tls: false,
        uses_sasl: false,
    };

    #[test]
    fn controller_listeners_are_ignored() {
        let listeners = Listeners::new(None, Some("CONTROLLER"));
        let all = listeners.for_clients("PLAINTEXT://:9092, controller://:9093", None);
        assert_eq!(list(&all.unwrap()), "PLAINTEXT://:9092");
        assert!(listeners.for_clients("CONTROLLER://:9093", None).is_err());
        assert!(listeners.for_clients("", None).is_err());
    }

    #[test]
    fn listener_names_resolve_through_protocol_map() {
        let map = Some("inside:PLAINTEXT,OUTSIDE:SASL_SSL,ODD:KERBEROS");
        let listeners = Listeners::new(map, None);
        let all = listeners
            .for_clients("INSIDE://[::1]:9092,outside://:2", None)
            .unwrap();
        let protocols = all.iter().map(|listener| listener.protocol.name());
        assert_eq!(protocols.collect::<Vec<_>>(), ["PLAINTEXT", "SASL_SSL"]);
        for (text, expected_message) in [
            ("PLAINTEXT://:1", "listener.security.protocol.map"),
            ("ODD://:1", "unknown protocol"),
            ("h:1", "NAME://HOST:PORT"),
            ("INSIDE://:1,INSIDE://:2", "twice"),
        ] {
            let message = listeners.for_clients(text, None).unwrap_err().to_string();
            assert!(message.contains(expected_message), "{text}: {message}");
        }
    }

    #[test]
    fn unnamed_listener_is_named_after_its_protocol() {
        let listeners = Listeners::new(Some("A:SSL"), None);
        let all = listeners
            .for_clients("h:1,A://h:2", Some(PLAINTEXT))
            .unwrap();
        assert_eq!(list(&all), "PLAINTEXT://h:1,A://h:2");
        assert!(listeners.for_clients("h:1,h:2", Some(PLAINTEXT)).is_err());
    }
}
