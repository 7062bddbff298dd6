//! The console's configuration keys.
//!
//! `src/main.rs` also compiles this file, so that editions without the service accept the same
//! configuration. It may therefore use only `tailwater_settings`.

use tailwater_settings::{Key, SWITCH};

pub(crate) const KEYS: &[Key] = &[
    Key {
        name: "console",
        shape: "HOST:PORT",
        default: Some("127.0.0.1:8080"),
        doc: "Address of the web console, which `--services console` enables.",
    },
    Key {
        name: "console-messages",
        shape: SWITCH,
        default: Some("false"),
        doc: "Let console users read and produce records, as far as their ACLs allow. The \
              playground enables it.",
    },
    Key {
        name: "console-read-only",
        shape: SWITCH,
        default: Some("false"),
        doc: "Reject every change in the console, whatever the user's ACLs allow.",
    },
    Key {
        name: "console-mask",
        shape: "TOPIC:FIELD,...",
        default: None,
        doc: "Fields of records that the console never shows, such as orders:card.number. A topic \
              that ends with * is a prefix. With any rule, the console runs no SQL and creates no \
              jobs or connectors.",
    },
    Key {
        name: "console-tls-cert",
        shape: "FILE",
        default: None,
        doc: "PEM file with the certificate chain for serving the console over HTTPS. Required on \
              an address other than loopback if users sign in with SASL. With --secure, the \
              default is the generated certificate, unless console-allow-insecure is set.",
    },
    Key {
        name: "console-tls-key",
        shape: "FILE",
        default: None,
        doc: "PEM file with the console's private key. Default: the console-tls-cert file.",
    },
    Key {
        name: "console-allow-insecure",
        shape: SWITCH,
        default: Some("false"),
        doc: "Allow the console on an address other than loopback without TLS or without sign-in, \
              for example behind a proxy that provides them. Also allow PLAIN and bearer tokens \
              on a Kafka listener without TLS that is not on loopback.",
    },
    Key {
        name: "console-hosts",
        shape: "NAME,...",
        default: None,
        doc: "Further host names under which a console without TLS may be opened, such as that of \
              a reverse proxy. IP addresses and localhost are always accepted.",
    },
    Key {
        name: "console-url",
        shape: "URL",
        default: None,
        doc: "URL at which browsers open the console through a reverse proxy, such as \
              https://tools.example/kafka. The proxy may keep or strip the path. Required with \
              console-oidc-issuer.",
    },
    Key {
        name: "console-oidc-issuer",
        shape: "URL",
        default: None,
        doc: "Issuer of the OpenID Connect provider through which users can sign in to the \
              console. The Kafka listener must accept its tokens with OAUTHBEARER.",
    },
    Key {
        name: "console-oidc-client-id",
        shape: "ID",
        default: None,
        doc: "The console's client ID at the provider. The client's redirect URI is console-url \
              followed by /oidc/callback.",
    },
    Key {
        name: "console-oidc-client-secret",
        shape: "FILE",
        default: None,
        doc: "File with the console's client secret. Without it, the console is a public client.",
    },
    Key {
        name: "console-oidc-scopes",
        shape: "SCOPE,...",
        default: Some("openid,profile,email"),
        doc: "Scopes that the console requests. Some providers issue a refresh token only for \
              offline_access.",
    },
    Key {
        name: "console-oidc-parameters",
        shape: "NAME=VALUE&...",
        default: None,
        doc: "Further parameters of the authorization request, as a query string, such as \
              audience=kafka.",
    },
    Key {
        name: "console-oidc-token",
        shape: "access|id",
        default: Some("access"),
        doc: "Which of the user's tokens the console presents to the brokers. Use id if the \
              provider's access tokens are opaque.",
    },
    Key {
        name: "console-oidc-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CAs that verify the provider's certificate. Default: the system's \
              CAs.",
    },
    Key {
        name: "console-oidc-only",
        shape: SWITCH,
        default: Some("false"),
        doc: "Let users sign in to the console only through the provider, and not with a password \
              or a token of their own.",
    },
    Key {
        name: "console-admin",
        shape: "URL,...",
        default: None,
        doc: "Admin APIs of all brokers, as HOST:PORT or https://HOST:PORT, from which the \
              console reads latency and metrics. It sends them admin-token. Default: the \
              addresses that the brokers report.",
    },
    Key {
        name: "console-gateways",
        shape: "URL,...",
        default: None,
        doc: "Gateways whose clients the console shows, as http://HOST:PORT or https://HOST:PORT, \
              whatever their protocol. Default: those in the console's process.",
    },
];
