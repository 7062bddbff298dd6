//! The list of the services that exist, and the selection of those that run.
//!
//! `src/main.rs` builds the [`Catalog`]. An *edition* is a build of the binary with a certain set
//! of Cargo features. Every edition knows the names and configuration keys of all services, so that
//! it accepts the same configuration, but it can run only the services that were compiled in.
//!
//! The root crate therefore compiles each service's `keys.rs` by path, which saves a second crate
//! for each service.

use tailwater_settings::{Key, Settings};

use crate::{HostError, Service};

/// The value of `services` that enables none.
pub const NO_SERVICES: &str = "none";

/// The services of all editions, and the implementations that this edition has.
#[derive(Clone, Copy)]
pub struct Catalog {
    /// The names of all services.
    pub names: &'static [&'static str],
    /// The keys of all services.
    pub keys: &'static [Key],
    /// The services that this binary can run.
    pub built: &'static [&'static dyn Service],
}

impl Catalog {
    /// Returns whether a key of `serve` configures the services.
    pub fn is_services_key(&self, key: &str) -> bool {
        let prefix = key.split('-').next().unwrap_or_default();
        prefix == "services" || self.keys.iter().any(|known| known.name == key)
    }

    /// Returns the service `name`.
    pub(crate) fn find(&self, name: &str) -> Result<&'static dyn Service, HostError> {
        match self.built.iter().find(|service| service.name() == name) {
            Some(service) => Ok(*service),
            None if self.names.contains(&name) => Err(HostError::NotBuilt {
                name: name.to_owned(),
            }),
            None => Err(HostError::UnknownService {
                name: name.to_owned(),
                known: self.names,
            }),
        }
    }

    /// Returns the services that the key `services` names. If the key is not set, returns all
    /// services with `has_default`, and otherwise none.
    pub(crate) fn enabled(
        &self,
        settings: &Settings,
        has_default: bool,
    ) -> Result<Vec<&'static dyn Service>, HostError> {
        let named: Option<Vec<&str>> = settings.parse("services", |text| {
            let given = text.split(',').map(str::trim);
            let given = given.filter(|name| !["", NO_SERVICES].contains(name));
            given
                .map(|name| self.find(name).map(Service::name))
                .collect::<Result<_, _>>()
        })?;

        let mut enabled = self.built.to_vec();
        enabled.retain(|service| {
            named
                .as_ref()
                .map_or(has_default, |names| names.contains(&service.name()))
        });

        // A service's name is also the key of its address. Warn if that key is set for a service
        // that does not run.
        for name in self.names {
            if settings.is_set(name) && enabled.iter().all(|service| service.name() != *name) {
                settings.warn(name, &format!("has no effect without --services {name}"));
            }
        }
        Ok(enabled)
    }
}
