//! The expectations follow the `PROTOCOL.md` of each subprotocol.

use super::*;

fn decode(protocol: Protocol, json: &str) -> String {
    match protocol.decode(Message::text(json)) {
        Ok(Incoming::Init(None)) => "init".to_owned(),
        Ok(Incoming::Init(Some(payload))) => format!("init {payload}"),
        Ok(Incoming::Start(id, request)) => format!("start {id} {request}"),
        Ok(Incoming::Stop(id)) => format!("stop {id}"),
        Ok(Incoming::Ping) => "ping".to_owned(),
        Ok(Incoming::Alive) => "alive".to_owned(),
        Err(close) => close.code.to_string(),
    }
}

#[test]
fn each_protocol_accepts_only_its_own_messages() {
    let long_id = format!(
        r#"{{"type":"complete","id":"{}"}}"#,
        "i".repeat(ID_BYTES_MAX + 1)
    );
    // The message, and its meaning or close code in the current and in the legacy protocol.
    let rows = [
        (r#"{"type":"connection_init"}"#, "init", "init"),
        (
            r#"{"type":"connection_init","payload":null}"#,
            "init",
            "init",
        ),
        (
            r#"{"type":"connection_init","payload":{}}"#,
            "init {}",
            "init {}",
        ),
        (
            r#"{"type":"subscribe","id":"a","payload":{}}"#,
            "start a {}",
            "4400",
        ),
        (
            r#"{"type":"start","id":"a","payload":{}}"#,
            "4400",
            "start a {}",
        ),
        (r#"{"type":"complete","id":"a"}"#, "stop a", "4400"),
        (r#"{"type":"stop","id":"a"}"#, "4400", "stop a"),
        (r#"{"type":"ping"}"#, "ping", "4400"),
        (r#"{"type":"pong","payload":{}}"#, "alive", "4400"),
        (r#"{"type":"connection_terminate"}"#, "4400", "1000"),
        (r#"{"type":"subscribe","id":"a"}"#, "4400", "4400"),
        (r#"{"type":"subscribe","payload":{}}"#, "4400", "4400"),
        (r#"{"type":"complete"}"#, "4400", "4400"),
        (r#"{"type":"complete","id":1}"#, "4400", "4400"),
        (r#"{"type":"next","id":"a","payload":{}}"#, "4400", "4400"),
        (&long_id, "4400", "4400"),
        ("{}", "4400", "4400"),
        ("", "4400", "4400"),
    ];
    for (json, current, legacy) in rows {
        assert_eq!(decode(Protocol::Current, json), current, "{json}");
        assert_eq!(decode(Protocol::Legacy, json), legacy, "{json}");
    }
}

#[test]
fn last_message_is_complete_or_error() {
    let first = json!({"message": "first"});
    let errors = json!([first, {"message": "second"}]);
    let failure = || Err(RequestError::of_document(&errors));
    let rows = [
        (
            Protocol::Current,
            Ok(()),
            json!({"type": "complete", "id": "a"}),
        ),
        (
            Protocol::Legacy,
            Ok(()),
            json!({"type": "complete", "id": "a"}),
        ),
        (
            Protocol::Current,
            failure(),
            json!({"type": "error", "id": "a", "payload": errors}),
        ),
        (
            Protocol::Legacy,
            failure(),
            json!({"type": "error", "id": "a", "payload": first}),
        ),
    ];
    for (protocol, result, expected) in rows {
        let message: serde_json::Value =
            serde_json::from_slice(&protocol.last("a", result)).unwrap();
        assert_eq!(message, expected);
    }
}
