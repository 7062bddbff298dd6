//! Authorization of a connection's requests.
//!
//! A connection keeps its principal and its cached decisions in an [`Access`]. For each request, a
//! handler creates an [`Authorizer`], and checks each resource with it before acting on the
//! resource or revealing anything about it. The `authorize` methods audit their decision, and
//! count and log a denial. The `is_allowed` methods do not.
//!
//! The permissions that an API may check are listed in its row in `api_table`. Checking any other
//! permission is a bug and panics.

use std::cell::{Cell, RefCell};
use std::net::IpAddr;
use std::sync::Arc;

use tailwater_broker::produce::ProducerOwner;
use tailwater_broker::{Broker, Owner};
use tailwater_fair_share::Priority;
use tailwater_metadata::{MetadataImage, Requester, TopicTarget};
use tailwater_security::{
    CLUSTER_NAME, CachingAuthorizer, Denial, Operation, Principal, ResourceType, Rules,
};
use tailwater_shards::{Counter, count, wall_clock_ms};
use tailwater_wire::TopicRef;
use tailwater_wire::forwarding::AclHosts;

use super::{Action, Audit, Change, Event};
use crate::request::RequestContext;
use crate::request::api_table::Api;
use crate::shard::{Shard, address_owner};

/// The `authorized_operations` value of a response when the client did not request it.
pub(crate) const AUTHORIZED_OPERATIONS_OMITTED: i32 = i32::MIN;

/// A connection's principal, address and cached authorization decisions.
#[derive(Debug)]
pub(crate) struct Access {
    decisions: RefCell<CachingAuthorizer>,
    host: IpAddr,
    /// The principal in the form that partitions store, computed once.
    producer_owner: Cell<ProducerOwner>,
}

impl Access {
    /// Creates the state for `principal` connecting from `host`.
    pub(crate) fn new(principal: Principal, host: IpAddr) -> Self {
        Self {
            producer_owner: Cell::new(ProducerOwner::of(principal.full())),
            decisions: RefCell::new(CachingAuthorizer::new(principal, host)),
            host,
        }
    }

    /// Returns whether the principal is not anonymous.
    pub(crate) fn is_known(&self) -> bool {
        !self.decisions.borrow().principal().is_anonymous()
    }

    /// Returns the name to which limits per user apply: the principal, or the address of an
    /// anonymous client.
    pub(crate) fn limit_key(&self) -> Arc<str> {
        if self.is_known() {
            self.principal().full().clone()
        } else {
            self.host.to_string().into()
        }
    }

    /// Returns the owner of the connection's requests in a fair queue: the principal, or the
    /// address of a client that is anonymous or has not authenticated yet.
    pub(crate) fn queue_owner(&self) -> Arc<str> {
        if self.is_known() {
            self.limit_key()
        } else {
            address_owner(self.host)
        }
    }

    /// Returns the principal's priority in shared budgets; see [`Authorizer::priority`].
    pub(crate) fn priority(&self, image: &MetadataImage) -> Priority {
        if self.is_allowed_on_cluster(image, Operation::Alter) {
            Priority::Reserved
        } else {
            Priority::Normal
        }
    }

    /// Returns whether the principal may perform `operation` on the cluster, outside of a Kafka
    /// request. Everyone may if ACLs are not enforced.
    pub(super) fn is_allowed_on_cluster(
        &self,
        image: &MetadataImage,
        operation: Operation,
    ) -> bool {
        let Some(rules) = image.settings().access.as_deref() else {
            return true;
        };

        self.decisions.borrow_mut().is_allowed(
            image.access_version(),
            (rules, &image.security().acls),
            operation,
            ResourceType::Cluster,
            CLUSTER_NAME,
        )
    }

    /// Sets the principal after a successful authentication.
    pub(crate) fn set_principal(&self, principal: Principal) {
        self.producer_owner.set(ProducerOwner::of(principal.full()));
        self.decisions.borrow_mut().set_principal(principal);
    }

    /// Returns the owner of the idempotent producers that use this connection.
    pub(crate) fn producer_owner(&self) -> ProducerOwner {
        self.producer_owner.get()
    }

    /// Returns the client's address.
    pub(crate) fn host(&self) -> IpAddr {
        self.host
    }

    /// Records an event of this connection's principal in the audit log.
    pub(crate) fn audit(&self, audit: &Audit, action: Action, name: &str, succeeded: bool) {
        audit.record(&Event {
            user: self.decisions.borrow().principal().name(),
            host: self.host,
            action,
            name,
            succeeded,
        });
    }

    /// Logs that a request of this connection was denied, within the shard's rate limit.
    #[cold]
    pub(super) fn log_denial(
        &self,
        shard: &Shard,
        api: &str,
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) {
        let decisions = self.decisions.borrow();
        let denial = Denial {
            user: decisions.principal().name(),
            operation: operation.name(),
            resource_type: resource.name(),
            resource: name,
        };
        let mut limiter = shard.security.denials.borrow_mut();
        if let Some(line) = limiter.admit(denial, wall_clock_ms()) {
            tracing::warn!(
                user = line.user,
                operation = denial.operation,
                resource_type = denial.resource_type,
                resource = line.resource,
                host = %self.host,
                api,
                suppressed = line.suppressed,
                "authorization denied"
            );
        }
    }

    /// Returns the principal.
    pub(crate) fn principal(&self) -> Principal {
        self.decisions.borrow().principal().clone()
    }
}

/// Makes the authorization decisions for one request.
pub(crate) struct Authorizer<'a> {
    context: &'a RequestContext,
    shard: &'a Shard,
    audit: Option<&'a Audit>,
    image: Arc<MetadataImage>,
    /// Whether the requester is another node, which may do everything and is not audited.
    is_peer: bool,
}

impl RequestContext {
    /// Creates an authorizer for this request from the current metadata image.
    pub(crate) fn authorizer<'a>(&'a self, shard: &'a Shard) -> Authorizer<'a> {
        let audit = if shard.serves_peers {
            None
        } else {
            shard.security.audit.as_deref()
        };
        Authorizer {
            context: self,
            shard,
            audit,
            is_peer: shard.serves_peers,
            image: shard.broker.image(),
        }
    }

    /// Returns a handle to the broker that charges state and sessions to this request's
    /// principal. All anonymous clients are one principal. Without ACLs, nobody is charged.
    pub(crate) fn charging_broker(&self, shard: &Shard) -> Broker {
        let authorizer = self.authorizer(shard);
        let requester = authorizer.has_rules().then(|| {
            let decisions = &self.session.access.decisions;
            let principal = Arc::clone(decisions.borrow().principal().full());
            Owner {
                principal,
                priority: authorizer.priority(),
            }
        });
        shard.broker.on_behalf_of(requester)
    }
}

impl Authorizer<'_> {
    /// Returns the access rules, or `None` if ACLs do not apply to the requester.
    fn rules(&self) -> Option<&Rules> {
        if self.is_peer {
            return None;
        }
        self.image.settings().access.as_deref()
    }

    /// Returns whether ACLs are enforced.
    pub(crate) fn has_rules(&self) -> bool {
        self.rules().is_some()
    }

    /// Returns whether ACLs are enforced or the audit log is enabled.
    pub(crate) fn is_on(&self) -> bool {
        self.rules().is_some() || self.audit.is_some()
    }

    /// Returns a version number that changes whenever permissions change.
    pub(crate) fn version(&self) -> u64 {
        self.image.access_version()
    }

    /// Returns whether the client may perform `operation` on the named resource. Counts and logs a
    /// denial, and audits both outcomes.
    pub(crate) fn authorize(
        &self,
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> bool {
        let is_allowed = self.is_allowed(operation, resource, name);
        self.record_decision(operation, resource, name, is_allowed);
        if !is_allowed {
            self.log_denial(operation, resource, name);
        }
        is_allowed
    }

    /// Authorizes like [`Authorizer::authorize`], but logs nothing. Used where a denial only leaves
    /// something out of a response that succeeds.
    pub(crate) fn authorize_listing(&self, resource: ResourceType, name: &str) -> bool {
        let is_allowed = self.is_allowed(Operation::Describe, resource, name);
        self.record_decision(Operation::Describe, resource, name, is_allowed);
        is_allowed
    }

    fn log_denial(&self, operation: Operation, resource: ResourceType, name: &str) {
        let api = self.context.header.api.name();
        let access = &self.context.session.access;
        access.log_denial(self.shard, api, operation, resource, name);
    }

    /// Counts a denial, and audits either outcome.
    fn record_decision(
        &self,
        operation: Operation,
        resource: ResourceType,
        name: &str,
        is_allowed: bool,
    ) {
        if !is_allowed {
            count(Counter::AuthorizationDenied);
        }
        if let Some(audit) = self.audit {
            let action = Action::Authorize(self.context.header.api, operation, resource);
            self.context
                .session
                .access
                .audit(audit, action, name, is_allowed);
        }
    }

    /// Audits a change that does not appear in the response, and that [`Recorder`](super::Recorder)
    /// therefore cannot detect.
    pub(crate) fn audit_change(&self, error_code: i16, change: impl FnOnce() -> Change) {
        if let Some(audit) = self.audit {
            audit.record_change(self.context, error_code, change);
        }
    }

    /// Authorizes a topic operation that may be granted on either the topic or the cluster, like
    /// [`Authorizer::authorize`].
    pub(crate) fn authorize_topic_or_cluster(&self, operation: Operation, name: &str) -> bool {
        let is_allowed = self.is_allowed_by_cluster(operation, name)
            || self.is_allowed(operation, ResourceType::Topic, name);
        self.record_decision(operation, ResourceType::Topic, name, is_allowed);
        if !is_allowed {
            self.log_denial(operation, ResourceType::Topic, name);
        }
        is_allowed
    }

    /// Returns whether the client has `operation` on the cluster, and that extends to this topic
    /// ([`CachingAuthorizer::cluster_grant_covers`]). Does not count or audit.
    pub(crate) fn is_allowed_by_cluster(&self, operation: Operation, topic: &str) -> bool {
        let Some(rules) = self.rules() else {
            return true;
        };
        if !self.is_allowed_on_cluster(operation) {
            return false;
        }

        let acls = &self.image.security().acls;
        let mut decisions = self.context.session.access.decisions.borrow_mut();
        decisions.cluster_grant_covers(self.version(), (rules, acls), topic)
    }

    /// Checks a permission like [`Authorizer::authorize`], without counting or auditing. Used to
    /// filter responses, and where another permission may also grant access.
    pub(crate) fn is_allowed(
        &self,
        operation: Operation,
        resource: ResourceType,
        name: &str,
    ) -> bool {
        let Some(rules) = self.rules() else {
            return true;
        };

        let needs = Api::of(self.context.header.api).needs;
        assert!(
            needs.contains(&(operation, resource)),
            "{operation:?} on {resource:?} is missing from the API table row of {:?}",
            self.context.header.api
        );

        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut decisions = self.context.session.access.decisions.borrow_mut();
        decisions.is_allowed(version, (rules, acls), operation, resource, name)
    }

    /// Calls [`Authorizer::authorize`] for a topic.
    pub(crate) fn authorize_topic(&self, operation: Operation, name: &str) -> bool {
        self.authorize(operation, ResourceType::Topic, name)
    }

    /// Calls [`Authorizer::authorize`] for a group.
    pub(crate) fn authorize_group(&self, operation: Operation, name: &str) -> bool {
        self.authorize(operation, ResourceType::Group, name)
    }

    /// Calls [`Authorizer::authorize`] for a transactional ID.
    pub(crate) fn authorize_transactional_id(&self, operation: Operation, name: &str) -> bool {
        self.authorize(operation, ResourceType::TransactionalId, name)
    }

    /// Calls [`Authorizer::authorize`] for the cluster.
    pub(crate) fn authorize_cluster(&self, operation: Operation) -> bool {
        self.authorize(operation, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Calls [`Authorizer::is_allowed`] for the cluster.
    pub(crate) fn is_allowed_on_cluster(&self, operation: Operation) -> bool {
        self.is_allowed(operation, ResourceType::Cluster, CLUSTER_NAME)
    }

    /// Returns the requester's priority in the budgets that users share. An administrator, who is a
    /// super user or may ALTER the cluster, may use the reserves. So may another node, and everyone
    /// if ACLs are not enforced. [`Access::limit_key`] names the owner to charge.
    ///
    /// Every API may call this. The decision is cached, and is neither counted nor audited.
    pub(crate) fn priority(&self) -> Priority {
        if self.is_peer {
            return Priority::Reserved;
        }
        self.context.session.access.priority(&self.image)
    }

    /// Returns the requester that the controller charges for new metadata. All anonymous clients
    /// are one user, because metadata outlives their addresses.
    pub(crate) fn requester(&self) -> Requester {
        match self.priority() {
            Priority::Reserved => Requester::Administrator,
            Priority::Normal => {
                Requester::User(Arc::clone(self.context.session.access.principal().full()))
            }
        }
    }

    /// Returns the metadata image that this authorizer's decisions are based on.
    pub(crate) fn image(&self) -> &MetadataImage {
        &self.image
    }

    /// Returns a digest of everything that the requester's topic permissions depend on
    /// ([`CachingAuthorizer::topic_scope`]), or `None` if ACLs do not apply to the requester.
    pub(crate) fn topic_scope(&self) -> Option<Arc<str>> {
        let rules = self.rules()?;
        let acls = &self.image.security().acls;
        let mut decisions = self.context.session.access.decisions.borrow_mut();
        decisions.topic_scope(self.image.access_version(), (rules, acls))
    }

    /// Restricts the connection to what its principal may do both from the connection's address and
    /// from `client`. A service asks for this when it makes requests on behalf of a client at that
    /// address. Returns the hosts that the principal's ACLs name.
    pub(crate) fn forward_for(&self, client: IpAddr) -> AclHosts {
        let session = &self.context.session;
        let mut decisions = session.access.decisions.borrow_mut();
        decisions.forward_for(client);

        // The permissions have changed, so the fetch session must be authorized again.
        session.fetch_authorization.set(None);
        self.rules().map_or_else(AclHosts::default, |rules| {
            decisions.acl_hosts(self.version(), (rules, &self.image.security().acls))
        })
    }

    /// Returns whether the client may perform `operation` on at least one topic.
    pub(crate) fn is_allowed_on_any_topic(&self, operation: Operation) -> bool {
        let Some(rules) = self.rules() else {
            return true;
        };
        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut decisions = self.context.session.access.decisions.borrow_mut();
        decisions.is_allowed_on_any(version, (rules, acls), operation, ResourceType::Topic)
    }

    /// Authorizes `operation` on a topic, and looks the topic up in the metadata. The result is
    /// `Denied` for a denied name whether or not the topic exists, so that the client cannot probe
    /// for names.
    pub(crate) fn topic(&self, operation: Operation, topic: &TopicRef) -> TopicTarget {
        let id = match topic {
            TopicRef::Name(name) => return self.topic_named(operation, name),
            TopicRef::Id(id) => *id,
        };

        // ACLs name topics, so look up the name if there is anything to check or to audit.
        if self.is_on()
            && let Some(topic) = self.image.topic_by_id(id)
            && !self.authorize_topic(operation, &topic.name)
        {
            return TopicTarget::Denied;
        }
        self.image.resolve_id(id)
    }

    /// Authorizes and resolves a topic by name, like [`Authorizer::topic`].
    pub(crate) fn topic_named(&self, operation: Operation, name: &str) -> TopicTarget {
        if self.authorize_topic(operation, name) {
            self.image.resolve_name(name)
        } else {
            TopicTarget::Denied
        }
    }

    /// Returns the operations allowed on a resource, as Kafka's bit field indexed by operation
    /// code.
    pub(crate) fn operations(&self, resource: ResourceType, name: &str) -> i32 {
        let all = resource.operations().iter().copied();
        let bit = |operation: Operation| 1 << operation as i32;
        let Some(rules) = self.rules() else {
            return all.map(bit).sum();
        };

        let acls = &self.image.security().acls;
        let version = self.image.access_version();
        let mut decisions = self.context.session.access.decisions.borrow_mut();
        let allowed = all.filter(|operation| {
            decisions.is_allowed(version, (rules, acls), *operation, resource, name)
        });
        allowed.map(bit).sum()
    }

    /// Returns [`Authorizer::operations`] for the cluster if the client requested them. The set is
    /// empty if the client lacks DESCRIBE on the cluster.
    pub(crate) fn cluster_operations(&self, is_requested: bool) -> i32 {
        if !is_requested {
            return AUTHORIZED_OPERATIONS_OMITTED;
        }
        if !self.authorize_listing(ResourceType::Cluster, CLUSTER_NAME) {
            return 0;
        }
        self.operations(ResourceType::Cluster, CLUSTER_NAME)
    }
}
