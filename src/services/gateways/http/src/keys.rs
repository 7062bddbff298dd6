//! The HTTP API's configuration keys.
//!
//! `src/main.rs` also compiles this file, so that editions without the service accept the same
//! configuration. It may therefore use only `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "http",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:8082"),
        doc: "Address of the HTTP API, which `--services http` enables.",
    },
    Key {
        name: "http-origins",
        shape: "ORIGIN,...",
        default: None,
        doc: "Origins of the web pages that may call the HTTP API (CORS and WebSocket), such as https://app.example, or * for all. Default: none.",
    },
];
