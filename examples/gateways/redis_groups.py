"""Shares a stream between two workers with redis-py: python redis_groups.py [redis://localhost:6379]"""

import sys

import redis

client = redis.from_url(sys.argv[1] if len(sys.argv) > 1 else "redis://localhost:6379", decode_responses=True)
STREAM, GROUP = "shop:orders", "packers"

client.delete(STREAM)
client.xgroup_create(STREAM, GROUP, mkstream=True)
for number in range(3):
    client.xadd(STREAM, {"order": number}, maxlen=10_000)

# Each entry goes to one worker. Alice never acknowledges order 1, so it stays pending.
for worker in "alice", "bob":
    [(_, entries)] = client.xreadgroup(GROUP, worker, {STREAM: ">"}, count=2, block=1000)
    for entry_id, fields in entries:
        print(worker, "got", fields["order"])
        if fields["order"] != "1":
            client.xack(STREAM, GROUP, entry_id)

# A real worker would claim only the entries that have been idle for a while.
_, entries, _ = client.xautoclaim(STREAM, GROUP, "bob", min_idle_time=0)
for entry_id, fields in entries:
    print("bob took over", fields["order"])
    client.xack(STREAM, GROUP, entry_id)
print("pending:", client.xpending(STREAM, GROUP)["pending"])
