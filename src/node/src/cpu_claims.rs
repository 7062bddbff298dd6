//! Tells the brokers of one host which CPUs the others have pinned their shards to.
//!
//! A *claim* is a Unix socket in the abstract namespace. It carries no data; its name says it all:
//!
//! ```text
//!   @tailwater/claim/PROCESS/DIRECTORY/SHARD/CPU
//! ```
//!
//! Such a socket needs no file and no permission, every user sees it in /proc/net/unix, and the
//! kernel removes it when its process ends in any way. Claims are advisory, because anyone can
//! forge them: they influence which CPUs a broker prefers, but never whether it starts.
//!
//! The abstract namespace belongs to the network namespace, so a container does not see the claims
//! of the host or of other containers. [`sees_whole_host`] detects that case.

use std::collections::BTreeSet;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read};
use std::net::Shutdown;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::{Duration, Instant};

use tailwater_security::random_bytes;

use crate::doctor::system::System;

const CLAIM_PREFIX: &str = "tailwater/claim/";
const LOCK_NAME: &str = "tailwater/choosing-cpus";

/// The list of the Unix sockets in this network namespace.
pub(crate) const SOCKET_LIST: &str = "/proc/self/net/unix";
/// The most bytes that are read from [`SOCKET_LIST`], which is enough for 300,000 sockets.
const SOCKET_LIST_BYTES_MAX: u64 = 32 << 20;

/// A setting that the kernel shows only in the host's own network namespace.
const HOST_ONLY_SETTING: &str = "/proc/sys/net/core/netdev_max_backlog";

/// The longest wait for the [`ChoiceLock`]. A broker holds that lock for about a millisecond.
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// A broker's statement that it has pinned a shard to a CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Claim {
    /// A random ID of the broker's run. Process IDs repeat across containers.
    pub(crate) process: u64,
    /// The [`directory_id`] of the broker's data directory.
    pub(crate) directory: u64,
    /// The lowest shard on the CPU.
    pub(crate) shard: usize,
    pub(crate) cpu: usize,
}

impl Claim {
    /// Returns the name of the claim's socket.
    pub(crate) fn name(self) -> String {
        let Self {
            process,
            directory,
            shard,
            cpu,
        } = self;
        format!("{CLAIM_PREFIX}{process:x}/{directory:x}/{shard}/{cpu}")
    }

    /// Parses a line of [`SOCKET_LIST`]. Returns `None` if the socket is not a claim.
    fn parse(line: &str) -> Option<Self> {
        let (_, name) = line.split_once(" @")?;
        let mut fields = name.strip_prefix(CLAIM_PREFIX)?.split('/');
        Some(Self {
            process: u64::from_str_radix(fields.next()?, 16).ok()?,
            directory: u64::from_str_radix(fields.next()?, 16).ok()?,
            shard: fields.next()?.parse().ok()?,
            cpu: fields.next()?.parse().ok()?,
        })
    }
}

/// The claims of a broker in this process. Dropping the value withdraws them.
#[derive(Debug)]
pub struct CpuClaims {
    process: u64,
    _sockets: Vec<UnixDatagram>,
}

impl CpuClaims {
    /// Claims `cpus`, which has one CPU for each pinned shard. A claim is left out if its socket
    /// cannot be created, because the broker works without it.
    pub(crate) fn publish(cpus: &[usize], data_dir: &Path) -> Self {
        let process = u64::from_ne_bytes(random_bytes());
        let directory = directory_id(data_dir);

        let mut claimed = BTreeSet::new();
        let mut sockets = Vec::new();
        for (shard, &cpu) in cpus.iter().enumerate() {
            if claimed.insert(cpu) {
                let claim = Claim {
                    process,
                    directory,
                    shard,
                    cpu,
                };
                sockets.extend(bind(&claim.name()).ok());
            }
        }

        Self {
            process,
            _sockets: sockets,
        }
    }

    /// Returns the claims of all other brokers, or `None` if they cannot be read.
    pub(crate) fn of_others(&self, system: &System) -> Option<Vec<Claim>> {
        let mut claims = read_all(system)?;
        claims.retain(|claim| claim.process != self.process);
        Some(claims)
    }
}

/// The host-wide lock that a broker holds from reading the claims until it has published its own,
/// so that brokers which start together choose different CPUs.
#[derive(Debug)]
pub(crate) struct ChoiceLock {
    _socket: UnixDatagram,
}

impl ChoiceLock {
    /// Waits for the lock. Returns `None` after `timeout`, since any user can hold the lock.
    pub(crate) fn acquire(timeout: Duration) -> Option<Self> {
        Self::acquire_named(LOCK_NAME, timeout)
    }

    fn acquire_named(name: &str, timeout: Duration) -> Option<Self> {
        let deadline = Instant::now() + timeout;
        loop {
            match bind(name) {
                Ok(socket) => return Some(Self { _socket: socket }),
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => return None,
                Err(_) if Instant::now() >= deadline => return None,
                Err(_) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            }
        }
    }
}

/// Binds a socket to an abstract name. The socket rejects all messages.
fn bind(name: &str) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    socket.shutdown(Shutdown::Read)?;
    Ok(socket)
}

/// Returns the claims of all visible brokers, or `None` if they cannot be read.
pub(crate) fn read_all(system: &System) -> Option<Vec<Claim>> {
    let list = File::open(system.path(SOCKET_LIST)).ok()?;

    // Read bytes, because the names of other programs' sockets need not be UTF-8.
    let mut claims = Vec::new();
    for line in BufReader::new(list.take(SOCKET_LIST_BYTES_MAX)).split(b'\n') {
        claims.extend(Claim::parse(&String::from_utf8_lossy(&line.ok()?)));
    }
    Some(claims)
}

/// Returns whether this process is in the host's network namespace, and not in a container's.
pub(crate) fn sees_whole_host(system: &System) -> bool {
    system.path(HOST_ONLY_SETTING).exists()
}

/// Returns a hash of a data directory's real path, which does not change when the directory is
/// created.
pub(crate) fn directory_id(data_dir: &Path) -> u64 {
    let absolute = std::path::absolute(data_dir).unwrap_or_else(|_| data_dir.to_owned());
    let resolve = |ancestor: &Path| {
        let rest = absolute.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    };
    let real = absolute.ancestors().find_map(resolve);

    let mut hasher = DefaultHasher::new();
    for component in real.as_ref().unwrap_or(&absolute).components() {
        component.as_os_str().as_encoded_bytes().hash(&mut hasher);
    }
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_and_foreign_sockets_are_ignored() {
        let root = tempfile::tempdir().unwrap();
        let system = System::at(root.path());
        assert_eq!(read_all(&system), None);

        let claim = Claim {
            process: u64::MAX,
            directory: 0xab,
            shard: 2,
            cpu: 17,
        };
        let mut list = b"Num RefCount Path\n0: 2 @\xff\xfe\n0: 2 /run/tailwater/claim/1/1/0/0\n\
                         0: 2 @tailwater/claim/1/1/0\n0: 2 @tailwater/claim/1/1/0/-1\n"
            .to_vec();
        list.extend(format!("0: 2 @{}\n", claim.name()).bytes());
        std::fs::create_dir_all(system.path("/proc/self/net")).unwrap();
        std::fs::write(system.path(SOCKET_LIST), list).unwrap();

        assert_eq!(read_all(&system), Some(vec![claim]));
    }

    #[test]
    fn wait_for_a_held_lock_ends() {
        let name = format!("tailwater/test/{:x}", u64::from_ne_bytes(random_bytes()));
        let held = ChoiceLock::acquire_named(&name, Duration::ZERO);
        assert!(held.is_some());
        assert!(ChoiceLock::acquire_named(&name, LOCK_RETRY_INTERVAL).is_none());
    }

    #[test]
    fn directory_id_survives_creation_and_symbolic_links() {
        let root = tempfile::tempdir().unwrap();
        let data_dir = root.path().join("a/data");
        let id = directory_id(&data_dir);

        std::fs::create_dir_all(&data_dir).unwrap();
        std::os::unix::fs::symlink("a", root.path().join("link")).unwrap();
        assert_eq!(directory_id(&data_dir), id);
        assert_eq!(directory_id(&root.path().join("link/data/")), id);
        assert_ne!(directory_id(&root.path().join("a/other")), id);
    }
}
