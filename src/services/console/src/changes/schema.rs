//! Registers and deletes schemas, and sets a subject's compatibility level, for a console user.
//!
//! [`SchemaChange::parse`] reads the form. For a new schema it also has the registry check
//! compatibility, and renders a diff for the confirmation page. [`SchemaChange::apply`] runs after
//! the user has confirmed.

use super::Description;
use maud::Html;
use tailwater_schema::{
    CompatibilityLevel, Reference, RegistryClient, RegistryError, SchemaSource, SchemaType,
};

use super::parse::pairs;
use super::target::Target;
use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::location::Location;
use crate::pages::schemas::{diff, text};

/// A change to one subject.
#[derive(Clone)]
pub(crate) struct SchemaChange {
    subject: String,
    operation: Operation,
    /// The differences from the latest version. The confirmation page takes them, so that the
    /// session does not keep them.
    pub(super) preview: Option<Html>,
}

#[derive(Clone)]
enum Operation {
    Register(SchemaSource),
    SetCompatibility(CompatibilityLevel),
    /// A soft deletion of one version, or of all.
    Delete(Option<i32>),
}

impl SchemaChange {
    pub(super) const FORMS: [&str; 3] = ["register-schema", "set-compatibility", "delete-schema"];

    /// Parses and validates one of [`Self::FORMS`].
    pub(super) async fn parse(cx: &mut Context, form: &str, fields: &Location) -> Result<Self> {
        let subject = fields.required("subject")?.to_owned();
        let operation = match form {
            "register-schema" => Operation::Register(source(fields)?),
            "set-compatibility" => Operation::SetCompatibility(
                fields
                    .required("level")?
                    .parse::<CompatibilityLevel>()
                    .map_err(|error| ConsoleError::Invalid(error.to_string()))?,
            ),
            _ => Operation::Delete(fields.number("version")?),
        };

        let mut preview = None;
        if let Operation::Register(source) = operation.clone() {
            let subject = subject.clone();
            let validated = cx.console.call_registry(&cx.session, move |registry| {
                Ok(validate(registry, &subject, &source))
            });
            preview = Some(validated.await??);
        }
        Ok(Self {
            subject,
            operation,
            preview,
        })
    }

    pub(super) fn apply(self, registry: &RegistryClient) -> std::result::Result<(), RegistryError> {
        match self.operation {
            Operation::Register(source) => registry.register(&self.subject, &source).map(drop),
            Operation::SetCompatibility(level) => {
                registry.set_compatibility(Some(&self.subject), level)
            }
            // `false` makes the deletion soft instead of permanent.
            Operation::Delete(version) => registry.delete(&self.subject, version, false).map(drop),
        }
    }

    pub(super) fn describe(&self) -> Description {
        let subject = format!("subject `{}`", self.subject);
        match self.operation {
            Operation::Register(_) => Description::new(
                "Register",
                "Registered",
                format!("a new version of {subject}"),
            ),
            Operation::SetCompatibility(level) => Description::new(
                "Set",
                "Set",
                format!("the compatibility of {subject} to {level}"),
            ),
            Operation::Delete(Some(version)) => Description::new(
                "Delete",
                "Deleted",
                format!("version {version} of {subject}"),
            ),
            Operation::Delete(None) => Description::new("Delete", "Deleted", subject),
        }
    }

    pub(super) fn target(&self) -> Option<Target> {
        let Operation::Delete(version) = self.operation else {
            return None;
        };
        Some(Target::Schema(self.subject.clone(), version))
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        matches!(self.operation, Operation::Delete(_)).then_some(
            "Producers can no longer look it up. Existing messages can still be decoded.",
        )
    }

    pub(super) fn destination(&self) -> Location {
        match self.operation {
            Operation::Delete(_) => Location::new("/schemas"),
            _ => Location::subject(&self.subject),
        }
    }
}

/// Parses the schema, its format and its references, which are lines of `name=subject:version`.
fn source(fields: &Location) -> Result<SchemaSource> {
    let reference = |(name, target): (String, String)| {
        let (subject, version) = target.rsplit_once(':')?;
        Some(Reference {
            name,
            subject: subject.to_owned(),
            version: version.parse().ok()?,
        })
    };
    let references: Option<_> = pairs(fields, "references")?
        .into_iter()
        .map(reference)
        .collect();

    Ok(SchemaSource {
        schema_type: fields
            .required("format")?
            .parse::<SchemaType>()
            .map_err(|error| ConsoleError::Invalid(error.to_string()))?,
        schema: fields.required("schema")?.replace("\r\n", "\n"),
        references: references.ok_or_else(|| {
            ConsoleError::Invalid("Write each reference as `name=subject:version`.".to_owned())
        })?,
    })
}

/// Checks that a schema would become the subject's latest version. Returns its differences from the
/// current one.
fn validate(registry: &RegistryClient, subject: &str, source: &SchemaSource) -> Result<Html> {
    // Reject a schema that the subject already has. Registering it again would succeed without
    // making it the latest.
    if let Some(found) = registry.lookup(subject, source)? {
        return Err(ConsoleError::Invalid(format!(
            "This schema is already version {}.",
            found.version
        )));
    }

    let reasons = registry.check(subject, source)?;
    if !reasons.is_empty() {
        return Err(ConsoleError::Invalid(format!(
            "The schema is incompatible with `{subject}`.\n{}",
            reasons.join("\n")
        )));
    }

    // A new subject is compared with an empty text.
    let latest = match registry.version(subject, None) {
        Err(RegistryError::Rejected { status: 404, .. }) => String::new(),
        latest => text(&latest?.source),
    };
    Ok(diff(&latest, &text(source)))
}
