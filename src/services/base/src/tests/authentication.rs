//! Logins, the limit on failures, and permissions.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::join_all;
use tailwater_security::{Operation, base64};
use tokio::sync::mpsc;

use super::broker::Broker;
use super::*;
use crate::{lock, now_ms};

const MECHANISMS: [&str; 3] = ["SCRAM-SHA-256", "PLAIN", "OAUTHBEARER"];

fn basic(credentials: &str) -> String {
    format!(
        "Authorization: Basic {}\r\n",
        base64(credentials.as_bytes())
    )
}

async fn setup() -> (Arc<Broker>, Setup) {
    let (broker, address, _) = Broker::start().await;
    (broker, Setup::new(vec![address], &MECHANISMS))
}

/// Starts the service, and returns the caller of a request with these headers.
async fn caller(mut setup: Setup, headers: &str) -> (Service, Caller) {
    let (sender, mut callers) = mpsc::channel(1);
    let handler =
        async move |Extension(caller): Extension<Caller>| sender.send(caller).await.unwrap();
    setup.router = setup.router.route("/caller", get(handler));
    let service = setup.start().await;
    assert_eq!(service.status("GET /caller", headers).await, 200);
    (service, callers.recv().await.unwrap())
}

#[tokio::test]
async fn challenges_requests_without_credentials() {
    let service = setup().await.1.start().await;
    for line in ["GET /", "GET /metrics", "GET /unknown"] {
        let response = service.request(line, "", "").await;
        assert_eq!(status(&response), 401);
        assert!(
            response.contains("www-authenticate: Basic")
                && response.contains("www-authenticate: Bearer")
        );
    }
    assert_eq!(service.status("GET /public", "").await, 200);
    let encoded = URL_SAFE_NO_PAD.encode("Bearer right");
    let protocols = format!("Sec-WebSocket-Protocol: tailwater.v1, authorization.{encoded}\r\n");
    assert_eq!(service.status("GET /", &protocols).await, 200);
}

#[tokio::test]
async fn concurrent_first_requests_share_attempts_and_are_not_failures() {
    let (broker, setup) = setup().await;
    let service = setup.start().await;
    let users =
        (0..80).map(|index: usize| basic(&format!("user{}:right", index.saturating_sub(40))));
    let statuses =
        join_all(users.map(async |headers| service.status("GET /", &headers).await)).await;
    assert_eq!(statuses, [200; 80]);
    assert_eq!(broker.accepted.load(Relaxed), 40);
}

#[tokio::test]
async fn guesses_do_not_lock_out_the_user() {
    let service = setup().await.1.start().await;
    let status = async |credentials: &str| service.status("GET /", &basic(credentials)).await;
    assert_eq!(status("alice:right").await, 200);
    for _ in 0..10 {
        assert_eq!(
            status("alice:old").await,
            401,
            "a repetition is not a guess"
        );
    }
    for guess in 0..4 {
        assert_eq!(status("alice:right").await, 200);
        assert_eq!(status(&format!("alice:{guess}")).await, 401);
    }
    assert_eq!(
        [
            status("alice:wrong").await,
            status("alice:right").await,
            status("bob:right").await
        ],
        [401, 200, 200]
    );
}

#[tokio::test]
async fn unreachable_broker_is_not_a_failed_attempt() {
    let (_, address, task) = Broker::start().await;
    task.abort();
    task.await.unwrap_err();
    let service = Setup::new(vec![address.clone()], &MECHANISMS).start().await;
    for guess in 0..10 {
        assert_eq!(
            service
                .status("GET /", &basic(&format!("alice:{guess}")))
                .await,
            503
        );
    }
    let (_service, anonymous) = caller(Setup::new(vec![address], &[]), "").await;
    assert_eq!(
        anonymous
            .topic_operations(&["open"])
            .await
            .unwrap_err()
            .status(),
        503
    );
}

#[tokio::test]
async fn changed_password_revokes_the_login() {
    let (broker, mut setup) = setup().await;
    let logins = &mut Arc::get_mut(&mut setup.context).unwrap().logins;
    Arc::get_mut(logins).unwrap().verify_interval = Duration::ZERO;
    let (service, alice) = caller(setup, &basic("alice:right")).await;
    assert_eq!(service.status("GET /", &basic("bob:right")).await, 200);
    "new".clone_into(&mut lock(&broker.secret));
    assert_eq!(service.status("GET /", &basic("bob:right")).await, 401);
    alice.revoked().await;
    assert_eq!(alice.connect().await.unwrap_err().status(), 401);
}

#[tokio::test]
async fn login_ends_when_its_token_expires() {
    let (broker, setup) = setup().await;
    let claims = format!(r#"{{"sub":"alice","exp":{}}}"#, now_ms() / 1000 + 4);
    let token = format!("e30.{}.", URL_SAFE_NO_PAD.encode(claims));
    token.clone_into(&mut lock(&broker.secret));
    let header = format!("Authorization: Bearer {token}\r\n");
    let (service, alice) = caller(setup, &header).await;
    assert_eq!(alice.name(), "alice");
    alice.revoked().await;
    assert_eq!(service.status("GET /", &header).await, 401);
}

#[tokio::test]
async fn requests_permissions_in_chunks_and_caches_them() {
    let (broker, setup) = setup().await;
    let (service, alice) = caller(setup, &basic("alice:right")).await;
    let operations = alice
        .topic_operations(&["open", "closed", "open/illegal", "open"])
        .await
        .unwrap();
    assert_eq!(
        operations,
        [vec![Operation::Read], vec![], vec![], vec![Operation::Read]]
    );
    alice.topic_operations(&["closed", "open"]).await.unwrap();
    assert_eq!(broker.metadata_requests.load(Relaxed), 1);
    service
        .context
        .logins
        .expire(tokio::time::Instant::now() + Duration::from_secs(10));
    alice.topic_operations(&["open"]).await.unwrap();
    assert_eq!(broker.metadata_requests.load(Relaxed), 2);
    let names: Vec<_> = (0..1001).map(|index| format!("open{index}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    assert_eq!(
        alice.topic_operations(&names).await.unwrap(),
        vec![[Operation::Read]; 1001]
    );
    assert_eq!(broker.metadata_requests.load(Relaxed), 5);
}

#[tokio::test]
async fn reuses_pooled_clients_and_limits_their_number() {
    let (broker, setup) = setup().await;
    let (_service, alice) = caller(setup, &basic("alice:right")).await;
    let mut held = Vec::new();
    for _ in 0..crate::pool::CLIENTS_MAX {
        held.push(alice.client().await.unwrap());
    }
    let mut waiting = Box::pin(alice.client());
    assert!(futures_util::poll!(&mut waiting).is_pending());
    held.pop();
    waiting.await.unwrap();
    assert_eq!(broker.accepted.load(Relaxed), 1 + crate::pool::CLIENTS_MAX);
}

#[tokio::test]
async fn failed_producer_is_replaced_once() {
    let (_service, caller) = caller(setup().await.1, &basic("alice:right")).await;
    let failed = caller.producer().await.unwrap();
    assert!(Arc::ptr_eq(&failed, &caller.producer().await.unwrap()));
    caller.discard_producer(&failed).await;
    let replacement = caller.producer().await.unwrap();
    assert!(!Arc::ptr_eq(&failed, &replacement));
    caller.discard_producer(&failed).await;
    assert!(Arc::ptr_eq(&replacement, &caller.producer().await.unwrap()));
}

#[tokio::test]
async fn uses_discovered_brokers_when_the_bootstrap_server_is_down() {
    let (first, bootstrap, task) = Broker::start().await;
    let (_, other, _) = Broker::start().await;
    *lock(&first.advertised) = Some(other);
    let setup = Setup::new(vec![bootstrap], &["PLAIN"]);
    let (service, alice) = caller(setup, &basic("alice:right")).await;
    task.abort();
    task.await.unwrap_err();
    assert_eq!(service.status("GET /ready", "").await, 200);
    assert_eq!(service.status("GET /", &basic("bob:right")).await, 200);
    assert_eq!(service.status("GET /", &basic("bob:wrong")).await, 401);
    alice.connect().await.unwrap();
    alice.client().await.unwrap();
    alice.producer().await.unwrap();
    alice.topic_operations(&["open"]).await.unwrap();
}
