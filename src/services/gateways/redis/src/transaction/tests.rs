//! The expectations follow "Pipelines and transactions" in `docs/redis.md`.

use super::*;
use crate::command::tests::parse;

/// Queues commands that are separated by semicolons. Returns the first word of each reply.
fn queue(transaction: &mut Transaction, commands: &str) -> String {
    let mut replies = Vec::new();
    for line in commands.split("; ") {
        let reply = match transaction.add_step(parse(line).unwrap()) {
            Ok(()) => "QUEUED".to_owned(),
            Err(error) => error.to_string(),
        };
        replies.push(reply.split(' ').next().unwrap().to_owned());
    }
    replies.join(" ")
}

#[test]
fn transaction_uses_one_stream_or_channel() {
    // The commands, their replies, and the number of records that are queued.
    let rows = [
        ("XADD s * a 1; XADD s * a 2", "QUEUED QUEUED", 2),
        (
            "XLEN s; XADD s * a 1; XREVRANGE s + -",
            "QUEUED QUEUED QUEUED",
            1,
        ),
        ("PUBLISH c 1; PUBLISH c 2", "QUEUED QUEUED", 2),
        (
            "PING; XADD s * a 1; ECHO x; PING x",
            "QUEUED QUEUED QUEUED QUEUED",
            1,
        ),
        ("XADD s * a 1; XADD t * a 1", "QUEUED CROSSSLOT", 1),
        (
            "XADD s@partition=0 * a 1; XADD s@partition=1 * a 1",
            "QUEUED CROSSSLOT",
            1,
        ),
        ("XADD s * a 1; XLEN t; XLEN s", "QUEUED CROSSSLOT QUEUED", 1),
        ("XRANGE s - +; XADD t * a 1", "QUEUED CROSSSLOT", 0),
        ("PUBLISH c 1; PUBLISH d 1", "QUEUED CROSSSLOT", 1),
        ("PUBLISH s 1; XADD s * a 1", "QUEUED CROSSSLOT", 1),
        ("XREAD STREAMS s 0; XADD t * a 1", "ERR QUEUED", 1),
        (
            "XACK s g 1; XACK s h 2; XACK t g 1",
            "QUEUED QUEUED CROSSSLOT",
            0,
        ),
        (
            "XACK s g 1; XADD s * a 1; XLEN s",
            "QUEUED CROSSSLOT CROSSSLOT",
            0,
        ),
        ("XADD s * a 1; XACK s g 1", "QUEUED CROSSSLOT", 1),
        ("XTRIM s MAXLEN 1; EXISTS s; DEL s", "QUEUED QUEUED ERR", 0),
        ("SUBSCRIBE c; UNSUBSCRIBE", "ERR ERR", 0),
        ("AUTH p; HELLO 3; CLIENT ID; INFO", "ERR ERR ERR ERR", 0),
    ];
    for (commands, replies, records) in rows {
        let mut transaction = Transaction::default();
        assert_eq!(queue(&mut transaction, commands), replies, "{commands}");
        assert_eq!(transaction.writes.len(), records, "{commands}");
        assert_eq!(
            transaction.steps.len(),
            replies.matches("QUEUED").count(),
            "{commands}"
        );
    }
}

#[test]
fn transaction_has_at_most_sixteen_reads() {
    let mut transaction = Transaction::default();
    for _ in 0..8 {
        assert_eq!(
            queue(&mut transaction, "XLEN s; XRANGE s - +"),
            "QUEUED QUEUED"
        );
    }
    assert_eq!(
        queue(&mut transaction, "XLEN s; XADD s * a 1; PING"),
        "ERR QUEUED QUEUED"
    );
}

#[test]
fn transaction_has_at_most_eight_mebibytes() {
    let mut transaction = Transaction::default();
    for (bytes, fits) in [(4 << 20, true), (4 << 20, true), (1, false)] {
        assert_eq!(transaction.add_bytes(bytes).is_ok(), fits);
    }
}
