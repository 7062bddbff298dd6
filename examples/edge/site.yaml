# The file of both sites: upload the MQTT messages, and download the total.
topics:
  messages:
    partitions: 1

edge:
  bandwidth: 100KB
  heartbeat: 1s
  forward:
    messages: {}

links:
  hub:
    bootstrap.servers: localhost:19092
    secret: hub.properties
    topics: visitors
    groups: ""
    sync.schemas: false
