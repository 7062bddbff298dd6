//! Applies one change to several topics and reports a partial failure.

use tailwater_client::Error;
use tailwater_terminal::notice;

/// Calls `change` for each topic. Continues after a rejection, but stops at a connection failure.
///
/// Returns the last error and prints the earlier errors. If there are several topics, the error
/// names all topics that failed or were not attempted. `verb` is the action, such as `create`.
pub(crate) fn change_each(
    verb: &str,
    topics: &[String],
    mut change: impl FnMut(&str) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let [topic] = topics {
        return change(topic);
    }

    let mut failed: Vec<&str> = Vec::new();
    let mut last_error: Option<anyhow::Error> = None;
    for (index, topic) in topics.iter().enumerate() {
        let Err(error) = change(topic) else {
            continue;
        };

        let is_disconnected = error
            .downcast_ref::<Error>()
            .is_some_and(Error::is_connection_failure);
        if let Some(earlier) = last_error.replace(error) {
            notice!("tailwater: {earlier:#}");
        }

        // Without a connection, the remaining topics count as failed too.
        if is_disconnected {
            failed.extend(topics.iter().skip(index).map(String::as_str));
            break;
        }
        failed.push(topic);
    }

    let Some(error) = last_error else {
        return Ok(());
    };
    let count = failed.len();
    let total = topics.len();
    let names = failed.join(", ");
    Err(error.context(format!(
        "failed to {verb} {count} of {total} topics ({names})"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(topics: &[String]) -> String {
        let result = change_each("create", topics, |topic| {
            anyhow::ensure!(topic == "b", "{topic} exists");
            Ok(())
        });
        format!("{:#}", result.unwrap_err())
    }

    #[test]
    fn continues_after_a_rejection_and_names_the_failed_topics() {
        let topics = ["a", "b", "c"].map(String::from);
        assert_eq!(
            message(&topics),
            "failed to create 2 of 3 topics (a, c): c exists"
        );
    }

    #[test]
    fn error_of_a_single_topic_has_no_summary() {
        assert_eq!(message(&["a".to_owned()]), "a exists");
    }
}
