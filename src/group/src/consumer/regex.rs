//! Subscriptions by regular expression.
//!
//! The coordinator neither compiles nor matches expressions, and it does not know the ACLs. It only
//! stores each expression's matches: the list of matching topics. When a member's matches are
//! missing or older than the metadata, its heartbeat fails with [`GroupError::UnresolvedRegex`];
//! the caller computes the matches with the requester's permissions and repeats the heartbeat. A
//! member is given partitions only in its own heartbeat, so it never gets a topic that it may not
//! describe.
//!
//! Kafka keeps one list of matches for each expression, filtered with the permissions of whichever
//! member triggered the refresh. Here there is one list for each expression and access scope, which
//! identifies the requester's permissions.

use std::sync::Arc;

use tailwater_coordinator::Record;

use super::group::ConsumerGroup;
use super::heartbeat::Context;
use crate::error::GroupError;
use crate::records::{ConsumerMemberValue, RegexValue};
use crate::request::{ConsumerHeartbeat, RegexMatches};

/// Builds the key `(?#SCOPE)REGEX`, under which an expression's matching topics are stored for
/// requesters with the permissions `scope`. The prefix is invalid in RE2, so the key cannot collide
/// with a plain expression.
pub(super) fn scoped_key(regex: Option<&str>, scope: Option<&str>) -> Option<Arc<str>> {
    let regex = regex.filter(|regex| !regex.is_empty())?;
    let scope = scope?;
    Some(Arc::from(format!("(?#{scope}){regex}")))
}

/// Returns the key under which the topics that match a member's regular expression are stored, or
/// `None` if the member has no such subscription.
pub(super) fn key_of(member: &ConsumerMemberValue) -> Option<&Arc<str>> {
    member.scoped_regex.as_ref().or(regex_of(member))
}

fn regex_of(member: &ConsumerMemberValue) -> Option<&Arc<str>> {
    member
        .topic_regex
        .as_ref()
        .filter(|regex| !regex.is_empty())
}

impl ConsumerGroup {
    /// Returns the regular expression matches in the request, if they are newer than those that the
    /// group has stored.
    ///
    /// They are accepted even if the metadata has changed again since they were computed, so that
    /// frequent changes cannot starve a member. The next heartbeat catches up.
    ///
    /// # Errors
    /// `UnresolvedRegex` if the group's matches are out of date and the request has none.
    pub(super) fn needed_matches<'a>(
        &self,
        context: &Context<'_>,
        member: &ConsumerMemberValue,
        request: &'a ConsumerHeartbeat,
    ) -> Result<Option<&'a RegexMatches>, GroupError> {
        let Some(regex) = regex_of(member) else {
            return Ok(None);
        };
        let Some(key) = key_of(member) else {
            return Ok(None);
        };

        // `known` is the metadata version of the stored matches. `None` is older than any version.
        let known = self.regex_versions.get(key).copied();
        match &request.regex_matches {
            Some(matches) if matches.regex == *regex => {
                Ok((known < Some(matches.metadata_version)).then_some(matches))
            }
            _ if known >= Some(context.topics.version()) => Ok(None),
            _ => Err(GroupError::UnresolvedRegex(regex.clone())),
        }
    }

    /// Returns the topics that match the request's regular expression, if the group has not stored
    /// them yet. The memory check needs them.
    pub(super) fn new_matches<'a>(
        &self,
        member: &ConsumerMemberValue,
        matches: Option<&'a RegexMatches>,
    ) -> &'a [Arc<str>] {
        if let Some(key) = key_of(member)
            && let Some(matches) = matches
            && !self.regexes.contains_key(key)
        {
            &matches.topics
        } else {
            &[]
        }
    }

    /// Stores new matches and drops those that no member uses any more. Returns whether the
    /// member's expression or its matched topics have changed.
    pub(super) fn update_regex(
        &mut self,
        context: &Context<'_>,
        before: &ConsumerMemberValue,
        after: &ConsumerMemberValue,
        matches: Option<&RegexMatches>,
        out: &mut Vec<Record>,
    ) -> bool {
        let mut changed = regex_of(before) != regex_of(after);
        if let Some(key) = key_of(after)
            && let Some(matches) = matches
        {
            changed |= self.store_matches(context, key, matches, out);
        }

        // The member has left its previous key, because its expression or its permissions have
        // changed.
        if let Some(old_key) = key_of(before).filter(|key| Some(*key) != key_of(after)) {
            let topics = |key| self.regexes.get(key).map(|value| &value.topics);
            changed |= topics(old_key) != key_of(after).and_then(topics);
            self.drop_regex(old_key, out);
        }
        changed
    }

    /// Stores the topics that match a regular expression, and returns whether they replaced a
    /// different list. If there is no memory for additional topics, only removals are applied, and
    /// the next heartbeat tries again.
    fn store_matches(
        &mut self,
        context: &Context<'_>,
        key: &Arc<str>,
        matches: &RegexMatches,
        out: &mut Vec<Record>,
    ) -> bool {
        let known = self.regexes.get(key).map(|value| &value.topics);
        let mut topics = matches.topics.clone();

        // Without memory, keep only the topics that were already stored. Do not record the metadata
        // version then, so that the matches stay out of date.
        if let Some(known) = known
            && *known != topics
            && !self.has_memory_for_matches(context, known, &topics)
        {
            topics.retain(|name| known.binary_search(name).is_ok());
        } else {
            self.regex_versions
                .insert(key.clone(), matches.metadata_version);
        }

        if known == Some(&topics) {
            return false;
        }
        let replaces = known.is_some();
        let value = RegexValue {
            topics,
            version: i64::try_from(matches.metadata_version).unwrap_or(i64::MAX),
            timestamp_ms: context.inputs.wall_ms,
        };
        self.set_regex(key, value, out);
        replaces
    }
}
