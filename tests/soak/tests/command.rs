//! Checks that the program reports a failure, and never a pass, when it cannot run.
#![allow(clippy::disallowed_methods)]

use std::process::Command;

#[test]
fn fails_when_broker_binary_is_missing() {
    let done = Command::new(env!("CARGO_BIN_EXE_soak"))
        .arg("--same-processors")
        .env("BROKER_BIN", "/nowhere/tailwater")
        .output()
        .expect("the program starts");
    let output = String::from_utf8_lossy(&done.stdout);
    assert_eq!(done.status.code(), Some(1), "{output}");
    assert!(
        output.starts_with("FAILED: starting the broker"),
        "{output}"
    );
}
