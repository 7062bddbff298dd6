//! Tests of connection limits.

use std::time::Duration;

use kafka_protocol::messages::FetchRequest;
use tailwater_client::security::Scram;
use tailwater_client_shards::OnShard;
use tailwater_shards::sleep;

use crate::client::Client;
use crate::cluster::{Cluster, config};
use crate::requests::*;
use crate::security::{admin, connect_as, secret, secured_config};

async fn is_served(client: &Client) -> bool {
    let request = crate::client::encode(METADATA, 1, &metadata(&[], false));
    client.try_send_raw(&request).await && client.frame().await.is_some()
}

#[test]
fn connection_over_limit_is_closed_immediately() {
    let mut config = config(2);
    config.limits.connections_max = 3;
    let mut cluster = Cluster::start(1, config);
    cluster.client(|first| async move {
        let second = Client::connect().await;
        let third = Client::connect().await;
        assert!(is_served(&first).await && is_served(&second).await && is_served(&third).await);
        let fourth = Client::connect().await;
        assert!(!is_served(&fourth).await);
        third.close();
        sleep(Duration::from_secs(1)).await;
        assert!(is_served(&Client::connect().await).await);
    });
}

#[test]
fn connection_over_per_ip_limit_is_closed() {
    let mut config = config(2);
    config.limits.connections_per_ip_max = 2;
    let mut cluster = Cluster::start(2, config);
    cluster.client(|first| async move {
        let second = Client::connect().await;
        assert!(is_served(&first).await && is_served(&second).await);
        assert!(!is_served(&Client::connect().await).await);
        second.close();
        sleep(Duration::from_secs(1)).await;
        assert!(is_served(&Client::connect().await).await);
    });
}

/// Connects as `user`, and returns the client if the broker serves it. A user without room is
/// disconnected only after it has authenticated.
async fn served_client(user: &str, password: &str) -> Option<tailwater_client::Client<OnShard>> {
    let mut client = connect_as(user, password).await.ok()?;
    client.describe(None).await.ok()?;
    Some(client)
}

#[test]
fn unauthenticated_peers_and_greedy_users_leave_connections_for_others() {
    let mut config = secured_config(&[]);
    config.limits.connections_max = 128;
    let mut cluster = Cluster::start(4, config);
    cluster.client(|_| async move {
        let mut administrator = admin().await;
        for user in ["a", "b", "c", "d", "newcomer"] {
            let password = secret("secret");
            let added = administrator.set_password(user, &password, &[Scram::Sha256], 4096);
            added.await.unwrap();
        }

        // Each user opens connections until it is rejected, and so gets fewer than the one before.
        let mut clients = Vec::new();
        let mut counts = Vec::new();
        for user in ["a", "b", "c", "d"] {
            let before = clients.len();
            while let Some(client) = served_client(user, "secret").await {
                clients.push(client);
                assert!(clients.len() < 128, "no user is rejected");
            }
            counts.push(clients.len() - before);
        }
        assert!(
            counts.is_sorted_by(|first, second| first > second),
            "{counts:?}"
        );

        let mut strangers = Vec::new();
        for _ in 0..500 {
            strangers.push(Client::connect().await);
            sleep(Duration::from_millis(1)).await;
        }
        assert!(served_client("newcomer", "secret").await.is_some());
        assert!(served_client("admin", "admin's").await.is_some());
        assert!(served_client("a", "secret").await.is_none());
    });
}

#[test]
fn only_administrators_learn_who_holds_groups_and_transactional_ids() {
    const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
    let mut cluster = Cluster::start(5, secured_config(&[]));
    cluster.client(|_| async move {
        let mut administrator = admin().await;
        let password = secret("secret");
        let added = administrator.set_password("eve", &password, &[Scram::Sha256], 4096);
        added.await.unwrap();
        administrator.list_groups_with_holdings().await.unwrap();
        administrator
            .list_transactions_with_holdings()
            .await
            .unwrap();

        let mut eve = connect_as("eve", "secret").await.unwrap();
        let errors = [
            eve.list_groups_with_holdings().await.unwrap_err(),
            eve.list_transactions_with_holdings().await.unwrap_err(),
        ];
        for error in errors {
            assert_eq!(error.code(), Some(CLUSTER_AUTHORIZATION_FAILED));
        }
    });
}

#[test]
fn an_idle_connection_is_closed_and_a_parked_fetch_is_not_idle() {
    let mut config = config(2);
    config.limits.idle_max = Some(Duration::from_secs(20));
    let mut cluster = Cluster::start(3, config);
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let idle = Client::connect().await;
        assert!(is_served(&idle).await);
        let id = client.send(FETCH, &fetch("t", 0, 0, 1, 300_000)).await;
        sleep(Duration::from_secs(50)).await;
        assert!(idle.frame().await.is_none(), "closed by the server");
        let producer = Client::connect().await;
        producer
            .call(PRODUCE, &produce("t", 0, -1, batch(&[b"x"])))
            .await;
        let got = client.receive::<FetchRequest>(FETCH, id).await;
        assert_eq!(fetched(&got).len(), 1);
    });
}

#[test]
fn a_request_larger_than_allowed_closes_its_connection() {
    let mut config = config(2);
    config.limits.request_bytes_max = 10_000;
    let mut cluster = Cluster::start(4, config);
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let small = client
            .call(PRODUCE, &produce("t", 0, -1, batch(&[&[1; 9_000]])))
            .await;
        assert_eq!(small.responses[0].partition_responses[0].error_code, 0);
        let large = crate::client::encode(PRODUCE, 9, &produce("t", 0, -1, batch(&[&[1; 11_000]])));
        client.try_send_raw(&large).await;
        assert!(client.frame().await.is_none());
    });
}
