//! Tests of the header and of the boundary. `examples/run` calls the library from C and Python.
#![allow(clippy::disallowed_methods, reason = "reads and writes the header")]

use std::path::Path;

use super::*;

const NULL_BYTES: TailwaterBytes = TailwaterBytes {
    data: null(),
    len: 0,
};

fn last_error() -> String {
    // SAFETY: the message is valid until the next call on this thread.
    let message = unsafe { CStr::from_ptr(tailwater_last_error()) };
    message.to_str().unwrap().to_owned()
}

fn start(key: &CStr, value: &CStr) -> (TailwaterStatus, *mut TailwaterBroker) {
    let key = key.as_ptr();
    let value = value.as_ptr();
    let mut broker = std::ptr::dangling_mut();
    // SAFETY: there is one valid setting, and `broker` is writable.
    let status = unsafe { tailwater_start(&TailwaterSetting { key, value }, 1, &raw mut broker) };
    (status, broker)
}

#[test]
fn header_is_current() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let config = cbindgen::Config::from_file(root.join("cbindgen.toml")).unwrap();
    let builder = cbindgen::Builder::new().with_config(config);
    let bindings = builder
        .with_src(root.join("src/lib.rs"))
        .generate()
        .unwrap();
    let mut generated = Vec::new();
    bindings.write(&mut generated);
    let path = root.join("include/tailwater.h");
    if std::env::var_os("UPDATE_HEADER").is_some() {
        std::fs::write(&path, &generated).unwrap();
    }
    assert!(
        std::fs::read(&path).unwrap() == generated,
        "tailwater.h is out of date: run UPDATE_HEADER=1 cargo test -p tailwater-c"
    );
}

#[test]
fn panic_becomes_a_status_and_a_message() {
    let result = status(|| panic!("broken\0invariant {}", std::hint::black_box(7)));
    assert_eq!(result, TailwaterStatus::Panicked);
    assert_eq!(last_error(), "panic: broken invariant 7");
    assert_eq!(std::thread::spawn(last_error).join().unwrap(), "");
}

#[test]
fn invalid_settings_leave_no_handle() {
    let rejected = (TailwaterStatus::InvalidArgument, null_mut());
    assert_eq!(start(c"in-memroy", c"true"), rejected);
    assert!(last_error().contains("did you mean `in-memory`?"));
    assert_eq!(start(c"in-memory", c"\xff"), rejected);
    assert_eq!(last_error(), "a setting's value is not valid UTF-8");
}

#[test]
fn null_pointers_are_rejected() {
    let invalid = TailwaterStatus::InvalidArgument;
    let (status, broker) = start(c"in-memory", c"true");
    assert_eq!(status, TailwaterStatus::Ok, "{}", last_error());
    let produce = |broker, topic, value| {
        // SAFETY: every pointer is valid or null.
        let status = unsafe { tailwater_produce(broker, topic, 0, NULL_BYTES, value, null_mut()) };
        assert_eq!(status, invalid);
        last_error()
    };
    let topic = c"topic".as_ptr();
    assert_eq!(
        produce(null(), topic, NULL_BYTES),
        "broker must not be NULL"
    );
    assert_eq!(
        produce(broker, null(), NULL_BYTES),
        "topic must not be NULL"
    );
    assert_eq!(
        produce(
            broker,
            topic,
            TailwaterBytes {
                data: null(),
                len: 3
            }
        ),
        "value has length 3, but its data is NULL"
    );
    // SAFETY: every pointer is valid or null.
    let fetched = unsafe { tailwater_fetch(broker, topic, 0, 0, 0, null_mut()) };
    // SAFETY: null is allowed.
    let started = unsafe { tailwater_start(null(), 0, null_mut()) };
    // SAFETY: null is allowed.
    let address = unsafe { tailwater_address(null()) };
    assert_eq!((fetched, started, address), (invalid, invalid, null()));
    for broker in [broker, null_mut()] {
        // SAFETY: the handle is not used again.
        let stopped = unsafe { tailwater_stop(broker) };
        assert_eq!(stopped, TailwaterStatus::Ok);
    }
}
