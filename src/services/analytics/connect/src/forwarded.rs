//! Proxies the requests about a connector that runs on an Apache Kafka Connect cluster, without
//! revealing its passwords.
//!
//! [`Forwarded::load`] first reads the connector's stored properties, from which a [`Masker`]
//! learns its secrets. Every response is then *masked*: its secrets are replaced with asterisks. In
//! a submitted configuration, masks are replaced with the stored secrets. New *inline* secrets,
//! which are written in a property instead of coming from a config provider, are rejected.
//!
//! A client sees only masks, so the service compares configurations for it. A hash in the mask
//! would allow offline guessing from an exported file.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::{Method, StatusCode};
use serde_json::{Map, Value, json};
use tailwater_analytics_api::{ConnectorConfig, ConnectorDiff, TargetState, connector_config};
use tailwater_schema::rest::escape;

use crate::cluster::{Session, unusable};
use crate::masking::{MASK, Masker};
use crate::messages::{
    ConnectError, Endpoint, Reply, Result, Submission, changes, class_of, patched,
};
use crate::{classes, inline_secrets};

fn malformed() -> ConnectError {
    unusable("its response does not follow Kafka Connect's API")
}

/// Returns a connector's unmasked properties, if it exists.
fn stored_config(session: &Session, name: &str) -> Result<Option<ConnectorConfig>> {
    match session.get(&format!("/connectors/{}/config", escape(name))) {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(None),
        config => connector_config(&config?)
            .map(Some)
            .map_err(|_| malformed()),
    }
}

pub(crate) fn exists(session: &Session, name: &str) -> Result<bool> {
    Ok(stored_config(session, name)?.is_some())
}

/// Returns the array at a path that has no secrets.
pub(crate) fn array(session: &Session, path: &str) -> Result<Vec<Value>> {
    serde_json::from_value(session.get(path)?).map_err(|_| malformed())
}

pub(crate) fn definitions(session: &Session, class: &str) -> Result<Vec<Value>> {
    array(
        session,
        &format!("/connector-plugins/{}/config", escape(class)),
    )
}

/// Returns the properties that a class declares as passwords, or `None` if the cluster fails to
/// list them. A class that is not installed declares none.
fn password_keys(session: &Session, class: &str) -> Result<Option<BTreeSet<String>>> {
    let all = match definitions(session, class) {
        Ok(all) => all,
        Err(error) => match error.status {
            StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST => Vec::new(),
            StatusCode::INTERNAL_SERVER_ERROR => return Ok(None),
            _ => return Err(error),
        },
    };
    let passwords = all.iter().filter(|property| property["type"] == "PASSWORD");
    Ok(passwords
        .map(|property| property["name"].as_str().map(str::to_owned))
        .collect())
}

/// Returns the connectors by name, each as an object with at least the `expanded` fields.
pub(crate) fn list(session: &Session, expanded: &[String]) -> Result<Map<String, Value>> {
    if expanded.is_empty() {
        let names: Vec<String> =
            serde_json::from_value(session.get("/connectors")?).map_err(|_| malformed())?;
        return Ok(names.into_iter().map(|name| (name, json!({}))).collect());
    }

    // Always request `info`, because the properties tell which secrets a trace can contain.
    let status = if expanded.iter().any(|field| field == "status") {
        "&expand=status"
    } else {
        ""
    };
    let Value::Object(mut all) = session.get(&format!("/connectors?expand=info{status}"))? else {
        return Err(malformed());
    };

    // Mask each connector with its own secrets. Ask about each class only once.
    let mut keys_by_class = BTreeMap::new();
    for connector in all.values_mut() {
        let config = connector_config(&connector["info"]["config"]).map_err(|_| malformed())?;
        let class = class_of(&config);
        let mut masker = Masker::default();
        if !keys_by_class.contains_key(class) {
            keys_by_class.insert(class.to_owned(), password_keys(session, class)?);
        }
        masker.learn(&config, keys_by_class[class].clone());
        masker.json("", connector);
    }
    Ok(all)
}

/// A connector that the cluster has, or may get.
pub(crate) struct Forwarded<'a> {
    session: &'a Session,
    name: &'a str,
    stored: Option<ConnectorConfig>,
    masker: Masker,
}

impl<'a> Forwarded<'a> {
    /// Reads the connector. A configuration that is only validated can have an empty name.
    pub(crate) fn load(session: &'a Session, name: &'a str) -> Result<Self> {
        let stored = if name.is_empty() {
            None
        } else {
            stored_config(session, name)?
        };
        let mut masker = Masker::default();
        if let Some(config) = &stored {
            masker.learn(config, password_keys(session, class_of(config))?);
        }
        Ok(Self {
            session,
            name,
            stored,
            masker,
        })
    }

    /// Restores the masked secrets in `config`. Returns the properties that the class declares as
    /// passwords, or `None` if the cluster fails to list them.
    fn unmask(
        &mut self,
        class: &str,
        config: &mut ConnectorConfig,
    ) -> Result<Option<BTreeSet<String>>> {
        let keys = password_keys(self.session, class)?;
        self.masker.learn(config, keys.clone());
        self.masker.restore(config, self.stored.as_ref())?;
        Ok(keys)
    }

    /// Unmasks and checks a configuration that the cluster is to store.
    fn prepare(&mut self, class: &str, config: &mut ConnectorConfig) -> Result<()> {
        let password_keys = self.unmask(class, config)?;
        if self.session.allows_inline_secrets {
            return Ok(());
        }
        match password_keys {
            Some(keys) => inline_secrets::check(config, self.stored.as_ref(), &keys),
            None => Err(unusable(
                "it fails to say which properties of the class are passwords, so inline secrets \
                 cannot be ruled out",
            )),
        }
    }

    /// Sends a request, and masks the response or the error.
    fn send(&self, method: &Method, path: &str, body: &Value) -> Result<Reply> {
        let sent = self.session.send(method, path, body);
        let mut reply = sent
            .map_err(|error| ConnectError::new(error.status, self.masker.text(&error.message)))?;
        self.masker.json("", &mut reply.body);
        Ok(reply)
    }

    /// Sends a change, and audits it unless it was certainly rejected.
    fn change(&self, operation: &str, method: &Method, path: &str, body: &Value) -> Result<Reply> {
        let result = self.send(method, path, body);
        let status = match &result {
            Ok(reply) => reply.status,
            Err(error) => error.status,
        };
        if !status.is_client_error() {
            let details = json!({"request": format!("{method} {path}"), "status": status.as_u16()});
            self.session
                .caller
                .audit_change(operation, "connector", self.name, details);
        }
        result
    }

    /// Has the cluster validate a configuration, and returns its masked `ConfigInfos`.
    pub(crate) fn validate(&mut self, class: &str, mut config: ConnectorConfig) -> Result<Reply> {
        self.unmask(class, &mut config)?;
        let mut reply = self.send(
            &Method::PUT,
            &format!("/connector-plugins/{}/config/validate", escape(class)),
            &json!(config),
        )?;

        // The cluster returns the values that its config providers have supplied, which may be
        // secrets. Show the submitted references in their place.
        let results = reply.body.get_mut("configs").and_then(Value::as_array_mut);
        for result in results.into_iter().flatten() {
            if let Some(result) = result.get_mut("value")
                && let Some(name) = result["name"].as_str()
                && let Some((key, value)) = config.get_key_value(name)
                && inline_secrets::has_reference(value)
            {
                result["value"] = self.masker.property(key, value).into();
            }
        }
        Ok(reply)
    }

    /// Creates, replaces or compares the connector.
    pub(crate) fn submit(
        &mut self,
        submission: Submission,
        mut config: ConnectorConfig,
    ) -> Result<Reply> {
        let class = class_of(&config).to_owned();
        self.prepare(&class, &mut config)?;

        match submission {
            Submission::Create(state) => {
                let mut body = json!({"name": self.name, "config": config});
                // Workers before 3.7 reject this field.
                if state != TargetState::Running {
                    body["initial_state"] = json!(state);
                }
                self.change("create", &Method::POST, "/connectors", &body)
            }
            Submission::Put => {
                let operation = if self.stored.is_some() {
                    "alter"
                } else {
                    "create"
                };
                self.change(
                    operation,
                    &Method::PUT,
                    &format!("/connectors/{}/config", escape(self.name)),
                    &json!(config),
                )
            }
            Submission::Diff => self.diff(&class, config),
        }
    }

    /// Returns the masked differences from the stored configuration. Fails if the new configuration
    /// is invalid.
    fn diff(&mut self, class: &str, config: ConnectorConfig) -> Result<Reply> {
        let changes = changes(self.stored.as_ref(), &config, |key, value| {
            self.masker.property(key, value)
        });

        if !changes.is_empty() {
            let result = self.validate(class, config)?.body;
            if result["error_count"] != 0 {
                let values = result["configs"]
                    .as_array()
                    .ok_or_else(malformed)?
                    .iter()
                    .map(|property| &property["value"]);
                let errors = values.filter_map(|value| {
                    Some((value["name"].as_str()?, value["errors"][0].as_str()?))
                });
                return Err(ConnectError::properties(errors));
            }
        }

        Ok(Reply::ok(json!(ConnectorDiff {
            exists: self.stored.is_some(),
            changes,
            job: None
        })))
    }

    /// Forwards a request. `rest` is the path and query after the connector's name.
    pub(crate) fn handle(
        &mut self,
        endpoint: Endpoint,
        method: &Method,
        rest: &str,
        mut body: Value,
    ) -> Result<Reply> {
        let stored = self
            .stored
            .as_ref()
            .ok_or_else(|| ConnectError::not_found(self.name))?;
        let path = format!("/connectors/{}{rest}", escape(self.name));

        match endpoint {
            Endpoint::Config => {
                Ok(Reply::ok(Value::from_iter(stored.iter().map(
                    |(key, value)| (key, self.masker.property(key, value)),
                ))))
            }
            Endpoint::Patch => {
                let mut config = patched(self.name, stored, &body)?;
                let class = class_of(&config).to_owned();
                if classes::is_built_in(&class) {
                    return Err(classes::changed(self.name));
                }

                // Check the whole patched configuration. Omitting a secret keeps it, as sending
                // its mask does, so mask the properties that the patch omits.
                for (key, value) in &mut config {
                    if body.get(key).is_none() {
                        *value = self.masker.property(key, value);
                    }
                }
                self.prepare(&class, &mut config)?;

                // Forward only the patched properties, with their secrets restored.
                for (key, value) in config {
                    if let Some(patched) = body.get_mut(&key) {
                        *patched = value.into();
                    }
                }
                self.change("alter", method, &path, &body)
            }
            Endpoint::AlterOffsets if body.to_string().contains(MASK) => {
                Err(ConnectError::invalid(format!(
                    "the offsets have {MASK} in place of a secret: send the real value"
                )))
            }
            Endpoint::Delete => self.change("delete", method, &path, &Value::Null),
            _ if method == Method::GET => self.send(method, &path, &Value::Null),
            _ => self.change("alter", method, &path, &body),
        }
    }
}
