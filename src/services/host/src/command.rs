//! The subcommand `tailwater services`, which runs *services*, such as the console and the schema
//! registry, without a broker in the process.
//!
//! Started by a user, [`run`] validates the settings, binds the ports and serves any Kafka cluster.
//! The binary also starts this subcommand itself. With `--supervised` it is the child of `tailwater
//! serve`, and with `--worker` it is a child in which a service runs untrusted work.

use std::net::IpAddr;

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _};
use signal_hook::consts::{SIGINT, SIGTERM};
use tailwater_settings::client::Target;
use tailwater_settings::{CommandLine, Key, Settings, SettingsError, logging};
use tailwater_terminal::{print_banner, service_lines, version};

use crate::plan::ServicesPlan;
use crate::process::{self, Stop};
use crate::service_client::{ServiceClient, service_client};
use crate::settings::KafkaSecurity;
use crate::{Catalog, HostError};

/// Returns the keys of `serve` that `services` also accepts, as flags and as environment variables.
fn keys(catalog: Catalog) -> impl Iterator<Item = &'static Key> {
    tailwater_settings::keys(catalog.keys).filter(move |key| match key.name {
        "admin-token" | "log-format" | "log-level" => true,
        // These two keys refer to a parent broker, and this command has none.
        "services-listener" | "services-user" => false,
        name => catalog.is_services_key(name),
    })
}

/// Returns the definition of the subcommand.
pub fn definition(catalog: Catalog) -> Command {
    let hidden = |name| Arg::new(name).long(name).hide(true);
    Target::augment_args(Command::new("services"))
        .about(
            "Run the console, schema registry, HTTP API and analytics service for a Tailwater or \
             Apache Kafka cluster, without a broker",
        )
        .args(keys(catalog).map(Key::flag))
        .arg(hidden("supervised").action(ArgAction::SetTrue))
        .arg(hidden("worker"))
}

/// Runs the services until they are stopped. `load` merges the flags with the environment, which
/// may have a broker's keys.
///
/// # Errors
/// A setting is invalid or a service failed.
pub fn run(
    catalog: Catalog,
    matches: &ArgMatches,
    load: fn(&CommandLine) -> Result<Settings, SettingsError>,
) -> Result<(), HostError> {
    // Two hidden flags select the internal modes: the broker's child, and a service's worker.
    if matches.get_flag("supervised") {
        return process::run_supervised(catalog);
    }
    if let Some(name) = matches.get_one::<String>("worker") {
        let (name, role) = name.split_once('/').unwrap_or((name, ""));
        return Ok(catalog.find(name)?.run_worker(role)?);
    }

    let target = Target::from_arg_matches(matches)?;
    let given = |key: &Key| Some((key.name, matches.get_one::<String>(key.name)?.clone()));
    let settings = load(&CommandLine {
        flags: keys(catalog).filter_map(given).collect(),
        service_keys: catalog.keys,
        ..CommandLine::default()
    })?;

    // Without `--services`, all services run.
    let services = catalog.enabled(&settings, true)?;
    if services.is_empty() {
        return Err(HostError::NoService);
    }

    let ServiceClient {
        kafka,
        properties,
        sasl_mechanisms,
    } = service_client(&target).map_err(HostError::ClientSettings)?;
    let is_local =
        |host: &str| host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let security = KafkaSecurity {
        sasl_mechanisms,
        is_exposed: kafka.tls.is_none()
            && !kafka.bootstrap.iter().all(|server| is_local(&server.host)),
    };

    // Validate the settings and bind the ports before anything is logged or printed. There is no
    // data directory, and this is not a playground.
    let mut plan = ServicesPlan::new(&settings, &services, &security, None, false)?;
    logging::start(&plan.handoff.log)?;
    logging::log_warnings(&settings);
    let stop = Stop::on_signals(&[SIGINT, SIGTERM])?;

    let bootstrap: Vec<String> = kafka.bootstrap.iter().map(ToString::to_string).collect();
    let version = version();
    print_banner(&format!(
        "tailwater {version}: services for {}\n",
        bootstrap.join(",")
    ));
    print_banner(&service_lines(&plan.urls()));

    plan.handoff.peers.kafka.bootstrap = bootstrap;
    plan.handoff.peers.kafka.properties = Some(properties);
    process::run(catalog, plan.handoff, &kafka, &stop)
}
