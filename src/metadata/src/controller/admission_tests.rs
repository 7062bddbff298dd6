//! Several users attack each shared budget together.

use std::sync::Arc;

use tailwater_security::{Entity, EntityName, Token};
use uuid::Uuid;

use super::*;
use crate::config::{Alteration, ConfigChange, ConfigResource, ResourceKind};
use crate::limits::Usage;
use crate::request::{
    AlterConfigsRequest, AlterQuotasRequest, CreatePartitionsRequest, CreateTokenRequest,
    CreateTopicsRequest, DeleteTopicsRequest,
};
use crate::{Budget, ControllerCall, CreatePartitions, CreateTopic, Item, Requester, TopicKey};

const ADMIN: &str = "admin";
const ATTACKERS: [&str; 4] = ["a", "b", "c", "d"];

type Outcome = Result<(), MetadataError>;

/// Adds something new to a budget, on behalf of a user. The number is a size.
type Add = fn(&mut World, &str, usize) -> Outcome;

struct World {
    controller: Controller,
    log: Vec<MetadataRecord>,
    last_id: u128,
}

fn requester(user: &str) -> Requester {
    if user == ADMIN {
        return Requester::Administrator;
    }
    Requester::User(format!("User:{user}").into())
}

impl World {
    fn new() -> Self {
        Self {
            controller: Controller::new(MetadataState::new(Arc::default()), 1, Nodes::one(1)),
            log: Vec::new(),
            last_id: 0,
        }
    }

    fn call<C: ControllerCall>(&mut self, request: C) -> C::Response {
        let decision = self.controller.handle(request.into());
        self.log.extend(decision.records);
        C::extract_response(decision.response).unwrap()
    }

    /// Returns a new name of at least `bytes`.
    fn name(&mut self, bytes: usize) -> String {
        self.last_id += 1;
        format!("{:0bytes$}", self.last_id)
    }

    fn held(&self, budget: Budget, user: &str) -> Usage {
        let ledger = &self.controller.state().image().ledger;
        ledger.held(budget, &format!("User:{user}").into())
    }

    fn create_topic(
        &mut self,
        user: &str,
        partitions: usize,
        configs: &[(&str, &str)],
    ) -> Result<String, MetadataError> {
        let name = self.name(0);
        let topic = CreateTopic {
            name: name.clone(),
            num_partitions: partitions.try_into().unwrap(),
            replication_factor: 1,
            assignments: Vec::new(),
            configs: entries(configs),
        };
        let request = CreateTopicsRequest {
            topics: vec![(topic, Uuid::from_u128(self.last_id))],
            validate_only: false,
            requester: requester(user),
        };
        self.call(request).remove(0).1.map(|_| name)
    }

    fn grow(&mut self, user: &str, name: &str, count: i32) -> Outcome {
        let topic = CreatePartitions {
            name: name.to_owned(),
            count,
            assignments: None,
        };
        let request = CreatePartitionsRequest {
            topics: vec![topic],
            validate_only: false,
            requester: requester(user),
        };
        self.call(request).remove(0).1
    }

    fn delete_topic(&mut self, user: &str, name: &str) -> Outcome {
        let request = DeleteTopicsRequest {
            topics: vec![TopicKey::Name(name.into())],
            requester: requester(user),
        };
        self.call(request).remove(0).result
    }

    fn configure(
        &mut self,
        user: &str,
        kind: ResourceKind,
        name: &str,
        values: &[(&str, &str)],
    ) -> Outcome {
        let name = name.to_owned();
        let change = ConfigChange {
            resource: ConfigResource { kind, name },
            alteration: Alteration::Replace(entries(values)),
        };
        let request = AlterConfigsRequest {
            changes: vec![change],
            validate_only: false,
            requester: requester(user),
        };
        self.call(request).remove(0).1
    }

    fn create_token(&mut self, user: &str, owner: &str) -> Outcome {
        let token = Token {
            id: self.name(0).into(),
            owner: format!("User:{owner}").into(),
            requester: format!("User:{user}").into(),
            renewers: Vec::new(),
            issued_ms: 0,
            expires_ms: 10,
            max_ms: 10,
        };
        let requester = requester(user);
        Ok(self.call(CreateTokenRequest { token, requester })?)
    }

    /// Checks that the log, a snapshot, both together and a backup all give the same ledger.
    /// Continues from the snapshot.
    fn restart(&mut self) {
        let image = self.controller.state().image();
        image.check_invariants();
        let log = Vec::from_iter(self.log.iter().map(MetadataRecord::encode));
        let snapshot = self.controller.state().snapshot();
        let backup = Vec::from_iter(image.backup_records().iter().map(MetadataRecord::encode));

        let replay = |snapshot, log| MetadataState::replay(Arc::default(), snapshot, log).unwrap();
        let restarted = replay(Some(&snapshot[..]), &log[..0]);
        for state in [
            &restarted,
            &replay(None, &log[..]),
            &replay(Some(&snapshot[..]), &log[..]),
            &MetadataState::from_backup(Arc::default(), &backup).unwrap(),
        ] {
            assert_eq!(state.image().ledger, image.ledger);
        }
        self.controller = Controller::new(restarted, 2, Nodes::one(1));
    }
}

fn entries(values: &[(&str, &str)]) -> Vec<(String, Option<String>)> {
    let entry = |(key, value): &(&str, &str)| ((*key).to_owned(), Some((*value).to_owned()));
    values.iter().map(entry).collect()
}

/// Lets each attacker add entries of size `large` and then of size 1 until it is rejected. After a
/// restart, the attackers must still be rejected, and a newcomer and the administrator must not.
fn attack(add: Add, large: usize, budget: &str) -> World {
    let mut world = World::new();
    for user in ATTACKERS {
        for size in [large, 1] {
            while add(&mut world, user, size).is_ok() {}
        }
    }

    world.restart();
    for user in ATTACKERS {
        let error = add(&mut world, user, 1).unwrap_err();
        assert_eq!(error.code(), crate::error_code::POLICY_VIOLATION);
        assert!(error.to_string().contains(budget), "{error}");
    }
    add(&mut world, "newcomer", 1).unwrap();
    add(&mut world, ADMIN, large).unwrap();
    world
}

#[test]
fn attackers_leave_room_for_partitions() {
    let add: Add = |world, user, size| world.create_topic(user, size, &[]).map(drop);
    let mut world = attack(add, 100, "more partitions (1 requested)");

    // The first attacker cannot grow its topic either, but can delete it.
    world.grow("a", "1", 101).unwrap_err();
    let before = world.held(Budget::Partitions, "a");
    world.delete_topic("a", "1").unwrap();
    assert_eq!(
        world.held(Budget::Partitions, "a").count,
        before.count - 100
    );
}

#[test]
fn attackers_leave_room_for_topic_configs() {
    let add: Add = |world, user, size| {
        let replicas = format!("0:{:0bytes$}", 1, bytes = size.max(1_000));
        let configs = [("leader.replication.throttled.replicas", &*replicas)];
        world.create_topic(user, 1, &configs).map(drop)
    };
    let mut world = attack(add, 32_000, "bytes of topic configs");

    world.configure("a", ResourceKind::Topic, "1", &[]).unwrap();
}

#[test]
fn attackers_leave_room_for_group_configs_and_links() {
    let add: Add = |world, user, size| {
        let name = world.name(size.max(100));
        let values = [("share.auto.offset.reset", "earliest")];
        world.configure(user, ResourceKind::GROUP, &name, &values)
    };
    let mut world = attack(add, 1_000, "bytes of group configs");

    // Not even a full reserve keeps a link out.
    for size in [1_000, 1] {
        while add(&mut world, ADMIN, size).is_ok() {}
    }
    let bootstrap = format!("{}:9092", "h".repeat(200));
    let link = [("bootstrap.servers", &*bootstrap), ("topics", ".*")];
    world
        .configure(ADMIN, ResourceKind::LINK, "old", &link)
        .unwrap();

    // The pages of the listing have each item once.
    let image = world.controller.state().image();
    let mut page = image.owned_items(None);
    let mut count = page.items.len();
    assert!(page.next.is_some());
    while let Some(next) = page.next {
        page = image.owned_items(Some(&next));
        count += page.items.len();
    }
    assert_eq!(count, image.ledger.owners().len());
}

#[test]
fn attackers_leave_room_for_subscriptions() {
    let add: Add = |world, user, _| {
        let name = world.name(0);
        world.configure(
            user,
            ResourceKind::CLIENT_METRICS,
            &name,
            &[("metrics", "*")],
        )
    };
    attack(add, 1, "client metrics subscriptions");
}

#[test]
fn many_attackers_leave_room_for_a_subscription_and_store_few_regular_expressions() {
    let mut world = World::new();
    let mut subscribe = |user: &str, conditions| {
        let name = world.name(0);
        let values = [("metrics", "*"), ("match", conditions)];
        world.configure(user, ResourceKind::CLIENT_METRICS, &name, &values)
    };

    let mut regexes = 0;
    for number in 0..64 {
        let user = format!("attacker-{number}");
        while subscribe(&user, "client_id=a|b").is_ok() {
            regexes += 1;
        }
        while subscribe(&user, "client_id=a").is_ok() {}
    }
    subscribe("newcomer", "client_id=shop-.*").unwrap();

    subscribe(ADMIN, "client_id=a|b").unwrap();
    while subscribe(ADMIN, "client_id=a|b").is_ok() {
        regexes += 1;
    }
    assert!(regexes < 192, "{regexes}");
}

#[test]
fn rejection_is_reported_once_with_the_largest_owner() {
    let mut world = World::new();
    let subscribe = |world: &mut World, user: &str| {
        let name = world.name(0);
        let values = [("metrics", "*")];
        world.configure(user, ResourceKind::CLIENT_METRICS, &name, &values)
    };
    subscribe(&mut world, "b").unwrap();
    assert!(world.controller.take_rejection().is_none());
    for user in ["a", "b"] {
        while subscribe(&mut world, user).is_ok() {}
    }

    let rejection = world.controller.take_rejection().unwrap();
    assert_eq!(rejection.budget, Budget::Subscriptions);
    assert_eq!(rejection.principal.as_deref(), Some("User:b"));
    assert_eq!(rejection.usage.limit, 1_024);
    let image = world.controller.state().image();
    let largest = image.largest_owner(rejection.budget, rejection.unit);
    assert_eq!(largest.as_deref(), Some("User:a"));
    assert!(world.controller.take_rejection().is_none());
}

#[test]
fn attackers_leave_room_for_quotas() {
    let add: Add = |world, user, size| {
        let entity = Entity {
            client: Some(EntityName::One(world.name(size.max(100)).into())),
            ..Entity::default()
        };
        let quotas = vec![("producer_byte_rate".to_owned(), Some(1.0))];
        let request = AlterQuotasRequest {
            alterations: vec![QuotaAlteration { entity, quotas }],
            validate_only: false,
            requester: requester(user),
        };
        Ok(world.call(request).remove(0)?)
    };
    attack(add, 1_000, "bytes of quota entities");
}

#[test]
fn attackers_leave_room_for_tokens() {
    let add: Add = |world, user, _| world.create_token(user, user);
    attack(add, 1, "delegation tokens");
}

#[test]
fn made_up_owners_leave_room_for_tokens() {
    let add: Add = |world, user, _| {
        let owner = world.name(0);
        world.create_token(user, &owner)
    };
    let mut world = attack(add, 1, "delegation tokens for other users");

    world.create_token("a", "a").unwrap();
}

#[test]
fn user_who_enlarges_an_item_is_charged_instead_of_its_creator() {
    let mut world = World::new();
    let topic = world
        .create_topic("a", 3, &[("retention.ms", "1000")])
        .unwrap();
    let held = |world: &World, budget| ["a", "b"].map(|user| world.held(budget, user).count);

    world.grow("b", &topic, 5).unwrap();
    world.grow(ADMIN, &topic, 6).unwrap();
    assert_eq!(held(&world, Budget::Partitions), [0, 6]);

    world
        .configure("b", ResourceKind::Topic, &topic, &[("retention.ms", "1")])
        .unwrap();
    assert_eq!(held(&world, Budget::TopicConfigs), [1, 0]);
    world
        .configure("b", ResourceKind::Topic, &topic, &[("retention.ms", "10")])
        .unwrap();
    assert_eq!(held(&world, Budget::TopicConfigs), [0, 1]);
    world.restart();

    world.delete_topic("a", &topic).unwrap();
    assert_eq!(world.controller.state().image().ledger, Default::default());
    world.restart();
}

#[test]
fn users_cannot_exceed_their_shares_by_passing_items_on() {
    let mut world = World::new();
    let kind = ResourceKind::CLIENT_METRICS;
    loop {
        let name = world.name(0);
        let created = world.configure("a", kind, &name, &[("metrics", "x")]);
        let passed_on = world.configure("b", kind, &name, &[("metrics", "xx")]);
        if created.is_err() && passed_on.is_err() {
            break;
        }
    }
    world
        .configure("newcomer", kind, "new", &[("metrics", "*")])
        .unwrap();
}

#[test]
fn pending_remote_deletions_leave_room_for_other_users() {
    let mut world = World::new();
    let mut delete = |user: &str| {
        world.last_id += 1;
        let id = Uuid::from_u128(world.last_id);
        let controller = &mut world.controller;
        let owner =
            controller.admit(Item::RemoteDeletion(id), Usage::entry(0), &requester(user))?;
        let is_pending = true;
        controller.write(
            MetadataRecord::SetRemoteDeletion { id, is_pending },
            &mut Vec::new(),
        );
        controller.write_owner(owner, &mut Vec::new());
        Outcome::Ok(())
    };
    for user in ATTACKERS {
        while delete(user).is_ok() {}
    }
    delete("newcomer").unwrap();
    world.controller.state().image().check_invariants();
}
