//! A minimal S3 server on loopback, whose responses a test can replace. `tests/system` uses real
//! servers.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

use reqwest::Url;
use tailwater_cloud::{CloudStore, OpenError};

/// A status, further header lines and a body.
type Response = (u16, String, String);
type Headers = BTreeMap<String, String>;

#[derive(Default)]
struct ServerState {
    objects: BTreeMap<String, String>,
    fixed_response: Option<Response>,
    last_headers: Headers,
}

#[derive(Clone)]
pub(crate) struct FakeS3 {
    pub(crate) endpoint: String,
    state: Arc<Mutex<ServerState>>,
}

impl FakeS3 {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let server = Self {
            endpoint,
            state: Arc::default(),
        };
        let shared = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let server = shared.clone();
                let mut stream = BufReader::new(stream.unwrap());
                std::thread::spawn(move || while server.serve(&mut stream).is_some() {});
            }
        });
        server
    }

    /// Opens `url` with `variables`, and with this server as the default endpoint of S3 and of the
    /// instance metadata.
    pub(crate) fn open(
        &self,
        url: &str,
        variables: &[(&str, &str)],
    ) -> Result<CloudStore, OpenError> {
        let defaults = [
            ("AWS_ENDPOINT_URL", &*self.endpoint),
            ("AWS_METADATA_ENDPOINT", &*self.endpoint),
            ("AWS_ALLOW_HTTP", "true"),
        ];
        CloudStore::open(
            url,
            defaults
                .iter()
                .chain(variables)
                .map(|(name, value)| (name.into(), value.into())),
        )
    }

    pub(crate) fn store(&self) -> CloudStore {
        let credentials = [
            ("AWS_ACCESS_KEY_ID", "id\n"),
            ("AWS_SECRET_ACCESS_KEY", "SECRET"),
        ];
        self.open("s3://bucket/some/prefix/", &credentials).unwrap()
    }

    /// Sets the response to all later requests.
    pub(crate) fn respond_with(&self, status: u16, headers: &str, body: &str) {
        self.state.lock().unwrap().fixed_response =
            Some((status, headers.to_owned(), body.to_owned()));
    }

    pub(crate) fn last_header(&self, name: &str) -> String {
        self.state.lock().unwrap().last_headers[name].clone()
    }

    fn serve(&self, stream: &mut BufReader<TcpStream>) -> Option<()> {
        let mut lines = stream.lines().map_while(Result::ok);
        let first = lines.next()?;
        let header = |line: String| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        let headers: Headers = lines.map_while(header).collect();
        let length = headers
            .get("content-length")
            .map_or(0, |text| text.parse().unwrap());
        let body = std::io::read_to_string(stream.take(length)).ok()?;
        let words: Vec<_> = first.split(' ').collect();
        let url = Url::parse(&format!("http://host{}", words[1])).unwrap();
        let (status, headers, body) = self
            .state
            .lock()
            .unwrap()
            .handle(words[0], &url, headers, body);
        let response = format!(
            "HTTP/1.1 {status} -\r\nETag: \"1\"\r\nContent-Length: {}\r\n{headers}\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(response.as_bytes()).ok()
    }
}

impl ServerState {
    fn handle(&mut self, method: &str, url: &Url, headers: Headers, body: String) -> Response {
        self.last_headers = headers;
        if let Some(response) = &self.fixed_response {
            return response.clone();
        }
        let empty = |status| (status, String::new(), String::new());
        let Some(key) = url.path().strip_prefix("/bucket/") else {
            return (
                200,
                String::new(),
                self.list(&url.query_pairs().into_owned().collect()),
            );
        };
        match (method, self.objects.get(key)) {
            ("PUT", Some(_)) if self.last_headers.contains_key("if-none-match") => empty(412),
            ("PUT", _) => {
                self.objects.insert(key.to_owned(), body);
                empty(200)
            }
            ("DELETE", _) => empty(self.objects.remove(key).map_or(404, |_| 204)),
            (_, None) => empty(404),
            (_, Some(data)) => {
                let (first, last) = self.last_headers["range"]["bytes=".len()..]
                    .split_once('-')
                    .unwrap();
                let first = first.parse().unwrap();
                let end = data.len().min(last.parse::<usize>().unwrap() + 1);
                if first >= end {
                    return empty(416);
                }
                let range = format!(
                    "Content-Range: bytes {first}-{}/{}\r\n",
                    end - 1,
                    data.len()
                );
                (206, range, data[first..end].to_owned())
            }
        }
    }

    fn list(&self, query: &BTreeMap<String, String>) -> String {
        let prefix = &query["prefix"];
        let entries = self.objects.iter().filter_map(|(key, data)| {
            Some(match key.strip_prefix(prefix)?.split_once('/') {
                Some((directory, _)) if query.contains_key("delimiter") => {
                    format!("<CommonPrefixes><Prefix>{prefix}{directory}/</Prefix></CommonPrefixes>")
                }
                _ => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    data.len()
                ),
            })
        });
        let number = |name| {
            query
                .get(name)
                .map_or(0, |text: &String| text.parse::<usize>().unwrap())
        };
        let first = number("continuation-token");
        let count = number("max-keys");
        let mut entries = entries.skip(first);
        let mut page: String = entries.by_ref().take(count).collect();
        if entries.next().is_some() {
            page += &format!(
                "<NextContinuationToken>{}</NextContinuationToken>",
                first + count
            );
        }
        format!("<ListBucketResult>{page}</ListBucketResult>")
    }
}
