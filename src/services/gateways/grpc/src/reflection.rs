//! Server reflection, with which tools such as grpcurl discover the methods. The published `.proto`
//! file is compiled when it is first needed.

use std::sync::LazyLock;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use protox::Compiler;
use protox::file::{File, FileResolver};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::codegen::Service as _;
use tonic_reflection::pb;
use tonic_reflection::server::Builder;

pub(crate) const PROTO: &str = include_str!("../proto/tailwater/v1/tailwater.proto");
pub(crate) const V1_PATH: &str = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
pub(crate) const V1ALPHA_PATH: &str =
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo";
const REQUEST_BYTES_MAX: usize = 4096;

/// The servers for the two versions of the reflection protocol.
static SERVERS: LazyLock<Router> = LazyLock::new(|| {
    let own = compile().encode_file_descriptor_set();
    let files = [
        &own[..],
        tonic_health::pb::FILE_DESCRIPTOR_SET,
        pb::v1::FILE_DESCRIPTOR_SET,
        pb::v1alpha::FILE_DESCRIPTOR_SET,
    ];
    let builder = || {
        files.into_iter().fold(
            Builder::configure(),
            Builder::register_encoded_file_descriptor_set,
        )
    };

    let v1 = builder().build_v1().expect("the descriptors are valid");
    let v1alpha = builder()
        .build_v1alpha()
        .expect("the descriptors are valid");

    Router::new()
        .route_service(
            V1_PATH,
            v1.accept_compressed(Gzip)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
        .route_service(
            V1ALPHA_PATH,
            v1alpha
                .accept_compressed(Gzip)
                .max_decoding_message_size(REQUEST_BYTES_MAX),
        )
});

/// A resolver that returns the embedded file for any name.
struct Embedded;

impl FileResolver for Embedded {
    fn open_file(&self, name: &str) -> Result<File, protox::Error> {
        File::from_source(name, PROTO)
    }
}

pub(crate) fn compile() -> Compiler {
    let mut compiler = Compiler::with_file_resolver(Embedded);
    compiler
        .include_source_info(true)
        .open_file("tailwater/v1/tailwater.proto")
        .expect("the published file is valid");
    compiler
}

pub(crate) async fn serve(request: Request) -> Response {
    let Ok(response) = Router::clone(&SERVERS).call(request).await;
    response
}
