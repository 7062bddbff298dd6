//! The GraphQL gateway's configuration keys. `src/main.rs` also compiles this file, so it may use
//! only `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "graphql",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:4000"),
        doc: "Address of the GraphQL gateway, which `--services graphql` enables.",
    },
    Key {
        name: "graphql-origins",
        shape: "ORIGIN,...",
        default: None,
        doc: "Origins of the web pages that may call the GraphQL gateway (CORS and WebSocket), or \
              * for all. Default: none.",
    },
];
