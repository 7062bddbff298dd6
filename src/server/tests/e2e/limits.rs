//! Tests of connection limits, and of what one user or address can take from the others.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use kafka_protocol::messages::{
    FetchRequest, ListGroupsRequest, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use kafka_protocol::protocol::StrBytes;
use tailwater_client::security::Scram;
use tailwater_shards::{sleep, spawn, timeout};

use crate::client::{Client, encode};
use crate::cluster::{Cluster, config};
use crate::requests::*;
use crate::security::{admin, connect_as, secret, secured_config};

async fn is_served(client: &Client) -> bool {
    let request = encode(METADATA, 1, &metadata(&[], false));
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

/// Creates users whose password is `secret`.
async fn add_users(users: &[impl AsRef<str>]) {
    let mut administrator = admin().await;
    let password = secret("secret");
    for user in users {
        let added = administrator.set_password(user.as_ref(), &password, &[Scram::Sha256], 4096);
        added.await.unwrap();
    }
}

/// Logs in as `user` with PLAIN, and returns the connection if the broker serves it. A user without
/// room is disconnected only after it has authenticated.
async fn log_in(user: &str, password: &str) -> Option<Client> {
    let client = Client::connect().await;
    let credentials = format!("\0{user}\0{password}");
    for request in plain_login(credentials.into_bytes()) {
        client.try_send_raw(&request).await;
        client.frame().await?;
    }
    is_served(&client).await.then_some(client)
}

/// Returns the two frames of a PLAIN login.
fn plain_login(credentials: Vec<u8>) -> [Bytes; 2] {
    let mechanism = StrBytes::from_static_str("PLAIN");
    let handshake = SaslHandshakeRequest::default().with_mechanism(mechanism);
    let authenticate = SaslAuthenticateRequest::default().with_auth_bytes(credentials.into());
    [encode(1, 1, &handshake), encode(1, 2, &authenticate)]
}

/// Opens connections as `user` until the broker rejects one.
async fn take_connections(user: &str) -> Vec<Client> {
    let mut clients = Vec::new();
    while let Some(client) = log_in(user, "secret").await {
        clients.push(client);
        assert!(clients.len() < 200, "{user} is never rejected");
    }
    clients
}

#[test]
fn unauthenticated_peers_and_greedy_users_leave_connections_for_others() {
    for shards in [2, 16] {
        let mut config = secured_config(&[]);
        config.cpus = (0..shards).collect();
        config.limits.connections_max = 200;
        Cluster::start(4, config).client(|_| async move {
            let users: Vec<String> = (0..32).map(|user| format!("user-{user}")).collect();
            add_users(&users).await;
            add_users(&["newcomer"]).await;

            let mut held = Vec::new();
            for user in &users {
                held.push(take_connections(user).await);
            }

            // The later users have taken connections from the earlier ones, until all are equal.
            for clients in &held {
                let mut still_open = 0;
                for client in clients {
                    still_open += usize::from(is_served(client).await);
                }
                assert!((4..=6).contains(&still_open), "{still_open}");
            }

            let mut strangers = Vec::new();
            for _ in 0..500 {
                strangers.push(Client::connect().await);
                sleep(Duration::from_millis(1)).await;
            }
            assert!(take_connections("newcomer").await.len() >= 4);
            assert!(log_in("admin", "admin's").await.is_some());
        });
    }
}

#[test]
fn smaller_user_takes_the_longest_idle_connections_of_the_largest_holder() {
    let mut config = secured_config(&[]);
    config.cpus = vec![0];
    config.limits.connections_max = 64;
    Cluster::start(6, config).client(|_| async move {
        add_users(&["eve", "alice"]).await;
        let of_eve = take_connections("eve").await;

        // Eve uses her oldest and her newest connection.
        let active = [&of_eve[0], &of_eve[of_eve.len() - 1]];
        for client in active {
            assert!(is_served(client).await);
        }

        let of_alice = take_connections("alice").await;
        assert!(of_alice.len() > of_eve.len() / 2);
        assert!(!is_served(&of_eve[1]).await);
        for client in active {
            assert!(is_served(client).await);
        }
        assert!(log_in("eve", "secret").await.is_none());
    });
}

#[test]
fn backlog_of_one_user_does_not_delay_the_large_responses_of_another() {
    const BACKLOG: usize = 50;
    let mut config = secured_config(&[]);
    config.cpus = vec![0];
    Cluster::start(7, config).client(|_| async move {
        add_users(&["alice"]).await;
        let alice = log_in("alice", "secret").await.unwrap();
        let mut creators = Vec::new();
        for _ in 0..BACKLOG {
            creators.push(log_in("admin", "admin's").await.unwrap());
        }

        // Each CreateTopics request keeps the permit for large responses while it waits for the
        // disk.
        let created = Cell::new(0);
        let backlog = creators.iter().enumerate().map(async |(index, creator)| {
            create_topic(creator, &format!("t{index}"), 1).await;
            created.set(created.get() + 1);
        });
        let probe = async {
            while created.get() == 0 {
                sleep(Duration::from_micros(10)).await;
            }
            alice.call(3, &ListGroupsRequest::default()).await;
            assert!(created.get() < BACKLOG / 5, "{}", created.get());
        };
        join(join_all(backlog), probe).await;
    });
}

#[test]
fn user_that_waits_for_its_own_response_memory_does_not_block_the_queue() {
    let mut config = secured_config(&[]);
    config.cpus = vec![0];
    config.memory_bytes = 16 << 20;
    Cluster::start(10, config).client(|_| async move {
        add_users(&["eve", "alice"]).await;
        let alice = log_in("alice", "secret").await.unwrap();

        // Two of Eve's responses fill the memory, and she reads them just fast enough not to stall.
        // Her third request waits for memory with the permit for large responses.
        let names: Vec<String> = (0..4000).map(|index| format!("{index:0200}")).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        for _ in 0..3 {
            let eve = log_in("eve", "secret").await.unwrap();
            eve.send(METADATA, &metadata(&names, false)).await;
            let trickle = async move {
                while eve.exactly(8 << 10).await.is_some() {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            spawn("trickle", trickle).detach();
        }
        sleep(Duration::from_millis(500)).await;

        let served = timeout(Duration::from_secs(3), is_served(&alice)).await;
        assert!(matches!(served, Ok(true)));
    });
}

#[test]
fn unauthenticated_peers_take_no_request_memory_from_users() {
    // A failed login keeps its request for an hour.
    let config = secured_config(&[("connection.failed.authentication.delay.ms", "3600000")]);
    Cluster::start(8, config).client(|_| async move {
        // Send more large and small frames than the request memory holds.
        for (peers, bytes) in [(100, 500_000), (300, 16_000)] {
            let frames = plain_login(vec![0; bytes]).concat();
            for _ in 0..peers {
                let frames = frames.clone();
                let peer = async move {
                    let client = Client::connect().await;
                    client.try_send_raw(&frames).await;
                    while client.frame().await.is_some() {}
                };
                spawn("peer", peer).detach();
            }
            sleep(Duration::from_secs(1)).await;
        }

        // This request needs a large frame and all of the working memory.
        let name = "t".repeat(200);
        let request = metadata(&vec![name.as_str(); 3000], false);
        let large_request = async {
            let user = log_in("admin", "admin's").await.unwrap();
            user.call(METADATA, &request).await
        };
        let response = timeout(Duration::from_secs(10), large_request).await;
        assert!(response.is_ok(), "the user waits for memory");
    });
}

#[test]
fn long_sasl_message_is_read_and_verified() {
    const SASL_AUTHENTICATION_FAILED: i16 = 58;
    let config = secured_config(&[("sasl.server.max.receive.size", "3000000")]);
    Cluster::start(9, config).client(|_| async move {
        // The last message exceeds the whole pool for unauthenticated peers.
        for bytes in [4_100, 16_000, 100_000, 2_000_000] {
            let client = Client::connect().await;
            client.send_raw(&plain_login(vec![0; bytes]).concat()).await;
            client.receive::<SaslHandshakeRequest>(1, 1).await;
            let response = client.receive::<SaslAuthenticateRequest>(1, 2).await;
            assert_eq!(response.error_code, SASL_AUTHENTICATION_FAILED);
        }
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
        let large = encode(PRODUCE, 9, &produce("t", 0, -1, batch(&[&[1; 11_000]])));
        client.try_send_raw(&large).await;
        assert!(client.frame().await.is_none());
    });
}
