//! A broker that only authenticates and reports permissions.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::{Bytes, BytesMut};
use tailwater_client::kafka_protocol::messages::api_versions_response::ApiVersion;
use tailwater_client::kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponseTopic,
};
use tailwater_client::kafka_protocol::messages::*;
use tailwater_client::kafka_protocol::protocol::{Decodable as _, Encodable as _};
use tailwater_client::{Address, ErrorCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::lock;

#[derive(Default)]
pub(super) struct Broker {
    /// The password of every user, and the valid bearer token. No user has a SCRAM credential.
    pub(super) secret: Mutex<String>,
    pub(super) accepted: AtomicUsize,
    /// The number of metadata requests that name a topic.
    pub(super) metadata_requests: AtomicUsize,
    /// The broker in metadata responses.
    pub(super) advertised: Mutex<Option<Address>>,
}

impl Broker {
    pub(super) async fn start() -> (Arc<Self>, Address, JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();
        let broker = Arc::new(Self {
            secret: Mutex::new("right".to_owned()),
            ..Self::default()
        });
        let shared = Arc::clone(&broker);
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&shared).serve(stream));
            }
        });
        (broker, address, task)
    }

    async fn serve(self: Arc<Self>, mut stream: TcpStream) -> std::io::Result<()> {
        loop {
            let mut request = vec![0; stream.read_u32().await? as usize];
            stream.read_exact(&mut request).await?;
            let response = self.respond(request.into());
            stream
                .write_all(&[&(response.len() as u32).to_be_bytes(), &response[..]].concat())
                .await?;
        }
    }

    fn respond(&self, mut request: Bytes) -> BytesMut {
        let header = RequestHeader::decode(&mut request, 1).unwrap();
        let mut out = BytesMut::from(&header.correlation_id.to_be_bytes()[..]);
        let encoded = match ApiKey::try_from(header.request_api_key).unwrap() {
            ApiKey::ApiVersions => {
                let apis = [
                    (ApiKey::Metadata, 8),
                    (ApiKey::SaslHandshake, 1),
                    (ApiKey::SaslAuthenticate, 1),
                ];
                let apis = apis.map(|(key, max)| {
                    ApiVersion::default()
                        .with_api_key(key as i16)
                        .with_max_version(max)
                });
                ApiVersionsResponse::default()
                    .with_api_keys(apis.into())
                    .encode(&mut out, 0)
            }
            ApiKey::SaslHandshake => SaslHandshakeResponse::default().encode(&mut out, 1),
            ApiKey::SaslAuthenticate => {
                let message = String::from_utf8_lossy(&request);
                let secret = lock(&self.secret);
                let is_valid = message.ends_with(&format!("\0{secret}"))
                    || message.contains(&format!("Bearer {secret}\x01"));
                self.accepted
                    .fetch_add(usize::from(is_valid), Ordering::Relaxed);
                let code = if is_valid {
                    0
                } else {
                    ErrorCode::SaslAuthenticationFailed.code()
                };
                SaslAuthenticateResponse::default()
                    .with_error_code(code)
                    .encode(&mut out, 1)
            }
            _ => {
                let topics = MetadataRequest::decode(&mut request, 8)
                    .unwrap()
                    .topics
                    .unwrap();
                self.metadata_requests
                    .fetch_add(usize::from(!topics.is_empty()), Ordering::Relaxed);
                let brokers = lock(&self.advertised).clone().map(|address| {
                    MetadataResponseBroker::default()
                        .with_host(address.host.into())
                        .with_port(address.port.into())
                });
                let topics = topics.into_iter().map(|topic| {
                    let is_open = topic.name.as_ref().unwrap().starts_with("open");
                    let topic = MetadataResponseTopic::default().with_name(topic.name);
                    if is_open {
                        // Bit 3 is Read.
                        topic
                            .with_error_code(ErrorCode::UnknownTopicOrPartition.code())
                            .with_topic_authorized_operations(1 << 3)
                    } else {
                        topic.with_error_code(ErrorCode::TopicAuthorizationFailed.code())
                    }
                });
                MetadataResponse::default()
                    .with_brokers(Vec::from_iter(brokers))
                    .with_topics(topics.collect())
                    .encode(&mut out, 8)
            }
        };
        encoded.unwrap();
        out
    }
}
