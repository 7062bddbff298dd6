//! The mapping of MQTT topics and Redis channels, both called *names* here, to Kafka topics.
//!
//! Names and filters have the syntax of MQTT 5, section 4.7. The first route whose filter matches a
//! name applies. With the routes `a/+/alarm=alarms,a/#=rest`, the name `a/1/alarm` is stored in
//! `alarms`, and a subscriber to `a/1/#` must read both topics.

use std::sync::Arc;

use tailwater_service::is_legal_topic_name;

const ROUTES_MAX: usize = 64;

/// Returns whether a text has the length and the characters that names and filters allow.
fn is_valid_text(text: &str) -> bool {
    (1..=usize::from(u16::MAX)).contains(&text.len()) && !text.contains('\0')
}

/// Returns whether `name` is an MQTT topic name, which has no wildcards.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    is_valid_text(name) && !name.contains(['+', '#'])
}

/// Returns whether `filter` is an MQTT topic filter: `+` is a whole level, and `#` the whole last
/// one.
#[must_use]
pub fn is_valid_filter(filter: &str) -> bool {
    if filter == "#" {
        return true;
    }
    let mut levels = filter.strip_suffix("/#").unwrap_or(filter).split('/');
    is_valid_text(filter) && levels.all(|level| level == "+" || !level.contains(['+', '#']))
}

/// Returns whether a valid filter matches a name. A wildcard does not match a `$` at the start.
#[must_use]
pub fn matches(filter: &str, name: &str) -> bool {
    let is_hidden = name.starts_with('$') && filter.starts_with(['+', '#']);
    !is_hidden && matches_levels(filter, name, |_| true)
}

/// Compares level by level. `+` matches the levels for which `is_single` holds.
fn matches_levels(filter: &str, name: &str, is_single: fn(&str) -> bool) -> bool {
    let mut levels = name.split('/');
    for wanted in filter.split('/') {
        match (wanted, levels.next()) {
            ("#", _) => return true,
            ("+", Some(level)) if is_single(level) => {}
            (_, level) if level == Some(wanted) => {}
            _ => return false,
        }
    }
    levels.next().is_none()
}

/// Returns whether `outer` matches every name that `inner` does. Here a wildcard also matches a `$`
/// at the start.
#[must_use]
pub fn covers(outer: &str, inner: &str) -> bool {
    matches_levels(outer, inner, |level| level != "#")
}

/// Returns whether some name matches both filters. Here a wildcard also matches a `$` at the start.
#[must_use]
pub fn overlaps(left: &str, right: &str) -> bool {
    let mut left = left.split('/');
    let mut right = right.split('/');
    loop {
        match (left.next(), right.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(left), Some(right)) if left == right || left == "+" || right == "+" => {}
            _ => return false,
        }
    }
}

#[derive(Debug, Clone)]
struct Route {
    filter: String,
    topic: Arc<str>,
    /// A name that is routed here. It is used for the records whose key is not such a name.
    default_name: String,
}

/// The value of `--services-routes`. The first route whose filter matches a name applies. Unlike in
/// a subscription, a wildcard also matches a `$` at the start.
#[derive(Debug, Clone)]
pub struct Routes(Vec<Route>);

/// The reason why routes are invalid. The text in a variant is the route at fault.
#[derive(Debug, thiserror::Error)]
pub enum RouteError {
    /// The route lacks `=`, or its filter or topic is invalid.
    #[error("`{0}` is not FILTER=TOPIC, such as sensors/#=sensors")]
    Malformed(String),
    /// The filter has a `*`.
    #[error(
        "`*` in `{0}` is not a wildcard: use + for one level between slashes, or # for all \
         further levels, such as news/#=news"
    )]
    Asterisk(String),
    /// The topic's name starts with `_`.
    #[error("`{0}` names an internal topic")]
    InternalTopic(String),
    /// There are more routes than the limit.
    #[error("expected at most {ROUTES_MAX} routes")]
    TooMany,
    /// Earlier routes match the names that the route would match.
    #[error("an earlier route hides `{0}`: put the more specific route first")]
    Hidden(String),
}

impl Routes {
    /// Parses `FILTER=TOPIC,...`, such as `sensors/#=sensors,#=rest`.
    ///
    /// # Errors
    /// A route is invalid, or hidden by an earlier route.
    pub fn parse(text: &str) -> Result<Self, RouteError> {
        let mut routes = Self(Vec::new());
        for route in text.split(',').map(str::trim) {
            let parts = route.rsplit_once('=');
            let (filter, topic) = parts
                .filter(|(filter, topic)| is_valid_filter(filter) && is_legal_topic_name(topic))
                .ok_or_else(|| RouteError::Malformed(route.to_owned()))?;

            if filter.contains('*') {
                return Err(RouteError::Asterisk(route.to_owned()));
            }
            if topic.starts_with('_') {
                return Err(RouteError::InternalTopic(route.to_owned()));
            }
            if routes.0.len() == ROUTES_MAX {
                return Err(RouteError::TooMany);
            }

            // Derive a default name by filling in the wildcards: `a/+/#=t` has the candidates `a/t`
            // and `a/_/_`. If earlier routes take both candidates, this route counts as hidden.
            let names = [
                filter.trim_end_matches("/#").replace(['+', '#'], topic),
                filter.replace(['+', '#'], "_"),
            ];
            let default_name = names
                .into_iter()
                .find(|name| !name.is_empty() && routes.topic_of(name).is_none())
                .ok_or_else(|| RouteError::Hidden(route.to_owned()))?;

            routes.0.push(Route {
                filter: filter.to_owned(),
                topic: topic.into(),
                default_name,
            });
        }
        Ok(routes)
    }

    /// Returns the topic that stores the messages of a name.
    #[must_use]
    pub fn topic_of(&self, name: &str) -> Option<&Arc<str>> {
        let route = self
            .0
            .iter()
            .find(|route| matches_levels(&route.filter, name, |_| true))?;
        Some(&route.topic)
    }

    /// Returns the distinct topics that can have messages for a valid filter.
    #[must_use]
    pub fn topics_of(&self, filter: &str) -> Vec<Arc<str>> {
        self.topics_among(filter, |_| true)
    }

    /// Returns the distinct topics that can have messages for names that begin with `prefix`.
    #[must_use]
    pub fn topics_with_prefix(&self, prefix: &str) -> Vec<Arc<str>> {
        // Split `a/b/c` into the complete levels `a/b/` and the beginning `c` of the next level.
        let prefix = prefix.split(['+', '#']).next().unwrap_or_default();
        let (levels, partial) = prefix.split_at(prefix.rfind('/').map_or(0, |at| at + 1));
        let depth = levels.matches('/').count();

        // Among the routes below those levels, keep the routes whose next level can begin that way.
        let allows_partial = |filter: &str| match filter.split('/').nth(depth) {
            Some(level) => matches!(level, "+" | "#") || level.starts_with(partial),
            None => filter.ends_with('#'),
        };
        self.topics_among(&format!("{levels}#"), allows_partial)
    }

    /// Like [`Self::topics_of`], but considers only the routes whose filter `is_candidate`.
    fn topics_among(&self, filter: &str, is_candidate: impl Fn(&str) -> bool) -> Vec<Arc<str>> {
        let mut topics = Vec::new();
        for route in &self.0 {
            if !overlaps(&route.filter, filter) || !is_candidate(&route.filter) {
                continue;
            }
            if !topics.contains(&route.topic) {
                topics.push(Arc::clone(&route.topic));
            }

            // Stop if this route takes every name of the filter, because no later route can get
            // any.
            if covers(&route.filter, filter) {
                break;
            }
        }
        topics
    }

    /// Returns the distinct topics of all routes.
    #[must_use]
    pub fn topics(&self) -> Vec<Arc<str>> {
        self.topics_of("#")
    }

    /// Returns the name under which a record is delivered: its key, if that is text which is routed
    /// to `topic`. Other records get a fixed name of the topic's first route, so that a writer of
    /// one topic cannot forge another's messages.
    ///
    /// A Redis channel need not be [a valid MQTT name](is_valid_name). For such a key, MQTT must
    /// pass `None`.
    #[must_use]
    pub fn name_of<'a>(&'a self, topic: &'a str, key: Option<&'a [u8]>) -> &'a str {
        if let Some(name) = key.and_then(|key| str::from_utf8(key).ok())
            && self.topic_of(name).is_some_and(|routed| **routed == *topic)
        {
            return name;
        }

        let first_route = self.0.iter().find(|route| *route.topic == *topic);
        first_route.map_or(topic, |route| route.default_name.as_str())
    }
}

#[cfg(test)]
mod tests;
