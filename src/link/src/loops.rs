//! Keeps links with topic prefixes from copying a topic around a ring of clusters. Performs no I/O.
//!
//! Without prefixes, a copy that returns finds its name taken. With them, it has a new name on every
//! round:
//!
//! ```text
//!   cluster a        cluster b        cluster c          cluster a
//!   orders    --->   a.orders  --->   b.a.orders  --->   c.b.a.orders  ---> ...
//! ```
//!
//! Names cannot show such a loop reliably, but *history IDs* do: a mirror inherits the ID of the
//! original topic, through any number of links. A link therefore does not copy a mirror whose
//! original is in this cluster. Nor does it copy a second mirror of the same original, which ends
//! the loop if the original has been deleted.

use std::cell::OnceCell;
use std::collections::BTreeSet;

use tailwater_client::{ConfigEntry, Error, Topic};
use tailwater_metadata::link::{HISTORY_CONFIG, LinkConfig, SOURCE_CONFIG, history_of};
use tailwater_metadata::{MetadataImage, error_code};

use crate::error::LinkError;

/// The detector of loops for one round of a link's metadata sync.
pub(crate) struct LoopDetector<'a> {
    image: &'a MetadataImage,
    link: &'a str,
    config: &'a LinkConfig,
    /// The histories of the local originals and of the link's mirrors. They are collected on first
    /// use, because most sources have no mirrors.
    histories: OnceCell<BTreeSet<String>>,
}

impl<'a> LoopDetector<'a> {
    pub(crate) fn new(image: &'a MetadataImage, link: &'a str, config: &'a LinkConfig) -> Self {
        Self {
            image,
            link,
            config,
            histories: OnceCell::new(),
        }
    }

    /// Returns whether a new mirror `local_name` of the source's `topic` would be part of a loop.
    ///
    /// # Errors
    /// `MaybeLoop` if the user may not read the topic's `configs`, and its name suggests a loop.
    pub(crate) fn would_close_loop(
        &self,
        local_name: &str,
        topic: &Topic,
        configs: &Result<Vec<ConfigEntry>, Error>,
    ) -> Result<bool, LinkError> {
        if self.image.topic(local_name).is_some() {
            return Ok(false);
        }

        let configs = match configs {
            Ok(configs) => configs,
            Err(error) => {
                let prefix = &self.config.prefixes.local;
                let has_prefix = !prefix.is_empty() && topic.name.contains(prefix.as_str());
                if has_prefix && error.code() == Some(error_code::TOPIC_AUTHORIZATION_FAILED) {
                    return Err(LinkError::MaybeLoop);
                }
                return Ok(false);
            }
        };

        let value = |key: &str| {
            let entry = configs.iter().find(|entry| entry.name == key)?;
            entry.value.as_deref()
        };
        let is_mirror = value(SOURCE_CONFIG).is_some();
        let history = value(HISTORY_CONFIG).filter(|_| is_mirror);
        Ok(history.is_some_and(|history| self.histories().contains(history)))
    }

    fn histories(&self) -> &BTreeSet<String> {
        self.histories.get_or_init(|| {
            self.image
                .topics()
                .filter(|topic| topic.mirror().is_none() || topic.link() == Some(self.link))
                .map(|topic| history_of(topic))
                .collect()
        })
    }
}
