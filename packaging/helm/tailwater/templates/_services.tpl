{{/* The port of each enabled service that clients use, by the name of its setting, as YAML. */}}
{{- define "tailwater.servicePorts" -}}
{{- $ports := dict "registry" 8081 "http" 8082 "analytics" 8084 "mqtt" 1883 "amqp" 5672 "redis" 6379 "grpc" 50051 "graphql" 4000 -}}
{{- range .Values.services.enabled }}
{{ . }}: {{ get $ports . }}
{{- end }}
{{- if has "analytics" .Values.services.enabled }}
analytics-postgres: 5433
{{- end }}
{{- end }}

{{/* The port of each enabled service that serves /metrics, by the service's name, as YAML. */}}
{{- define "tailwater.scrapedPorts" -}}
{{- $ports := omit (include "tailwater.servicePorts" . | fromYaml) "analytics-postgres" -}}
{{- if .Values.edge.secretName -}}
{{- $_ := set $ports "edge" 8085 -}}
{{- end -}}
{{ toYaml $ports }}
{{- end }}

{{/* The services that run in every pod, separated by commas. */}}
{{- define "tailwater.serviceNames" -}}
{{ .Values.console.enabled | ternary "console" "" | prepend .Values.services.enabled | compact | join "," }}
{{- end }}

{{- define "tailwater.serviceScheme" -}}
http{{ if .Values.tls.secretName }}s{{ end }}
{{- end }}

{{/* The URLs of all gateways of all pods. */}}
{{- define "tailwater.gatewayUrls" -}}
{{- $urls := list -}}
{{- range $port := pick (include "tailwater.servicePorts" . | fromYaml) "mqtt" "amqp" "redis" "grpc" "graphql" -}}
{{- range $id := until (int $.Values.replicas) -}}
{{- $host := printf "%s-%d.%s" (include "tailwater.name" $) $id (include "tailwater.domain" $) -}}
{{- $urls = printf "%s://%s:%v" (include "tailwater.serviceScheme" $) $host $port | append $urls -}}
{{- end -}}
{{- end -}}
{{ join "," $urls }}
{{- end }}

{{/* The services' part of "tailwater.settings". */}}
{{- define "tailwater.serviceSettings" -}}
{{- $services := .Values.services -}}
{{- if or (include "tailwater.serviceNames" .) .Values.edge.secretName }}
services-memory: {{ $services.memory }}
{{- if .Values.tls.secretName }}
services-ca: /etc/tailwater/tls/ca.crt
{{- end }}
{{- end }}
{{- if or $services.enabled .Values.edge.secretName }}
{{- if .Values.tls.secretName }}
services-tls-cert: /etc/tailwater/tls/tls.crt
services-tls-key: /etc/tailwater/tls/tls.key
{{- end }}
{{- if not .Values.sasl.enabled }}
{{- /* Whoever can reach the services can also reach the Kafka port, with full access. */}}
services-allow-insecure: true
{{- end }}
{{- end }}
{{- range $name, $port := include "tailwater.servicePorts" . | fromYaml }}
{{ $name }}: 0.0.0.0:{{ $port }}
{{- if and $.Values.sasl.enabled (has $name (list "registry" "analytics" "mqtt")) }}
{{ $name }}-client-config: /etc/tailwater/config/services.properties
{{- end }}
{{- end }}
{{- if and .Values.sasl.enabled $services.enabled }}
services-user: tailwater-services=/etc/tailwater/secrets/services-password
{{- end }}
{{- if and .Values.sasl.enabled (has "analytics" $services.enabled) }}
delegation.token.secret.key: ${chart:/etc/tailwater/secrets:token-key}
{{- end }}
{{- if $services.jobSecretName }}
analytics-secrets-dir: /etc/tailwater/jobs
{{- end }}
{{- if .Values.edge.secretName }}
edge: 0.0.0.0:8085
edge-upstream: /etc/tailwater/edge/upstream.properties
{{- if or .Values.sasl.enabled .Values.tls.secretName }}
edge-client-config: /etc/tailwater/edge/client.properties
{{- end }}
{{- end }}
{{- if .Values.console.enabled }}
console: {{ .Values.console.service | ternary "0.0.0.0" "127.0.0.1" }}:8080
console-admin: {{ include "tailwater.adminUrls" . | quote }}
{{- with include "tailwater.gatewayUrls" . }}
console-gateways: {{ quote . }}
{{- end }}
{{- if .Values.console.oidcSecretName }}
console-oidc-client-secret: /etc/tailwater/oidc/client-secret
{{- end }}
{{- if .Values.console.service }}
console-tls-cert: /etc/tailwater/tls/tls.crt
console-tls-key: /etc/tailwater/tls/tls.key
{{- end }}
{{- end }}
{{- end }}

{{/* The services' settings that can differ between pods, as environment variables. */}}
{{- define "tailwater.serviceEnv" -}}
{{- $host := printf "$(POD_NAME).%s" (include "tailwater.domain" .) -}}
{{- $name := include "tailwater.name" . -}}
- name: TAILWATER_SERVICES
  {{- if .Values.edge.secretName }}
  value: ${chart:/etc/tailwater/config:services-$(TAILWATER_NODE_ID)}
  {{- else }}
  value: {{ include "tailwater.serviceNames" . | default "none" }}
  {{- end }}
{{- if or .Values.services.enabled .Values.edge.secretName }}
{{- $qualified := printf "%s.%s" $name .Release.Namespace }}
{{- $hosts := list $host $name $qualified (printf "%s.svc" $qualified) (include "tailwater.bootstrapHost" .) }}
- name: TAILWATER_SERVICES_HOSTS
  value: {{ concat $hosts .Values.services.hosts | join "," | quote }}
{{- end }}
{{- if has "analytics" .Values.services.enabled }}
- name: TAILWATER_ANALYTICS_ADVERTISE
  value: {{ include "tailwater.serviceScheme" . }}://{{ $host }}:8084
{{- end }}
{{- end }}

{{/* The services' files in the ConfigMap. */}}
{{- define "tailwater.serviceFiles" -}}
{{- if and .Values.sasl.enabled .Values.services.enabled }}
services.properties: |
  security.protocol={{ include "tailwater.protocol" . }}
  sasl.mechanism=SCRAM-SHA-512
  sasl.username=tailwater-services
  sasl.password=file:/etc/tailwater/secrets/services-password
{{- end }}
{{- if .Values.edge.secretName }}
{{- /* A site has only one edge service. */}}
{{- range $id := until (int .Values.replicas) }}
services-{{ $id }}: {{ eq $id 0 | ternary "edge" "" | list (include "tailwater.serviceNames" $) | compact | join "," | default "none" }}
{{- end }}
{{- end }}
{{- end }}
