{{- $name := include "tailwater.name" . }}
{{- $replicas := int .Values.replicas }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" $replicas | int }}
{{- $ids := until $replicas | join "," }}
{{- /* Without --wait, Helm starts hooks before the pods are ready. Kubernetes spreads six retries over ten minutes. */}}
{{- $allRunning := list "check" "brokers" "--running" $ids }}
{{- $retries := 6 }}

{{- if include "tailwater.isCluster" . }}
{{- /*
Other upgrades skip the check, so that they can repair a cluster that is down. A rollback runs the hooks as they were
rendered for the earlier revision, which cannot know whether it will remove brokers.
*/}}
{{- $events := lt $replicas $installed | ternary "pre-upgrade,pre-rollback" "pre-rollback" }}
{{- $command := list "check" "brokers" "--replicas-on" $ids }}
{{- include "tailwater.hook" (dict "root" . "name" "check-removal" "events" $events "retries" 0 "commands" (list $command)) }}

{{- if and .Values.rebalance.enabled (gt $replicas $installed) }}
{{- $command := concat (list "cluster" "rebalance" "--yes") .Values.rebalance.flags }}
{{- include "tailwater.hook" (dict "root" . "name" "rebalance" "events" "post-upgrade" "retries" $retries "commands" (list $allRunning $command)) }}
{{- end }}
{{- end }}

{{- if .Values.apply.file }}
{{- $command := concat (list "apply" "--file" "/etc/tailwater/config/cluster.yaml") .Values.apply.flags }}
{{- /* The command sends no password without TLS. */}}
{{- if or .Values.tls.secretName (not .Values.sasl.enabled) }}
{{- range $service, $port := pick (include "tailwater.servicePorts" . | fromYaml) "registry" "analytics" }}
{{- $url := printf "%s://%s:%v" (include "tailwater.serviceScheme" $) (include "tailwater.bootstrapHost" $) $port }}
{{- $command = printf "--%s-url=%s" $service $url | append $command }}
{{- end }}
{{- end }}
{{- $hook := dict "root" . "name" "apply" "events" "post-install,post-upgrade" "retries" $retries "commands" (list $allRunning $command) }}
{{- include "tailwater.hook" (merge $hook (dict "configMap" (printf "%s-apply" $name) "envSecret" .Values.apply.secretName)) }}
---
# Separate from the brokers' ConfigMap, so that a change restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-apply
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
data:
  cluster.yaml: {{ toJson .Values.apply.file | quote }}
{{- end }}
