//! An axum server with one constant response: the baseline of `tailwater-perf services`. Its
//! argument is `HOST:PORT`.

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let address = std::env::args().nth(1).ok_or("expected HOST:PORT")?;
    let listener = tokio::net::TcpListener::bind(address).await?;
    let router = Router::new().fallback(|| async { r#"{"schema":"\"int\""}"# });
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}
