//! Limits, Host and Origin checks, panics, readiness and shutdown.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use futures_util::future::{FutureExt as _, join_all};
use hyper_util::rt::TokioIo;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::broker::Broker;
use super::*;
use crate::WorkerPool;
use crate::server::SHUTDOWN_TIMEOUT;

const SHORT: Duration = Duration::from_millis(50);

#[tokio::test]
async fn rejects_unknown_hosts_and_origins() {
    let service = Setup::anonymous().start().await;
    let rebound =
        service.send("GET /health HTTP/1.1\r\nHost: attacker.example\r\nConnection: close\r\n\r\n");
    assert_eq!(status(&read_to_end(rebound.await).await), 403);
    for line in [
        "GET /",
        "POST /",
        "OPTIONS /",
        "GET /metrics",
        "GET /public",
    ] {
        for origin in [
            "https://attacker.example",
            "null",
            "",
            "https://app.example.org",
        ] {
            assert_eq!(
                service.status(line, &format!("Origin: {origin}\r\n")).await,
                403
            );
        }
    }
    let same = service
        .request("GET /", "Origin: http://localhost\r\n", "")
        .await;
    assert!(
        same.ends_with("ANONYMOUS") && !same.contains("access-control"),
        "{same}"
    );
}

#[tokio::test]
async fn allowed_origin_gets_cors_headers_without_credentials() {
    let service = Setup::new(Vec::new(), &["PLAIN"]).start().await;
    let headers = "Origin: https://app.example\r\nAccess-Control-Request-Method: POST\r\n";
    for (line, expected) in [("OPTIONS /", 204), ("GET /", 401)] {
        let response = service.request(line, headers, "").await;
        assert_eq!(status(&response), expected);
        assert!(response.contains("access-control-allow-origin: https://app.example\r\n"));
        assert_eq!(response.contains("Last-Event-ID, *"), expected == 204);
        assert!(!response.contains("allow-credentials"));
    }
}

#[tokio::test]
async fn limits_the_size_of_bodies() {
    let service = Setup::anonymous().start().await;
    for (bytes, expected) in [(BODY_BYTES_MAX, 200), (BODY_BYTES_MAX + 1, 413)] {
        let body = "x".repeat(bytes);
        let chunked = format!("{bytes:x}\r\n{body}\r\n0\r\n\r\n");
        for (header, body) in [
            (format!("Content-Length: {bytes}\r\n"), body),
            ("Transfer-Encoding: chunked\r\n".to_owned(), chunked),
        ] {
            let response = service.request("POST /", &header, &body).await;
            assert_eq!(status(&response), expected);
            assert_eq!(response.ends_with(&format!("\n{bytes}")), expected == 200);
        }
    }
}

#[tokio::test]
async fn limits_the_time_of_headers_bodies_and_handlers() {
    let mut setup = Setup::anonymous();
    setup.timeouts.body = SHORT;
    setup.timeouts.handler = SHORT;
    setup.router = setup.router.route("/hang", get(std::future::pending::<()>));
    let service = setup.start().await;
    assert_eq!(service.status("POST /", "Content-Length: 1\r\n").await, 408);
    assert_eq!(service.status("GET /hang", "").await, 504);
    let mut setup = Setup::anonymous();
    setup.timeouts.header = SHORT;
    assert_eq!(
        read_to_end(setup.start().await.send("GET /").await).await,
        ""
    );
}

#[tokio::test]
async fn panic_becomes_status_500() {
    async fn panics() {
        panic!("expected by the test");
    }
    let mut setup = Setup::anonymous();
    let blocking = async || {
        WorkerPool::Compute
            .run::<()>("", |_| panic!("expected by the test"))
            .await
    };
    setup.router = setup
        .router
        .route("/panic", get(panics))
        .route("/blocking", get(blocking));
    let service = setup.start().await;
    assert_eq!(service.status("GET /panic", "").await, 500);
    assert_eq!(service.status("GET /blocking", "").await, 500);
    assert_eq!(service.status("GET /", "").await, 200);
}

/// Starts a service that hands over its upgraded socket, and upgrades a connection.
async fn upgrade(mut setup: Setup) -> (Service, TcpStream, TokioIo<hyper::upgrade::Upgraded>) {
    let (sender, mut upgrades) = mpsc::channel(1);
    let handler = async move |request: Request| {
        sender.send(hyper::upgrade::on(request)).await.unwrap();
        StatusCode::SWITCHING_PROTOCOLS
    };
    setup.router = setup.router.route("/upgrade", get(handler));
    let service = setup.start().await;
    let client = service.send("GET /upgrade HTTP/1.1\r\nHost: localhost\r\nConnection: upgrade\r\nUpgrade: test\r\n\r\n").await;
    let upgraded = upgrades.recv().await.unwrap().await.unwrap();
    (service, client, TokioIo::new(upgraded))
}

#[tokio::test]
async fn upgraded_connection_counts_until_its_reader_stalls() {
    let mut setup = Setup::anonymous();
    setup.timeouts.write = SHORT;
    setup.options.connections_max = 2;
    let (service, _client, mut upgraded) = upgrade(setup).await;
    // The other connection is in the reserve, which an ordinary user does not get.
    assert_eq!(service.status("GET /", "").await, 503);
    let mut endless = tokio::io::repeat(0);
    let timed_out = std::io::ErrorKind::TimedOut;
    assert_eq!(
        tokio::io::copy(&mut endless, &mut upgraded)
            .await
            .unwrap_err()
            .kind(),
        timed_out
    );
    drop(upgraded);
    assert_eq!(service.status("GET /", "").await, 200);
}

#[tokio::test]
async fn silent_connections_do_not_lock_out_others() {
    let mut setup = Setup::anonymous();
    setup.options.connections_per_address_max = 2;
    let service = setup.start().await;
    let oldest = service.send("").await;
    let _newer = service.send("GET /").await;
    assert_eq!(service.status("GET /", "").await, 200);
    assert_eq!(read_to_end(oldest).await, "");
}

#[tokio::test]
async fn ignores_a_trailing_slash() {
    let service = Setup::anonymous().start().await;
    assert_eq!(service.status("GET /public/?a=b", "").await, 200);
}

#[tokio::test]
async fn idle_upgraded_connection_times_out() {
    let mut setup = Setup::anonymous();
    setup.timeouts.idle = Duration::from_secs(1);
    let (_service, _client, mut upgraded) = upgrade(setup).await;
    assert_eq!(
        upgraded.read_u8().await.unwrap_err().kind(),
        std::io::ErrorKind::TimedOut
    );
}

#[tokio::test]
async fn request_in_flight_finishes_at_shutdown() {
    let mut setup = Setup::anonymous();
    let (sender, mut started) = mpsc::channel(1);
    let handler = async move || {
        sender.send(()).await.unwrap();
        sender.closed().await;
    };
    setup.router = setup.router.route("/slow", get(handler));
    let service = setup.start().await;
    let idle = service.send("").await;
    let busy = service
        .send("GET /slow HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await;
    started.recv().await.unwrap();
    service.stop.notify_one();
    read_to_end(idle).await;
    drop(started);
    assert_eq!(status(&read_to_end(busy).await), 200);
}

#[tokio::test]
async fn shutdown_waits_for_an_upgraded_connection() {
    let (service, _client, _upgraded) = upgrade(Setup::anonymous()).await;
    let stopped_at = Instant::now();
    service.stop.notify_one();
    service.server.await.unwrap();

    // The connection is still open, so only the timeout can have ended the wait.
    assert!(stopped_at.elapsed() >= SHUTDOWN_TIMEOUT);
}

#[tokio::test]
async fn ready_needs_a_broker_and_no_reason() {
    let service = Setup::anonymous().start().await;
    assert_eq!(service.status("GET /health", "").await, 200);
    assert_eq!(service.status("GET /ready", "").await, 503);
    let service = Setup::new(vec![Broker::start().await.1], &["PLAIN"])
        .start()
        .await;
    assert_eq!(service.status("GET /ready", "").await, 200);
    service.context.set_unready(Some("loading".to_owned()));
    assert_eq!(service.status("GET /ready", "").await, 503);
}

#[tokio::test]
async fn abandoned_readiness_requests_share_one_probe() {
    let context = Setup::new(vec![Broker::start().await.1], &["PLAIN"]).context;
    let probes = Arc::new(AtomicUsize::new(0));
    context.set_readiness_check(move || {
        let earlier = probes.fetch_add(1, Ordering::Relaxed);
        Box::pin(async move { Err(std::io::Error::other(format!("{earlier} earlier probes"))) })
    });
    for _ in 0..100 {
        assert!(context.unready().now_or_never().is_none());
    }
    for reason in join_all((0..100).map(|_| context.unready())).await {
        assert_eq!(reason.unwrap(), "0 earlier probes");
    }
}

#[tokio::test]
async fn metrics_have_route_templates() {
    let mut setup = Setup::anonymous();
    setup.router = setup.router.route("/topics/{topic}", get("found"));
    let service = setup.start().await;
    for line in [
        "GET /topics/secret",
        "GET /topics/secret2",
        "secret /secret",
    ] {
        service.status(line, "").await;
    }
    let metrics = service.request("GET /metrics", "", "").await;
    assert!(
        metrics.contains(
            r#"tailwater_test_requests_total{method="GET",route="/topics/{topic}",status="200"} 2"#
        ),
        "{metrics}"
    );
    assert!(
        metrics.contains("tailwater_test_connections 1") && !metrics.contains("secret"),
        "{metrics}"
    );
}
