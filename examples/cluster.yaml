# Topics, broker configuration, ACLs and quotas for `tailwater apply` (docs/commands.md).
#
#   tailwater apply -f examples/cluster.yaml --diff
#   tailwater apply -f examples/cluster.yaml
#
# Each section is optional. `acls` needs a cluster with an authorizer, such as `tailwater serve --secure`.

topics:
  shop.orders:
    partitions: 6
    # Without `replication_factor`, a new topic gets the cluster's default.
    configs:
      retention.ms: 2592000000 # 30 days
  shop.customers:
    partitions: 3
    configs:
      cleanup.policy: compact

# Dynamic configuration: `default` for all brokers, or a broker ID.
brokers:
  default:
    message.max.bytes: 2000000

acls:
  - principal: User:checkout
    resource: topic:shop.* # a prefix
    allow: [write, describe]
  - principal: User:billing
    resource: topic:shop.orders
    allow: [read]
  - principal: User:billing
    resource: group:billing
    allow: [read]

quotas:
  - user: checkout
    limits:
      produce: 10MB
  - user: default # every user without their own quota
    limits:
      fetch: 500MB
