//! Plans the version that follows a view's current one, and chooses how it gets its state.

use tailwater_analytics_api::StartPosition;
use tailwater_client::Record;
use tailwater_jobs::JobError;
use tailwater_source::{Offsets, TopicSnapshot};

use super::drift::{can_replay, is_equivalent, keeps_state};
use super::ledger::{Cause, Change, Definition, Method, Positions};
use crate::error::QueryError;
use crate::views::continuous::ContinuousQuery;
use crate::views::version::{Environment, Version, block_on};
use crate::views::{ViewPlan, settings};

/// A planned version.
pub(in crate::views) enum Planned {
    /// It takes the place of the old one, with the same state and rows.
    InPlace(Box<Version>),
    /// It must be built. Its definition lacks the offsets at which it starts.
    Successor(Box<Change>),
}

fn change_to(successor: Definition, method: Method, cause: Cause) -> Planned {
    Planned::Successor(Box::new(Change {
        successor,
        method,
        cause,
    }))
}

/// Returns the version that continues `old` with `plan`, whose compiled form is `query`.
fn in_place(
    environment: &Environment,
    old: &Version,
    mut plan: ViewPlan,
    query: ContinuousQuery,
) -> Result<Planned, JobError> {
    let mut schema_id = old.definition.schema_id;
    if plan.result != old.definition.plan.result {
        plan.result.version += 1;
        schema_id = None;
    }

    let mut definition = old.definition.with_plan(plan);
    definition.schema_id = schema_id;
    definition.set_operators(&query.dataflow);
    let version = Version::new(environment, definition, query)?;
    Ok(Planned::InPlace(Box::new(version)))
}

/// Plans the version that has the query and the options in the job's settings. `has_failed_rows` is
/// whether the current version lacks rows that it cannot compute.
pub(in crate::views) fn replace(
    environment: &Environment,
    current: &Version,
    has_failed_rows: bool,
) -> Result<Planned, JobError> {
    let setup = &environment.context.setup;
    let spec = settings(&setup.spec);
    let old = &current.definition.plan;
    let requested = ViewPlan::parse(&setup.plan)?;

    // Only the types that the state has been written with can show that it is still usable.
    let mut plan = old.clone();
    plan.spec = spec.clone();
    for (name, table) in &requested.tables {
        plan.tables.entry(name.clone()).or_insert(table.clone());
    }
    if current.is_state_usable
        && let Ok(query) = environment.compile(&mut plan)
    {
        if is_equivalent(&current.query, &query) && spec.format == old.spec.format {
            return in_place(environment, current, plan, query);
        }

        // The failures above the aggregate are counted anew, so there must be none below it.
        let has_hidden_failures = has_failed_rows && query.dataflow.stateful_operators() > 1;
        if can_replay(&current.query, &query) && !has_hidden_failures {
            let successor = current.definition.successor(plan, &query.dataflow);
            return Ok(change_to(successor, Method::Replay, Cause::Replacement));
        }
    }

    if spec.sql != old.spec.sql {
        plan = ViewPlan {
            spec: spec.clone(),
            ..requested
        };
    }
    let query = environment.compile(&mut plan)?;
    let successor = current.definition.successor(plan, &query.dataflow);
    Ok(change_to(successor, Method::Rebuild, Cause::Replacement))
}

/// Plans the rebuild of a version whose state this build cannot use, with the same query.
pub(in crate::views) fn migrate(
    environment: &Environment,
    current: &Definition,
) -> Result<Planned, JobError> {
    let mut plan = current.plan.clone();
    let query = environment.compile(&mut plan)?;
    let successor = current.successor(plan, &query.dataflow);
    Ok(change_to(successor, Method::Rebuild, Cause::Drift))
}

/// Returns the plan of `old` with types that hold a record of `topic`, or `None` if there are none.
pub(in crate::views) fn wider_plan(
    environment: &Environment,
    old: &ViewPlan,
    topic: &str,
    misfit: &Record,
) -> Result<Option<ViewPlan>, JobError> {
    let context = &environment.context;
    let known = &old.tables[topic];
    let wider = if known.is_view {
        // A view publishes its columns before it writes a record with them.
        let published = ViewPlan::parse(&context.service.plan_of_view(topic)?)?;
        if published.result.version <= known.version {
            return Ok(None);
        }
        published.result
    } else {
        match known.widened(context.registry.as_ref(), misfit)? {
            Some(wider) => wider,
            None => return Ok(None),
        }
    };

    let mut plan = old.clone();
    plan.tables.insert(topic.to_owned(), wider);
    Ok(Some(plan))
}

/// Plans the version that continues `old` with a [`wider_plan`] for `topic`. `old` is the view's
/// `current` version or its successor.
pub(in crate::views) fn widen(
    environment: &Environment,
    current: &Definition,
    old: &Version,
    mut plan: ViewPlan,
    topic: &str,
) -> Result<Planned, JobError> {
    let query = environment.compile(&mut plan)?;

    let old_plan = &old.definition.plan;
    let is_kept = plan.tables[topic].continues(&old_plan.tables[topic])?
        && plan.result.reads_rows_of(&old_plan.result)?
        && keeps_state(&old.query, &query).map_err(QueryError::from)?;
    if is_kept {
        return in_place(environment, old, plan, query);
    }
    let successor = current.successor(plan, &query.dataflow);
    Ok(change_to(successor, Method::Rebuild, Cause::Drift))
}

/// Finds where a rebuild starts that no user has asked for. It fails if the rebuild would change
/// the view's earlier results, unless that `is_accepted`: a user has resumed the view with
/// `--skip-deleted`.
pub(in crate::views) fn faithful_rebuild_start(
    environment: &Environment,
    current: &Definition,
    plan: &ViewPlan,
    is_accepted: bool,
) -> Result<Positions, JobError> {
    // Reading the input again would give old orders today's prices, revive expired groups, or
    // repeat the alerts of closed windows.
    let depends_on_clock =
        plan.roles.has_lookup || plan.spec.ttl_ms.is_some() || plan.result.emits_on_close;
    if depends_on_clock && !is_accepted {
        return Err(JobError::Fatal(
            "the view would have to be rebuilt, which rewrites the final results of a lookup \
             join, a ttl or EMIT. To accept that, resume it with --skip-deleted"
                .to_owned(),
        ));
    }

    let start = rebuild_start(environment, current, plan, is_accepted)?;
    if let Some(topic) = start.incomplete_topics.first() {
        return Err(JobError::Fatal(format!(
            "the query's earlier results would change too, and retention or compaction has \
             removed records from {topic}. To rebuild the view from the remaining ones, resume \
             it with --skip-deleted"
        )));
    }
    Ok(start.positions)
}

/// Where a rebuild starts to read.
#[derive(Default)]
pub(in crate::views) struct RebuildStart {
    pub(in crate::views) positions: Positions,
    /// The topics that may lack records which the current version has read.
    pub(in crate::views) incomplete_topics: Vec<String>,
}

/// Finds where a rebuild with `plan` starts. With `allows_accepted_losses`, a topic does not count
/// as incomplete if a user has accepted its losses.
pub(in crate::views) fn rebuild_start(
    environment: &Environment,
    current: &Definition,
    plan: &ViewPlan,
    allows_accepted_losses: bool,
) -> Result<RebuildStart, JobError> {
    let setup = &environment.context.setup;
    let mut client = block_on(environment.session.connect())?;
    let mut start = RebuildStart::default();

    for name in &plan.inputs {
        let mut positions = block_on(TopicSnapshot::load(&mut client, name))?.start_offsets();
        let earlier = current.start.get(name);
        let accepted = setup
            .accepted_start(name)
            .filter(|_| allows_accepted_losses);
        let offset_in = |offsets: Option<&Offsets>, partition: &i32| {
            offsets
                .and_then(|offsets| offsets.get(partition))
                .copied()
                .unwrap_or(0)
        };

        let mut has_lost = positions.iter().any(|(partition, log_start)| {
            *log_start > offset_in(earlier, partition).max(offset_in(accepted, partition))
        });

        // Compaction removes a stream's records too, and leaves the log start as it is.
        let table = &plan.tables[name];
        if !plan.latest_topics.contains(name) && !table.is_view && accepted.is_none() {
            let policies = block_on(Box::pin(
                client.topic_config_values(&[name], "cleanup.policy"),
            ));
            let policy = policies.unwrap_or_default().remove(name.as_str());
            has_lost |= policy.is_some_and(|policy| policy.contains("compact"));
        }

        // A view that has been rebuilt has written all its rows again.
        let known = current.plan.tables.get(name);
        let is_rewritten = table.is_append_only
            && known.is_some_and(|known| known.first_version != table.first_version);
        if has_lost && earlier.is_some() && !is_rewritten {
            start.incomplete_topics.push(name.clone());
        }

        if setup.spec.start == StartPosition::Latest && !plan.roles.tables.contains(name) {
            for (partition, position) in &mut positions {
                *position = offset_in(setup.start(name), partition).max(*position);
            }
        }
        start.positions.insert(name.clone(), positions);
    }
    Ok(start)
}
