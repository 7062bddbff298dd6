"""Writes and reads a stream and a channel with redis-py: python redis_streams.py [redis://localhost:6379]"""

import sys

import redis

client = redis.from_url(sys.argv[1] if len(sys.argv) > 1 else "redis://localhost:6379", decode_responses=True)

# A record of the topic `deliveries`, with a header, a key and a value.
first = client.xadd("deliveries", {"content-type": "text/plain", "key": "order-1", "value": "shipped"})
for entry_id, fields in client.xrange("deliveries", first):
    print(entry_id, fields["key"], fields["value"])

# A record of the topic `messages`, with the channel as its key.
with client.pubsub() as subscriber:
    subscriber.psubscribe("sensors/*")
    messages = subscriber.listen()
    next(messages)  # the confirmation
    client.publish("sensors/kitchen", "21.5")
    message = next(messages)
    print(message["channel"], message["data"])
