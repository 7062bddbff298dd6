//! Decides which ACLs concern a link, and narrows the source's grants to what the link mirrors.
//! Performs no I/O.
//!
//! A *broad* grant allows access by a wildcard or a prefix. Copied as it is, it would also cover
//! local topics that the source knows nothing of. It is therefore *narrowed* to one literal grant
//! for each mirrored name: with mirrors `a1` and `a2`, "read `a*`" becomes "read `a1`" and "read
//! `a2`", and a local `a3` stays closed.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_metadata::link::{Pattern, TopicPrefixes};
use tailwater_security::{Acl, NamePattern, Operation, Permission, ReservedName, ResourceType};

pub(crate) const WILDCARD: &str = "*";

pub(crate) type Names = BTreeSet<Arc<str>>;

/// The resources whose ACLs a link copies.
pub(crate) struct AclScope<'a> {
    pub(crate) mirrors: Names,
    pub(crate) group_pattern: Option<&'a Pattern>,
    /// The selected groups that exist on the source.
    pub(crate) groups: Names,
}

impl AclScope<'_> {
    /// Returns whether an ACL may apply to the clients of the mirrors.
    pub(crate) fn includes(&self, acl: &Acl) -> bool {
        match acl.resource {
            ResourceType::Topic => matching(acl, &self.mirrors).next().is_some(),
            ResourceType::Group => self
                .group_pattern
                .is_some_and(|pattern| is_broad(acl) || pattern.matches(&acl.name)),
            resource => resource == ResourceType::TransactionalId,
        }
    }

    /// Returns the literal ACLs that replace a [broad grant](is_broad_grant). A grant on
    /// transactional IDs gets no replacement, because those are not mirrored.
    pub(crate) fn narrow(&self, grant: &Acl) -> impl Iterator<Item = Acl> {
        let names = match grant.resource {
            ResourceType::Topic => Some(&self.mirrors),
            ResourceType::Group => Some(&self.groups),
            _ => None,
        };
        let names = names
            .into_iter()
            .flat_map(move |names| matching(grant, names));
        names.flat_map(move |name| {
            let literal = move |operation| Acl {
                pattern: NamePattern::Literal,
                name: Arc::clone(name),
                operation,
                ..grant.clone()
            };
            operations_on(grant, name).into_iter().map(literal)
        })
    }
}

/// Returns the ACLs that mean for the local names of a link's topics what `acl` means for their
/// names on the source. With the prefix `east.`, an ACL on `*` becomes one on `east.*`.
///
/// `reserved` has the mirrors with reserved names. Those get no prefix, so a broad ACL that matches
/// one needs a literal ACL for it.
pub(crate) fn rename(acl: Acl, prefixes: &TopicPrefixes, reserved: &Names) -> Vec<Acl> {
    if acl.resource != ResourceType::Topic {
        return vec![acl];
    }
    let on = |pattern, name: &str, operation| Acl {
        pattern,
        name: name.into(),
        operation,
        ..acl.clone()
    };
    if !is_broad(&acl) {
        let name = prefixes
            .local_name(&acl.name)
            .filter(|name| name != WILDCARD);
        return Vec::from_iter(name.map(|name| on(NamePattern::Literal, &name, acl.operation)));
    }

    let mut renamed = Vec::new();
    for name in matching(&acl, reserved) {
        let operations = if acl.permission == Permission::Allow {
            operations_on(&acl, name)
        } else {
            vec![acl.operation]
        };
        for operation in operations {
            renamed.push(on(NamePattern::Literal, name, operation));
        }
    }

    // Find what the ACL requires of a name after the source's prefix, if it matches any such name.
    let covers_all = is_wildcard(&acl) || prefixes.source.starts_with(&*acl.name);
    let rest = if covers_all {
        Some("")
    } else {
        acl.name.strip_prefix(&prefixes.source)
    };
    if let Some(rest) = rest {
        let prefix = format!("{}{rest}", prefixes.local);
        renamed.push(if prefix.is_empty() {
            on(NamePattern::Literal, WILDCARD, acl.operation)
        } else {
            on(NamePattern::Prefixed, &prefix, acl.operation)
        });
    }
    renamed
}

/// Returns the operations that a grant allows on a name that it matches. On a reserved name, a
/// grant that is too broad allows at most describing, and narrowing it must not allow more.
fn operations_on(grant: &Acl, name: &str) -> Vec<Operation> {
    use Operation::{All, Describe, DescribeConfigs};
    let reserved = ReservedName::parse(grant.resource, name);
    let is_accepted = |operation| reserved.is_none_or(|name| name.accepts(grant, operation));

    if is_accepted(grant.operation) {
        vec![grant.operation]
    } else if grant.operation == All && is_accepted(Describe) {
        vec![Describe, DescribeConfigs]
    } else {
        Vec::new()
    }
}

fn is_wildcard(acl: &Acl) -> bool {
    acl.pattern == NamePattern::Literal && &*acl.name == WILDCARD
}

fn is_broad(acl: &Acl) -> bool {
    acl.pattern == NamePattern::Prefixed || is_wildcard(acl)
}

/// Returns whether an ACL allows access by a wildcard or a prefix, which may also match local
/// resources.
pub(crate) fn is_broad_grant(acl: &Acl) -> bool {
    acl.permission == Permission::Allow && is_broad(acl)
}

/// Returns the names that an ACL's pattern matches.
pub(crate) fn matching<'n>(acl: &Acl, names: &'n Names) -> impl Iterator<Item = &'n Arc<str>> {
    let prefix = if is_wildcard(acl) {
        Arc::default()
    } else {
        Arc::clone(&acl.name)
    };

    // The names are sorted, so the matches are adjacent and begin at the prefix.
    let candidates = names.range(Arc::clone(&prefix)..);
    candidates
        .take_while(move |name| **name == prefix || (is_broad(acl) && name.starts_with(&*prefix)))
}

/// Returns every possible broad grant that would [narrow](AclScope::narrow) to `literal`. Returns
/// nothing unless `literal` is a literal grant.
pub(crate) fn broader(literal: &Acl) -> impl Iterator<Item = Acl> {
    let name = &*literal.name;
    let grant = move |pattern, name: &str, operation| Acl {
        pattern,
        name: name.into(),
        operation,
        ..literal.clone()
    };

    let prefixes = (1..=name.len()).filter_map(move |end| name.get(..end));
    let operations = [literal.operation, Operation::All];
    let by_prefix = prefixes.flat_map(move |prefix| {
        operations.map(|operation| grant(NamePattern::Prefixed, prefix, operation))
    });
    let by_wildcard = operations.map(|operation| grant(NamePattern::Literal, WILDCARD, operation));

    let is_narrow_grant = literal.permission == Permission::Allow && !is_broad(literal);
    by_prefix.chain(by_wildcard).filter(move |broad| {
        is_narrow_grant && operations_on(broad, name).contains(&literal.operation)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reverse_link_takes_only_the_acls_that_match_its_prefix() {
        let prefixes = TopicPrefixes {
            local: String::new(),
            source: "east.".to_owned(),
        };
        let denial = |pattern, name: &str| Acl {
            resource: ResourceType::Topic,
            pattern,
            name: name.into(),
            principal: "User:app".into(),
            host: "*".into(),
            operation: Operation::Read,
            permission: Permission::Deny,
        };
        let literal = |name| denial(NamePattern::Literal, name);
        let prefixed = |name| denial(NamePattern::Prefixed, name);

        for (on_source, local) in [
            (literal("east.orders"), Some(literal("orders"))),
            (prefixed("east.ord"), Some(prefixed("ord"))),
            (prefixed("ea"), Some(literal(WILDCARD))),
            (literal(WILDCARD), Some(literal(WILDCARD))),
            (literal("orders"), None),
            (prefixed("west."), None),
            // This literal name matches no topic, so it must not become the wildcard.
            (literal("east.*"), None),
        ] {
            let renamed = rename(on_source, &prefixes, &Names::new());
            assert_eq!(renamed, Vec::from_iter(local));
        }
    }
}
