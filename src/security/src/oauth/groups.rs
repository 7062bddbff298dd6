//! Reads the user's groups from a token, or finds that the token does not tell them.
//!
//! A role can have DENY ACLs, so a missing group can give its member more access. Unknown groups
//! must therefore never be taken for none. Providers leave the claim out for a user without groups,
//! so an absent claim means none, unless the token has one of these signs:
//!
//! - `_claim_names` lists the claims that must be fetched elsewhere (OpenID Connect Core 1.0,
//!   section 5.6.2).
//! - Microsoft Entra ID replaces more than 200 groups with an *overage* claim: `groups` in
//!   `_claim_names`, `groups:src1`, or `hasgroups`.

use std::sync::Arc;

use serde_json::Value;

use super::Expected;
use super::jwt::Fields;

/// The claim to which Entra ID's overage claims refer.
const ENTRA_CLAIM: &str = "groups";

/// The reason why the groups of a token's user are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnknownGroups {
    /// The token refers to another source for the groups.
    Omitted,
    /// The claim is not a list of names.
    Malformed,
}

impl UnknownGroups {
    /// Returns the reason for rejecting the token. Its holder may see it.
    pub fn reason(self) -> &'static str {
        match self {
            Self::Omitted => {
                "roles depend on groups, but the token omits its groups claim, as Entra ID does \
                 for a user in over 200 groups: have the provider send only the groups of this \
                 application"
            }
            Self::Malformed => {
                "roles depend on groups, but the token's groups claim is not an array of strings \
                 or one name: check the provider and sasl.oauthbearer.groups.claim.name"
            }
        }
    }

    /// Finds the reason in a broker's error message.
    pub fn in_message(message: &str) -> Option<Self> {
        let all = [Self::Omitted, Self::Malformed];
        all.into_iter()
            .find(|unknown| message.contains(unknown.reason()))
    }
}

/// Returns the user's groups, as `Group:NAME`.
pub(super) fn read(claims: &Fields, expected: &Expected) -> Result<Arc<[Arc<str>]>, UnknownGroups> {
    let path = &*expected.groups_claim;
    let claim = claims.find(path);

    // Entra ID can put the groups into a claim of any name. But if another claim is present, such
    // as `roles`, the overage does not concern it.
    let may_be_entra_claim = path == ENTRA_CLAIM || claim.is_none();
    if is_distributed(claims, path) || (may_be_entra_claim && has_overage(claims)) {
        return Err(UnknownGroups::Omitted);
    }

    let group = |name: &str| Arc::from(format!("Group:{name}"));
    match claim {
        None => Ok(Arc::from([])),
        Some(Value::Array(names)) => {
            let groups = names.iter().map(|name| name.as_str().map(group));
            let groups: Option<_> = groups.collect();
            groups.ok_or(UnknownGroups::Malformed)
        }
        // Split a string at spaces only if the groups come from the scope claim (RFC 8693, section
        // 4.2). In any other claim, "former admins" is one group.
        Some(Value::String(names)) if path == expected.scope_claim => {
            Ok(names.split(' ').map(group).collect())
        }
        Some(Value::String(name)) if !is_list(name) => Ok(Arc::from([group(name)])),
        Some(_) => Err(UnknownGroups::Malformed),
    }
}

/// Returns whether a string is a list that the provider has flattened, such as `a,b` or `["a"]`. No
/// role can name a group with a comma or a semicolon.
fn is_list(text: &str) -> bool {
    text.contains([',', ';']) || (text.starts_with('[') && text.ends_with(']'))
}

/// Returns whether the claim at `path`, or an object around it, must be fetched from elsewhere.
fn is_distributed(claims: &Fields, path: &str) -> bool {
    let Some(Value::Object(names)) = claims.get("_claim_names") else {
        // Without their names, the sources may be for any claim.
        return claims.get("_claim_sources").is_some();
    };
    names.keys().any(|name| {
        let rest = path.strip_prefix(name.as_str());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
    })
}

fn has_overage(claims: &Fields) -> bool {
    // `hasgroups` is documented as a Boolean, but also occurs as a string.
    let is_true = |value: &Value| *value == true || *value == "true";
    is_distributed(claims, ENTRA_CLAIM)
        || claims.get("groups:src1").is_some()
        || claims.get("hasgroups").is_some_and(is_true)
}
