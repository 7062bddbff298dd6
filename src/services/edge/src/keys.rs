//! The edge service's configuration keys.
//!
//! `src/main.rs` also compiles this file, so that editions without the service accept the same
//! configuration. It may therefore use only `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "edge",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:8085"),
        doc: "Address of the metrics and health checks of the edge service, which `--services \
              edge` enables in the full edition.",
    },
    Key {
        name: "edge-upstream",
        shape: "FILE",
        default: None,
        doc: "Client properties file from `tailwater fleet enroll`, with the upstream cluster and \
              this site's credentials.",
    },
    Key {
        name: "edge-client-config",
        shape: "FILE",
        default: None,
        doc: "Client properties file with which the edge service reads this site's topics and \
              applies its file. Required if the services' listener uses SASL.",
    },
    Key {
        name: "edge-dir",
        shape: "DIR",
        default: None,
        doc: "Directory in which the edge service keeps the site's file. Default: `edge` in the \
              data directory.",
    },
];
