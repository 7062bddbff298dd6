apiVersion: v2
name: tailwater-operator
description: The operator that runs and heals Tailwater clusters, and manages their topics and users
type: application
version: 0.1.0
appVersion: 0.1.0
# The brokers' chart needs this version.
kubeVersion: ">=1.28.0-0"
keywords: [kafka, streaming, operator]
