# docs/operator.md describes the operator's resources. values.schema.json rejects unknown keys.

# The namespaces whose resources the operator manages, and in which it gets permissions. They must exist.
# Default: all namespaces, which lets it read every Secret of the Kubernetes cluster.
watchNamespaces: []

# One pod is active. A second one takes over in seconds if the first one's node fails, instead of minutes.
replicas: 2

# How often the operator looks for drift in resources that have not changed.
resyncSeconds: 120

image:
  repository: tailwater-operator
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

resources:
  requests: {cpu: 50m, memory: 128Mi}
  limits: {memory: 1Gi}

nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podLabels: {}
