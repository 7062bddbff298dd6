//! The rules for a sink that writes each topic of a *capture*, a job that copies a database's
//! changes, to a table of its own.
//!
//! Each topic has the same *session* as the only topic of an ordinary sink, with its own writer,
//! offsets and commits. Three things differ:
//!
//! - A session reads in bursts. It holds no records until its commit is due. It then waits to
//!   become one of a few *active* sessions, reads up to the end of its topic, commits, and lets the
//!   next one work. So the memory for records does not grow with the number of tables.
//! - An error stops only its table, which is retried while the others continue.
//! - Each table belongs to one topic ([`TableNames`]).

use std::collections::BTreeMap;
use std::time::Duration;

use tailwater_analytics_api::JobSpec;
use tokio::sync::SemaphorePermit;

use crate::JobError;
use crate::runner::Runner;

/// Maximum open sessions of such a sink, each with its connections and its table's metadata.
/// Further tables take turns.
pub(crate) const OPEN_TABLES_MAX: usize = 512;
/// Maximum sessions that open their table or hold uncommitted records.
pub(crate) const ACTIVE_TABLES_MAX: usize = 4;
/// The time between attempts for a table whose error needs an operator. Resuming or changing the
/// job retries it at once.
pub(crate) const FAILED_RETRY_DELAY: Duration = Duration::from_mins(5);
/// Maximum tables whose errors are in the job's status.
const SHOWN_ERRORS_MAX: usize = 10;

/// Waits until a session may be active. Returns `None` at once for any other kind of job.
pub(crate) async fn activate(runner: &Runner) -> Option<SemaphorePermit<'_>> {
    runner.active_tables.as_ref()?.acquire().await.ok()
}

/// Returns the job's error, given the name and the error of each topic that has one.
pub(crate) fn summarize_errors(errors: &[(&str, &str)]) -> Option<String> {
    let shown = errors.iter().take(SHOWN_ERRORS_MAX);
    let mut parts = Vec::from_iter(shown.map(|(topic, error)| format!("{topic}: {error}")));
    if errors.len() > SHOWN_ERRORS_MAX {
        let omitted = errors.len() - SHOWN_ERRORS_MAX;
        parts.push(format!("and {omitted} more tables"));
    }
    (!parts.is_empty()).then(|| parts.join(" | "))
}

/// The topic that writes each table. Different topics can map to one name, as `shop.a.b_c` and
/// `shop.a_b.c` do, and their rows must not mix.
#[derive(Default)]
pub(crate) struct TableNames(BTreeMap<String, String>);

impl TableNames {
    /// Reserves the table of `topic`, if the job has one for each topic.
    pub(crate) fn claim(&mut self, spec: &JobSpec, topic: &str) -> Result<(), JobError> {
        let Some(table) = spec.capture_sink().and_then(|sink| sink.table_name(topic)) else {
            return Ok(());
        };

        let owner = self.0.entry(table.clone()).or_insert(topic.to_owned());
        if owner == topic {
            return Ok(());
        }
        Err(JobError::Fatal(format!(
            "its table {table} already belongs to topic {owner}; rename one of the source tables \
             and delete its old topic"
        )))
    }

    /// Frees the table of a topic that is gone.
    pub(crate) fn release(&mut self, topic: &str) {
        self.0.retain(|_, owner| owner != topic);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn two_topics_never_share_a_table() {
        let spec = json!({"name": "lake", "sink": {"capture": "shop", "delta": "/lake"}});
        let spec = serde_json::from_value(spec).unwrap();
        let mut names = TableNames::default();
        assert!(names.claim(&spec, "shop.a.b_c").is_ok());
        assert!(names.claim(&spec, "shop.a.b_c").is_ok());
        assert!(names.claim(&spec, "shop.a_b.C").is_err());

        names.release("shop.a.b_c");
        assert!(names.claim(&spec, "shop.a_b.C").is_ok());
    }

    #[test]
    fn status_shows_a_limited_number_of_errors() {
        assert_eq!(summarize_errors(&[]), None);
        let summary = summarize_errors(&[("topic", "error"); 500]).unwrap();
        assert_eq!(summary.matches("topic: error").count(), SHOWN_ERRORS_MAX);
        assert!(summary.ends_with("and 490 more tables"));
    }
}
