//! The MQTT gateway's configuration keys. `src/main.rs` also compiles this file, so it may use only
//! `tailwater_settings`.

use tailwater_settings::Key;

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "mqtt",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:1883"),
        doc: "Address of the MQTT gateway, which `--services mqtt` enables.",
    },
    Key {
        name: "mqtt-client-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CAs whose client certificates authenticate MQTT clients, as the user in the subject's common name. Only MQTT rules apply to such a user. Clients without a certificate still use passwords. Needs --services-tls-cert.",
    },
    Key {
        name: "mqtt-client-config",
        shape: "FILE",
        default: None,
        doc: "Client properties file with the SASL credentials with which the MQTT gateway moves records and stores sessions. Required if the services' listener uses SASL, except with --secure.",
    },
    Key {
        name: "mqtt-in-flight",
        shape: "N",
        default: Some("256"),
        doc: "Most unacknowledged messages that are sent to one MQTT client, up to 2048. A client's Receive Maximum can lower it.",
    },
    Key {
        name: "mqtt-index-memory",
        shape: "SIZE",
        default: None,
        doc: "Limit on the index of the messages that wait for persistent MQTT sessions. A session whose filters do not fit loses nothing, but reads all records of its absence. At most a quarter of --services-memory. Default: a sixteenth.",
    },
    Key {
        name: "mqtt-origins",
        shape: "ORIGIN,...",
        default: None,
        doc: "Origins of the web pages that may use MQTT over WebSocket, such as https://app.example, or * for all. Default: none.",
    },
    Key {
        name: "mqtt-partition-by",
        shape: "client|name",
        default: Some("client"),
        doc: "What chooses the partition of an MQTT message. With `client`, the publisher's client ID does, so its messages stay in order. With `name`, the MQTT topic name does, as a Kafka key would, so only the messages of each name stay in order.",
    },
    Key {
        name: "mqtt-rate-limit",
        shape: "N",
        default: Some("100000"),
        doc: "MQTT packets per second that one user may send to one gateway, or one connection without authentication. A packet counts once for each started KiB. Faster clients are delayed.",
    },
    Key {
        name: "mqtt-session-expiry",
        shape: "SECONDS",
        default: None,
        doc: "Longest time for which the session of a disconnected MQTT client is kept. Default: as long as the client asks, which with MQTT 3.1.1 is forever.",
    },
    Key {
        name: "mqtt-state-memory",
        shape: "SIZE",
        default: None,
        doc: "Limit on all stored MQTT sessions and retained messages, which every gateway keeps in memory. The fuller it is, the less one user may hold. At most a quarter of --services-memory. Default: an eighth.",
    },
    Key {
        name: "mqtt-subscriptions",
        shape: "N",
        default: Some("10000"),
        doc: "Most subscriptions of one MQTT session, up to 20000.",
    },
    Key {
        name: "mqtt-wildcard-placements",
        shape: "N",
        default: Some("32"),
        doc: "Most different placements of wildcards in the filters of one MQTT session, up to 1024. a/+/b and c/+ have the same placement, and +/b has another. Each costs a lookup for every message to the session.",
    },
];
