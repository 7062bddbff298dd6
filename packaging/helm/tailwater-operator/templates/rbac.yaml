{{- define "operator.managedRules" -}}
- apiGroups: [tailwater.dev]
  resources: [clusters, topics, users, applyfiles]
  verbs: [get, list, watch, patch]
- apiGroups: [tailwater.dev]
  resources: [clusters/status, topics/status, users/status, applyfiles/status]
  verbs: [patch]
# What the brokers' chart renders.
- apiGroups: [apps]
  resources: [statefulsets]
  verbs: [get, list, watch, create, patch]
- apiGroups: [""]
  resources: [services, configmaps]
  verbs: [get, list, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [get, list, create, patch, delete]
- apiGroups: [monitoring.coreos.com]
  resources: [servicemonitors, prometheusrules]
  verbs: [get, list, create, patch, delete]
# The credentials of clusters and users.
- apiGroups: [""]
  resources: [secrets]
  verbs: [get, create, patch, delete]
# To restart brokers, and to grow and replace their volumes.
- apiGroups: [""]
  resources: [pods]
  verbs: [list, delete]
- apiGroups: [""]
  resources: [persistentvolumeclaims]
  verbs: [list, patch, delete]
- apiGroups: [events.k8s.io]
  resources: [events]
  verbs: [create, patch]
{{- end }}

{{- define "operator.nodeRules" -}}
# To find the volumes whose nodes are gone.
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, list]
- apiGroups: [""]
  resources: [persistentvolumes]
  verbs: [get]
{{- end }}

{{- define "operator.leaseRules" -}}
# Kubernetes cannot limit `create` to a name.
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [tailwater-operator]
  verbs: [get, patch, update]
{{- end }}

{{- $name := include "operator.qualifiedName" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "operator.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "operator.labels" . | nindent 4 }}
{{- range $namespace := .Values.watchNamespaces | default (list "") }}
{{- include "operator.grant" (dict "root" $ "name" $name "namespace" $namespace "rules" (include "operator.managedRules" $)) }}
{{- end }}
{{- include "operator.grant" (dict "root" . "name" (printf "%s:nodes" $name) "rules" (include "operator.nodeRules" .)) }}
{{- include "operator.grant" (dict "root" . "name" (printf "%s:lease" $name) "namespace" .Release.Namespace "rules" (include "operator.leaseRules" .)) }}
