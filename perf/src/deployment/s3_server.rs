//! A local object store for the benchmarks of tiered storage and of Iceberg sinks.
//!
//! [`S3Server`] runs SeaweedFS, which has an S3 API and an Iceberg catalog. [`start_proxy`] puts a
//! proxy in front of it that delays each request, to emulate a remote store.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use rustix::process::Signal;
use serde_json::json;
use tempfile::TempDir;

use super::Testbed;
use super::process::{Process, command, free_addr, script};
use crate::http;

pub(crate) const BUCKET: &str = "tiered";
const USER: &str = "tailwater";
const SECRET: &str = "dGFpbHdhdGVy";
const BUFFER_BYTES: usize = 256 << 10;

/// A running server, which also accepts anonymous requests.
pub(crate) struct S3Server {
    pub(crate) addr: SocketAddr,
    pub(crate) catalog_url: String,
    /// The files that SeaweedFS leaves outside its directory.
    sockets: Vec<String>,
    process: Process,
    _dir: TempDir,
}

impl S3Server {
    /// Starts the server on the clients' CPUs, and creates [`BUCKET`] and the catalog's warehouse.
    pub(super) fn start(testbed: &Testbed) -> Result<Self> {
        let dir = testbed.temp_dir()?;
        let actions = ["Admin", "Read", "List", "Write"];
        let config = json!({"identities": [
            {"name": USER, "credentials": [{"accessKey": USER, "secretKey": SECRET}], "actions": actions},
            {"name": "anonymous", "actions": actions},
        ]});
        fs::write(dir.path().join("s3.json"), config.to_string())?;

        // Give every component of SeaweedFS free ports.
        let addr = free_addr()?;
        let filer = free_addr()?;
        let catalog = free_addr()?;
        let mut weed = command(script("peers/seaweedfs"), &testbed.settings.client_cpus);
        weed.current_dir(&dir)
            .arg(format!("-s3.port.iceberg={}", catalog.port()));
        let mut sockets = Vec::new();
        for (part, addr) in [
            ("master", free_addr()?),
            ("volume", free_addr()?),
            ("filer", filer),
            ("s3", addr),
        ] {
            let grpc = free_addr()?.port();
            weed.arg(format!("-{part}.port={}", addr.port()));
            weed.arg(format!("-{part}.port.grpc={grpc}"));
            sockets.push(format!("/tmp/seaweedfs-{part}-grpc-{grpc}.sock"));
        }

        let mut server = Self {
            addr,
            catalog_url: format!("http://{catalog}"),
            sockets,
            process: testbed.spawn("seaweedfs", weed)?,
            _dir: dir,
        };

        // Create the bucket, wait for the S3 and catalog APIs, and create the warehouse.
        let process = &mut server.process;
        process.retry(|| {
            http::send(
                "POST",
                &format!("http://{filer}/buckets/{BUCKET}/"),
                &[],
                &[],
            )
        })?;
        process.retry(|| http::get(&format!("http://{addr}/{BUCKET}?list-type=2")))?;
        process.retry(|| http::get(&format!("http://{catalog}/v1/config")))?;
        let headers = [
            ("X-Amz-Target", "S3Tables.CreateTableBucket"),
            ("Content-Type", "application/x-amz-json-1.1"),
        ];
        let warehouse = br#"{"name":"warehouse"}"#;
        http::send("POST", &format!("http://{addr}/"), &headers, warehouse)?;
        Ok(server)
    }

    /// Runs `work` while the server responds to nothing.
    pub(crate) fn while_suspended<T>(&self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.process.signal(Signal::STOP)?;
        let result = work();
        self.process.signal(Signal::CONT).and(result)
    }

    /// Returns the URL paths of the objects under `prefix` that end with `suffix`. There is at
    /// least one.
    pub(crate) fn objects(&self, prefix: &str, suffix: &str) -> Result<Vec<String>> {
        let url = format!("http://{}/{BUCKET}?list-type=2&prefix={prefix}/", self.addr);
        let page = http::get(&url)?;
        ensure!(!page.contains("<IsTruncated>true"), "{url} has more pages");
        let paths: Vec<_> = page
            .split("<Key>")
            .filter_map(|rest| Some(format!("/{BUCKET}/{}", rest.split_once("</Key>")?.0)))
            .filter(|path| path.ends_with(suffix))
            .collect();
        ensure!(!paths.is_empty(), "{url} lists no {suffix}");
        Ok(paths)
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        for path in &self.sockets {
            // The server may not have created it.
            let _ = fs::remove_file(path);
        }
    }
}

/// Returns the environment with which a client uses the server or proxy at `endpoint`.
pub(crate) fn environment(endpoint: SocketAddr) -> [(&'static str, String); 5] {
    [
        ("AWS_ENDPOINT_URL", format!("http://{endpoint}")),
        ("AWS_ALLOW_HTTP", "true".to_owned()),
        ("AWS_REGION", "us-east-1".to_owned()),
        ("AWS_ACCESS_KEY_ID", USER.to_owned()),
        ("AWS_SECRET_ACCESS_KEY", SECRET.to_owned()),
    ]
}

/// Starts a proxy that delays each HTTP/1 request, and returns its address. It runs until the
/// process exits.
pub(crate) fn start_proxy(server: SocketAddr, delay: Duration) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let addr = listener.local_addr()?;
    thread::spawn(move || -> io::Result<()> {
        loop {
            let client = listener.accept()?.0;
            let upstream = TcpStream::connect(server)?;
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
    let mut from = from.try_clone()?;
    let mut to = to.try_clone()?;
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
