//! The gRPC gateway's configuration keys. `src/main.rs` also compiles this file, so it may use only
//! `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[Key {
    name: "grpc",
    shape: "HOST:PORT",
    default: Some("127.0.0.1:50051"),
    doc: "Address of the gRPC gateway, which `--services grpc` enables.",
}];
