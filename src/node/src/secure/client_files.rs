//! Writes the administrator's client configuration files for `--secure`.
//!
//! The files list every node, so that a client can start while one is down. At startup a node knows
//! only its own address, and can guess those of the voters. Once it has joined its cluster, it
//! writes the files again whenever the registered brokers change.

use std::fmt::Write as _;
use std::io;
use std::path::PathBuf;

use serde_json::json;
use tailwater_security::tls::Secret;
use tailwater_server::BrokerAddressObserver;
use tailwater_settings::{jaas, properties};

use super::{ADMIN, SECRET_MODE, write};

/// Everything in the client configuration files but the other nodes' addresses.
#[derive(Debug)]
pub(crate) struct ClientFiles {
    pub(super) dir: PathBuf,
    /// The HOST:PORT that this node advertises.
    pub(super) address: String,
    pub(super) password: Secret,
    /// The client properties that name this node's services, each `KEY=URL`.
    pub(super) service_urls: Vec<String>,
}

impl ClientFiles {
    /// Writes the files, with this node and then the other `nodes` as the bootstrap servers.
    pub(super) fn write(&self, nodes: &[String]) -> io::Result<()> {
        let mut servers = vec![self.address.as_str()];
        for node in nodes {
            if !servers.contains(&node.as_str()) {
                servers.push(node);
            }
        }

        for (name, text) in self.contents(&servers.join(",")) {
            write(&self.dir.join(name), &text, SECRET_MODE)?;
        }
        Ok(())
    }

    /// Returns the names and contents of the client configuration files.
    fn contents(&self, servers: &str) -> [(&'static str, String); 3] {
        let password = self.password.0.as_str();
        let ca = self.dir.join("ca.pem").display().to_string();

        let java_ca = properties::escape(&ca);
        let java_password = properties::escape(&jaas::quote(password));
        let mut java_properties = format!(
            "bootstrap.servers={servers}\n\
             security.protocol=SASL_SSL\n\
             ssl.truststore.type=PEM\n\
             ssl.truststore.location={java_ca}\n\
             sasl.mechanism=SCRAM-SHA-512\n\
             sasl.jaas.config=org.apache.kafka.common.security.scram.ScramLoginModule required \
             username=\"{ADMIN}\" password={java_password};\n"
        );
        for property in &self.service_urls {
            let _ = writeln!(java_properties, "{property}");
        }

        // kcat and the Python client both take librdkafka's keys.
        let pairs = [
            ("bootstrap.servers", servers),
            ("security.protocol", "SASL_SSL"),
            ("ssl.ca.location", &ca),
            ("sasl.mechanism", "SCRAM-SHA-512"),
            ("sasl.username", ADMIN),
            ("sasl.password", password),
        ];
        let mut kcat_config = String::new();
        for (key, value) in pairs {
            let _ = writeln!(kcat_config, "{key}={value}");
        }
        let python_config = pairs.map(|(key, value)| (key.to_owned(), json!(value)));
        let python_config = serde_json::Value::Object(python_config.into_iter().collect());

        [
            ("client.properties", java_properties),
            ("kcat.conf", kcat_config),
            ("client.json", format!("{python_config:#}\n")),
        ]
    }

    /// Returns the "what to do next" text that is printed after startup: example commands that
    /// connect with the generated files.
    pub(crate) fn next_steps(&self) -> String {
        let dir = self.dir.display();
        let address = &self.address;
        format!(
            "\nClients now need TLS and a password. The admin password is in {dir}/admin.password;\n\
             client configuration files, readable only by their owner, are in the same directory:\n  \
             tailwater info -F {dir}/client.properties\n  \
             tailwater users add alice -F {dir}/client.properties\n  \
             tailwater profile add secure -F {dir}/client.properties\n  \
             kcat -F {dir}/kcat.conf -L\n  \
             kafka-topics.sh --bootstrap-server {address} --command-config {dir}/client.properties --list\n  \
             python3 -c 'import json, confluent_kafka as k; print(k.Consumer({{**json.load(open(\"{dir}/client.json\")), \"group.id\": \"g\"}}).list_topics().topics)'\n"
        )
    }
}

impl BrokerAddressObserver for ClientFiles {
    fn on_change(&self, addresses: &[String]) {
        if let Err(error) = self.write(addresses) {
            tracing::warn!(
                dir = %self.dir.display(),
                %error,
                "cannot update the bootstrap servers in the client configuration files"
            );
        }
    }
}
