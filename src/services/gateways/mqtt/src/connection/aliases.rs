//! The topic aliases that a client has set on its connection (MQTT 5, section 3.3.2.3.4).

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use crate::error::{MqttError, Result};

/// The gateway's Topic Alias Maximum.
pub(super) const ALIASES_MAX: u16 = 64;

/// The topic name that each alias stands for.
#[derive(Default)]
pub(super) struct TopicAliases {
    names: BTreeMap<NonZeroU16, String>,
}

impl TopicAliases {
    /// Applies the alias of a PUBLISH. An empty `name` is replaced with the alias's name, and any
    /// other `name` sets the alias.
    pub(super) fn resolve(&mut self, alias: NonZeroU16, name: &mut String) -> Result<()> {
        if alias.get() > ALIASES_MAX {
            return Err(MqttError::InvalidAlias);
        }

        if name.is_empty() {
            let Some(known) = self.names.get(&alias) else {
                return Err(MqttError::Protocol("the topic alias is not set"));
            };
            name.clone_from(known);
        } else {
            self.names.insert(alias, name.clone());
        }
        Ok(())
    }

    /// Returns the total length of the names.
    pub(super) fn bytes(&self) -> usize {
        self.names.values().map(String::len).sum()
    }
}
