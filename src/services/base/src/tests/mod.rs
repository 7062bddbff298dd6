//! Tests of a whole service over loopback sockets.

mod authentication;
mod broker;
mod limits;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::routing::get;
use axum::{Extension, Router};
use bytes::Bytes;
use tailwater_client::{Address, Config};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::JoinHandle;

use crate::context::Timeouts;
use crate::{AuditLog, Caller, ServerOptions, ServiceConfig, ServiceContext};

const BODY_BYTES_MAX: usize = 3 << 20;

struct Setup {
    context: Arc<ServiceContext>,
    router: Router,
    options: ServerOptions,
    timeouts: Timeouts,
}

impl Setup {
    fn new(brokers: Vec<Address>, mechanisms: &[&str]) -> Self {
        let config = ServiceConfig {
            kafka: Config::new(brokers),
            sasl_mechanisms: mechanisms.iter().map(|name| (*name).to_owned()).collect(),
            tls: None,
            host_names: Vec::new(),
            trusted_proxies: Default::default(),
            allowed_origins: vec!["https://app.example".to_owned()],
            audit: AuditLog::default(),
            is_gateway: false,
        };
        let name = async |Extension(caller): Extension<Caller>| caller.name().to_owned();
        let length = async |body: Bytes| body.len().to_string();
        Self {
            context: ServiceContext::new("test", config, ([127, 0, 0, 1], 0).into()).unwrap(),
            router: Router::new()
                .route("/", get(name).post(length))
                .route("/public", get("public")),
            options: ServerOptions {
                connections_max: 100,
                connections_per_address_max: 100,
                body_bytes_max: BODY_BYTES_MAX,
                public_paths: &["/public"],
            },
            timeouts: Timeouts::DEFAULT,
        }
    }

    fn anonymous() -> Self {
        Self::new(Vec::new(), &[])
    }

    async fn start(self) -> Service {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = Arc::new(Notify::new());
        let context = Arc::clone(&self.context);
        let shutdown = Arc::clone(&stop).notified_owned();
        let server = tokio::spawn(self.context.serve_with(
            listener,
            self.router,
            self.options,
            self.timeouts,
            None,
            Box::pin(shutdown),
        ));
        Service {
            context,
            address,
            stop,
            server,
        }
    }
}

struct Service {
    context: Arc<ServiceContext>,
    address: SocketAddr,
    stop: Arc<Notify>,
    server: JoinHandle<()>,
}

impl Service {
    async fn send(&self, bytes: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        stream.write_all(bytes.as_bytes()).await.unwrap();
        stream
    }

    /// Sends a request on a new connection. Each of `headers` ends with CRLF.
    async fn request(&self, line: &str, headers: &str, body: &str) -> String {
        let request = format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{headers}\r\n{body}"
        );
        read_to_end(self.send(&request).await).await
    }

    async fn status(&self, line: &str, headers: &str) -> u16 {
        status(&self.request(line, headers, "").await)
    }
}

async fn read_to_end(mut stream: TcpStream) -> String {
    let mut bytes = Vec::new();
    // A reset also ends the response.
    let _ = stream.read_to_end(&mut bytes).await;
    String::from_utf8(bytes).unwrap()
}

fn status(response: &str) -> u16 {
    response[9..12].parse().unwrap()
}
