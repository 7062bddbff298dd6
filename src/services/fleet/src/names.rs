//! The names of edge *sites*, the remote brokers that forward their topics to this *upstream*
//! cluster, and their labels.
//!
//! All of a site's upstream topics, its users and its transactional ID are named after the site.
//! For example, the site `oslo` forwards its topic `readings` to `sites.oslo.readings`. Labels are
//! `KEY=VALUE` pairs by which administrators select several sites at once.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use tailwater_security::site::{CONTROL_PREFIX, DATA_PREFIX, USER_PREFIX, site_of_user};

use crate::{FleetError, Result};

const NAME_BYTES_MAX: usize = 63;
const LABELS_MAX: usize = 32;

/// A site's name: up to 63 lowercase letters, digits and hyphens. It has no `.` or `_`, so no
/// site's topic prefix covers or collides with another's.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteName(String);

impl FromStr for SiteName {
    type Err = FleetError;

    fn from_str(name: &str) -> Result<Self> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.bytes().all(is_allowed) {
            return Err(FleetError::Invalid(format!(
                "invalid site name `{name}`: use 1 to {NAME_BYTES_MAX} lowercase letters, digits \
                 and hyphens"
            )));
        }
        Ok(Self(name.to_owned()))
    }
}

impl fmt::Display for SiteName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl SiteName {
    /// Returns the site for which an enrollment has created this user.
    pub fn of_user(user: &str) -> Option<Self> {
        site_of_user(user)?.parse().ok()
    }

    pub(crate) fn of_config_topic(topic: &str) -> Option<Self> {
        topic
            .strip_prefix(CONTROL_PREFIX)?
            .strip_suffix(".config")?
            .parse()
            .ok()
    }

    pub(crate) fn user(&self, suffix: u32) -> String {
        format!("{USER_PREFIX}{self}.{suffix:08x}")
    }

    /// Returns the upstream name of one of the site's topics or subjects.
    pub fn data_topic(&self, local: &str) -> String {
        format!("{DATA_PREFIX}{self}.{local}")
    }

    /// Returns the topic with the site's [`SiteConfig`](crate::SiteConfig), which the site can only
    /// read.
    pub fn config_topic(&self) -> String {
        format!("{CONTROL_PREFIX}{self}.config")
    }

    /// Returns the topic to which the site writes its [`SiteStatus`](crate::SiteStatus).
    pub fn status_topic(&self) -> String {
        format!("{CONTROL_PREFIX}{self}.status")
    }

    /// Returns the topic in which the site commits how far it has forwarded.
    pub fn positions_topic(&self) -> String {
        format!("{CONTROL_PREFIX}{self}.positions")
    }

    /// Returns the site's transactional ID.
    pub fn transactional_id(&self) -> String {
        format!("{CONTROL_PREFIX}{self}")
    }
}

/// A site's labels, or a selector that matches the sites that have all of them.
pub type Labels = BTreeMap<String, String>;

/// Parses `KEY=VALUE,...`.
///
/// # Errors
/// A label is malformed or repeated, or there are more than 32.
pub fn parse_labels(text: &str) -> Result<Labels> {
    let mut labels = Labels::new();
    for pair in text
        .split(',')
        .map(str::trim)
        .filter(|pair| !pair.is_empty())
    {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(FleetError::Invalid(format!(
                "the label `{key}` is repeated"
            )));
        }
    }

    check_labels(&labels)?;
    Ok(labels)
}

/// Formats labels as [`parse_labels`] reads them.
pub fn format_labels(labels: &Labels) -> String {
    let pairs: Vec<_> = labels
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    pairs.join(",")
}

pub(crate) fn check_labels(labels: &Labels) -> Result<()> {
    let mut words = labels.keys().chain(labels.values());
    if labels.len() > LABELS_MAX || !words.all(|word| is_word(word, NAME_BYTES_MAX)) {
        return Err(FleetError::Invalid(format!(
            "expected at most {LABELS_MAX} labels KEY=VALUE, with 1 to {NAME_BYTES_MAX} letters, \
             digits, `.`, `_` and `-` on each side"
        )));
    }
    Ok(())
}

/// Returns whether `text` is not empty, not too long, and has only the characters of topic names.
pub(crate) fn is_word(text: &str, bytes_max: usize) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=bytes_max).contains(&text.len()) && text.bytes().all(is_allowed)
}
