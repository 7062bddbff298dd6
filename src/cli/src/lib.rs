//! The `tailwater` binary but for its main function: arguments, configuration, boot, and the commands.

// This crate runs before the shards and around them: it may read files and print.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr)]

mod arguments;
mod boot;
#[cfg(feature = "tools")]
mod commands;
#[cfg(feature = "tools")]
mod console;
mod doctor;
mod escape;
mod logging;
mod machine;
mod panic_hook;
#[cfg(feature = "tools")]
mod playground;
mod secure;
mod settings;
mod start_block;
mod told;
mod verify;
mod version;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use tailwater_admin::{Admin, Guard, Status};
use tailwater_server::{Counters, Server, Shutdown};
use tailwater_shadow::ShadowConfig;

use arguments::Action;
use escape::notice;
use logging::COUNTERS_TARGET;
use settings::CommandLine;

/// Exit status of a configuration, data directory or machine that was refused.
const REFUSED: u8 = 1;

/// Does what the arguments of the process say.
pub fn run() -> ExitCode {
    #[cfg(feature = "tools")]
    commands::complete(arguments::command);
    let action = match arguments::parse(std::env::args_os()) {
        Ok(action) => action,
        // Monitoring takes clap's own status for a critical state.
        #[cfg(feature = "tools")]
        Err(error) if error.use_stderr() && std::env::args().nth(1).as_deref() == Some("check") => {
            let _ = error.print();
            return ExitCode::from(commands::UNKNOWN);
        }
        Err(error) => error.exit(),
    };
    let done = match action {
        Action::Serve {
            line,
            playground,
            secure,
        } => serve(line, playground, secure, None),
        #[cfg(feature = "tools")]
        Action::Shadow {
            line,
            secure,
            source,
        } => source
            .config()
            .and_then(|shadow| serve(line, false, secure, Some(shadow))),
        Action::ConfigExample => {
            print!("{}", settings::example(boot::kafka_keys()));
            Ok(())
        }
        Action::Verify { dir, wal_dir } => verify::verify(&dir, wal_dir.as_deref()),
        Action::Doctor {
            line,
            secure,
            json,
            client,
        } => doctor::doctor(&line, secure, json, client.as_deref()),
        #[cfg(feature = "tools")]
        Action::Ask(command) => return ExitCode::from(commands::run(&command)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(sentence) => {
            notice!("tailwater: {sentence}");
            ExitCode::from(REFUSED)
        }
    }
}

/// Serves until SIGTERM or SIGINT. The error is one sentence.
#[cfg_attr(
    not(feature = "tools"),
    expect(unused, reason = "a playground needs them")
)]
fn serve(
    mut line: CommandLine,
    playground: bool,
    secure: bool,
    shadow: Option<ShadowConfig>,
) -> Result<(), String> {
    #[cfg(feature = "tools")]
    let playground = playground.then(playground::Playground::new);
    #[cfg(not(feature = "tools"))]
    let playground = playground.then_some(());
    #[cfg(feature = "tools")]
    if let Some(playground) = &playground {
        playground.add_flags(&mut line);
    }
    let mut settings = boot::settings(&line).map_err(sentence)?;
    let secure = secure.then(|| secure::prepare(&mut settings)).transpose()?;
    let mut config = boot::server_config(&settings).map_err(sentence)?;
    boot::follow(&mut config, shadow);
    let admin_address = boot::admin_address(&settings).map_err(sentence)?;
    let guard = boot::admin_guard(&settings, &config)?;
    let is_encrypted = guard.tls.is_some();
    let without_effect = boot::without_effect(&config);
    #[cfg(feature = "tools")]
    let own = console::Own::prepare(&mut config, admin_address.is_some());
    #[cfg(feature = "tools")]
    let shows_messages = boot::console_messages(&settings).map_err(sentence)?;
    logging::start()?;
    panic_hook::abort_on_panic();
    for settings::Warning { key, reason } in settings.warnings() {
        tracing::warn!(?key, %reason, "configuration warning");
    }
    secure::keep_out_of_core_files(&config, &guard);
    let starts = stops_while_it_starts().map_err(sentence)?;
    let signals = signals().map_err(sentence)?;
    let admin = admin_address
        .map(|address| start_admin(address, guard))
        .transpose()?;
    let running = Server::start(config).map_err(sentence)?;
    let counters = running.counters();
    let status = admin.as_ref().map(Admin::status);
    if playground.is_some() {
        // A closed terminal ends it, too. Any other broker may have been told to outlive that.
        signals.handle().add_signal(SIGHUP).map_err(sentence)?;
    }
    let listening = listen(signals, running.shutdown_handle(), counters.clone(), status);
    let listening = listening.map_err(sentence)?;
    starts.store(false, Ordering::SeqCst);
    if let Some(admin) = &admin {
        admin.status().serves(running.figures());
        admin.status().lists(told::lists(&running));
        #[cfg(feature = "tools")]
        admin
            .status()
            .listens(console::client(&own, running.addr())?, shows_messages);
    }
    // Whoever reads the block may stop the broker at once.
    let scheme = if is_encrypted { "https" } else { "http" };
    let admin_at = admin
        .as_ref()
        .map(|admin| format!("{scheme}://{}", admin.addr()));
    let block = start_block::start_block(&running, admin_at, &without_effect);
    print_banner(&block);
    print_banner(&secure.map_or_else(String::new, |secure| secure.next()));
    #[cfg(feature = "tools")]
    if playground.is_some() {
        playground::Playground::begin(running.addr()).map_err(sentence)?;
    }
    let ended = running.join().map_err(sentence);
    listening.close();
    tell_counters(&counters);
    ended
}

/// Answers operators from now on; until the server serves, that it does not.
fn start_admin(address: SocketAddr, guard: Guard) -> Result<Admin, String> {
    Admin::start(address, version::version(), guard)
        .map_err(|error| format!("operators cannot be answered on {address}: {error}"))
}

/// Prints startup text. Unlike `print!`, it does not panic if standard output is closed: the broker must keep running.
fn print_banner(text: &str) {
    let _closed = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
}

fn sentence(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// SIGTERM and SIGINT end the process at once as long as what is returned says that it starts: the next
/// start replays. Left to the kernel they would not reach process 1, which a container's broker is.
fn stops_while_it_starts() -> std::io::Result<Arc<AtomicBool>> {
    let starts = Arc::new(AtomicBool::new(true));
    for signal in [SIGTERM, SIGINT] {
        register_conditional_shutdown(signal, 128 + signal, Arc::clone(&starts))?;
    }
    Ok(starts)
}

/// From here on SIGUSR1 ends nobody. One that comes before the server runs is answered then.
fn signals() -> std::io::Result<Signals> {
    Signals::new([SIGUSR1])
}

/// SIGTERM and SIGINT drain the server; a second one ends the process at once. SIGUSR1 tells the
/// counters.
fn listen(
    mut signals: Signals,
    shutdown: Shutdown,
    counters: Counters,
    status: Option<Status>,
) -> std::io::Result<signal_hook::iterator::Handle> {
    let handle = signals.handle();
    handle.add_signal(SIGTERM)?;
    handle.add_signal(SIGINT)?;
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            let mut stops = false;
            for signal in signals.forever() {
                if signal == SIGUSR1 {
                    tell_counters(&counters);
                } else if stops {
                    std::process::exit(128 + SIGINT);
                } else {
                    stops = true;
                    if let Some(status) = &status {
                        status.stops();
                    }
                    shutdown.trigger();
                }
            }
        })?;
    Ok(handle)
}

/// Logs what has been counted since the start, as one block.
fn tell_counters(counters: &Counters) {
    tracing::info!(target: COUNTERS_TARGET, "counted since the start:\n{counters}");
}
