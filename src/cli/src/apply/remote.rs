//! Runs `tailwater apply` for a caller of the HTTP API, who sends a YAML file that the cluster is
//! to match.
//!
//! The HTTP service calls [`apply_remote_file`] for each request. It takes the same steps as the
//! command: parse the file, compute the list of changes (the *plan*), validate the plan and execute
//! it. It returns the outcome as a report instead of printing it, and the file cannot refer to this
//! host's files or environment.

use anyhow::Context as _;
use tailwater_analytics_api::AnalyticsClient;
use tailwater_apply_api::{
    ApplyOptions, ApplyReport, ApplyRequest, ApplyStatus, ApplyTarget, ChangeOutcome, PlannedChange,
};
use tailwater_client::{Client, Thread, block_on};
use tailwater_schema::RegistryClient;
use tailwater_terminal::{Usage, counted, one_line};

use super::change::Change;
use super::origin::Origin;
use super::reconciler::{self, Reconciler, Services};
use super::{ApplyScope, Source, lockout};

impl Services for ApplyTarget {
    fn registry(&self) -> anyhow::Result<RegistryClient> {
        self.registry.clone().with_context(|| missing("registry"))
    }

    fn analytics(&self) -> anyhow::Result<AnalyticsClient> {
        self.analytics.clone().with_context(|| missing("analytics"))
    }

    fn analytics_if_known(&self) -> anyhow::Result<Option<AnalyticsClient>> {
        Ok(self.analytics.clone())
    }
}

fn missing(service: &str) -> Usage {
    Usage(format!(
        "the file needs the {service} service: start the HTTP API with it, or with \
         --services-{service}-url"
    ))
}

/// Applies a file from another host. This is the implementation of
/// [`tailwater_apply_api::ApplyFile`].
pub fn apply_remote_file(
    request: &ApplyRequest,
    options: ApplyOptions,
    target: &ApplyTarget,
) -> ApplyReport {
    apply_within(&ApplyScope::Cluster, request, options, target)
}

/// Like [`apply_remote_file`], but reads and prunes only within `scope`.
pub fn apply_within(
    scope: &ApplyScope,
    request: &ApplyRequest,
    options: ApplyOptions,
    target: &ApplyTarget,
) -> ApplyReport {
    let mut report = ApplyReport::default();
    let verdict = run(scope, request, options, target, &mut report)
        .unwrap_or_else(|error| Verdict::new(status_of(&error), format!("{error:#}")));
    report.status = verdict.status;
    report.message = verdict.message;
    report
}

fn status_of(error: &anyhow::Error) -> ApplyStatus {
    if error.is::<Usage>() {
        ApplyStatus::Invalid
    } else if reconciler::is_denial(error) {
        ApplyStatus::Denied
    } else if reconciler::is_rejection(error) {
        ApplyStatus::Rejected
    } else {
        ApplyStatus::Unavailable
    }
}

/// The status of a report, with its explanation for the user.
struct Verdict {
    status: ApplyStatus,
    message: String,
}

impl Verdict {
    fn new(status: ApplyStatus, message: String) -> Self {
        Self { status, message }
    }
}

/// Returns the verdict, and fills in the rest of `report` as far as it gets.
fn run(
    scope: &ApplyScope,
    request: &ApplyRequest,
    options: ApplyOptions,
    target: &ApplyTarget,
    report: &mut ApplyReport,
) -> anyhow::Result<Verdict> {
    let source = Source {
        name: "file".to_owned(),
        text: request.file.clone(),
    };
    let spec = source.parse(Origin::Remote(&request.secrets))?;
    let reconciler = Reconciler {
        spec: &spec,
        options,
        scope,
        caller: lockout::caller(&target.kafka),
        services: target,
    };

    // Compute and validate the plan.
    let mut client = block_on(Client::connect(Thread::default(), target.kafka.clone()))?;
    let mut plan = reconciler.plan(&mut client)?;
    report.changes = plan.changes.iter().map(planned).collect();
    for line in plan.changes.iter().flat_map(Change::diff_lines) {
        report.diff.extend([&*one_line(&line), "\n"]);
    }
    report.warnings = reconciler.check(&mut client, &mut plan)?;

    // Apply the plan only if it has no problems and the caller asked for more than a diff.
    let count = counted(plan.changes.len(), "change");
    Ok(if plan.is_denied {
        Verdict::new(ApplyStatus::Denied, source.describe(&plan.problems))
    } else if !plan.problems.is_empty() {
        Verdict::new(ApplyStatus::Rejected, source.describe(&plan.problems))
    } else if plan.changes.is_empty() {
        Verdict::new(
            ApplyStatus::InSync,
            "the cluster matches the file".to_owned(),
        )
    } else if options.diff {
        Verdict::new(ApplyStatus::Differs, format!("{count} to apply"))
    } else {
        reconciler::execute(&mut client, &plan.changes, |index, outcome| {
            report.changes[index].outcome = outcome
        })?;
        report
            .warnings
            .extend(reconciler.wait_until_visible(&mut client));
        Verdict::new(ApplyStatus::Applied, format!("applied {count}"))
    })
}

fn planned(change: &Change) -> PlannedChange {
    PlannedChange {
        action: change.verb().to_owned(),
        resource: change.resource(),
        changes: change.details.clone(),
        destructive: change.destructive.map(str::to_owned),
        outcome: ChangeOutcome::NotApplied,
    }
}
