//! Binds a confirmation to the objects that it was shown for.
//!
//! A change names its objects, but a confirmation can stay open for minutes. Meanwhile somebody may
//! delete a topic and create another with the same name. The console therefore notes each
//! [`Target`]'s identity when it plans the change, and applies the change only if all are the same.

use tailwater_analytics_api::JobKind;
use tailwater_fleet::{SiteName, describe_site};

use crate::context::Console;
use crate::error::{ConsoleError, Result};
use crate::kafka::{self, Kafka};
use crate::session::Session;

/// An existing object that a change modifies or deletes.
#[derive(Clone)]
pub(super) enum Target {
    Topic(String),
    Group(String),
    Job(JobKind, String),
    Connector(String),
    /// A subject, or one of its versions.
    Schema(String, Option<i32>),
    Site(SiteName),
}

impl Target {
    /// Returns the object's ID. For an object without one, returns the state that the change would
    /// destroy.
    async fn identity(
        &self,
        console: &Console,
        session: &Session,
        client: &mut Kafka,
    ) -> Result<String> {
        Ok(match self.clone() {
            Self::Topic(name) => {
                let topic = kafka::topic(client, &name).await?;
                kafka::topic_id(&topic).unwrap_or_default()
            }
            Self::Group(name) => format!("{:?}", Box::pin(client.committed(&name)).await?),
            Self::Job(kind, name) => {
                let job = console.analytics(session, move |service| service.job(kind, &name));
                job.await?.id
            }
            Self::Connector(name) => {
                let info = console.analytics(session, move |service| service.connector_info(&name));
                format!("{:?}", info.await?.config)
            }
            Self::Schema(subject, version) => {
                let found = console
                    .call_registry(session, move |registry| registry.version(&subject, version))
                    .await?;
                format!("{} {}", found.version, found.id)
            }
            // Each enrollment has its own user.
            Self::Site(name) => {
                let site = Box::pin(describe_site(client, &name)).await?;
                site.user.unwrap_or_default()
            }
        })
    }

    /// Says what has happened if the identity differs.
    fn replacement(&self) -> String {
        match self {
            Self::Topic(name) => format!("Topic `{name}` has been deleted and created again"),
            Self::Group(name) => format!("The offsets of group `{name}` have changed"),
            Self::Job(kind, name) => {
                format!("The {kind} `{name}` has been deleted and created again")
            }
            Self::Connector(name) => format!("The properties of connector `{name}` have changed"),
            Self::Schema(subject, _) => format!("Subject `{subject}` has changed"),
            Self::Site(name) => format!("Site `{name}` has been revoked or enrolled again"),
        }
    }
}

/// The targets of a change, with the identities that they had when the change was planned.
#[derive(Clone)]
pub(super) struct Targets(Vec<(Target, String)>);

impl Targets {
    pub(super) async fn identify(
        console: &Console,
        session: &Session,
        client: &mut Kafka,
        targets: Vec<Target>,
    ) -> Result<Self> {
        let mut identified = Vec::new();
        for target in targets {
            let identity = Box::pin(target.identity(console, session, client)).await?;
            identified.push((target, identity));
        }
        Ok(Self(identified))
    }

    /// Returns the confirmation's lines with the IDs of topics and jobs.
    pub(super) fn details(&self) -> Vec<(String, String)> {
        let mut lines = Vec::new();
        for (target, id) in &self.0 {
            let label = match target {
                _ if id.is_empty() => continue,
                Target::Topic(_) if self.0.len() == 1 => "Topic ID".to_owned(),
                Target::Topic(name) => format!("Topic ID of {name}"),
                Target::Job(..) => "ID".to_owned(),
                _ => continue,
            };
            lines.push((label, id.clone()));
        }
        lines
    }

    /// Fails if a target is gone, or is no longer the one that the user was shown.
    pub(super) async fn check(
        &self,
        console: &Console,
        session: &Session,
        client: &mut Kafka,
    ) -> Result<()> {
        for (target, planned) in &self.0 {
            if Box::pin(target.identity(console, session, client)).await? != *planned {
                return Err(ConsoleError::Outdated(format!(
                    "{} since this confirmation was shown.",
                    target.replacement()
                )));
            }
        }
        Ok(())
    }
}
