//! Fatal errors and panics in one of two brokers.

use std::fs::File;
use std::net::TcpListener;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use tailwater::{Broker, Engine, Error};
use tailwater_kit::{eventually, raw, scratch};
use tracing::{Event, Metadata, Subscriber, span};

use crate::process::{Resources, descriptors};
use crate::support::{PARTITIONS, create_topic, in_memory, on_disk, produce, try_produce, values};

pub(crate) fn failed_write_stops_only_that_broker(engine: Engine) {
    let reason = check_failure(engine, |victim, dir| {
        // Point the descriptors of the WAL files at a device on which every write fails.
        let full = File::options().write(true).open("/dev/full").unwrap();
        for (number, path) in descriptors() {
            if path.starts_with(dir.join("wal")) && path.extension().is_some_and(|ext| ext == "wal")
            {
                // SAFETY: both descriptors are open, and `number` remains open and owned by the
                // broker.
                let replaced = unsafe { libc::dup2(full.as_raw_fd(), number) };
                assert_eq!(replaced, number);
            }
        }
        try_produce(victim, "topic", 0, b"unacknowledged").unwrap_err();
    });
    assert!(reason.contains("os error"), "{reason}");
    assert!(!reason.contains("panic"), "{reason}");
}

pub(crate) fn panic_stops_only_that_broker(engine: Engine) {
    // Fails if an earlier case has installed it.
    let _installed = tracing::subscriber::set_global_default(PanicInjector);
    let reason = check_failure(engine, |victim, _| {
        PANICS_AT_NEXT_RESPONSE.store(true, Ordering::SeqCst);
        // The response may be sent before the panic.
        let _connected = victim.client();
    });
    assert!(reason.contains("panicked: injected panic"), "{reason}");
}

/// Makes a broker fail through `inject`, checks the consequences, and returns the reported reason.
fn check_failure(engine: Engine, inject: impl FnOnce(&Broker, &Path)) -> String {
    let dir = scratch();
    let data_dir = dir.path().canonicalize().unwrap();
    let before = Resources::now(engine);
    let bystander = in_memory(engine).start().unwrap();
    let victim = on_disk(engine, &data_dir)
        .set("admin", "127.0.0.1:0")
        .start()
        .unwrap();
    create_topic(&victim, "topic");
    for partition in 0..PARTITIONS {
        produce(&victim, "topic", partition, "acknowledged");
    }
    // Consecutive connections go to different shards.
    let connect = |_| std::net::TcpStream::connect(victim.address()).unwrap();
    let connections: Vec<_> = (0..PARTITIONS).map(connect).collect();

    inject(&victim, &data_dir);
    let failure = eventually("the failure is reported", || victim.health().err());
    for (partition, mut connection) in (0..).zip(connections) {
        let request = raw::produce("topic", partition, 1, &raw::batch(b"after the failure"));
        raw::call(&mut connection, &request).unwrap_err();
    }
    produce(&bystander, "topic", 0, "unaffected");
    assert_eq!(values(&bystander, "topic", 0), ["unaffected"]);
    bystander.shutdown().unwrap();

    // The failed broker releases everything while its handle still exists.
    before.wait_until_restored();
    eventually("the port is free", || {
        TcpListener::bind(victim.address()).ok()
    });
    let restarted = on_disk(engine, &data_dir)
        .address(victim.address())
        .start()
        .unwrap();
    for partition in 0..PARTITIONS {
        let mut values = values(&restarted, "topic", partition);
        values.retain(|value| value != "unacknowledged");
        assert_eq!(values, ["acknowledged"]);
    }
    assert_eq!(victim.shutdown(), Err(failure.clone()));
    assert!(matches!(failure, Error::Failed(_)), "{failure}");
    failure.to_string()
}

static PANICS_AT_NEXT_RESPONSE: AtomicBool = AtomicBool::new(false);

/// A log subscriber that panics in a connection's task, at the event that follows each response.
struct PanicInjector;

impl Subscriber for PanicInjector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.fields().field("stages").is_some()
    }

    fn event(&self, _: &Event<'_>) {
        assert!(
            !PANICS_AT_NEXT_RESPONSE.swap(false, Ordering::SeqCst),
            "injected panic"
        );
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        unreachable!("spans are disabled")
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}
