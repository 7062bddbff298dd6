//! Lets a console user add, configure and remove the remote brokers that forward their records to
//! this cluster (docs/edge.md). [`SiteChange::parse`] reads the form, and [`SiteChange::apply`]
//! runs after the user has confirmed.
//!
//! - A *site* is such a remote broker. It also accepts records while offline.
//! - The *upstream* is this cluster.
//! - To *enroll* a site is to create its credentials.
//! - To *revoke* a site is to withdraw its credentials.
//! - A site's *file* is the YAML configuration that is assigned to it.
//! - A *label*, such as `region=north`, selects several sites at once.

use super::Description;
use super::target::Target;
use maud::{Html, html};
use tailwater_fleet::{
    Enrollment, FleetAdmin, SiteFile, SiteName, SiteUpdate, format_labels, parse_labels,
    select_sites,
};
use tailwater_service::WorkerPool;

use crate::context::Context;
use crate::error::{ConsoleError, Result};
use crate::kafka::Kafka;
use crate::location::Location;
use crate::view::{format, prose};

/// A change to one or more edge sites.
#[derive(Clone)]
pub(crate) enum SiteChange {
    Enroll {
        enrollment: Enrollment,
        /// The client properties file with which the site connects. It contains the password.
        properties: String,
        update: SiteUpdate,
    },
    Configure {
        sites: Vec<SiteName>,
        update: SiteUpdate,
    },
    Revoke(SiteName),
}

/// Parses the optional fields `file`, `labels` and `revision`. With a revision, the update applies
/// only if the site's configuration is still at that revision. The file is parsed on a worker
/// thread.
async fn parse_update(user: &str, fields: &Location) -> Result<SiteUpdate> {
    // Browsers submit every line break as CR LF.
    let text = fields.get("file").map(|text| text.replace("\r\n", "\n"));
    let file = WorkerPool::Compute
        .run(user, move |_| text.as_deref().map(SiteFile::parse))
        .await;
    let file = file
        .map_err(|error| ConsoleError::Invalid(error.to_string()))?
        .transpose()?;

    let labels = fields.get("labels").map(parse_labels).transpose()?;
    let if_revision = fields
        .get("revision")
        .map(str::parse)
        .transpose()
        .map_err(|_| ConsoleError::Invalid("The revision must be a number.".to_owned()))?;
    Ok(SiteUpdate {
        file,
        labels,
        if_revision,
    })
}

impl SiteChange {
    pub(super) const FORMS: [&str; 4] = [
        "enroll-site",
        "configure-site",
        "configure-sites",
        "revoke-site",
    ];

    /// Parses and validates one of [`Self::FORMS`].
    pub(super) async fn parse(cx: &mut Context, form: &str, fields: &Location) -> Result<Self> {
        let name = || -> Result<SiteName> { Ok(fields.required("name")?.trim().parse()?) };
        let update = parse_update(cx.session.user.as_deref().unwrap_or_default(), fields).await?;

        Ok(match form {
            "enroll-site" => {
                let cluster = cx.client.describe_brokers().await?;

                // The field `read` lists the topics that the site may download.
                let readable = fields
                    .get("read")
                    .into_iter()
                    .flat_map(|list| list.split(','));
                let readable: Vec<_> = readable.map(|topic| topic.trim().to_owned()).collect();
                let enrollment = Enrollment::new(name()?, &readable)?;

                // The last argument is a CA certificate to embed, which the console does not have.
                let properties = enrollment.properties(
                    &cluster,
                    fields.get("upstream"),
                    cx.console.config.kafka.tls.is_some(),
                    None,
                );
                Self::Enroll {
                    enrollment,
                    properties,
                    update,
                }
            }
            "configure-site" => Self::Configure {
                sites: vec![name()?],
                // The form shows the current values, so an empty field has been cleared.
                update: SiteUpdate {
                    file: Some(update.file.unwrap_or_default()),
                    labels: Some(update.labels.unwrap_or_default()),
                    if_revision: update.if_revision,
                },
            },
            "configure-sites" => {
                let selector = parse_labels(fields.required("selector")?)?;
                Self::Configure {
                    sites: select_sites(&mut cx.client, &selector).await?,
                    update,
                }
            }
            _ => Self::Revoke(name()?),
        })
    }

    pub(super) fn describe(&self) -> Description {
        match self {
            Self::Enroll { enrollment, .. } => {
                Description::new("Enroll", "Enrolled", format!("site `{}`", enrollment.site))
            }
            Self::Configure { sites, .. } => Description::new(
                "Configure",
                "Configured",
                format!(
                    "{} (`{}`)",
                    format::counted(sites.len(), "site"),
                    format::list(sites)
                ),
            ),
            Self::Revoke(site) => Description::new("Revoke", "Revoked", format!("site `{site}`")),
        }
    }

    pub(super) fn target(&self) -> Option<Target> {
        let Self::Revoke(site) = self else {
            return None;
        };
        Some(Target::Site(site.clone()))
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        matches!(self, Self::Revoke(_)).then_some(
            "The site can forward nothing until it has new credentials. Its topics are kept.",
        )
    }

    /// Renders the details for the confirmation page, which is the only page that shows a new
    /// site's password.
    pub(super) fn preview(&self) -> Html {
        html! {
            @if let Self::Enroll { update, .. } | Self::Configure { update, .. } = self {
                @if let Some(labels) = &update.labels { p { "Labels: " code { (format_labels(labels)) } } }
                @if let Some(file) = &update.file { pre tabindex="0" { (file.text) } }
            }
            @if let Self::Enroll { properties, .. } = self {
                p.banner.warning { (prose("Save this file for the site's `--edge-upstream` before you confirm: it is not shown again. Add `ssl.ca.location` for a private CA.")) }
                pre #credentials { (properties) }
            }
        }
    }

    pub(super) async fn apply(&self, client: Kafka) -> Result<()> {
        let mut admin = FleetAdmin::new(client);
        match self {
            Self::Enroll {
                enrollment, update, ..
            } => admin.enroll(enrollment, update).await?,
            Self::Configure { sites, update } => {
                for (configured_count, site) in sites.iter().enumerate() {
                    admin.configure(site, update).await.map_err(
                        |error| match configured_count {
                            0 => error.into(),
                            _ => ConsoleError::Incomplete(format!(
                                "Only the sites before `{site}` were configured: {error}"
                            )),
                        },
                    )?;
                }
            }
            Self::Revoke(site) => admin.revoke(site).await?,
        }
        Ok(())
    }
}
