//! The controller's rules for links.

use std::sync::Arc;

use tailwater_metadata::config::{Alteration, ConfigChange, ConfigResource, ResourceKind};
use tailwater_metadata::request::AlterConfigsRequest;
use tailwater_metadata::*;
use uuid::Uuid;

const VALID: [(&str, &str); 2] = [("bootstrap.servers", "source:9092"), ("topics", ".*")];

fn call<C: ControllerCall>(controller: &mut Controller, request: C) -> C::Response {
    C::extract_response(controller.handle(request.into()).response).unwrap()
}

fn replace(controller: &mut Controller, link: &str, values: &[(&str, &str)]) -> Result<(), String> {
    let values = values
        .iter()
        .map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
    let change = ConfigChange {
        resource: ConfigResource {
            kind: ResourceKind::LINK,
            name: link.to_owned(),
        },
        alteration: Alteration::Replace(values.collect()),
    };
    call(
        controller,
        AlterConfigsRequest {
            changes: vec![change],
            validate_only: false,
            requester: Requester::Administrator,
        },
    )
    .remove(0)
    .1
    .map_err(|error| error.to_string())
}

#[test]
fn rejects_invalid_and_too_many_links() {
    let mut controller = Controller::new(MetadataState::new(Arc::default()), 1, Nodes::one(1));
    let long = "a".repeat(17_000);
    for invalid in [
        ("secret", "../key"),
        ("secret", ".."),
        ("groups", "a)|(b"),
        ("groups", "(a{999}){999}"),
        ("groups", &long),
    ] {
        assert!(
            replace(&mut controller, "link", &[VALID[0], VALID[1], invalid])
                .unwrap_err()
                .contains(invalid.0)
        );
    }
    assert!(
        replace(&mut controller, "link", &VALID[..1])
            .unwrap_err()
            .contains("required")
    );
    let created =
        (0..40).filter(|number| replace(&mut controller, &number.to_string(), &VALID).is_ok());
    assert_eq!(created.count(), 32);
}

#[test]
fn link_with_a_mirror_cannot_be_deleted() {
    let origin = Origin {
        link: "link".into(),
        source: VALID[0].1.into(),
        epochs: vec![3],
        ..Origin::default()
    };
    let record = MetadataRecord::CreateMirror {
        id: Uuid::from_u128(1),
        name: "t".into(),
        overrides: Default::default(),
        origin: Arc::new(origin),
    };
    let state = MetadataState::replay(Arc::default(), None, [record.encode()]).unwrap();
    let mut controller = Controller::new(state, 1, Nodes::one(1));
    replace(
        &mut controller,
        "other",
        &[("bootstrap.servers", "other:9092"), VALID[1]],
    )
    .unwrap();
    replace(&mut controller, "link", &VALID).unwrap();
    replace(&mut controller, "other", &[]).unwrap();
    assert!(
        replace(&mut controller, "link", &[])
            .unwrap_err()
            .contains("read-only topic t")
    );
}

#[test]
fn batch_has_a_result_for_each_request_and_a_limit() {
    let mut controller = Controller::new(MetadataState::new(Arc::default()), 1, Nodes::one(1));
    let limit = request::MirrorBatchRequest::PARTITIONS_MAX;
    let hold = |reason: &str| request::MirrorRequest::Hold(Uuid::from_u128(1), reason.to_owned());
    let mut requests = vec![hold("valid"); limit + 1];
    requests[1] = hold(&"too long ".repeat(10_000));

    let results = call(&mut controller, request::MirrorBatchRequest { requests });
    let failed = (0..=limit).filter(|index| results[*index].is_err());
    assert_eq!(Vec::from_iter(failed), [1, limit]);
}
