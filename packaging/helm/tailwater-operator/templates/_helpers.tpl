{{/* The name of the release's resources. It is fixed like that of the Lease, so a namespace has only one release. */}}
{{- define "operator.name" -}}
tailwater-operator
{{- end }}

{{/* The name of the resources outside the release's namespace, which other releases must not share. */}}
{{- define "operator.qualifiedName" -}}
{{ include "operator.name" . }}:{{ .Release.Namespace }}
{{- end }}

{{- define "operator.selector" -}}
app.kubernetes.io/name: tailwater-operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "operator.labels" -}}
{{ include "operator.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/*
A role and its binding to the operator's account. Takes a dict of root (the chart's context), name, rules (as YAML) and
namespace. Without a namespace, they apply to the whole Kubernetes cluster.
*/}}
{{- define "operator.grant" -}}
{{- $kind := empty .namespace | ternary "ClusterRole" "Role" }}
{{- $metadata := dict "name" .name "labels" (include "operator.labels" .root | fromYaml) }}
{{- with .namespace }}
{{- $_ := set $metadata "namespace" . }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  {{- toYaml $metadata | nindent 2 }}
rules:
  {{- .rules | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  {{- toYaml $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ quote .name }}}
subjects:
  - {kind: ServiceAccount, name: {{ include "operator.name" .root }}, namespace: {{ quote .root.Release.Namespace }}}
{{- end }}
