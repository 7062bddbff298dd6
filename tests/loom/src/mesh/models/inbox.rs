//! Models of a shard's set of active senders.

use super::check;
use crate::ShardId;
use crate::mesh::link::{Message, links};
use crate::mesh::reply::Replies;

#[test]
fn sender_stays_active_if_its_message_races_with_deactivation() {
    check(3, || {
        let mut shards = links::<(), ()>(2, 1);
        let sender = shards.pop().unwrap();
        let receiver = shards.pop().unwrap();
        let (slot, _reply) = Replies::<()>::new().register(ShardId(0));
        let link = &receiver.links[0];
        sender.links[0].push(Message::NoReply(slot));
        assert!(link.pop().is_some());

        let sending = loom::thread::spawn(move || {
            sender.links[0].push(Message::NoReply(slot));
            // Dropping the link would activate the sender again.
            sender
        });
        receiver.inbox.deactivate(ShardId(1), || !link.is_empty());
        let _sender = sending.join().unwrap();
        assert!(receiver.inbox.active_senders().eq([ShardId(1)]));
    });
}
