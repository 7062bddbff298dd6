//! Parses the arguments and passes them to the crate that has the command.

mod help;
#[cfg(not(feature = "tools"))]
mod no_tools;
#[cfg(feature = "tools")]
mod playground;
#[cfg(feature = "tools")]
mod playground_cluster;
#[cfg(feature = "tools")]
mod reference;
#[cfg(feature = "tools")]
mod serve;
#[cfg(test)]
mod tests;
#[cfg(feature = "tools")]
mod tools;

use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{Arg, ArgAction, ColorChoice, Command};
use tailwater_node::arguments;
use tailwater_settings::Key;
use tailwater_terminal::{disable_color, is_color_allowed, notice, version};

#[cfg(not(feature = "tools"))]
use no_tools as edition;
#[cfg(feature = "tools")]
use tools as edition;

/// Runs the command given by the process arguments and returns its exit code.
pub(crate) fn run() -> ExitCode {
    // This precedes parsing, because it also applies to the help and to usage errors.
    let mut flags = std::env::args_os().take_while(|word| word != "--");
    if flags.any(|word| word == "--no-color") {
        disable_color();
    }
    let matches = edition::parse();
    let (name, own) = matches.subcommand().expect("clap requires a subcommand");
    match arguments::run(name, own, service_keys()) {
        Some(done) => finish(done),
        None => edition::run(&matches).unwrap_or_else(|error| error.exit()),
    }
}

/// Returns the keys of all services, in the order of the help.
pub(crate) fn service_keys() -> &'static [Key] {
    static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
        let mut services = crate::KEYS_BY_SERVICE.to_vec();
        // The services that share `services-tls-cert` come first, next to that key.
        services.sort_by_key(|keys| keys.iter().any(|key| key.name.ends_with("-tls-cert")));
        services.concat()
    });
    &KEYS
}

/// Returns the definition of this edition's command line.
fn command() -> Command {
    let no_color = Arg::new("no-color")
        .long("no-color")
        .global(true)
        .action(ArgAction::SetTrue)
        .display_order(900)
        .help("Print without colours, as the NO_COLOR variable does");
    let root = Command::new("tailwater")
        .about("A Kafka-compatible broker with predictable tail latency")
        .version(version())
        .arg(no_color)
        .color(if is_color_allowed() {
            ColorChoice::Auto
        } else {
            ColorChoice::Never
        })
        .subcommand_required(true)
        .arg_required_else_help(true);
    help::with_groups(edition::augment(arguments::augment(root, service_keys())))
}

/// Prints the error, if any. Its exit status 1 means that the configuration, data directory or host
/// is unusable.
fn finish(done: Result<(), String>) -> ExitCode {
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            notice!("tailwater: {message}");
            ExitCode::FAILURE
        }
    }
}
