//! The AMQP gateway's configuration keys. `src/main.rs` also compiles this file, so it may use only
//! `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "amqp",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:5672"),
        doc: "Address of the AMQP gateway, which `--services amqp` enables.",
    },
    Key {
        name: "amqp-idle-timeout",
        shape: "DURATION",
        default: Some("60s"),
        doc: "Time without a frame after which an AMQP connection is closed, and its unsettled \
              messages are released.",
    },
];
