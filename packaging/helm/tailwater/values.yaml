# docs/deploy.md explains the choices. values.schema.json rejects unknown keys.

# The number of brokers: 1 for a standalone broker, or at least `voters` for a cluster. A pod's ordinal is its node ID.
# A release cannot change between standalone and cluster. Decommission brokers before you lower this.
replicas: 3
# How many of a cluster's first pods elect the controller: 3, or 5 to survive two failures. Fixed at installation.
# Topics survive two failures only with a replication factor of at least 4: see docs/cluster.md.
voters: 3

image:
  repository: tailwater
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Replaces the name of all resources. Default: the release name, with "-tailwater" unless it contains that.
fullnameOverride: ""
clusterDomain: cluster.local

# Any of the broker's settings or Kafka's broker keys, such as {num.partitions: 6, latency-target: 5ms}.
config: {}

# The broker runs one shard per whole CPU and uses half of the memory for buffers. With requests equal to limits, the
# kubelet's static CPU manager policy gives the pod exclusive cores.
resources:
  requests: {cpu: 1, memory: 2Gi}
  limits: {cpu: 1, memory: 2Gi}

# Each pod's volume. Its file system must support O_DIRECT.
storage:
  size: 20Gi
  # Default: the cluster's default storage class.
  className: ""

remoteStorage:
  # The bucket for tiered storage and backups: s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX.
  url: ""
  # A Secret whose keys become environment variables, such as AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
  secretName: ""

# An existing ServiceAccount for the pods, to reach the bucket through workload identity instead of keys.
serviceAccountName: ""

encryption:
  # A Secret with a master key from `tailwater keys generate`. Enables encryption at rest. Fixed at installation.
  secretName: ""
  # The Secret's keys that hold the master key and, during a rotation, the other accepted one.
  key: key
  previousKey: ""

# A Secret with the keys admin-token, cluster-secret (for a cluster; at least 32 characters), admin-password (for SASL),
# and services-password and token-key (for services with SASL). Default: the chart generates one. Set this if you render
# the chart with `helm template` or Argo CD, which would generate new values every time.
existingSecret: ""

# That Secret's keys that hold the cluster secret and, during a rotation, the other accepted one.
clusterSecret:
  key: cluster-secret
  secondaryKey: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. Enables TLS for clients and between nodes.
  secretName: ""
  # Whether the admin API uses that certificate too. If not, its token crosses the pod network in clear text.
  admin: true

sasl:
  # Require SCRAM authentication, and deny what no ACL allows. The user "admin" is a super user.
  enabled: false

# A second listener for clients outside Kubernetes, with one Service per pod.
external:
  enabled: false
  # LoadBalancer or NodePort.
  type: LoadBalancer
  # The HOST:PORT at which clients reach each pod, in order. PORT becomes the port or node port of the pod's Service.
  addresses: []
  # Annotations for each of these Services. {host} is replaced with the host of its address.
  annotations: {}
  loadBalancerSourceRanges: []
  # Allow external access without SASL, which gives full access to anyone who can connect.
  allowUnauthenticated: false

console:
  # Run the web console in every pod, for `kubectl port-forward`.
  enabled: false
  # Also serve it over HTTPS through the Service NAME-console. Needs SASL and TLS.
  service: false
  # A Secret whose key client-secret is the console's secret at the OpenID Connect provider that `config` names.
  oidcSecretName: ""

# These run in every pod, on their usual ports of the bootstrap Service. Their other settings go in `config`.
services:
  # Any of registry, http, analytics, mqtt, amqp, redis, grpc and graphql.
  enabled: []
  # The limit for all services of a pod. Keep it below the half of the pod's memory that the broker's buffers leave.
  memory: 768MiB
  # Further host names under which clients reach them without TLS, such as that of an Ingress.
  hosts: []
  # A Secret whose keys are the secrets that jobs can name.
  jobSecretName: ""

edge:
  # A Secret whose key upstream.properties is the file from `tailwater fleet enroll`. Runs the edge service in the first
  # pod. With SASL or TLS, the key client.properties must have the client properties with which it uses this cluster.
  secretName: ""

apply:
  # The contents of a file for `tailwater apply`, which runs after each installation and upgrade.
  file: {}
  # A Secret whose keys become environment variables, which the file can refer to as env:NAME.
  secretName: ""
  # Further flags, such as --prune.
  flags: []

rebalance:
  # Run `tailwater cluster rebalance` after an upgrade that raises `replicas`.
  enabled: true
  # Further flags, such as --throttle=200MiB.
  flags: []

# The first two need the Prometheus Operator, and labels that match its selectors.
monitoring:
  serviceMonitor:
    enabled: false
    interval: 15s
    # With SASL and services: a Secret with the keys username and password, of a user who may describe the cluster.
    userSecretName: ""
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  # A ConfigMap for Grafana's dashboard sidecar. One release is enough: the dashboard shows all clusters.
  dashboard:
    enabled: false
    labels: {grafana_dashboard: "1"}

# The pod label that holds a broker's rack. Since version 1.35, Kubernetes copies topology.kubernetes.io/zone from a
# node to its pods.
rackLabel: ""

# "required" keeps a cluster's pods on different Kubernetes nodes. "preferred" also works with fewer nodes.
antiAffinity: required
nodeAffinity: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""

# The pause between two pods of a rolling update, in which leaders return to the restarted broker.
minReadySeconds: 30

# The default profile of containerd 2 blocks io_uring, so the broker falls back to epoll. To allow io_uring, install
# packaging/seccomp.json on the nodes as /var/lib/kubelet/seccomp/tailwater.json and set
# {type: Localhost, localhostProfile: tailwater.json}.
seccompProfile: {type: RuntimeDefault}

podAnnotations: {}
podLabels: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
