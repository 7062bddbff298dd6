//! Tells the services who a connection is, and whose credentials or ACLs have changed. See
//! [`tailwater_wire::access_changes`].

use std::sync::LazyLock;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::access_history::Concerned;
use tailwater_security::{Principal, random_bytes, roles_of};
use tailwater_wire::access_changes::{
    AccessChange, AccessChanges, Identity, MetadataVersion, Subject,
};

/// The number of changes at which a response ends. One record's changes stay together.
const PAGE_CHANGES: usize = 1024;

/// Returns the version with this number in the image's history.
fn metadata_version(image: &MetadataImage, number: u64) -> MetadataVersion {
    // A standalone broker counts its versions again after each startup.
    static OWN_HISTORY: LazyLock<u64> = LazyLock::new(|| u64::from_be_bytes(random_bytes()));
    MetadataVersion {
        history: image.history_id().unwrap_or_else(|| *OWN_HISTORY),
        number,
    }
}

/// Describes a connection whose authentication began at the metadata version `authenticated_at`,
/// which is `None` on a listener without SASL.
pub(crate) fn identity(
    image: &MetadataImage,
    principal: &Principal,
    authenticated_at: Option<u64>,
) -> Identity {
    // A delegation token gets no subjects. It can expire without a change of the metadata.
    let mut subjects = Vec::new();
    if authenticated_at.is_some() && !principal.by_token {
        let rules = image.settings().access.as_deref();
        let roles = rules.map_or_else(Vec::new, |rules| roles_of(principal, &rules.roles));
        for name in std::iter::once(principal.full()).chain(&roles) {
            subjects.push(Subject(image.security().principal_hash(name)));
        }
    }

    Identity {
        user: principal.name().to_owned(),
        groups: principal.groups.iter().map(ToString::to_string).collect(),
        version: metadata_version(image, authenticated_at.unwrap_or(image.version())),
        subjects,
    }
}

/// Returns the first changes after the version with the number `after`.
pub(crate) fn changes_after(image: &MetadataImage, after: u64) -> AccessChanges {
    let mut page = AccessChanges {
        through: metadata_version(image, image.version()),
        has_more: false,
        changes: Vec::new(),
    };
    for (version, changes) in image.access_history().after(after) {
        if page.changes.len() >= PAGE_CHANGES {
            page.through.number = version - 1;
            page.has_more = true;
            break;
        }

        for change in changes {
            let subject = match &change.concerned {
                Concerned::Everyone => Subject::EVERYONE,
                Concerned::MqttRules => Subject::MQTT_RULES,
                Concerned::Principal(name) => Subject(image.security().principal_hash(name)),
            };
            page.changes.push(AccessChange {
                version,
                subject,
                affects_login: change.affects_login,
            });
        }
    }
    page
}
