//! The command line of the `tailwater` binary.
//!
//! The entry point, [`run`], parses the arguments and passes them to the crate that implements the
//! command. `tailwater_node` runs the commands that are the same in every build. The remaining
//! commands belong to the *edition*: the module `tools` or `no_tools`, depending on the `tools`
//! feature. Both modules provide the functions `augment`, `parse` and `run`.

mod examples;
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
    // Look for `--no-color` before parsing, because it also applies to the help and to usage
    // errors.
    let mut flags = std::env::args_os().take_while(|word| word != "--");
    if flags.any(|word| word == "--no-color") {
        disable_color();
    }

    // Let `tailwater_node` try the command first. It returns `None` for `serve` and for the
    // commands of the edition.
    let matches = edition::parse();
    let (name, sub_matches) = matches.subcommand().expect("clap requires a subcommand");
    match arguments::run(name, sub_matches, service_keys(), edition::COUNT_PRODUCERS) {
        Some(result) => finish(result),
        None => edition::run(&matches).unwrap_or_else(|error| error.exit()),
    }
}

/// Returns the configuration keys of all *services*, the optional programs beside the broker such
/// as the console. The keys are in the order in which the help lists them.
pub(crate) fn service_keys() -> &'static [Key] {
    static KEYS: LazyLock<Vec<Key>> = LazyLock::new(|| {
        let mut services = crate::KEYS_BY_SERVICE.to_vec();
        // Put the services without a certificate key of their own first. They share
        // `services-tls-cert`, so the help lists them next to that key.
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
    let color = if is_color_allowed() {
        ColorChoice::Auto
    } else {
        ColorChoice::Never
    };
    let root = Command::new("tailwater")
        .about("A Kafka-compatible broker with predictable tail latency")
        .version(version())
        .arg(no_color)
        .color(color)
        .subcommand_required(true)
        .arg_required_else_help(true);

    // Add the subcommands before building the help, which lists them.
    let root = arguments::augment(root, service_keys());
    let root = edition::augment(root);
    let root = examples::attach(root).mut_subcommand("serve", help::with_short_help);
    help::with_groups(root)
}

/// Prints the error of a command, if any, and returns the exit code. Exit code 1 means that the
/// configuration, data directory or host is unusable.
fn finish(result: anyhow::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Leave out the chain of sources, because these messages include their causes.
            notice!("tailwater: {error}");
            ExitCode::FAILURE
        }
    }
}
