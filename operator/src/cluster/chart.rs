//! Renders the brokers' Helm chart, which is the only definition of their pods.
//!
//! The operator runs `helm template`, which needs neither the API server nor a release. Helm's own
//! installation would roll the pods without regard to the replicas.
//!
//! The price is Helm in the operator's image. A second definition of the pods in Rust would drift
//! from the chart, and no Rust library runs Helm's templates.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use kube::ResourceExt as _;
use kube::api::DynamicObject;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;
use tokio::sync::Semaphore;

use super::decide::Shape;
use super::pod_name;
use super::spec::{Cluster, ClusterSpec};
use crate::connection::{Endpoints, unavailable};
use crate::context::Error;

/// The pod annotation with [`ClusterSpec::connection_settings`].
pub const CONNECTION_ANNOTATION: &str = "tailwater.dev/connection-settings";
pub const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// How long a cluster's objects are reused. This also removes the entries of deleted clusters.
const CACHE_TIME: Duration = Duration::from_secs(600);
/// The most Helm processes at a time. Each needs about 60 MB.
const PROCESSES_MAX: usize = 2;

/// The chart and the program that renders it.
pub struct Chart {
    helm: PathBuf,
    directory: PathBuf,
    processes: Semaphore,
    /// The latest result for each cluster, by its UID.
    cache: Mutex<HashMap<String, Rendered>>,
}

struct Rendered {
    values: Value,
    objects: Arc<[DynamicObject]>,
    at: Instant,
}

impl Chart {
    /// Checks that the chart can be rendered, so that later failures are due to a spec.
    pub async fn open(helm: PathBuf, directory: PathBuf) -> anyhow::Result<Self> {
        let chart = Self {
            helm,
            directory,
            processes: Semaphore::new(PROCESSES_MAX),
            cache: Mutex::default(),
        };
        let outcome = chart.run_helm("tailwater", "default", &json!({})).await;
        outcome.context("cannot render the brokers' chart: check --helm and --chart")?;
        Ok(chart)
    }

    /// Returns the objects of a cluster. Fails with [`Error::Rejected`] for invalid values.
    pub async fn render(
        &self,
        cluster: &Cluster,
        values: Value,
    ) -> Result<Arc<[DynamicObject]>, Error> {
        let uid = cluster.uid().unwrap_or_default();
        {
            let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
            cache.retain(|_, rendered| rendered.at.elapsed() < CACHE_TIME);
            if let Some(rendered) = cache.get(&uid).filter(|rendered| rendered.values == values) {
                return Ok(Arc::clone(&rendered.objects));
            }
        }

        let namespace = cluster.namespace().unwrap_or_default();
        let objects = self
            .run_helm(&cluster.name_any(), &namespace, &values)
            .await?;
        let rendered = Rendered {
            values,
            objects: Arc::clone(&objects),
            at: Instant::now(),
        };
        self.cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(uid, rendered);
        Ok(objects)
    }

    async fn run_helm(
        &self,
        release: &str,
        namespace: &str,
        values: &Value,
    ) -> Result<Arc<[DynamicObject]>, Error> {
        let _permit = self.processes.acquire().await.map_err(unavailable)?;
        let mut process = Command::new(&self.helm)
            .args([
                "template",
                "--no-hooks",
                "--values=-",
                "--namespace",
                namespace,
                release,
            ])
            .arg(&self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| unavailable(format!("cannot run {}: {error}", self.helm.display())))?;

        // If Helm exits without reading the values, its own message says why.
        if let Some(mut input) = process.stdin.take() {
            let _ = input.write_all(values.to_string().as_bytes()).await;
        }
        let output = process.wait_with_output().await.map_err(unavailable)?;
        match output.status.code() {
            Some(0) => parse_objects(&output.stdout),
            Some(_) => Err(Error::Rejected(explain(&String::from_utf8_lossy(
                &output.stderr,
            )))),
            None => Err(unavailable(format!(
                "Helm has failed with {}",
                output.status
            ))),
        }
    }
}

fn parse_objects(yaml: &[u8]) -> Result<Arc<[DynamicObject]>, Error> {
    let mut objects = Vec::new();
    for document in serde_yaml_ng::Deserializer::from_slice(yaml) {
        let mut value = Value::deserialize(document).map_err(unavailable)?;
        if !value.is_null() {
            convert_file_modes(&mut value);
            objects.push(serde_json::from_value(value)?);
        }
    }
    Ok(objects.into())
}

/// Converts the modes of volumes, such as `0440`. They are octal numbers in the YAML 1.1 of
/// Kubernetes, but strings in the YAML 1.2 that is parsed here.
fn convert_file_modes(value: &mut Value) {
    match value {
        Value::Array(items) => {
            for item in items {
                convert_file_modes(item);
            }
        }
        Value::Object(fields) => {
            for (key, field) in fields {
                match field.as_str().map(|text| u32::from_str_radix(text, 8)) {
                    Some(Ok(mode)) if key == "defaultMode" => *field = json!(mode),
                    _ => convert_file_modes(field),
                }
            }
        }
        _ => {}
    }
}

/// Reduces Helm's error output to the part that is about the values, on one line.
fn explain(output: &str) -> String {
    let output = output.split("Use --debug").next().unwrap_or(output);
    let problem = if let Some((_, violations)) = output.split_once("chart(s):\ntailwater:\n") {
        violations
    } else if let Some((_, message)) = output.split_once("): ") {
        message
    } else {
        output
    };

    let lines = problem
        .lines()
        .map(|line| line.trim_start_matches("- ").trim());
    Vec::from_iter(lines.filter(|line| !line.is_empty())).join("; ")
}

/// Returns the chart's values for a spec.
///
/// `installed_addresses` are the external addresses that the brokers have now. A broker that is
/// being removed keeps its address, which the spec no longer lists.
pub fn values(
    name: &str,
    spec: &ClusterSpec,
    shape: Shape,
    installed_addresses: &[String],
) -> Value {
    let mut values = json!(spec.values);
    values["fullnameOverride"] = json!(name);
    values["replicas"] = json!(shape.replicas);
    values["storage"] = json!(spec.storage);
    values["tls"] = json!(spec.tls);
    values["sasl"] = json!(spec.sasl);
    if !spec.is_standalone() {
        values["voters"] = json!(shape.voters);
    }
    if spec.value(&["rackLabel"]).is_none() {
        values["rackLabel"] = json!(ZONE_LABEL);
    }

    // A value of the wrong type stays as it is, for the chart's schema to reject.
    for (parent, key, value) in [
        ("image", "tag", &*spec.version),
        (
            "podAnnotations",
            CONNECTION_ANNOTATION,
            &spec.connection_settings(),
        ),
    ] {
        if values[parent].is_null() || values[parent].is_object() {
            values[parent][key] = json!(value);
        }
    }

    if let Some(Value::Array(addresses)) = values.pointer_mut("/external/addresses")
        && addresses.len() == spec.replicas as usize
    {
        let installed = installed_addresses.iter().take(shape.replicas as usize);
        addresses.extend(
            installed
                .skip(addresses.len())
                .map(|address| json!(address)),
        );
    }
    values
}

/// Returns the name of the Secret with the administrator's password.
pub fn secret_name(cluster: &Cluster) -> String {
    let existing = cluster.spec.text(&["existingSecret"]);
    existing.map_or_else(|| cluster.name_any(), str::to_owned)
}

/// Returns the addresses and the Secrets that the chart gives a cluster.
pub fn endpoints(cluster: &Cluster) -> Endpoints {
    let spec = &cluster.spec;
    let name = cluster.name_any();
    let namespace = cluster.namespace().unwrap_or_default();
    let domain = spec.text(&["clusterDomain"]).unwrap_or("cluster.local");
    let suffix = format!("{namespace}.svc.{domain}");

    // The Service has only ready pods, so the first pods are listed too.
    let mut servers = vec![format!("{name}.{suffix}:9092")];
    for id in 0..spec.replicas.min(3) {
        servers.push(format!("{}.{name}-pods.{suffix}:9092", pod_name(&name, id)));
    }

    let tls_secret = Some(spec.tls.secret_name.clone()).filter(|secret| !secret.is_empty());
    let scheme = if tls_secret.is_some() {
        "https"
    } else {
        "http"
    };
    let services = spec
        .value(&["services", "enabled"])
        .and_then(Value::as_array);
    let url = |service: &str, port: u16| {
        let is_enabled = services.is_some_and(|services| services.contains(&json!(service)));
        is_enabled.then(|| format!("{scheme}://{name}.{suffix}:{port}"))
    };

    Endpoints {
        bootstrap_servers: servers.join(","),
        security_protocol: spec.security_protocol().to_owned(),
        admin_secret: spec.sasl.enabled.then(|| secret_name(cluster)),
        tls_secret,
        registry_url: url("registry", 8081),
        analytics_url: url("analytics", 8084),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broker_that_is_being_removed_keeps_its_external_address() {
        let spec = json!({"version": "0.1.0", "external": {"addresses": ["a:1", "b:1", "c:1"]}});
        let spec = serde_json::from_value(spec).expect("a spec");
        let installed = ["w:1", "x:1", "y:1", "z:1"].map(str::to_owned);
        let addresses = |replicas| {
            let shape = Shape {
                replicas,
                voters: 3,
            };
            values("events", &spec, shape, &installed)["external"]["addresses"].clone()
        };
        assert_eq!(addresses(4), json!(["a:1", "b:1", "c:1", "z:1"]));
        assert_eq!(addresses(3), json!(["a:1", "b:1", "c:1"]));
    }

    #[test]
    fn file_modes_are_octal() {
        let yaml =
            b"---\n---\napiVersion: v1\nkind: Pod\nmetadata: {}\nspec: [{defaultMode: 0440}]";
        let objects = parse_objects(yaml).expect("valid YAML");
        assert_eq!(objects[0].data["spec"][0]["defaultMode"], json!(0o440));
    }
}
