//! The steps of `tailwater apply`, which makes a cluster match a YAML file: planning, validation
//! and execution.
//!
//! A caller runs [`Reconciler::plan`], [`Reconciler::check`], [`execute`] and
//! [`Reconciler::wait_until_visible`], in that order. The steps print nothing, so that the command
//! and the HTTP API can share them.
//!
//! - The *spec* is the parsed file.
//! - A *problem* is a finding that forbids applying any change.
//! - The *plan* is the ordered list of changes, together with the problems.
//! - To *prune* is to also delete what the file does not list.
//! - A *link* copies topics from another cluster.
//! - A *mirror* is such a copy.
//! - A *job*, such as a view, runs in the analytics service.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tailwater_analytics_api::{AnalyticsClient, AnalyticsError, JobKind};
use tailwater_apply_api::{ApplyOptions, ChangeOutcome};
use tailwater_client::{Error, block_on};
use tailwater_metadata::config::{DataLoss, PROTECTION_CONFIG};
use tailwater_schema::{RegistryClient, RegistryError};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::counted;

use super::change::{Action, Change};
use super::plan::Plan;
use super::spec::{Problem, Spec};
use super::state::{ApplyScope, ClusterState, fenced_broker_warnings};
use super::{connectors, jobs, links, origin, schemas, users};
use crate::configs::data_loss;

/// How long to wait for the brokers to report the applied changes.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(10);
const PROPAGATION_POLL: Duration = Duration::from_millis(100);

const REQUEST_TIMED_OUT: i16 = 7;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
const INVALID_REQUEST: i16 = 42;

/// The clients of a cluster's services. Each is requested only if the file needs it.
pub(super) trait Services {
    fn registry(&self) -> anyhow::Result<RegistryClient>;
    fn analytics(&self) -> anyhow::Result<AnalyticsClient>;
    fn analytics_if_known(&self) -> anyhow::Result<Option<AnalyticsClient>>;
}

/// One run of `apply`.
pub(super) struct Reconciler<'a> {
    pub(super) spec: &'a Spec,
    pub(super) options: ApplyOptions,
    pub(super) scope: &'a ApplyScope,
    /// The principal of the client, if it is known.
    pub(super) caller: Option<String>,
    pub(super) services: &'a dyn Services,
}

impl Reconciler<'_> {
    /// Reads the cluster, and computes the changes.
    pub(super) fn plan(&self, client: &mut BlockingClient) -> anyhow::Result<Plan> {
        let spec = self.spec;
        let prunes = self.options.prune;
        let caller = self.caller.as_deref();

        let state = ClusterState::read(client, Some(spec), self.scope)?;
        let mut plan = Plan::new(spec, &state, prunes, caller);

        for change in &mut plan.changes {
            if let Action::AlterConfigs(resource, changes) = &change.action {
                change.destructive = data_loss(client, resource, changes)?.map(DataLoss::reason);
            }
        }

        // The broker would refuse to delete a protected topic, which would stop the run halfway.
        let protection =
            block_on(client.topic_config_values(&plan.deleted_topics(), PROTECTION_CONFIG))?;
        plan.keep_topics(|topic| protection.get(topic).is_some_and(|value| value == "true"));

        // Mirrors belong to their links, so they are never pruned as topics.
        if let Some(desired) = &spec.links {
            links::plan(client, desired, prunes, &mut plan)?;
        }
        if prunes && spec.topics.is_some() {
            let mirrors = links::mirrors(client)?;
            plan.keep_topics(|topic| mirrors.contains(topic));
        }

        if let Some(subjects) = &spec.schemas {
            let registry = self.services.registry()?;
            // Schemas come first, so that they exist when a topic begins to require them.
            plan.changes
                .splice(..0, schemas::plan(&registry, subjects, prunes)?);
        }

        for (kind, specs) in &spec.jobs {
            jobs::plan(&self.services.analytics()?, *kind, specs, prunes, &mut plan)?;
        }
        if let Some(entries) = &spec.connectors {
            connectors::plan(&self.services.analytics()?, entries, prunes, &mut plan)?;
        }
        jobs::order(&mut plan.changes);
        if let Some(desired) = &spec.users {
            users::plan(client, desired, self.scope, prunes, caller, &mut plan)?;
        }

        // A view's topic is deleted only together with the view. If the service is not available,
        // the plan shows that topic like any other deletion.
        if !plan.deleted_topics().is_empty()
            && let Some(service) = self.services.analytics_if_known()?
            && let Ok(Some(views)) = jobs::export(&service, JobKind::View)
        {
            plan.keep_topics(|topic| views.contains_key(topic));
        }
        Ok(plan)
    }

    /// Adds a problem for each change that is not allowed, or that the cluster would reject.
    /// Returns warnings.
    pub(super) fn check(
        &self,
        client: &mut BlockingClient,
        plan: &mut Plan,
    ) -> anyhow::Result<Vec<String>> {
        let options = self.options;
        let mut warnings = Vec::new();
        let mut unvalidated = 0;
        if options.prune && self.spec.brokers.is_some() {
            warnings = fenced_broker_warnings(client)?;
        }

        // Changes of ACLs and users cannot be validated, so check the permission that they need
        // instead.
        let needs_alter = plan.changes.iter().find_map(|change| match change.action {
            Action::AddAcl(_) | Action::RemoveAcl(_) => Some(("acls", "ACLs")),
            Action::User(_) => Some(("users", "users")),
            _ => None,
        });

        if !options.diff
            && let Some((section, what)) = needs_alter
            && !block_on(client.may_alter_cluster())?
        {
            let message = format!("changing {what} needs the ALTER permission on the cluster");
            plan.problems.push(Problem::new(&[section], message));
            plan.is_denied = true;
        }

        for change in &plan.changes {
            if !options.allow_destructive
                && let Some(reason) = change.destructive
            {
                let message =
                    format!("{change}: {reason}; add --allow-destructive if that is intended");
                plan.problems.push(change.problem(message));
            }

            // A remote caller must not make a broker open a file. Skip the validation too, because
            // even that would open the file.
            if self.spec.is_remote
                && let Some(key) = origin::broker_file_key(change)
            {
                let message =
                    format!("{key} names a file of the broker: use `tailwater configs set`");
                plan.problems.push(change.problem(message));
                continue;
            }

            // Let the cluster validate the change.
            match change.send(client, true) {
                Ok(()) => {}
                // A CI pipeline may run `--diff` with credentials that can only read.
                Err(error) if options.diff && is_denial(&error) => unvalidated += 1,
                Err(error) if rejection_code(&error).is_some() => {
                    plan.is_denied |= is_denial(&error);
                    plan.problems.push(change.problem(error.to_string()));
                }
                Err(error) => {
                    return Err(error).context("cannot validate the changes, nothing was changed");
                }
            }
        }

        if unvalidated > 0 {
            warnings.push(format!(
                "this user may not make or validate {}",
                counted(unvalidated, "change")
            ));
        }

        // A lockout is a change that takes away the caller's own access. It is a problem unless the
        // user has allowed it.
        if !options.allow_lockout {
            plan.problems.extend(plan.lockout.take());
        }
        Ok(warnings)
    }

    /// Waits until the cluster reports the applied state, and returns a warning if it does not in
    /// time. Kafka's brokers learn of a change only after the change is acknowledged.
    pub(super) fn wait_until_visible(&self, client: &mut BlockingClient) -> Option<String> {
        let deadline = Instant::now() + PROPAGATION_TIMEOUT;

        // Some brokers cannot compare passwords. A password change then appears in every new plan,
        // so do not wait for it to disappear.
        let is_pending = |change: &&Change| !matches!(&change.action, Action::User(user) if user.is_unverifiable);

        // Plan again until no change is left.
        loop {
            let difference = match self.plan(client) {
                Ok(plan) => {
                    let change = plan.changes.iter().find(is_pending)?;
                    format!("it still needs this change: {change}")
                }
                Err(error) => format!("{error:#}"),
            };
            if Instant::now() >= deadline {
                return Some(format!(
                    "cannot confirm that the cluster now matches the file: {difference}"
                ));
            }
            std::thread::sleep(PROPAGATION_POLL);
        }
    }
}

/// Returns Kafka's error code, or the closest one for a service's error, if a change was rejected.
fn rejection_code(error: &anyhow::Error) -> Option<i16> {
    match (error.downcast_ref(), error.downcast_ref()) {
        (Some(AnalyticsError::Rejected { status, .. }), _)
        | (_, Some(RegistryError::Rejected { status, .. })) => match *status {
            403 => Some(TOPIC_AUTHORIZATION_FAILED),
            ..500 => Some(INVALID_REQUEST),
            _ => None,
        },
        _ => error.downcast_ref::<Error>()?.code(),
    }
}

/// Returns whether a request failed for lack of a permission.
pub(super) fn is_denial(error: &anyhow::Error) -> bool {
    matches!(
        rejection_code(error),
        Some(TOPIC_AUTHORIZATION_FAILED | CLUSTER_AUTHORIZATION_FAILED)
    )
}

/// Returns whether a request that failed is known to have had no effect.
pub(super) fn is_rejection(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<Error>() {
        Some(error) => matches!(error, Error::Broker(_)) && error.code() != Some(REQUEST_TIMED_OUT),
        None => rejection_code(error).is_some(),
    }
}

/// Applies the changes in order, and reports the outcome of each with its index. Stops at the first
/// failure.
pub(super) fn execute(
    client: &mut BlockingClient,
    changes: &[Change],
    mut report: impl FnMut(usize, ChangeOutcome),
) -> anyhow::Result<()> {
    for (index, change) in changes.iter().enumerate() {
        let Err(error) = change.send(client, false) else {
            report(index, ChangeOutcome::Applied);
            continue;
        };

        // After a timeout or a lost connection, the change may still have taken effect.
        if is_rejection(&error) {
            report(index, ChangeOutcome::Failed)
        } else {
            report(index, ChangeOutcome::Unknown)
        }
        for skipped in index + 1..changes.len() {
            report(skipped, ChangeOutcome::NotApplied);
        }

        let all = counted(changes.len(), "change");
        return Err(error).context(format!(
            "stopped after applying {index} of {all}; apply the file again to continue"
        ));
    }
    Ok(())
}
