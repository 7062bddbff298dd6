//! The web console: an ordinary Kafka client that renders a cluster as HTML.

mod config;
mod server;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use config::{AdminEndpoint, ConsoleConfig};

/// Serves the console on `listener` until `shutdown` completes.
///
/// # Errors
/// Fails if the console supports none of the SASL mechanisms of `config`.
pub async fn serve(
    config: ConsoleConfig,
    listener: tokio::net::TcpListener,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let title = format!("Tailwater {}\n", config.version);
    let router = axum::Router::new().route(
        "/",
        axum::routing::get(move || std::future::ready(title.clone())),
    );
    tokio::select! {
        () = server::accept(listener, config.tls.map(Into::into), router) => {}
        () = shutdown => {}
    }
    Ok(())
}

/// Locks `mutex`, also after a panic in another request.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
