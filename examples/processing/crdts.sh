#!/bin/sh -e
# Merges the edits of two devices to a cart. They arrive out of order, and one twice.
tailwater topics create edits
tailwater produce edits <<END
{"cart": 1, "device": "phone", "clock": 3, "title": "gifts", "added": 2, "taken": 1, "item": "tea", "tag": "p1", "removed": true}
{"cart": 1, "device": "laptop", "clock": 2, "title": "food", "added": 1, "taken": 0, "item": "jam", "tag": "l1", "removed": false}
{"cart": 1, "device": "phone", "clock": 1, "title": "new", "added": 1, "taken": 0, "item": "tea", "tag": "p1", "removed": false}
{"cart": 1, "device": "laptop", "clock": 2, "title": "food", "added": 1, "taken": 0, "item": "jam", "tag": "l1", "removed": false}
END
tailwater views create carts --wait --sql "
  SELECT cart, crdt_register(title, clock, device) AS title, crdt_counter(device, added, taken) AS points,
    crdt_set(item, tag, removed) AS items
  FROM edits GROUP BY cart"

tailwater views get carts 1
#> {"cart":1,"title":"gifts","points":2,"items":["jam"]}
