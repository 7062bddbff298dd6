//! `tailwater services`: runs services for any Kafka cluster, or as the child of `tailwater serve`.

use std::net::IpAddr;

use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _};
use signal_hook::consts::{SIGINT, SIGTERM};

use super::plan::ServicesPlan;
use super::process::{self, Stop};
use super::settings::{KafkaSecurity, enabled, is_services_key};
use crate::commands::Target;
use crate::settings::{CommandLine, KEYS, Key};
use crate::{arguments, boot, logging, print_banner, to_message};

/// The arguments of `services`.
#[derive(Debug)]
pub(crate) struct ServicesCommand {
    is_supervised: bool,
    is_query_worker: bool,
    line: CommandLine,
    target: Target,
}

/// Returns the keys of `serve` that `services` also accepts, as flags and as environment variables.
fn keys() -> impl Iterator<Item = &'static Key> {
    KEYS.iter().filter(|key| match key.name {
        "admin-token" | "log-format" => true,
        "services-listener" => false,
        name => is_services_key(name),
    })
}

/// Returns the definition of the subcommand.
pub(crate) fn command() -> Command {
    let hidden = |name| {
        Arg::new(name)
            .long(name)
            .action(ArgAction::SetTrue)
            .hide(true)
    };
    Target::augment_args(Command::new("services"))
        .about("Run the console, schema registry, HTTP API and analytics service for a Tailwater or Apache Kafka cluster, without a broker")
        .args(keys().map(arguments::flag))
        .args(["supervised", "query-worker"].map(hidden))
}

impl ServicesCommand {
    /// Reads the parsed arguments.
    pub(crate) fn of(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |key: &Key| Some((key.name, matches.get_one::<String>(key.name)?.clone()));
        Ok(Self {
            is_supervised: matches.get_flag("supervised"),
            is_query_worker: matches.get_flag("query-worker"),
            line: CommandLine {
                flags: keys().filter_map(given).collect(),
                ..CommandLine::default()
            },
            target: Target::from_arg_matches(matches)?,
        })
    }

    /// Runs the services until they are stopped. The error is a message for the user.
    pub(crate) fn run(&self) -> Result<(), String> {
        if self.is_supervised {
            return process::run_supervised();
        }
        if self.is_query_worker {
            return super::analytics::run_query_worker();
        }
        let settings = boot::settings(&self.line).map_err(to_message)?;
        let names = enabled(&settings, true)?;
        if names.is_empty() {
            return Err("no service is enabled: use --services console,registry,http".to_owned());
        }
        let (kafka, properties, sasl_mechanisms) =
            crate::commands::service_client(&self.target).map_err(|error| format!("{error:#}"))?;
        let is_local = |host: &str| {
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
        };
        let security = KafkaSecurity {
            sasl_mechanisms,
            is_exposed: kafka.tls.is_none()
                && !kafka.bootstrap.iter().all(|one| is_local(&one.host)),
        };
        let mut plan = ServicesPlan::new(&settings, &names, &security, None, false)?;
        logging::start(plan.handoff.log_format)?;
        logging::log_warnings(&settings);
        let stop = Stop::on_signals(&[SIGINT, SIGTERM]).map_err(to_message)?;
        let bootstrap: Vec<String> = kafka.bootstrap.iter().map(ToString::to_string).collect();
        let version = crate::version::version();
        print_banner(&format!(
            "tailwater {version}: services for {}\n",
            bootstrap.join(",")
        ));
        print_banner(&crate::banner::service_lines(&plan.urls()));
        plan.handoff.kafka.bootstrap = bootstrap;
        plan.handoff.kafka.properties = Some(properties);
        process::run(plan.handoff, &kafka, &stop)
    }
}
