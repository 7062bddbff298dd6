//! A SeaweedFS server, plain downloads from it, and a proxy that adds latency.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::parts::PartsPlan;

/// The script that installs and starts the server. It also defines the bucket and the credentials.
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/tiered/stores.py");
pub const BUCKET: &str = "tiered";
const BUFFER_BYTES: usize = 256 << 10;

/// A running server with a bucket that anyone may read.
pub struct S3Server {
    pub addr: SocketAddr,
    /// The script, which stops the server and removes its files when this process exits.
    _script: Child,
}

impl S3Server {
    /// Returns the server. All benchmarks share it, because it delays writes in its first 15 seconds.
    pub fn shared(plan: &PartsPlan) -> &'static Self {
        static SERVER: OnceLock<S3Server> = OnceLock::new();
        SERVER.get_or_init(|| Self::start(plan).expect("the S3 server starts"))
    }

    /// Starts the server on the clients' CPU, at the lowest priority so that it does not delay them.
    fn start(plan: &PartsPlan) -> anyhow::Result<Self> {
        let mut command = Command::new("nice");
        command.args(["-n", "19", SCRIPT]).arg(&plan.dir);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut script = plan.as_client(|| command.spawn())?;
        let mut line = String::new();
        BufReader::new(script.stdout.take().expect("piped")).read_line(&mut line)?;
        Ok(Self {
            addr: line.trim().parse().context("SeaweedFS did not start")?,
            _script: script,
        })
    }

    /// Returns the names of the objects under an `s3://` URL that end with `suffix`.
    pub fn objects(&self, url: &str, suffix: &str) -> anyhow::Result<Vec<String>> {
        let prefix = url.rsplit('/').next().unwrap_or_default();
        let page = io::read_to_string(get(self.addr, &format!("?list-type=2&prefix={prefix}/"))?)?;
        ensure!(
            !page.contains("<IsTruncated>true"),
            "the listing has several pages"
        );
        let names = page
            .split("<Key>")
            .filter_map(|rest| Some(rest.split_once("</Key>")?.0));
        Ok(names
            .filter(|name| name.ends_with(suffix))
            .map(str::to_owned)
            .collect())
    }
}

/// Returns the environment with which a broker uses the server or proxy at `endpoint`.
pub fn environment(endpoint: SocketAddr) -> [(String, String); 5] {
    [
        ("AWS_ENDPOINT_URL", format!("http://{endpoint}").as_str()),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ACCESS_KEY_ID", "tailwater"),
        ("AWS_SECRET_ACCESS_KEY", "dGFpbHdhdGVy"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()))
}

/// Downloads and discards an object, and returns its size.
pub fn download(endpoint: SocketAddr, name: &str) -> anyhow::Result<u64> {
    Ok(io::copy(&mut get(endpoint, name)?, &mut io::sink())?)
}

/// Sends an HTTP/1.0 request, whose response is never chunked, and returns the body.
fn get(endpoint: SocketAddr, path: &str) -> anyhow::Result<BufReader<TcpStream>> {
    let mut stream = TcpStream::connect(endpoint)?;
    stream.set_read_timeout(Some(tailwater_kit::DEADLINE))?;
    let request = format!("GET /{BUCKET}/{path} HTTP/1.0\r\nHost: {endpoint}\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = BufReader::with_capacity(BUFFER_BYTES, stream);
    let mut head = String::new();
    while response.read_line(&mut head)? > "\r\n".len() {}
    ensure!(
        head.split(' ').nth(1) == Some("200"),
        "GET {path} failed: {head}"
    );
    Ok(response)
}

/// Starts a proxy that delays each HTTP/1 request, and returns its address. It runs until the process exits.
pub fn start_proxy(server: SocketAddr, delay: Duration) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (client, upstream) = (listener.accept()?.0, TcpStream::connect(server)?);
            // Without pipelining, the client's first bytes after a response begin a new request.
            let is_new_request = Arc::new(AtomicBool::new(true));
            let has_responded = Arc::clone(&is_new_request);
            forward(&upstream, &client, move || {
                has_responded.store(true, Ordering::SeqCst)
            })?;
            forward(&client, &upstream, move || {
                if is_new_request.swap(false, Ordering::SeqCst) {
                    thread::sleep(delay);
                }
            })?;
        }
    });
    Ok(addr)
}

/// Copies one direction of a connection on a new thread, until either side closes.
fn forward(
    from: &TcpStream,
    to: &TcpStream,
    before_write: impl Fn() + Send + 'static,
) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    thread::spawn(move || {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            before_write();
            if to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
