//! The requests about connectors that the Connect cluster runs. Every result is masked.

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
        Err(ConnectError(StatusCode::NOT_FOUND, _)) => Ok(None),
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

/// Returns the properties that a class declares as passwords, or `None` if it fails to. One that is not installed declares none.
fn password_keys(session: &Session, class: &str) -> Result<Option<BTreeSet<String>>> {
    let all = match definitions(session, class) {
        Err(ConnectError(StatusCode::NOT_FOUND | StatusCode::BAD_REQUEST, _)) => Vec::new(),
        Err(ConnectError(StatusCode::INTERNAL_SERVER_ERROR, _)) => return Ok(None),
        all => all?,
    };
    let passwords = all.iter().filter(|it| it["type"] == "PASSWORD");
    Ok(passwords
        .map(|it| it["name"].as_str().map(str::to_owned))
        .collect())
}

/// Returns the connectors by name, each as an object with at least the `expanded` fields.
pub(crate) fn list(session: &Session, expanded: &[String]) -> Result<Map<String, Value>> {
    if expanded.is_empty() {
        let names: Vec<String> =
            serde_json::from_value(session.get("/connectors")?).map_err(|_| malformed())?;
        return Ok(names.into_iter().map(|it| (it, json!({}))).collect());
    }
    // The properties tell which secrets a trace can have.
    let status = if expanded.iter().any(|it| it == "status") {
        "&expand=status"
    } else {
        ""
    };
    let Value::Object(mut all) = session.get(&format!("/connectors?expand=info{status}"))? else {
        return Err(malformed());
    };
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

    /// Restores masked secrets, and returns the properties that the class declares as passwords, unless it fails to.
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
        match self.unmask(class, config)? {
            _ if self.session.allows_inline_secrets => Ok(()),
            Some(keys) => inline_secrets::check(config, self.stored.as_ref(), &keys),
            None => Err(unusable(
                "it fails to say which properties of the class are passwords, so inline secrets cannot be ruled out",
            )),
        }
    }

    fn send(&self, method: &Method, path: &str, body: &Value) -> Result<Reply> {
        let sent = self.session.send(method, path, body);
        let mut reply = sent.map_err(|it| ConnectError(it.0, self.masker.text(&it.1)))?;
        self.masker.json("", &mut reply.1);
        Ok(reply)
    }

    /// Sends a change, and audits it unless it was certainly rejected.
    fn change(&self, operation: &str, method: &Method, path: &str, body: &Value) -> Result<Reply> {
        let result = self.send(method, path, body);
        let status = result.as_ref().map_or_else(|it| it.0, |it| it.0);
        if !status.is_client_error() {
            let details = json!({"request": format!("{method} {path}"), "status": status.as_u16()});
            self.session
                .caller
                .audit_change(operation, "connector", self.name, details);
        }
        result
    }

    pub(crate) fn validate(&mut self, class: &str, mut config: ConnectorConfig) -> Result<Reply> {
        self.unmask(class, &mut config)?;
        let mut reply = self.send(
            &Method::PUT,
            &format!("/connector-plugins/{}/config/validate", escape(class)),
            &json!(config),
        )?;
        // The cluster returns the values that its config providers have supplied.
        let results = reply.1.get_mut("configs").and_then(Value::as_array_mut);
        for result in results
            .into_iter()
            .flatten()
            .filter_map(|it| it.get_mut("value"))
        {
            if let Some((key, value)) = result["name"]
                .as_str()
                .and_then(|it| config.get_key_value(it))
                && inline_secrets::has_reference(value)
            {
                result["value"] = self.masker.property(key, value).into();
            }
        }
        Ok(reply)
    }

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

    fn diff(&mut self, class: &str, config: ConnectorConfig) -> Result<Reply> {
        let changes = changes(self.stored.as_ref(), &config, |key, value| {
            self.masker.property(key, value)
        });
        if !changes.is_empty() {
            let Reply(_, result) = self.validate(class, config)?;
            if result["error_count"] != 0 {
                let values = result["configs"]
                    .as_array()
                    .ok_or_else(malformed)?
                    .iter()
                    .map(|it| &it["value"]);
                return Err(ConnectError::properties(values.filter_map(|it| {
                    it["name"].as_str().zip(it["errors"][0].as_str())
                })));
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
                // Omitting a secret keeps it, as sending its mask does.
                for (key, value) in config.iter_mut().filter(|it| body.get(it.0).is_none()) {
                    *value = self.masker.property(key, value);
                }
                self.prepare(&class, &mut config)?;
                config.retain(|key, _| body.get(key).is_some());
                config
                    .into_iter()
                    .for_each(|(key, value)| body[key] = value.into());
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
