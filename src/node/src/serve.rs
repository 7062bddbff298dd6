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
mod doctor;
pub mod embedded;
mod encryption;
mod escape;
mod logging;
mod machine;
mod monitoring;
mod offline;
mod panic_hook;
#[cfg(feature = "tools")]
mod playground;
#[cfg(feature = "tools")]
mod playground_cluster;
mod plural;
#[cfg(feature = "tools")]
mod progress;
mod remote_storage;
mod secure;
#[cfg_attr(not(feature = "tools"), path = "services/disabled.rs")]
mod services;
mod settings;
mod verify;
mod verify_bucket;
mod version;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use tailwater_admin::StatusHandle;
use tailwater_server::{Counters, Server, Shutdown};
use tailwater_shadow::ShadowConfig;

use arguments::Action;
use escape::notice;
use logging::COUNTERS_TARGET;
use monitoring::Monitoring;
use services::ServicesPlan;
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
        Err(error) if error.use_stderr() && arguments::is_check(std::env::args_os()) => {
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
        #[cfg(feature = "tools")]
        Action::Services(command) => command.run(),
        Action::ConfigExample => {
            print!("{}", settings::example(boot::kafka_keys()));
            Ok(())
        }
        Action::Verify { dir, wal_dir, keys } => verify::verify(&dir, wal_dir.as_deref(), &keys),
        Action::VerifyBucket {
            url,
            cluster_id,
            keys,
        } => verify_bucket::verify(&url, cluster_id, &keys),
        Action::Keys(command) => command.run(),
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
    let _memory_dir = boot::in_memory::create_dir(&mut settings)?;
    let secure = secure.then(|| secure::prepare(&mut settings)).transpose()?;
    let mut config = boot::server_config(&settings).map_err(to_message)?;
    boot::follow(&mut config, shadow);
    let admin_address = boot::admin_address(&settings).map_err(to_message)?;
    let mut guard = boot::admin_auth(&settings, &config)?;
    let is_encrypted = guard.tls.is_some();
    let without_effect = boot::without_effect(&config);
    let otlp = boot::otlp_config(&settings, &config).map_err(to_message)?;
    let services = ServicesPlan::for_broker(&settings, &config, &mut guard, playground.is_some())?;
    let service_urls = services.as_ref().map_or_else(Vec::new, ServicesPlan::urls);
    logging::start(logging::LogFormat::of(&settings)?)?;
    panic_hook::abort_on_panic();
    logging::log_warnings(&settings);
    secure::exclude_secrets_from_core_dump(&settings, &config, &guard);
    let is_starting = exit_on_signal_during_startup().map_err(to_message)?;
    remote_storage::check_before_first_startup(&config)?;
    let signals = signals().map_err(to_message)?;
    let mut monitoring = Monitoring::start(admin_address, guard, otlp)?;
    let running = Server::start(config).map_err(to_message)?;
    let counters = running.counters();
    let status = monitoring.status();
    if playground.is_some() {
        // Only `serve --playground` stops on SIGHUP, because a regular broker may be meant to outlive its terminal.
        signals.handle().add_signal(SIGHUP).map_err(to_message)?;
    }
    let listening = listen(signals, running.shutdown_handle(), counters.clone(), status);
    let listening = listening.map_err(to_message)?;
    is_starting.store(false, Ordering::SeqCst);
    if let Some(status) = monitoring.status() {
        // The views come first, because they tell whether a cluster node is ready.
        status.set_views(admin_views::views(&running));
        status.set_serving(running.metrics());
        if let Some((_, url)) = service_urls.iter().find(|(name, _)| name == "console") {
            status.set_console_url(url.clone());
        }
    }
    monitoring.start_exporter()?;
    let admin_address = monitoring.admin_address();
    let _supervisor = services
        .map(|plan| plan.start(&running, admin_address))
        .transpose()?;
    // Print the banner last, because a script that waits for it may stop the broker immediately.
    let scheme = if is_encrypted { "https" } else { "http" };
    let admin_at = admin_address.map(|address| format!("{scheme}://{address}"));
    let block = banner::startup_banner(&running, admin_at, &service_urls, &without_effect);
    print_banner(&block);
    print_banner(&secure.map_or_else(String::new, |secure| secure.next()));
    #[cfg(feature = "tools")]
    if playground.is_some() {
        playground::Playground::begin(running.addr(), &service_urls).map_err(to_message)?;
    }
    let ended = running.join().map_err(to_message);
    listening.close();
    log_counters(&counters);
    ended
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
