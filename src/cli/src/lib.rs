//! The implementation of the `tailwater` binary: argument parsing, configuration, broker startup and client commands.

// This crate runs outside the shards, so it may use blocking file I/O and print.
#![allow(clippy::disallowed_methods, clippy::print_stdout, clippy::print_stderr)]

mod admin_views;
mod arguments;
mod banner;
mod boot;
mod broker_metrics;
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
#[cfg(feature = "tools")]
mod playground_cluster;
mod plural;
mod secure;
mod settings;
mod verify;
mod version;

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use tailwater_admin::{Admin, AdminAuth, StatusHandle};
use tailwater_server::{Counters, Server, Shutdown};
use tailwater_shadow::ShadowConfig;

use arguments::Action;
use escape::notice;
use logging::COUNTERS_TARGET;
use settings::CommandLine;

/// Exit status when the configuration, data directory or host is unusable.
const EXIT_FAILURE: u8 = 1;

/// Runs the command given by the process arguments and returns its exit code.
pub fn run() -> ExitCode {
    #[cfg(feature = "tools")]
    commands::complete(arguments::command);
    let action = match arguments::parse(std::env::args_os()) {
        Ok(action) => action,
        // Monitoring systems would read clap's exit status 2 as CRITICAL.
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
        Action::PlaygroundCluster { line, nodes } => playground_cluster::run(line, nodes),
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
        Action::Client(command) => return ExitCode::from(commands::run(&command)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(to_message) => {
            notice!("tailwater: {to_message}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// Runs the broker until SIGTERM or SIGINT. The error is a message for the user.
#[cfg_attr(
    not(feature = "tools"),
    expect(unused, reason = "only used by the playground")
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
    #[cfg(feature = "tools")]
    playground_cluster::exit_with_parent();
    let mut settings = boot::settings(&line).map_err(to_message)?;
    let secure = secure.then(|| secure::prepare(&mut settings)).transpose()?;
    let mut config = boot::server_config(&settings).map_err(to_message)?;
    boot::follow(&mut config, shadow);
    let admin_address = boot::admin_address(&settings).map_err(to_message)?;
    let guard = boot::admin_auth(&settings, &config)?;
    let is_encrypted = guard.tls.is_some();
    let without_effect = boot::without_effect(&config);
    #[cfg(feature = "tools")]
    let credentials = console::ConsoleCredentials::prepare(&mut config, admin_address.is_some());
    #[cfg(feature = "tools")]
    let shows_messages = boot::console_messages(&settings).map_err(to_message)?;
    logging::start()?;
    panic_hook::abort_on_panic();
    for settings::Warning { key, reason } in settings.warnings() {
        tracing::warn!(?key, %reason, "configuration warning");
    }
    secure::exclude_memory_from_core_dumps(&config, &guard);
    let is_starting = exit_on_signal_during_startup().map_err(to_message)?;
    let signals = signals().map_err(to_message)?;
    let admin = admin_address
        .map(|address| start_admin(address, guard))
        .transpose()?;
    let running = Server::start(config).map_err(to_message)?;
    let counters = running.counters();
    let status = admin.as_ref().map(Admin::status);
    if playground.is_some() {
        // Only `serve --playground` stops on SIGHUP, because a regular broker may be meant to outlive its terminal.
        signals.handle().add_signal(SIGHUP).map_err(to_message)?;
    }
    let listening = listen(signals, running.shutdown_handle(), counters.clone(), status);
    let listening = listening.map_err(to_message)?;
    is_starting.store(false, Ordering::SeqCst);
    if let Some(admin) = &admin {
        // The views come first, because they tell whether a cluster node is ready.
        admin.status().set_views(admin_views::views(&running));
        admin.status().set_serving(running.metrics());
        #[cfg(feature = "tools")]
        admin.status().set_console_client(
            console::client(&credentials, running.addr())?,
            shows_messages,
        );
    }
    // Print the banner last, because a script that waits for it may stop the broker immediately.
    let scheme = if is_encrypted { "https" } else { "http" };
    let admin_at = admin
        .as_ref()
        .map(|admin| format!("{scheme}://{}", admin.addr()));
    let block = banner::startup_banner(&running, admin_at, &without_effect);
    print_banner(&block);
    print_banner(&secure.map_or_else(String::new, |secure| secure.next()));
    #[cfg(feature = "tools")]
    if playground.is_some() {
        playground::Playground::begin(running.addr()).map_err(to_message)?;
    }
    let ended = running.join().map_err(to_message);
    listening.close();
    log_counters(&counters);
    ended
}

/// Starts the admin API. It reports "starting" until the broker is serving.
fn start_admin(address: SocketAddr, guard: AdminAuth) -> Result<Admin, String> {
    Admin::start(address, version::version(), guard)
        .map_err(|error| format!("cannot start the admin API on {address}: {error}"))
}

/// Prints startup text. Unlike `print!`, it does not panic if standard output is closed: the broker must keep running.
fn print_banner(text: &str) {
    let _closed = std::io::Write::write_all(&mut std::io::stdout(), text.as_bytes());
}

fn to_message(error: impl std::fmt::Display) -> String {
    error.to_string()
}

/// Makes SIGTERM and SIGINT exit the process immediately while the returned flag is set, that is, during startup. The
/// next startup replays the WAL. An explicit handler is needed because in a container the broker runs as PID 1, for
/// which the kernel applies no default signal action.
fn exit_on_signal_during_startup() -> std::io::Result<Arc<AtomicBool>> {
    let is_starting = Arc::new(AtomicBool::new(true));
    for signal in [SIGTERM, SIGINT] {
        register_conditional_shutdown(signal, 128 + signal, Arc::clone(&is_starting))?;
    }
    Ok(is_starting)
}

/// Registers SIGUSR1 so that it no longer kills the process. A signal received during startup is handled afterwards.
fn signals() -> std::io::Result<Signals> {
    Signals::new([SIGUSR1])
}

/// Spawns the signal thread. SIGTERM or SIGINT starts a graceful shutdown, and a second one exits immediately. SIGUSR1
/// logs the counters.
fn listen(
    mut signals: Signals,
    shutdown: Shutdown,
    counters: Counters,
    status: Option<StatusHandle>,
) -> std::io::Result<signal_hook::iterator::Handle> {
    let handle = signals.handle();
    handle.add_signal(SIGTERM)?;
    handle.add_signal(SIGINT)?;
    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            let mut is_stopping = false;
            for signal in signals.forever() {
                if signal == SIGUSR1 {
                    log_counters(&counters);
                } else if is_stopping {
                    std::process::exit(128 + SIGINT);
                } else {
                    is_stopping = true;
                    if let Some(status) = &status {
                        status.set_stopping();
                    }
                    shutdown.trigger();
                }
            }
        })?;
    Ok(handle)
}

/// Logs the counter totals as one multi-line event.
fn log_counters(counters: &Counters) {
    tracing::info!(target: COUNTERS_TARGET, "counters since startup:\n{counters}");
}
