//! The analytics service's configuration keys.
//!
//! `src/main.rs` also compiles this file, so that editions without the service accept the same
//! configuration. It may therefore use only `tailwater_settings`.

use tailwater_settings::{Key, SWITCH};

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "analytics",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:8084"),
        doc: "Address of the analytics service (SQL, sinks and search), which `--services analytics` enables in the full edition.",
    },
    Key {
        name: "analytics-postgres",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:5433"),
        doc: "Address at which the analytics service accepts PostgreSQL clients, or `none`.",
    },
    Key {
        name: "analytics-advertise",
        shape: "URL",
        default: None,
        doc: "URL at which other instances of the analytics service reach this one, to search its indexes. Set it if they are on other hosts. Default: the analytics address.",
    },
    Key {
        name: "analytics-client-config",
        shape: "FILE",
        default: None,
        doc: "Client properties file with the SASL credentials with which the analytics service uses the topic _tailwater_jobs and requests tokens for the owners of jobs. Jobs require it if the services' listener uses SASL, except with --secure.",
    },
    Key {
        name: "analytics-dir",
        shape: "DIR",
        default: None,
        doc: "Directory for search indexes, the state of views and downloaded models. Default: `analytics` in the data directory, or ~/.local/state/tailwater/analytics-PORT without a broker.",
    },
    Key {
        name: "analytics-source-dirs",
        shape: "DIR,...",
        default: None,
        doc: "Directories whose files pipelines may read. Default: none.",
    },
    Key {
        name: "analytics-secrets-dir",
        shape: "DIR",
        default: None,
        doc: "Directory with one file for each secret that jobs can name. Default: no secrets.",
    },
    Key {
        name: "analytics-query-memory",
        shape: "SIZE",
        default: Some("1GiB"),
        doc: "Memory limit of one SQL query.",
    },
    Key {
        name: "analytics-query-timeout",
        shape: "DURATION",
        default: Some("5m"),
        doc: "Time limit of one SQL query.",
    },
    Key {
        name: "analytics-view-state",
        shape: "SIZE",
        default: Some("16GiB"),
        doc: "Limit on the local state of one materialized view.",
    },
    Key {
        name: "analytics-suspend-after",
        shape: "DURATION",
        default: Some("10s"),
        doc: "Time after which an idle transform, view or pipeline gives up its process until its \
              next record or lookup, or `never`.",
    },
    Key {
        name: "analytics-index-encrypted",
        shape: SWITCH,
        default: Some("false"),
        doc: "Allow search indexes and views of topics that are encrypted at rest. Their local files are not encrypted.",
    },
    Key {
        name: "analytics-origins",
        shape: "ORIGIN,...",
        default: None,
        doc: "Origins of the web pages that may call the analytics service (CORS), such as https://app.example, or * for all. Default: none.",
    },
    Key {
        name: "connect-url",
        shape: "URL",
        default: None,
        doc: "Kafka Connect cluster to which the analytics service forwards the connectors whose class is not built in. Default: none.",
    },
    Key {
        name: "connect-ca",
        shape: "FILE",
        default: None,
        doc: "CAs of the Kafka Connect cluster's certificate. Default: the system's.",
    },
    Key {
        name: "connect-secret",
        shape: "NAME",
        default: None,
        doc: "File in --analytics-secrets-dir with the USER:PASSWORD for the Kafka Connect cluster. Default: no authentication.",
    },
    Key {
        name: "connect-inline-secrets",
        shape: SWITCH,
        default: Some("false"),
        doc: "Allow passwords in the properties of forwarded connectors. Kafka Connect stores them in its config topic.",
    },
];
