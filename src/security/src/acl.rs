//! ACL entries and filters (KIP-11, KIP-290).
//!
//! An [`Acl`] is one stored rule. An [`AclFilter`] selects the entries that a DescribeAcls or
//! DeleteAcls request is about. The enumerations have Kafka's wire codes and names. Authorizing an
//! operation against the entries is done in `acls.rs`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Defines a Kafka enumeration, with a wire code and a name for each value.
macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $code:literal $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[repr(i8)]
        #[allow(missing_docs, reason = "the variants are named as in Kafka")]
        pub enum $name {
            $($variant = $code,)*
        }

        impl $name {
            /// All values, ordered by wire code.
            pub const ALL: &[$name] = &[$($name::$variant),*];

            /// Returns Kafka's name for the value.
            pub const fn name(self) -> &'static str {
                match self {
                    $($name::$variant => $text,)*
                }
            }
        }

        impl Numbered for $name {
            fn from_code(code: i8) -> Option<Self> {
                match code {
                    $($code => Some($name::$variant),)*
                    _ => None,
                }
            }

            fn code(self) -> i8 {
                self as i8
            }
        }
    };
}

/// An enumeration whose values have wire codes.
pub trait Numbered: Copy {
    /// Returns the value with this wire code, if there is one.
    fn from_code(code: i8) -> Option<Self>;

    /// Returns the wire code.
    fn code(self) -> i8;
}

numbered! {
    /// The type of resource that an ACL applies to.
    ResourceType {
        Topic = 2 "TOPIC",
        Group = 3 "GROUP",
        Cluster = 4 "CLUSTER",
        TransactionalId = 5 "TRANSACTIONAL_ID",
        DelegationToken = 6 "DELEGATION_TOKEN",
        User = 7 "USER",
    }
}

numbered! {
    /// An operation that an ACL allows or denies.
    Operation {
        All = 2 "ALL",
        Read = 3 "READ",
        Write = 4 "WRITE",
        Create = 5 "CREATE",
        Delete = 6 "DELETE",
        Alter = 7 "ALTER",
        Describe = 8 "DESCRIBE",
        ClusterAction = 9 "CLUSTER_ACTION",
        DescribeConfigs = 10 "DESCRIBE_CONFIGS",
        AlterConfigs = 11 "ALTER_CONFIGS",
        IdempotentWrite = 12 "IDEMPOTENT_WRITE",
        CreateTokens = 13 "CREATE_TOKENS",
        DescribeTokens = 14 "DESCRIBE_TOKENS",
        TwoPhaseCommit = 15 "TWO_PHASE_COMMIT",
    }
}

numbered! {
    /// An ACL's pattern type: its resource name is either a literal or a prefix.
    NamePattern {
        Literal = 3 "LITERAL",
        Prefixed = 4 "PREFIXED",
    }
}

numbered! {
    /// An ACL's permission type: allow or deny.
    Permission {
        Deny = 2 "DENY",
        Allow = 3 "ALLOW",
    }
}

/// The wildcard that matches every resource name, host or user.
pub(crate) const ANY_NAME: &str = "*";

impl ResourceType {
    /// Returns the operations that apply to this resource type. Responses report them to clients as
    /// a bit field of authorized operations, indexed by wire code.
    pub fn operations(self) -> &'static [Operation] {
        use Operation::{
            Alter, AlterConfigs, ClusterAction, Create, CreateTokens, Delete, Describe,
            DescribeConfigs, DescribeTokens, IdempotentWrite, Read, TwoPhaseCommit, Write,
        };
        match self {
            Self::Topic => &[
                Read,
                Write,
                Create,
                Describe,
                Delete,
                Alter,
                DescribeConfigs,
                AlterConfigs,
            ],
            Self::Group => &[Read, Describe, Delete, DescribeConfigs, AlterConfigs],
            Self::Cluster => &[
                Create,
                ClusterAction,
                DescribeConfigs,
                AlterConfigs,
                IdempotentWrite,
                Alter,
                Describe,
            ],
            Self::TransactionalId => &[Describe, Write, TwoPhaseCommit],
            Self::DelegationToken => &[Describe],
            Self::User => &[CreateTokens, DescribeTokens],
        }
    }
}

/// An ACL entry, which allows or denies an operation on the matching resources to a principal
/// connecting from a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Acl {
    /// The resource type.
    pub resource: ResourceType,
    /// The pattern type of `name`.
    pub pattern: NamePattern,
    /// The resource's name, or `*`.
    pub name: Arc<str>,
    /// `User:NAME`, `User:*`, or `Role:NAME`.
    pub principal: Arc<str>,
    /// The client's IP address, or `*`.
    pub host: Arc<str>,
    /// The operation that is allowed or denied.
    pub operation: Operation,
    /// Allow or deny.
    pub permission: Permission,
}

/// A field of an ACL filter, which matches one value or any value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Filter<T> {
    /// Matches any value.
    Any,
    /// Matches only this value.
    One(T),
}

/// The wire code of `ANY` in filters.
const ANY: i8 = 1;
/// The wire code of the pattern type `MATCH` in filters.
const MATCH: i8 = 2;

impl<T: Numbered + PartialEq> Filter<T> {
    /// Parses a wire code. Returns `None` for a code that Kafka does not define.
    pub fn from_code(code: i8) -> Option<Self> {
        match code {
            ANY => Some(Self::Any),
            code => T::from_code(code).map(Self::One),
        }
    }

    fn matches(self, value: T) -> bool {
        match self {
            Self::Any => true,
            Self::One(expected) => expected == value,
        }
    }
}

/// The pattern type of an ACL filter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PatternFilter {
    /// Matches ACLs of any pattern type with exactly the filter's name.
    Any,
    /// Matches the ACLs that apply to a resource with the filter's name: literal, wildcard (`*`)
    /// and prefixed.
    Match,
    /// Matches ACLs of this pattern type with exactly the filter's name.
    One(NamePattern),
}

impl PatternFilter {
    /// Parses a wire code. Returns `None` for an unknown code.
    pub fn from_code(code: i8) -> Option<Self> {
        match code {
            ANY => Some(Self::Any),
            MATCH => Some(Self::Match),
            code => NamePattern::from_code(code).map(Self::One),
        }
    }
}

/// A filter that selects the ACLs that match all of its fields.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AclFilter {
    /// The resource type to match.
    pub resource: Filter<ResourceType>,
    /// The way `name` is matched.
    pub pattern: PatternFilter,
    /// The resource name to match; `None` matches any.
    pub name: Option<Arc<str>>,
    /// The exact principal to match; `None` matches any.
    pub principal: Option<Arc<str>>,
    /// The exact host to match; `None` matches any.
    pub host: Option<Arc<str>>,
    /// The operation to match.
    pub operation: Filter<Operation>,
    /// The permission type to match.
    pub permission: Filter<Permission>,
}

impl AclFilter {
    /// Returns whether the filter selects `acl`.
    pub fn matches(&self, acl: &Acl) -> bool {
        let is_unset_or_equal = |expected: &Option<Arc<str>>, value: &Arc<str>| {
            expected.as_ref().is_none_or(|expected| expected == value)
        };
        self.resource.matches(acl.resource)
            && self.matches_name(acl)
            && is_unset_or_equal(&self.principal, &acl.principal)
            && is_unset_or_equal(&self.host, &acl.host)
            && self.operation.matches(acl.operation)
            && self.permission.matches(acl.permission)
    }

    /// Returns whether the ACL matches the filter's pattern type and resource name.
    fn matches_name(&self, acl: &Acl) -> bool {
        let Some(name) = &self.name else {
            return match self.pattern {
                PatternFilter::Any | PatternFilter::Match => true,
                PatternFilter::One(pattern) => pattern == acl.pattern,
            };
        };
        match self.pattern {
            PatternFilter::Any => *name == acl.name,
            PatternFilter::One(pattern) => pattern == acl.pattern && *name == acl.name,
            PatternFilter::Match => match acl.pattern {
                NamePattern::Literal => *name == acl.name || &*acl.name == ANY_NAME,
                NamePattern::Prefixed => name.starts_with(&*acl.name),
            },
        }
    }
}
