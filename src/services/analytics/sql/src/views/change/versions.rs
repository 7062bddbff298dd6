//! The versions of a running view, and the transitions between them.
//!
//! A transition happens only right after a commit, when the store has all that the versions know.
//! The new plan is committed first and then *published* to the service, from which SQL queries and
//! dependants get the view's columns. Only then may records with the new columns be written.

use tailwater_analytics_api::{ErrorPolicy, RebuildStatus};
use tailwater_client::Record;
use tailwater_dataflow::StateStore;
use tailwater_jobs::{InputPartition, JobError, Outputs};

use super::ledger::{Cause, Change, Definition, Failure, Ledger, Method, Positions};
use super::planning::{self, Planned};
use super::staging;
use super::successor::{Successor, Turn};
use crate::views::version::{Environment, Version, failed};
use crate::views::{StoredTable, ViewPlan, settings};

/// What follows from a record that the current version's types cannot hold.
pub(in crate::views) enum Widening {
    /// A transition is due, after which the record fits.
    Due,
    /// Wider types would not hold it either.
    Useless,
    /// The view cannot get the wider types, for this reason.
    Refused(String),
}

/// The current version of a view, and its successor if it has one.
pub(in crate::views) struct Versions {
    pub(in crate::views) current: Version,
    /// `None` until the successor's first turn in this run.
    successor: Option<Successor>,
    ledger: Ledger,
    /// A transition that waits for the next commit.
    planned: Option<Planned>,
    /// Whether the job's settings have been compared with the current version in this run.
    has_reviewed_settings: bool,
    /// Whether they differed from it when the run started.
    is_outdated: bool,
    /// Whether the service has been told about the last transition.
    is_published: bool,
    published_plan: String,
    /// Whether the current version has met a record or work at which it would fail the view.
    is_stuck: bool,
    /// The last types that were refused, so that further records like that are rejected cheaply.
    refused: Option<(StoredTable, String)>,
    /// A message for the user, which the caller takes.
    pub(in crate::views) warning: Option<String>,
}

/// Returns whether trying again would not help.
fn is_final(error: &JobError) -> bool {
    use JobError::{Fatal, Forbidden, Invalid, NotFound};
    matches!(error, Invalid(_) | Fatal(_) | Forbidden(_) | NotFound(_))
}

impl Versions {
    /// Continues with the versions that the store has, or starts with the view's first plan.
    pub(in crate::views) fn open(
        environment: &Environment,
        first: &ViewPlan,
        store: &mut StateStore,
    ) -> Result<Self, JobError> {
        let stored = Ledger::load(store)?;
        let is_new = stored.is_none();
        let mut ledger = stored.unwrap_or_else(|| {
            let setup = &environment.context.setup;
            let start = |name: &String| Some((name.clone(), setup.start(name)?.clone()));
            let start = first.inputs.iter().filter_map(start).collect();
            Ledger::new(Definition::first(first.clone(), start))
        });

        let mut current = if is_new {
            Version::create(environment, ledger.current.clone())?
        } else {
            Version::open(environment, ledger.current.clone(), store)?
        };
        if current.is_state_usable {
            current.start(store)?;
            let was_unusable = ledger.unusable_since.take().is_some();
            if was_unusable || current.definition.operators != ledger.current.operators {
                ledger.current = current.definition.clone();
                ledger.save(store).map_err(failed)?;
            }
        } else if ledger.unusable_since.is_none() {
            // A change may rely on that state, so it is planned again.
            ledger.discard_change();
            ledger.failed_widening = None;
            ledger.unusable_since = Some(environment.context.setup.revision());
            ledger.save(store).map_err(failed)?;
        }

        Ok(Self {
            is_outdated: ledger.current.plan.spec != *settings(&environment.context.setup.spec),
            current,
            successor: None,
            ledger,
            planned: None,
            has_reviewed_settings: false,
            is_published: false,
            published_plan: environment.context.setup.published_plan.clone(),
            is_stuck: false,
            refused: None,
            warning: None,
        })
    }

    /// Returns whether the current version must not get records or do work now.
    pub(in crate::views) fn is_at_standstill(&self) -> bool {
        let waits_for_successor = self.ledger.change.as_ref().is_some_and(|change| {
            self.is_stuck
                || change.cause == Cause::Drift
                || change.method == Method::Replay
                || self
                    .successor
                    .as_ref()
                    .is_some_and(Successor::needs_standstill)
        });
        waits_for_successor
            || !self.current.is_state_usable
            || !self.is_published
            || !self.has_reviewed_settings
            || self.planned.is_some()
            || self.is_switching()
    }

    fn is_switching(&self) -> bool {
        self.ledger.current.plan.result.is_switching
    }

    /// Returns whether [`Versions::step`] has anything to do.
    pub(in crate::views) fn is_changing(&self) -> bool {
        self.is_at_standstill() || self.ledger.change.is_some() || !self.ledger.garbage.is_empty()
    }

    /// Stops the current version, which cannot continue, if a successor may take over. Returns
    /// whether there is one.
    pub(in crate::views) fn wait_for_successor(&mut self) -> bool {
        self.is_stuck = self.ledger.change.is_some();
        self.is_stuck
    }

    /// Does the next part of a change. It must follow a commit, and be followed by one. `target` has
    /// the offsets of that commit.
    pub(in crate::views) fn step(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        target: &Positions,
        outputs: &mut Outputs,
    ) -> Result<(), JobError> {
        if !self.is_published {
            self.publish(environment)
        } else if self.is_switching() {
            self.write_staged_rows(store, outputs)
        } else if let Some(planned) = self.planned.take() {
            self.adopt(planned, store)
        } else if !self.has_reviewed_settings {
            self.has_reviewed_settings = true;
            self.review_settings(environment, store)
        } else if !self.ledger.garbage.is_empty() {
            self.ledger.collect_garbage(store).map_err(failed)
        } else if !self.current.is_state_usable && self.ledger.change.is_none() {
            self.migrate(environment, store)
        } else {
            match self.run_successor(environment, store, target, outputs) {
                Err(error) if is_final(&error) => self.give_up(environment, store, &error),
                outcome => outcome,
            }
        }
    }

    /// Starts to rebuild the state, which another build has planned differently.
    fn migrate(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
    ) -> Result<(), JobError> {
        let planned = match &self.ledger.failed_widening {
            Some(failure) => Err(JobError::Fatal(format!(
                "a rebuild has failed: {}",
                failure.reason
            ))),
            None => planning::migrate(environment, &self.current.definition)
                .and_then(|planned| self.with_rebuild_start(environment, planned)),
        };
        match planned {
            Ok(planned) => self.adopt(planned, store),
            Err(error) if is_final(&error) => Err(JobError::Fatal(format!(
                "this release plans the view's query differently, and cannot use its state: {error}"
            ))),
            Err(error) => Err(error),
        }
    }

    fn publish(&mut self, environment: &Environment) -> Result<(), JobError> {
        let context = &environment.context;
        let plan = &self.ledger.current.plan;

        // The job reads the topics of both queries until a replacement is complete.
        let is_settled = plan.spec == *settings(&context.setup.spec)
            && self.ledger.change.is_none()
            && !self.is_switching();
        let has_unused_topics = context.setup.input_count() > plan.inputs.len();
        let needed_topics = (is_settled && has_unused_topics).then(|| plan.inputs.clone());

        let json = plan.to_json();
        if json != self.published_plan || needed_topics.is_some() {
            context.service.publish_plan(json.clone(), needed_topics)?;
        }
        self.published_plan = json;
        self.is_published = true;
        Ok(())
    }

    fn write_staged_rows(
        &mut self,
        store: &mut StateStore,
        outputs: &mut Outputs,
    ) -> Result<(), JobError> {
        if staging::drain(store, self.current.writer(outputs)).map_err(failed)? {
            self.current.definition.plan.result.is_switching = false;
            self.save_current(store)?;
        }
        Ok(())
    }

    fn save_current(&mut self, store: &mut StateStore) -> Result<(), JobError> {
        self.ledger.current = self.current.definition.clone();
        self.is_published = false;
        self.refused = None;
        self.ledger.save(store).map_err(failed)
    }

    fn adopt(&mut self, planned: Planned, store: &mut StateStore) -> Result<(), JobError> {
        match planned {
            Planned::InPlace(version) => {
                self.current = *version;
                self.current.start(store)?;
                self.save_current(store)
            }
            Planned::Successor(change) => {
                self.discard_change();
                self.ledger.change = Some(*change);
                self.ledger.save(store).map_err(failed)
            }
        }
    }

    fn discard_change(&mut self) -> Option<Change> {
        self.successor = None;
        self.is_stuck = false;
        self.ledger.discard_change()
    }

    /// Starts, continues or ends a replacement, so that the view gets the query in its settings.
    fn review_settings(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
    ) -> Result<(), JobError> {
        let setup = &environment.context.setup;
        let wanted = settings(&setup.spec);
        let revision = setup.revision();
        let ledger = &mut self.ledger;
        ledger
            .failed_replacement
            .take_if(|failure| failure.revision != revision);
        ledger
            .failed_widening
            .take_if(|failure| failure.revision != revision);

        let next = ledger
            .change
            .as_ref()
            .map_or(&ledger.current, |change| &change.successor);
        if next.plan.spec == *wanted || ledger.failed_replacement.is_some() {
            return Ok(());
        }

        self.discard_change();
        self.is_published = false;
        if self.ledger.current.plan.spec != *wanted {
            match self.plan_replacement(environment, store) {
                Ok(planned) => self.planned = Some(planned),
                Err(error) if is_final(&error) => {
                    let reason = error.to_string();
                    self.ledger.failed_replacement = Some(Failure { revision, reason });
                }
                Err(error) => return Err(error),
            }
        }
        self.ledger.save(store).map_err(failed)
    }

    fn plan_replacement(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
    ) -> Result<Planned, JobError> {
        let has_failed_rows = self.current.failed_rows(store)?.is_some();
        let planned = planning::replace(environment, &self.current, has_failed_rows)?;
        self.with_rebuild_start(environment, planned)
    }

    /// Finds where a replacement or a migration starts to read, if it is a rebuild.
    fn with_rebuild_start(
        &mut self,
        environment: &Environment,
        mut planned: Planned,
    ) -> Result<Planned, JobError> {
        let Planned::Successor(change) = &mut planned else {
            return Ok(planned);
        };
        let current = &self.current.definition;
        let plan = &change.successor.plan;

        if let Some(revision) = self.ledger.unusable_since {
            // The user did not expect a rebuild, and an earlier `--skip-deleted` had another cause.
            let setup = &environment.context.setup;
            let mut topics = plan.inputs.iter();
            let is_accepted = setup.revision() != revision
                && topics.any(|topic| setup.accepted_start(topic).is_some());
            change.successor.start =
                planning::faithful_rebuild_start(environment, current, plan, is_accepted)?;
        } else if change.method == Method::Rebuild {
            let allows_accepted_losses = true;
            let start =
                planning::rebuild_start(environment, current, plan, allows_accepted_losses)?;
            change.successor.start = start.positions;
            if let Some(topic) = start.incomplete_topics.first() {
                self.warning = Some(format!(
                    "the new query had to read its input again, and lacks the records that \
                     retention or compaction has removed from {topic}"
                ));
            }
        }
        Ok(planned)
    }

    /// Plans wider types for a record that the current version cannot hold.
    pub(in crate::views) fn widen(
        &mut self,
        environment: &Environment,
        topic: &str,
        misfit: &Record,
    ) -> Result<Widening, JobError> {
        let old = &self.current.definition.plan;
        let Some(plan) = planning::wider_plan(environment, old, topic, misfit)? else {
            return Ok(Widening::Useless);
        };
        let table = plan.tables[topic].clone();
        if let Some((refused, reason)) = &self.refused
            && *refused == table
        {
            return Ok(Widening::Refused(reason.clone()));
        }

        match self.plan_widening(environment, plan, topic) {
            // The replacement that is under way gets to this record sooner than a rebuild would.
            Ok(Planned::Successor(_)) if self.wait_for_successor() => {}
            Ok(planned) => self.planned = Some(planned),
            Err(error) if is_final(&error) => {
                self.refused = Some((table, error.to_string()));
                return Ok(Widening::Refused(error.to_string()));
            }
            Err(error) => return Err(error),
        }
        Ok(Widening::Due)
    }

    fn plan_widening(
        &self,
        environment: &Environment,
        plan: ViewPlan,
        topic: &str,
    ) -> Result<Planned, JobError> {
        let current = &self.current.definition;
        let mut planned = planning::widen(environment, current, &self.current, plan, topic)?;
        let Planned::Successor(change) = &mut planned else {
            return Ok(planned);
        };
        if let Some(failure) = &self.ledger.failed_widening {
            return Err(JobError::Fatal(format!(
                "a rebuild has failed: {}",
                failure.reason
            )));
        }

        let plan = &change.successor.plan;
        let is_accepted = environment.context.setup.accepted_start(topic).is_some();
        change.successor.start =
            planning::faithful_rebuild_start(environment, current, plan, is_accepted)?;
        Ok(planned)
    }

    /// Gives the successor a turn, and switches to it if it is ready.
    fn run_successor(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        target: &Positions,
        outputs: &Outputs,
    ) -> Result<(), JobError> {
        let Some(change) = &self.ledger.change else {
            return Ok(());
        };
        let setup = &environment.context.setup;
        if store.size_bytes() / 2 > setup.limits.state_bytes {
            return Err(JobError::Fatal(
                "the old and the new state together exceed twice --analytics-view-state".to_owned(),
            ));
        }

        let mut successor = match self.successor.take() {
            Some(successor) => successor,
            None => {
                let version = Version::open(environment, change.successor.clone(), store)?;
                if !version.is_state_usable {
                    // Another build has started the change. Whatever caused it starts it again.
                    self.discard_change();
                    self.has_reviewed_settings = false;
                    return self.ledger.save(store).map_err(failed);
                }
                Successor::open(version, change, store)?
            }
        };
        successor.version.adopt_limits(outputs);

        match successor.take_turn(environment, store, &self.current, target)? {
            Turn::Unfinished => self.successor = Some(successor),
            Turn::Misfit(input, record, reason) => {
                self.widen_successor(environment, store, successor, (&input, &record), &reason)?
            }
            Turn::Ready => self.switch(environment, store, successor)?,
        }
        Ok(())
    }

    /// Widens the successor's types for a record, which does not fit for `reason`. The successor has
    /// no uncommitted changes.
    fn widen_successor(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        mut successor: Successor,
        (input, misfit): (&InputPartition, &Record),
        reason: &str,
    ) -> Result<(), JobError> {
        let old = &successor.version;
        let topic = &input.topic;
        let current = &self.current.definition;
        let plan = planning::wider_plan(environment, &old.definition.plan, topic, misfit)?;
        let planned = plan.map(|plan| planning::widen(environment, current, old, plan, topic));

        match (planned, &mut self.ledger.change) {
            (Some(Ok(Planned::InPlace(version))), Some(change)) => {
                change.successor = version.definition.clone();
                successor.replace_version(*version);
                self.ledger.save(store).map_err(failed)?;
            }
            // Start again from the same offsets.
            (Some(Ok(Planned::Successor(mut change))), _) => {
                change.cause = successor.cause;
                change.successor.start.clone_from(&old.definition.start);
                return self.adopt(Planned::Successor(change), store);
            }
            (Some(Err(error)), _) if !is_final(&error) => return Err(error),
            (Some(Err(error)), _) => successor.reject(
                environment,
                input,
                misfit,
                &refusal(reason, &error.to_string()),
            )?,
            _ if successor.version.query.ignore_new_columns(input) => {}
            _ => successor.reject(environment, input, misfit, reason)?,
        }
        self.successor = Some(successor);
        Ok(())
    }

    fn switch(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        successor: Successor,
    ) -> Result<(), JobError> {
        // A new query that cannot compute all its rows would make the view unreadable.
        if successor.cause == Cause::Replacement
            && environment.context.setup.spec.on_error == ErrorPolicy::Stop
            && let Some((_, reason)) = successor.version.failed_rows(store)?
        {
            return Err(JobError::Fatal(reason));
        }

        let left_out = successor.left_out();
        if left_out > 0 {
            self.warning = Some(format!(
                "the rebuild has left out {left_out} records that were late or could not be \
                 processed"
            ));
        }

        self.current = successor.finish(store)?;
        self.is_stuck = false;
        if let Some(change) = &mut self.ledger.change {
            change.successor = self.current.definition.clone();
        }
        self.ledger.switch();
        self.current.definition = self.ledger.current.clone();
        self.save_current(store)
    }

    fn give_up(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
        error: &JobError,
    ) -> Result<(), JobError> {
        let failure = Some(Failure {
            revision: environment.context.setup.revision(),
            reason: error.to_string(),
        });
        match self.discard_change().map(|change| change.cause) {
            Some(Cause::Drift) => self.ledger.failed_widening = failure,
            _ => self.ledger.failed_replacement = failure,
        }
        self.ledger.save(store).map_err(failed)
    }

    /// Adds the successor's changes to the next commit.
    pub(in crate::views) fn flush_successor(
        &mut self,
        environment: &Environment,
        store: &mut StateStore,
    ) -> Result<(), JobError> {
        match self
            .successor
            .as_mut()
            .map(|successor| successor.flush(store))
        {
            Some(Err(error)) if is_final(&error) => self.give_up(environment, store, &error),
            outcome => outcome.unwrap_or(Ok(())),
        }
    }

    /// Returns the offsets that count as processed during a change, given those that the job has
    /// `committed`. The view thus has a lag until it has switched.
    pub(in crate::views) fn finished_offsets(&self, committed: &Positions) -> Option<Positions> {
        if self.status() != Some(RebuildStatus::Running) {
            return None;
        }

        let rebuilt = self.successor.as_ref().and_then(Successor::positions);
        let mut finished = committed.clone();
        for (topic, offsets) in &mut finished {
            for (partition, offset) in offsets {
                let read = rebuilt.and_then(|topics| topics.get(topic)?.get(partition));
                *offset = (*offset - 1).min(read.copied().unwrap_or(i64::MAX)).max(0);
            }
        }
        Some(finished)
    }

    /// Describes the change that is under way, or the replacement that has failed.
    pub(in crate::views) fn status(&self) -> Option<RebuildStatus> {
        let is_due = self.planned.is_some()
            || !self.current.is_state_usable
            || self.is_outdated && !self.has_reviewed_settings;
        if is_due || self.ledger.change.is_some() || self.is_switching() {
            return Some(RebuildStatus::Running);
        }
        let failure = self.ledger.failed_replacement.as_ref()?;
        Some(RebuildStatus::Failed(failure.reason.clone()))
    }
}

/// Says why a record is rejected, given why it does not fit and why the types cannot be widened.
pub(in crate::views) fn refusal(misfit: &str, obstacle: &str) -> String {
    format!("{misfit}, and with a wider type {obstacle}")
}
