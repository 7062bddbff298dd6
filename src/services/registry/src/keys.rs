//! The schema registry's configuration keys.
//!
//! `src/main.rs` also compiles this file, so that a binary built without the registry accepts the
//! same configuration. The file may therefore use only `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "registry",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:8081"),
        doc: "Address of the schema registry, which `--services registry` enables.",
    },
    Key {
        name: "registry-client-config",
        shape: "FILE",
        default: None,
        doc: "Client properties file with the SASL credentials with which the schema registry reads and writes the topic _schemas. Required if the services' listener uses SASL, except with --secure.",
    },
    Key {
        name: "registry-origins",
        shape: "ORIGIN,...",
        default: None,
        doc: "Origins of the web pages that may call the schema registry (CORS), such as https://app.example, or * for all. Default: none.",
    },
];
