//! The mirroring status, shown at startup, by `tailwater shadow status`, and in metrics.

use tailwater_metadata::shadow_status::{Status, TopicState, TopicStatus};
use tailwater_metadata::{MetadataImage, Origin, Phase, Topic};

use crate::Shadow;
use crate::shared_state::{Progress, SyncReport};

/// Builds the status from a broker's metadata and its running shadow, if any.
pub fn status_of(image: &MetadataImage, shadow: Option<&Shadow>) -> Status {
    let copies = image
        .topics()
        .filter(|topic| !topic.is_bucket_view())
        .filter_map(|topic| Some((topic, topic.origin.as_deref()?)));
    let topics = copies
        .map(|(topic, origin)| topic_status(topic, origin, shadow))
        .collect();
    let mut status = Status {
        topics,
        ..Status::default()
    };
    if let Some(shadow) = shadow
        && let Some(sync_report) = &*shadow.shared_state.sync_report.load()
    {
        let groups = shadow.shared_state.groups.load();
        status.source = Some(shadow.config.source_name());
        status.groups = shadow.config.groups.as_ref().map(|_| groups.count);
        status.groups_problem.clone_from(&groups.problem);
        add_sync_report(&mut status, sync_report);
    }
    status
}

fn add_sync_report(status: &mut Status, sync_report: &SyncReport) {
    status.problem = sync_report.problem.as_ref().map(ToString::to_string);
    for topic in status
        .topics
        .iter_mut()
        .filter(|topic| topic.state == TopicState::Following)
    {
        topic.note = sync_report.notes.get(&*topic.topic).cloned();
        if topic.lag_records.is_none() && topic.problem.is_none() {
            topic.problem.clone_from(&status.problem);
        }
    }
    for (name, problem) in &sync_report.rejected {
        let problem = Some(problem.to_string());
        match status
            .topics
            .binary_search_by(|topic| (*topic.topic).cmp(name))
        {
            Ok(at) => status.topics[at].problem = problem,
            Err(at) => status.topics.insert(
                at,
                TopicStatus {
                    topic: name.to_string(),
                    problem,
                    ..TopicStatus::default()
                },
            ),
        }
    }
}

fn topic_status(topic: &Topic, origin: &Origin, shadow: Option<&Shadow>) -> TopicStatus {
    let known = TopicStatus {
        topic: topic.name.to_string(),
        source: origin.source.to_string(),
        partitions: topic.partitions,
        ..TopicStatus::default()
    };
    let shadow = shadow.filter(|shadow| shadow.config.topics.matches(&topic.name));
    match (&origin.phase, shadow) {
        (Phase::Following, Some(shadow)) => {
            let mut all = Progress::default();
            for shard in &shadow.shared_state.progress {
                if let Some(own) = shard.load().get(&topic.id) {
                    all.add(own);
                }
            }
            let is_known = all.known == topic.partitions;
            TopicStatus {
                state: TopicState::Following,
                source_end: is_known.then_some(all.source_end),
                lag_records: is_known.then_some(all.lag_records),
                lag_ms: is_known.then_some(all.lag_ms),
                silent_ms: is_known.then_some(all.silent_ms),
                in_transaction: all.in_transaction,
                problem: all.problem,
                ..known
            }
        }
        (Phase::Following, None) => TopicStatus {
            state: TopicState::Paused,
            problem: Some(
                "the broker was started without this topic in `shadow --topics`".to_owned(),
            ),
            ..known
        },
        (Phase::Promoting { .. }, _) => TopicStatus {
            state: TopicState::Promoting,
            problem: Some(
                "promotion is incomplete; run `tailwater shadow promote` to finish it".to_owned(),
            ),
            ..known
        },
        (Phase::Promoted { handovers, .. }, _) => TopicStatus {
            state: TopicState::Promoted,
            promoted_at: handovers.iter().map(|at| (at.offset, at.aborted)).collect(),
            offsets_synced: shadow
                .is_some_and(|shadow| shadow.shared_state.groups.load().synced.contains(&topic.id)),
            ..known
        },
    }
}
