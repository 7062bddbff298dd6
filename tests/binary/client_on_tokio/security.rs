//! Authorized operations, delegation tokens, and producing without permission.

use tailwater_client::security::tls::Secret;
use tailwater_client::security::{Acl, NamePattern, Operation, Permission, ResourceType, Scram};
use tailwater_client::{PipelineConfig, SaslCredentials};

use super::commands::tailwater;
use super::fixture::{Fixture, record, run};

const PASSWORD: &str = "a test password";

fn scram(user: &str, password: Secret, by_token: bool) -> Option<SaslCredentials> {
    Some(SaslCredentials::Scram {
        mechanism: Scram::Sha256,
        user: user.to_owned(),
        password,
        by_token,
    })
}

/// Starts a broker on which `alice` may only write to the topic `orders`, which does not exist.
/// Connects as `admin`.
async fn secured() -> Fixture {
    let mut fixture = Fixture::start_own("SASL_PLAINTEXT://127.0.0.1:0", |options| {
        let file = options.data_dir.with_file_name("password");
        std::fs::write(&file, PASSWORD).unwrap();
        let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
        options
            .flag("--first-user", &format!("admin={}", file.display()))
            .set("authorizer.class.name", authorizer)
            .set("super.users", "User:admin")
            .set("delegation.token.secret.key", "a test key")
    });
    let password = Secret(PASSWORD.to_owned());
    fixture.config.sasl = scram("admin", password.clone(), false);
    let mut admin = fixture.client().await;
    let added = admin.set_password("alice", &password, &[Scram::Sha256], 4096);
    added.await.unwrap();
    let acl = Acl {
        resource: ResourceType::Topic,
        pattern: NamePattern::Literal,
        name: "orders".into(),
        principal: "User:alice".into(),
        host: "*".into(),
        operation: Operation::Write,
        permission: Permission::Allow,
    };
    admin.add_acls(&[acl]).await.unwrap();
    fixture
}

#[test]
fn token_for_another_owner_has_that_owners_permissions() {
    run(async {
        let mut fixture = secured().await;
        let mut admin = fixture.client().await;
        let allowed = admin.cluster_operations().await.unwrap();
        assert!(allowed.contains(&Operation::Alter), "{allowed:?}");
        let token = admin.create_token_for("alice", &[], None).await.unwrap();
        assert_eq!(token.owner, "alice");
        fixture.config.sasl = scram(&token.id, token.hmac, true);
        let mut alice = fixture.client().await;
        let allowed = alice.topic_operations(&["orders", "other"]).await.unwrap();
        assert_eq!(allowed["orders"], [Operation::Write, Operation::Describe]);
        assert_eq!(allowed["other"], []);
        assert_eq!(alice.cluster_operations().await.unwrap(), []);
        let producer = fixture.producer(PipelineConfig::default()).await;
        let sent = producer.send(&"orders".into(), None, record(0)).await;
        assert!(sent.unwrap_err().is_unauthorized());
    });
}

#[test]
fn produce_command_names_the_missing_create_permission() {
    run(async {
        let fixture = secured().await;
        let output = tailwater(&fixture, &["produce", "orders", "value"])
            .args(["-X", "security.protocol=SASL_PLAINTEXT"])
            .args(["-X", "sasl.username=alice"])
            .args(["-X", &format!("sasl.password={PASSWORD}")])
            .output()
            .unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(
            stderr.contains("requires the Create permission"),
            "{stderr}"
        );
    });
}
