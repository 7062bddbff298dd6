//! Startup, shutdown, and the effects of a broker on its process.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tailwater::client::{NewTopic, block_on};
use tailwater::{Broker, Builder, Engine, Error};
use tailwater_kit::{eventually, scratch};

use crate::process::{Attributes, thread_status};
use crate::support::{create_topic, in_memory, on_disk, produce, values};

pub(crate) fn leaves_process_state_alone(engine: Engine) {
    static HOOK_RAN: AtomicBool = AtomicBool::new(false);
    let default_hook = std::panic::take_hook();
    // `serve` would raise a soft limit that is below the hard one.
    let files = getrlimit(Resource::Nofile);
    let current = Some(1000);
    setrlimit(Resource::Nofile, Rlimit { current, ..files }).unwrap();
    let before = Attributes::now();

    std::panic::set_hook(Box::new(|_| HOOK_RAN.store(true, Ordering::SeqCst)));
    let broker = in_memory(engine).set("admin", "127.0.0.1:0").start();
    let _caught = std::panic::catch_unwind(|| panic!("calls the hook"));
    std::panic::set_hook(default_hook);
    let broker = broker.unwrap();
    assert!(HOOK_RAN.swap(false, Ordering::SeqCst));

    assert_eq!(broker.engine(), engine);
    produce(&broker, "topic", 0, "value");
    let mut admin = TcpStream::connect(broker.admin_address().unwrap()).unwrap();
    let request = b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    admin.write_all(request).unwrap();
    let mut response = String::new();
    admin.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    assert_eq!(Attributes::now(), before);
    assert!(!tracing::dispatcher::has_been_set());
    broker.shutdown().unwrap();
    assert_eq!(Attributes::now(), before);
    setrlimit(Resource::Nofile, files).unwrap();
}

pub(crate) fn brokers_are_independent_and_keep_their_data(engine: Engine) {
    let dir = scratch();
    let durable = on_disk(engine, dir.path()).start().unwrap();
    let other = in_memory(engine).set("num.partitions", 2).start().unwrap();
    create_topic(&durable, "topic");
    produce(&durable, "topic", 1, "durable");
    produce(&other, "topic", 1, "other");
    let address = durable.address();
    // An open connection does not hold up the shutdown.
    let _connected = durable.client().unwrap();
    drop(durable);

    assert_eq!(values(&other, "topic", 1), ["other"]);
    let restarted = on_disk(engine, dir.path())
        .address(address)
        .start()
        .unwrap();
    assert_eq!(values(&restarted, "topic", 1), ["durable"]);
    assert_eq!((restarted.health(), other.health()), (Ok(()), Ok(())));
}

pub(crate) fn invalid_settings_are_rejected() {
    let memory = || Broker::builder().in_memory();
    for (builder, expected) in [
        (Broker::builder(), "needs either data-dir or in-memory"),
        (memory().data_dir("data"), "conflicts with in-memory"),
        (memory().set("log.dirs", "data"), "conflicts with in-memory"),
        (memory().set("shard", 2), "did you mean `shards`?"),
        (memory().shards(0), "from 1 to 256"),
        (memory().set("num.partitions", "x"), "`num.partitions`"),
        (memory().memory_bytes(1), "at least 32 MiB"),
        (
            memory().engine(Engine::Sim),
            "one of: glommio, uring, epoll",
        ),
        (memory().in_memory_bytes(1 << 20), "at least 40MiB"),
        (memory().in_memory_bytes(1 << 60), "/dev/shm has only"),
        (
            Broker::builder().in_memory_bytes(1 << 30),
            "requires in-memory",
        ),
        (
            memory().set("console-messages", true),
            "not available in an embedded broker",
        ),
    ] {
        match builder.start() {
            Err(Error::Settings(message)) if message.contains(expected) => {}
            other => panic!("expected {expected:?}, got {other:?}"),
        }
    }
}

pub(crate) fn failed_start_leaves_nothing(engine: Engine) {
    let dir = scratch();
    std::fs::write(dir.path().join("root"), "not a data directory").unwrap();
    let builder = on_disk(engine, dir.path()).set("admin", "127.0.0.1:0");
    let result = builder.start();
    assert!(matches!(result, Err(Error::Start(_))), "{result:?}");
}

pub(crate) fn cpus_setting_pins_shards() {
    let cpu = tailwater_shards::usable_cpus().unwrap()[0].to_string();
    let _broker = Broker::builder()
        .in_memory()
        .set("cpus", &cpu)
        .start()
        .unwrap();
    assert!(thread_status("Cpus_allowed_list").contains(&("shard-0".to_owned(), cpu)));
}

pub(crate) fn nodes_form_a_cluster() {
    let ports = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let voters = (1..)
        .zip(ports)
        .map(|(id, port)| format!("{id}@{}", port.local_addr().unwrap()));
    let voters = voters.collect::<Vec<_>>().join(",");
    let start = |id: i32| {
        let builder: Builder = Broker::builder().in_memory().set("node-id", id);
        builder.set("voters", &voters).start().unwrap()
    };
    let first = start(1);
    assert_eq!(first.health(), Err(Error::NotReady));
    let nodes = [first, start(2), start(3)];
    for node in &nodes {
        eventually("the node is ready", || node.health().ok());
    }
    let topic = NewTopic {
        name: "topic".to_owned(),
        replicas: Some(3),
        ..NewTopic::default()
    };
    block_on(nodes[0].client().unwrap().create_topic(&topic, false)).unwrap();
    produce(&nodes[1], "topic", 0, "replicated");
    assert_eq!(values(&nodes[2], "topic", 0), ["replicated"]);
    // One after another, the last nodes would wait for a controller to take over their leaderships.
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| node.shutdown().unwrap());
        }
    });
}
