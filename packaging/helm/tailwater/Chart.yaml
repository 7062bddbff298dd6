apiVersion: v2
name: tailwater
description: A Kafka-compatible broker with predictable tail latency, as one node or a replicated cluster
type: application
version: 0.1.0
appVersion: 0.1.0
# Node IDs come from the label apps.kubernetes.io/pod-index.
kubeVersion: ">=1.28.0-0"
keywords: [kafka, streaming]
