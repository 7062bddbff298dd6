//! What the user of a connection may do.
//!
//! Handlers ask an [`Authorizer`] for each resource that a request names, before they do or tell anything. What an
//! API asks for stands in its row of the table (`apis`); to ask for anything else is a mistake of ours.

use std::cell::RefCell;
use std::net::IpAddr;
use std::sync::Arc;

use tailwater_broker::metadata::{MetadataImage, TopicTarget};
use tailwater_security::{Judge, Operation, Principal, ResourceType};
use tailwater_shards::{Counter, count};
use tailwater_wire::TopicRef;

use super::{Action, Audit, Change, Event};
use crate::apis::Api;
use crate::router::RequestContext;
use crate::shard::Shard;

/// The name of the only resource that is a cluster.
const CLUSTER: &str = "kafka-cluster";

/// What stands in an answer when nobody asked what may be done.
pub(crate) const OPERATIONS_NOT_ASKED: i32 = i32::MIN;

/// Of one connection.
#[derive(Debug)]
pub(crate) struct Access {
    judge: RefCell<Judge>,
    host: IpAddr,
}

impl Access {
    /// Of whoever is at that address.
    pub(crate) fn new(principal: Principal, host: IpAddr) -> Self {
        Self {
            judge: RefCell::new(Judge::new(principal, host)),
            host,
        }
    }

    /// Whether it comes from this machine.
    pub(crate) fn is_here(&self) -> bool {
        self.host.to_canonical().is_loopback()
    }

    /// Whether anybody knows who it is.
    pub(crate) fn is_known(&self) -> bool {
        !self.judge.borrow().principal().is_anonymous()
    }

    /// Somebody has logged in.
    pub(crate) fn enter(&self, principal: Principal) {
        self.judge.replace(Judge::new(principal, self.host));
    }

    /// Returns the client's address.
    pub(crate) fn host(&self) -> IpAddr {
        self.host
    }

    /// Records an event of this connection's principal in the audit log.
    pub(crate) fn audit(&self, audit: &Audit, action: Action, name: &str, succeeded: bool) {
        audit.record(&Event {
            user: self.judge.borrow().principal().name(),
            host: self.host,
            action,
            name,
            succeeded,
        });
    }

    /// Who it is.
    pub(crate) fn principal(&self) -> Principal {
        self.judge.borrow().principal().clone()
    }
}

/// Answers for one request.
pub(crate) struct Authorizer<'a> {
    context: &'a RequestContext,
    audit: Option<&'a Audit>,
    image: Arc<MetadataImage>,
}

impl RequestContext {
    /// Who says what this request may do.
    pub(crate) fn authorizer<'a>(&'a self, shard: &'a Shard) -> Authorizer<'a> {
        Authorizer {
            context: self,
            audit: shard.guard.audit.as_deref(),
            image: shard.broker.image(),
        }
    }
}

impl Authorizer<'_> {
    /// Whether anybody's access is checked.
    pub(crate) fn has_rules(&self) -> bool {
        self.image.settings().access.is_some()
    }

    /// Whether anybody's access is checked or noted at all.
    pub(crate) fn is_on(&self) -> bool {
        self.image.settings().access.is_some() || self.audit.is_some()
    }

    /// Another number whenever somebody may do something else than before.
    pub(crate) fn version(&self) -> u64 {
        self.image.access_version()
    }

    /// Whether the request may do that with the resource of that name. A refusal is counted, and the audit log
    /// has either.
    pub(crate) fn may(&self, operation: Operation, resource: ResourceType, name: &str) -> bool {
        let may = self.sees(operation, resource, name);
        self.note(operation, resource, name, may);
        may
    }

    fn note(&self, operation: Operation, resource: ResourceType, name: &str, is_allowed: bool) {
        if !is_allowed {
            count(Counter::Denials);
        }
        if let Some(audit) = self.audit {
            let action = Action::Authorize(self.context.header.api, operation, resource);
            self.context
                .session
                .access
                .audit(audit, action, name, is_allowed);
        }
    }

    /// Audits a change that the response does not describe, and so [`Recorder`](super::Recorder) cannot see.
    pub(crate) fn audit_change(&self, error_code: i16, change: impl FnOnce() -> Change) {
        if let Some(audit) = self.audit {
            audit.record_change(self.context, error_code, change);
        }
    }

    /// [`Authorizer::may`] of a topic, by a right to it or to the whole cluster.
    pub(crate) fn may_topic_of_cluster(&self, operation: Operation, name: &str) -> bool {
        let may = self.sees_cluster(operation) || self.sees(operation, ResourceType::Topic, name);
        self.note(operation, ResourceType::Topic, name, may);
        may
    }

    /// As [`Authorizer::may`], of what is only left out of an answer, or may be allowed by another right.
    pub(crate) fn sees(&self, operation: Operation, resource: ResourceType, name: &str) -> bool {
        let Some(rules) = &self.image.settings().access else {
            return true;
        };
        let needs = Api::of(self.context.header.api).needs;
        assert!(
            needs.contains(&(operation, resource)),
            "{operation:?} of a {resource:?} is not in the row of {:?}",
            self.context.header.api
        );
        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut judge = self.context.session.access.judge.borrow_mut();
        judge.may(version, (rules, acls), operation, resource, name)
    }

    /// [`Authorizer::may`] of a topic.
    pub(crate) fn may_topic(&self, operation: Operation, name: &str) -> bool {
        self.may(operation, ResourceType::Topic, name)
    }

    /// [`Authorizer::may`] of a group.
    pub(crate) fn may_group(&self, operation: Operation, name: &str) -> bool {
        self.may(operation, ResourceType::Group, name)
    }

    /// [`Authorizer::may`] of a transactional id.
    pub(crate) fn may_transact(&self, operation: Operation, name: &str) -> bool {
        self.may(operation, ResourceType::TransactionalId, name)
    }

    /// [`Authorizer::may`] of the cluster.
    pub(crate) fn may_cluster(&self, operation: Operation) -> bool {
        self.may(operation, ResourceType::Cluster, CLUSTER)
    }

    /// [`Authorizer::sees`] of the cluster.
    pub(crate) fn sees_cluster(&self, operation: Operation) -> bool {
        self.sees(operation, ResourceType::Cluster, CLUSTER)
    }

    /// Returns the metadata that this authorizer decides by.
    pub(crate) fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Returns [`Judge::topic_scope`] of the requester; `None` if no ACLs apply to it.
    pub(crate) fn topic_scope(&self) -> Option<Arc<str>> {
        let rules = self.image.settings().access.as_ref()?;
        let acls = &self.image.security().acls;
        let mut judge = self.context.session.access.judge.borrow_mut();
        judge.topic_scope(self.image.access_version(), (rules, acls))
    }

    /// Whether the request may do that with any topic at all.
    pub(crate) fn may_any_topic(&self, operation: Operation) -> bool {
        let Some(rules) = &self.image.settings().access else {
            return true;
        };
        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut judge = self.context.session.access.judge.borrow_mut();
        judge.may_any(version, (rules, acls), operation, ResourceType::Topic)
    }

    /// Looks a topic up that the request wants to do that with. Who may not is not told whether there is one.
    pub(crate) fn topic(&self, operation: Operation, topic: &TopicRef) -> TopicTarget {
        let name = match topic {
            TopicRef::Name(name) => name,
            TopicRef::Id(id) if !self.is_on() => return self.image.resolve_id(*id),
            TopicRef::Id(id) => {
                return match self.image.topic_by_id(*id) {
                    Some(topic) if !self.may_topic(operation, &topic.name) => TopicTarget::Denied,
                    _ => self.image.resolve_id(*id),
                };
            }
        };
        self.topic_named(operation, name)
    }

    /// As [`Authorizer::topic`], by name.
    pub(crate) fn topic_named(&self, operation: Operation, name: &str) -> TopicTarget {
        match self.may_topic(operation, name) {
            true => self.image.resolve_name(name),
            false => TopicTarget::Denied,
        }
    }

    /// All that the request's user may do with a resource, as clients are told: a bit for each operation's number.
    pub(crate) fn operations(&self, resource: ResourceType, name: &str) -> i32 {
        let all = resource.operations().iter().copied();
        let bit = |operation: Operation| 1 << operation as i32;
        let Some(rules) = &self.image.settings().access else {
            return all.map(bit).sum();
        };
        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut judge = self.context.session.access.judge.borrow_mut();
        let may =
            all.filter(|operation| judge.may(version, (rules, acls), *operation, resource, name));
        may.map(bit).sum()
    }

    /// As [`Authorizer::operations`], of the cluster, for who asked: nothing for whoever may not look at it.
    pub(crate) fn cluster_operations(&self, is_asked: bool) -> i32 {
        match is_asked {
            false => OPERATIONS_NOT_ASKED,
            true if !self.may_cluster(Operation::Describe) => 0,
            true => self.operations(ResourceType::Cluster, CLUSTER),
        }
    }
}
