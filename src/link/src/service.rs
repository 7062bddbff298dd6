//! Starts and stops links on one shard (one thread per core). A *link* mirrors topics from another
//! cluster, and is defined in the metadata.
//!
//! [`run`] keeps one task running for each link in the metadata. It also registers a
//! [`LinkService`], which the broker calls to get a link's status or to run a sync now.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use tailwater_broker::Broker;
use tailwater_broker::link::{LinkReport, LinkService, MovedMirror, SyncRequest};
use tailwater_shards::{Task, spawn};
use tailwater_storage::TopicPartition;

use crate::shard::{self, ShardLink};
use crate::{Links, requested_syncs};

/// A link that runs on this shard, and its main task.
struct RunningLink {
    link: Rc<ShardLink>,
    task: Task<()>,
}

/// The links of one shard.
struct Service {
    links: Arc<Links>,
    broker: Broker,
    cluster_id: String,
    running: RefCell<BTreeMap<String, RunningLink>>,
}

/// Keeps the shard's links in line with the metadata, until the future is dropped. Only a metadata
/// change wakes it, so a broker without links pays nothing.
pub(crate) async fn run(links: Arc<Links>, broker: Broker, cluster_id: String) {
    let service = Rc::new(Service {
        links,
        broker,
        cluster_id,
        running: RefCell::default(),
    });
    service
        .broker
        .set_link_service(Rc::<Service>::downgrade(&service));

    loop {
        service.reconcile();
        service.broker.next_metadata().await;
    }
}

impl Service {
    /// Starts the links that are new in the metadata, and stops the deleted ones.
    fn reconcile(&self) {
        let image = self.broker.image();
        let mut running = self.running.borrow_mut();
        for (_, deleted) in running.extract_if(.., |name, _| image.link(name).is_err()) {
            // Let the task end by itself, because a fetcher may be in the middle of a truncation.
            deleted.link.is_deleted.set(true);
            deleted.task.detach();
        }

        for name in image.links() {
            running.entry(name.to_owned()).or_insert_with(|| {
                let link = Rc::new(ShardLink::new(
                    name,
                    &self.links,
                    &self.broker,
                    &self.cluster_id,
                ));
                RunningLink {
                    task: spawn("link", shard::run(Rc::clone(&link))),
                    link,
                }
            });
        }
    }

    /// Returns a running link. Catches up with the metadata first, because the caller may have seen
    /// a new link before [`run`] has woken.
    fn link(&self, name: &str) -> Option<Rc<ShardLink>> {
        self.reconcile();
        self.running
            .borrow()
            .get(name)
            .map(|running| Rc::clone(&running.link))
    }
}

impl LinkService for Service {
    fn complete_report(&self, link: &str, report: &mut LinkReport) {
        match self.link(link) {
            Some(link) => link.complete_report(report),
            None => report.problem = Some("the link was deleted".to_owned()),
        }
    }

    fn sync<'a>(
        &'a self,
        link: &'a str,
        request: &'a Arc<SyncRequest>,
    ) -> LocalBoxFuture<'a, Option<String>> {
        Box::pin(async move {
            let link = self.link(link)?;
            let outcome = requested_syncs::run(&link, request).await;
            outcome.err().map(|error| error.to_string())
        })
    }

    fn will_mirror(&self, topic: &str) -> bool {
        let running = self.running.borrow();
        running
            .values()
            .filter_map(|running| running.link.routes())
            .any(|routes| {
                let config = &routes.source.link;
                let source_name = config.prefixes.source_name(topic);
                config.selects(topic) && routes.cluster.topics.contains_key(&*source_name)
            })
    }

    fn release(&self, link: &str, tp: TopicPartition) -> Option<MovedMirror> {
        Some(Box::new(self.link(link)?.release(tp)?))
    }

    fn adopt(&self, link: &str, tp: TopicPartition, moved: MovedMirror) {
        let moved = moved.downcast().expect("all shards run the same service");
        if let Some(link) = self.link(link) {
            link.adopt(tp, *moved);
        }
    }
}
