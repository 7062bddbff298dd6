//! The table of Tailwater's own configuration keys.
//!
//! Each row defines a flag (`--data-dir`), a configuration file key (`data-dir`) and an environment
//! variable (`TAILWATER_DATA_DIR`). The command-line parser, the example file and the unknown-key
//! error are all generated from it. Each service declares further keys in its own crate.

/// A configuration key.
#[derive(Debug, Clone, Copy)]
pub struct Key {
    /// The name in the configuration file, and of the flag without its leading `--`.
    pub name: &'static str,
    /// The value placeholder shown in the help.
    pub shape: &'static str,
    /// The default value, or `None` if the key has no fixed default and leaving it unset has a
    /// meaning of its own.
    pub default: Option<&'static str>,
    /// The help text.
    pub doc: &'static str,
}

/// The placeholder of boolean keys, whose flags need no value.
pub const SWITCH: &str = "true|false";

/// Returns Tailwater's own keys, including `service_keys`, in the order of the help. Kafka's broker
/// keys are defined in the `metadata` crate.
pub fn keys(service_keys: &'static [Key]) -> impl Iterator<Item = &'static Key> {
    [LEADING_KEYS, service_keys, TRAILING_KEYS]
        .into_iter()
        .flatten()
}

/// The keys that are listed before those of the services. The last ones apply to all services.
const LEADING_KEYS: &[Key] = &[
    Key {
        name: "listen",
        shape: "LISTENERS",
        default: Some("127.0.0.1:9092"),
        doc: "Comma-separated addresses to listen on for clients: HOST:PORT, or \
              PROTOCOL://HOST:PORT where PROTOCOL is PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL.",
    },
    Key {
        name: "advertise",
        shape: "LISTENERS",
        default: None,
        doc: "Address advertised to clients: HOST:PORT, or PROTOCOL://HOST:PORT for each of \
              several listeners. Default: the listen address.",
    },
    Key {
        name: "tls-cert",
        shape: "FILE",
        default: None,
        doc: "PEM file with the broker's certificate chain. It is reloaded when it changes, and \
              new connections use the new certificate.",
    },
    Key {
        name: "tls-key",
        shape: "FILE",
        default: None,
        doc: "PEM file with the broker's private key. Default: the tls-cert file.",
    },
    Key {
        name: "tls-client-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CA certificates for mutual TLS. Clients must present a \
              certificate, which determines their principal. Default: no client certificates.",
    },
    Key {
        name: "admin",
        shape: "HOST:PORT",
        default: None,
        doc: "Address of the admin HTTP API, which serves /metrics, /healthz (or /health), \
              /readyz (or /ready), /v1/latency and /v1/slow. Remote clients must authenticate \
              with the admin token, a client certificate or, over TLS, as a Kafka user. The health and readiness checks need \
              no authentication. Default: disabled.",
    },
    Key {
        name: "admin-token",
        shape: "FILE",
        default: None,
        doc: "File whose first line is the admin API token. Remote clients send it as a bearer \
              token or as the HTTP Basic password. With --secure, the default is the generated \
              admin.token.",
    },
    Key {
        name: "admin-tls",
        shape: SWITCH,
        default: Some("false"),
        doc: "Serve the admin API over TLS, using the tls-cert certificate. --secure turns this on.",
    },
    Key {
        name: "admin-authenticate-loopback",
        shape: SWITCH,
        default: Some("false"),
        doc: "Require authentication from the admin API's clients on loopback too. --secure turns \
              this on.",
    },
    Key {
        name: "admin-client-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CA certificates for admin API clients, which must then present a \
              certificate. Requires admin-tls.",
    },
    Key {
        name: "metrics-max-topics",
        shape: "N",
        default: Some("1000"),
        doc: "Maximum number of topics with their own series in /metrics. The remaining topics \
              are summed in one series, whose topic label is (other).",
    },
    Key {
        name: "metrics-max-partitions",
        shape: "N",
        default: Some("1000"),
        doc: "Maximum number of partitions with their own series in /metrics. The largest \
              partitions are chosen.",
    },
    Key {
        name: "metrics-max-groups",
        shape: "N",
        default: Some("1000"),
        doc: "Maximum number of pairs of consumer group and topic with their own lag series in \
              /metrics. The remaining pairs are summed in one series, whose group label is \
              (other).",
    },
    Key {
        name: "metrics-max-quotas",
        shape: "N",
        default: Some("1000"),
        doc: "Maximum number of combinations of quota, user and client ID with their own series \
              in /metrics. Those that use the least of their quota are summed under the user \
              label (other).",
    },
    Key {
        name: "first-user",
        shape: "NAME=FILE",
        default: None,
        doc: "Initial SASL user, whose password is the first line of FILE. The user is created \
              once; change it later with `tailwater users`. Grant it access with ACLs or \
              super.users=User:NAME.",
    },
    Key {
        name: "read-only",
        shape: "URL",
        default: None,
        doc: "Serve the tiered and compacted topics in another cluster's bucket, without writing \
              to it. The data directory must be this broker's own; it holds no records except the \
              offsets of local consumer groups.",
    },
    Key {
        name: "read-only-cluster-id",
        shape: "ID",
        default: None,
        doc: "With read-only, the cluster to serve if the bucket holds several. Default: the \
              bucket's only cluster.",
    },
    Key {
        name: "encryption-key",
        shape: "SOURCE",
        default: None,
        doc: "Master key of encryption at rest: file:PATH, env:VARIABLE, or command:COMMAND for a \
              shell command that prints it. Create one with `tailwater keys generate`. Encryption \
              can be enabled only at a data directory's first startup. Default: no encryption.",
    },
    Key {
        name: "encryption-previous-key",
        shape: "SOURCE",
        default: None,
        doc: "A second master key that is accepted during a rotation. A broker rewraps its \
              data directory's keys with encryption-key at startup.",
    },
    Key {
        name: "secure",
        shape: SWITCH,
        default: None,
        doc: "Require TLS and SASL authentication, and enforce ACLs. The first startup generates \
              certificates, an admin user and client configuration files. A data directory that \
              has had TLS, authentication or ACLs starts without them only if this is false. \
              Default: as at the previous startup.",
    },
    Key {
        name: "secure-hosts",
        shape: "NAME,...",
        default: None,
        doc: "Further host names, domains and networks, such as kafka.example.com,10.0.0.0/8, for \
              which the CA that --secure generates may issue certificates. Read only at the \
              first startup; later, use `tailwater keys new-ca`. Default: only the names of this \
              node and the voters, and names that differ from them by a number.",
    },
    Key {
        name: "secure-dir",
        shape: "DIR",
        default: None,
        doc: "Directory for the private keys and passwords that --secure generates. They are not \
              encrypted, so with encryption-key it must be outside the data directory. Default: \
              as at the previous startup, or `secure` in the data directory.",
    },
    Key {
        name: "audit-log",
        shape: "FILE|topic:NAME",
        default: None,
        doc: "File or topic for the audit log: JSON lines in the Open Cybersecurity Schema \
              Framework (OCSF) with the principal, operation, resource, client address and \
              result. A file is rotated at 64 MiB, and nine old files are kept. Default: disabled.",
    },
    Key {
        name: "services",
        shape: "NAME,...",
        default: None,
        doc: "Services to run in a separate process: `console`, `registry`, `http` and, in the \
              full edition, `analytics`, `edge` and the gateways `mqtt`, `amqp`, `redis`, `grpc` \
              and `graphql`, or `none`. Default: none for a broker; all for the playground and \
              for `tailwater services`.",
    },
    Key {
        name: "services-user",
        shape: "NAME=FILE",
        default: None,
        doc: "SASL user to create for the registry, analytics and mqtt services, with the first \
              line of FILE as its password. Put these credentials in the services' client-config \
              files. The user is created once, and every startup grants it the ACLs that the \
              enabled services need.",
    },
    Key {
        name: "services-listener",
        shape: "NAME",
        default: None,
        doc: "Listener through which the services connect to the broker. Default: the first SASL \
              listener, or the first listener if none requires authentication.",
    },
    Key {
        name: "services-memory",
        shape: "SIZE",
        default: Some("4GiB"),
        doc: "Memory limit of all services and their worker processes together. Near the limit, \
              each user can run only one request at a time. Above the limit, the largest query of \
              the user who uses the most memory fails.",
    },
    Key {
        name: "services-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CA certificates with which the services verify brokers and the \
              schema registry. Default: cluster-ca, the listener's truststore, the system's CAs \
              or a standalone broker's own certificate.",
    },
    Key {
        name: "services-tls-cert",
        shape: "FILE",
        default: None,
        doc: "PEM file with the certificate chain for serving the schema registry, the HTTP API, \
              the analytics service and the gateways over TLS. Required on an address other than \
              loopback. With --secure, the default is the generated certificate.",
    },
    Key {
        name: "services-tls-key",
        shape: "FILE",
        default: None,
        doc: "PEM file with the private key for services-tls-cert. Default: the services-tls-cert \
              file.",
    },
    Key {
        name: "services-allow-insecure",
        shape: SWITCH,
        default: Some("false"),
        doc: "Allow the schema registry, the HTTP API, the analytics service and the gateways on \
              an address other than loopback without TLS or without authentication, for example \
              behind a proxy that provides them. Also allow PLAIN and bearer tokens on a Kafka \
              listener without TLS that is not on loopback. With --secure, these services then do \
              not use the generated certificate.",
    },
    Key {
        name: "services-hosts",
        shape: "NAME,...",
        default: None,
        doc: "Further host names under which the schema registry, the HTTP API, the analytics \
              service and the gateways may be reached without TLS. IP addresses and localhost are \
              always accepted.",
    },
    Key {
        name: "services-trusted-proxies",
        shape: "CIDR,...",
        default: None,
        doc: "Addresses of the proxies in front of the services, including the console. Each \
              proxy must pass on its clients' addresses with X-Forwarded-For or the PROXY \
              protocol. Limits on failed sign-ins and the audit log then use the client's address.",
    },
    Key {
        name: "services-routes",
        shape: "FILTER=TOPIC,...",
        default: Some("#=messages"),
        doc: "Routes from MQTT topics and Redis channels to Kafka topics, such as \
              sensors/#=sensors,#=messages. The first filter that matches a name applies, and the \
              name becomes the record's key. The wildcards are + and #, also for Redis.",
    },
    Key {
        name: "services-registry-url",
        shape: "URL",
        default: None,
        doc: "Schema registry with which the other services encode and decode records. They send \
              it their users' credentials. Default: the registry service, if it is enabled.",
    },
    Key {
        name: "services-analytics-url",
        shape: "URL",
        default: None,
        doc: "Analytics service to which the console sends queries, searches and its users' \
              credentials. Default: the analytics service, if it is enabled.",
    },
    Key {
        name: "services-audit-log",
        shape: "FILE",
        default: None,
        doc: "File for the audit log of the schema registry, the HTTP API, the analytics service \
              and the gateways. Default: the audit-log file with the suffix .services, if there \
              is one.",
    },
];

/// The keys that are listed after those of the services.
const TRAILING_KEYS: &[Key] = &[
    Key {
        name: "otlp-endpoint",
        shape: "URL",
        default: None,
        doc: "Base URL of an OpenTelemetry collector, such as http://localhost:4318, to which metrics and traces of requests are exported over OTLP/HTTP. Default: disabled.",
    },
    Key {
        name: "otlp-headers",
        shape: "FILE",
        default: None,
        doc: "File with HTTP headers for the collector, one `Name: value` on each line, for authentication.",
    },
    Key {
        name: "otlp-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CA certificates that verify an https:// collector. Default: the system's CAs.",
    },
    Key {
        name: "otlp-interval",
        shape: "TIME",
        default: Some("15s"),
        doc: "Interval between exports of the metrics.",
    },
    Key {
        name: "otlp-slow-threshold",
        shape: "TIME",
        default: Some("100ms"),
        doc: "Requests that take longer than this are exported as traces.",
    },
    Key {
        name: "otlp-sample-rate",
        shape: "N",
        default: Some("1"),
        doc: "Requests per second and shard that are exported as traces even if they are not slow, from 0 to 100.",
    },
    Key {
        name: "log-level",
        shape: "LEVEL,...",
        default: None,
        doc: "Log level: off, error, warn, info, debug or trace. LOGGER=LEVEL applies to one logger, as in info,tailwater_storage=debug. TAILWATER_LOG also sets it. Default: warn, and info for state changes, elections and the console.",
    },
    Key {
        name: "log-format",
        shape: "text|json",
        default: Some("text"),
        doc: "Format of the log on standard error. `json` writes one object per line.",
    },
    Key {
        name: "data-dir",
        shape: "DIR",
        default: Some("./data"),
        doc: "Data directory, created if it does not exist. Its file system must support O_DIRECT.",
    },
    Key {
        name: "in-memory",
        shape: SWITCH,
        default: Some("false"),
        doc: "Keep all data in memory (a private directory in /dev/shm) and delete it on exit. Changes some defaults: one shard, a 32MiB WAL, 8 MiB segments and a retention check every second.",
    },
    Key {
        name: "in-memory-size",
        shape: "SIZE",
        default: None,
        doc: "With in-memory, the limit on stored data, including the WALs, in addition to `memory`. At the limit, produce requests fail with KAFKA_STORAGE_ERROR until deletion or retention frees space. Default: 1GiB, or the free space of /dev/shm if that is less.",
    },
    Key {
        name: "wal-dir",
        shape: "DIR",
        default: None,
        doc: "Directory for the write-ahead log (WAL), to put it on a separate device. It is tied to its data directory: startup fails if they do not match. Default: inside the data directory.",
    },
    Key {
        name: "wal-size",
        shape: "SIZE",
        default: Some("256MiB"),
        doc: "WAL size per log shard. A larger WAL gives fewer, larger segment writes, but longer recovery after a crash. Appends wait while the WAL is full.",
    },
    Key {
        name: "wal-batch-size",
        shape: "SIZE",
        default: Some("512KiB"),
        doc: "Maximum size of one WAL write, from 16KiB to 512KiB. A larger record batch is written on its own, and one request for many partitions may extend a write to four times this size. Appends that arrive while writes are in flight are grouped into the next write.",
    },
    Key {
        name: "wal-max-in-flight",
        shape: "N",
        default: Some("2"),
        doc: "Maximum concurrent WAL writes per log shard, from 1 to 4. Higher values reduce queueing but make each write smaller.",
    },
    Key {
        name: "wal-bypass-size",
        shape: "SIZE",
        default: Some("96KiB"),
        doc: "Record batches of at least this size are written once, directly to their segment, instead of to the WAL first. That nearly halves the bytes written. Write-cached and acks=1 batches do so only while the disk is at its bandwidth limit. Raise it if --wal-dir is much faster than the data directory. A batch that does not fit in a WAL file always bypasses the WAL.",
    },
    Key {
        name: "staging-dir",
        shape: "data-dir|DIR|none",
        default: Some("data-dir"),
        doc: "Location of the staging buffers (4 MiB per log shard). They let the broker acknowledge acks=1 and write.caching topics from memory without waiting for the disk; that data survives kill -9, but not a power loss or reboot. `data-dir` uses the page cache. A tmpfs directory such as /dev/shm is never delayed by the disk, but a container's private tmpfs is lost with the container. If the location is unusable, the startup banner says so and acks=1 waits for the WAL write.",
    },
    Key {
        name: "link-secrets-dir",
        shape: "DIR",
        default: None,
        doc: "Directory with one client properties file for each secret that links can name. Default: no secrets.",
    },
    Key {
        name: "disk-reserve",
        shape: "SIZE",
        default: Some("1GiB"),
        doc: "Minimum free disk space. Below it, produce requests fail with KAFKA_STORAGE_ERROR; reads and deletions continue.",
    },
    Key {
        name: "remote-storage",
        shape: "URL",
        default: None,
        doc: "Bucket for tiered storage and backups: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or file:///PATH. It is the same on all nodes. Credentials come from the provider's environment variables or the machine's identity. Default: disabled.",
    },
    Key {
        name: "remote-new-cluster",
        shape: SWITCH,
        default: Some("false"),
        doc: "With remote-storage, let an empty data directory start a new cluster even if the \
              bucket has the backup of another cluster or cannot be listed. Without it, the broker \
              waits for `tailwater restore`. Set it on all voters, for the first startup only.",
    },
    Key {
        name: "remote-task-interval",
        shape: "TIME",
        default: None,
        doc: "With remote-storage, the interval between checks for segments to upload or delete; with read-only, between checks for new records. Same as remote.log.manager.task.interval.ms. Default: 30s.",
    },
    Key {
        name: "remote-roll-interval",
        shape: "TIME",
        default: None,
        doc: "With remote-storage, the age at which a tiered partition's active segment is closed and uploaded even if it is not full. Default: 1h.",
    },
    Key {
        name: "remote-journal-interval",
        shape: "TIME",
        default: None,
        doc: "With remote-storage, how long a shard collects the records of diskless topics before it uploads them as one object. A shorter interval lowers their latency, but costs more requests to the bucket. Default: 250ms.",
    },
    Key {
        name: "remote-backup-interval",
        shape: "TIME",
        default: None,
        doc: "With remote-storage, the interval between snapshots of compacted topics and group offsets. Default: 5m.",
    },
    Key {
        name: "remote-sweep-interval",
        shape: "TIME",
        default: None,
        doc: "With remote-storage, the interval between sweeps for orphaned objects, which no manifest refers to. Default: 24h.",
    },
    Key {
        name: "node-id",
        shape: "N",
        default: Some("1"),
        doc: "Broker ID. It is stored in the data directory on first startup and must not change.",
    },
    Key {
        name: "rack",
        shape: "NAME",
        default: None,
        doc: "Rack or availability zone of this node. A cluster spreads the replicas of each partition over racks. Same as broker.rack.",
    },
    Key {
        name: "voters",
        shape: "ID@HOST:PORT,...",
        default: None,
        doc: "Run as a node of a cluster. Lists the node ID and cluster listener of each voter of the metadata quorum, usually three, and is the same on all nodes. Unless listen is set, a node that other hosts reach then serves clients on port 9092 of all interfaces. Default: a standalone broker.",
    },
    Key {
        name: "cluster-listen",
        shape: "HOST:PORT",
        default: None,
        doc: "Address to listen on for other nodes. Default: the cluster-advertise port on all interfaces, or on loopback if that is the advertised host.",
    },
    Key {
        name: "cluster-advertise",
        shape: "HOST:PORT",
        default: None,
        doc: "Address at which other nodes reach this one. Required for a node that is not in voters. Default: this node's entry in voters.",
    },
    Key {
        name: "cluster-secret-file",
        shape: "FILE",
        default: None,
        doc: "File whose first line is the secret with which nodes authenticate each other: at least 32 random characters, the same on all nodes. Required in a cluster that uses TLS, SASL or ACLs.",
    },
    Key {
        name: "cluster-secondary-secret-file",
        shape: "FILE",
        default: None,
        doc: "File with another secret that this node accepts from other nodes, while the cluster secret is rotated.",
    },
    Key {
        name: "cluster-ca",
        shape: "FILE",
        default: None,
        doc: "PEM file with the CA certificates that verify other nodes, which use TLS if any client listener does. Default: the truststore of the first TLS listener, or else the system's CAs.",
    },
    Key {
        name: "convert-to-cluster",
        shape: SWITCH,
        default: Some("false"),
        doc: "Convert a standalone data directory into the first node of a new cluster, which cannot be undone. voters must list only this node. Has no effect on a directory that is already converted.",
    },
    Key {
        name: "restored-from-backup",
        shape: SWITCH,
        default: Some("false"),
        doc: "Tell the cluster that this node's data directory was put back from a disk snapshot or a file copy, and so may lack acknowledged records. Set it for the first startup afterwards. It is not needed after `tailwater restore`.",
    },
    Key {
        name: "shards",
        shape: "N",
        default: None,
        doc: "Number of shards, each a thread pinned to a CPU. It may change between restarts. Default: the number of CPUs available to this process, without shard 0's sibling hyperthread if there are four or more physical cores.",
    },
    Key {
        name: "log-shards",
        shape: "N",
        default: None,
        doc: "Number of shards that own partitions and write a WAL. All shards serve connections. It may change between restarts. Default: one per 750 IOPS of the WAL's volume, as set by disk-iops or estimated by an earlier run; all shards if no limit is known, or with shard-direct.",
    },
    Key {
        name: "shard-direct",
        shape: SWITCH,
        default: Some("false"),
        doc: "Give each shard its own port and advertise it as a separate broker with ID node-id * 1000 + shard number. Unmodified clients then connect directly to the shard that owns a partition, which avoids cross-shard forwarding.",
    },
    Key {
        name: "shard-port-base",
        shape: "PORT",
        default: None,
        doc: "With shard-direct, the port of shard 0; further shards use consecutive ports. 0 selects any free ports. Default: the ports following the listen port.",
    },
    Key {
        name: "advertise-shards",
        shape: "HOST:BASE",
        default: None,
        doc: "With shard-direct, the advertised host and port of shard 0; further shards use consecutive ports. Default: the shards' listen addresses.",
    },
    Key {
        name: "cpus",
        shape: "LIST",
        default: None,
        doc: "CPUs to pin shards to, such as 0,2-3. Default: the CPUs available to this process, first those that no other broker is pinned to, and one hyperthread of each physical core. In a container, shards are pinned by default only if they fill its cpuset.",
    },
    Key {
        name: "no-cpu-pinning",
        shape: SWITCH,
        default: Some("false"),
        doc: "Let the kernel run the shards on any CPU available to this process. Use it where other programs share the CPUs, as in a container without exclusive cores.",
    },
    Key {
        name: "poll",
        shape: "park|adaptive|spin",
        default: Some("park"),
        doc: "What an idle shard does. `park` sleeps in the kernel and uses no CPU. `adaptive` busy-polls for spin-us, then sleeps. `spin` always busy-polls and uses a whole CPU per shard; it leaves one CPU to the kernel unless shards or cpus is set.",
    },
    Key {
        name: "spin-us",
        shape: "N",
        default: Some("50"),
        doc: "Microseconds that `--poll adaptive` busy-polls before sleeping. Trades CPU time against wakeup latency (about 25 us).",
    },
    Key {
        name: "napi-busy-poll-us",
        shape: "N",
        default: Some("0"),
        doc: "Microseconds that the kernel polls the network card's receive queues before a shard sleeps (NAPI busy polling; Linux 6.9 or later, and not on the `glommio` engine). 0 disables this.",
    },
    Key {
        name: "engine",
        shape: "NAME",
        default: None,
        doc: "I/O engine: `glommio` (the Glommio executor on io_uring; Linux 5.8 or later), `uring` (built-in io_uring executor with fewer system calls; Linux 5.19 or later, 6.1 recommended) or `epoll` (built-in executor without io_uring). Default: the first of these that works on this host.",
    },
    Key {
        name: "disk-iops",
        shape: "N",
        default: None,
        doc: "Reads and writes per second that the data directory's volume allows, such as 3000. The broker stays just below this, and gives the WAL priority. `tailwater tune` measures it. Default: estimated whenever the volume is saturated.",
    },
    Key {
        name: "disk-bandwidth",
        shape: "SIZE",
        default: None,
        doc: "Bytes per second that the data directory's volume allows for reads and writes together, such as 125MiB. Default: estimated whenever the volume is saturated.",
    },
    Key {
        name: "latency-target",
        shape: "TIME",
        default: None,
        doc: "p99.9 latency target for durable acknowledgements, such as 5ms. Reads of old data, segment flushes and maintenance I/O are throttled to meet it. Default: no target and no throttling.",
    },
    Key {
        name: "memory",
        shape: "SIZE",
        default: None,
        doc: "Total memory for buffers and caches across all shards. It is allocated on demand. Default: half of the host's or cgroup's memory. If shards or cpus is set, the default is at most 4 GiB or 640 MiB per shard, whichever is more.",
    },
];
