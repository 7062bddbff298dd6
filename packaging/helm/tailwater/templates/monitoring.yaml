{{- define "tailwater.scrapeTls" -}}
scheme: https
tlsConfig:
  serverName: {{ include "tailwater.bootstrapHost" . }}
  ca:
    secret: {name: {{ .Values.tls.secretName }}, key: ca.crt}
{{- end }}

{{- define "tailwater.relabelings" -}}
- {action: replace, targetLabel: job, replacement: {{ include "tailwater.job" . }}}
# A pod keeps its name when it is replaced, but not its address.
- {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}

{{- if .Values.monitoring.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
    {{- with .Values.monitoring.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "tailwater.selector" . | nindent 6 }}
      app.kubernetes.io/component: pods
  endpoints:
    - port: admin
      interval: {{ .Values.monitoring.serviceMonitor.interval }}
      authorization:
        credentials: {name: {{ include "tailwater.secretName" . }}, key: admin-token}
      {{- if eq (include "tailwater.adminScheme" .) "https" }}
      {{- include "tailwater.scrapeTls" . | nindent 6 }}
      {{- end }}
      relabelings:
        {{- include "tailwater.relabelings" . | nindent 8 }}
    {{- range $service, $_ := include "tailwater.scrapedPorts" . | fromYaml }}
    - port: {{ $service }}
      interval: {{ $.Values.monitoring.serviceMonitor.interval }}
      {{- if $.Values.sasl.enabled }}
      basicAuth:
        username: {name: {{ quote $.Values.monitoring.serviceMonitor.userSecretName }}, key: username}
        password: {name: {{ quote $.Values.monitoring.serviceMonitor.userSecretName }}, key: password}
      {{- end }}
      {{- if $.Values.tls.secretName }}
      {{- include "tailwater.scrapeTls" $ | nindent 6 }}
      {{- end }}
      relabelings:
        {{- include "tailwater.relabelings" $ | nindent 8 }}
        # The alerts and the dashboard tell a service from its broker by this label.
        - {action: replace, targetLabel: tailwater_service, replacement: {{ $service }}}
        {{- if eq $service "edge" }}
        # The edge service runs only in the first pod.
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_name], regex: {{ include "tailwater.name" $ }}-0}
        {{- end }}
    {{- end }}
{{- end }}
{{- if .Values.monitoring.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
    {{- with .Values.monitoring.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- $job := include "tailwater.job" . | printf "job=%q" }}
  {{- .Files.Get "monitoring/alerts.yaml" | replace `job=~".*tailwater.*"` $job | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tailwater.name" . }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
    {{- with .Values.monitoring.dashboard.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  tailwater.json: |
    {{- .Files.Get "monitoring/dashboard.json" | nindent 4 }}
{{- end }}
