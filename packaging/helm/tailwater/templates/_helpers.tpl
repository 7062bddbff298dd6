{{/* The name of the release's resources, short enough for suffixes such as -external-10. */}}
{{- define "tailwater.name" -}}
{{- $default := contains "tailwater" .Release.Name | ternary .Release.Name (printf "%s-tailwater" .Release.Name) -}}
{{- .Values.fullnameOverride | default $default | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{- define "tailwater.selector" -}}
app.kubernetes.io/name: tailwater
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "tailwater.labels" -}}
{{ include "tailwater.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* Not empty for a cluster. */}}
{{- define "tailwater.isCluster" -}}
{{- if gt (int .Values.replicas) 1 }}true{{ end -}}
{{- end }}

{{/* The DNS domain of the pods, from the headless Service. */}}
{{- define "tailwater.domain" -}}
{{ include "tailwater.name" . }}-pods.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "tailwater.bootstrapHost" -}}
{{ include "tailwater.name" . }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "tailwater.secretName" -}}
{{ .Values.existingSecret | default (include "tailwater.name" .) }}
{{- end }}

{{/* The Prometheus job label, which tells clusters apart in alerts and on the dashboard. */}}
{{- define "tailwater.job" -}}
{{ .Release.Namespace }}/{{ include "tailwater.name" . }}
{{- end }}

{{/* The security protocol of the client listeners. */}}
{{- define "tailwater.protocol" -}}
{{ if .Values.sasl.enabled }}SASL_{{ end }}{{ if .Values.tls.secretName }}SSL{{ else }}PLAINTEXT{{ end }}
{{- end }}

{{- define "tailwater.image" -}}
{{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- end }}

{{/* The flags with which a command in a hook connects as the administrator, separated by spaces. */}}
{{- define "tailwater.clientFlags" -}}
-b {{ include "tailwater.bootstrapHost" . }}:9092
{{- if or .Values.sasl.enabled .Values.tls.secretName }} -X security.protocol={{ include "tailwater.protocol" . }}{{ end }}
{{- if .Values.tls.secretName }} -X ssl.truststore.location=/etc/tailwater/tls/ca.crt{{ end }}
{{- if .Values.sasl.enabled }} -X sasl.username=admin -X sasl.password=file:/etc/tailwater/secrets/admin-password{{ end }}
{{- end }}

{{/*
The properties with which a command in a broker's pod connects as the administrator. They name the first pods and not
the bootstrap Service, which leads nowhere while no pod is ready.
*/}}
{{- define "tailwater.clientProperties" -}}
{{- $servers := list -}}
{{- range $id := until (int (min .Values.replicas 3)) -}}
{{- $servers = printf "%s-%d.%s:9092" (include "tailwater.name" $) $id (include "tailwater.domain" $) | append $servers -}}
{{- end -}}
bootstrap.servers={{ join "," $servers }}
security.protocol={{ include "tailwater.protocol" . }}
{{- if .Values.tls.secretName }}
ssl.truststore.location=/etc/tailwater/tls/ca.crt
{{- end }}
{{- if .Values.sasl.enabled }}
sasl.username=admin
sasl.password=file:/etc/tailwater/secrets/admin-password
{{- end }}
{{- $keys := dict "registry" "schema.registry.url" "analytics" "analytics.url" }}
{{- range $service, $port := pick (include "tailwater.servicePorts" . | fromYaml) "registry" "analytics" }}
{{- /* Commands send a password without TLS only to loopback. */}}
{{- $host := $.Values.tls.secretName | empty | ternary "localhost" (include "tailwater.bootstrapHost" $) }}
{{ get $keys $service }}={{ include "tailwater.serviceScheme" $ }}://{{ $host }}:{{ $port }}
{{- end }}
{{- end }}

{{/* The value of a Kubernetes quantity such as 500m or 2Gi, as a number. */}}
{{- define "tailwater.quantity" -}}
{{- $factors := dict "" 1 "m" 0.001 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $suffix := toString . | regexFind "[a-zA-Z]*$" -}}
{{ toString . | trimSuffix $suffix | mulf (get $factors $suffix) }}
{{- end }}

{{/* Why the kubelet's static CPU manager policy would give the pods no exclusive CPUs. Empty if it would. */}}
{{- define "tailwater.sharedCpusReason" -}}
{{- $limits := .Values.resources.limits | default dict -}}
{{- $requests := .Values.resources.requests | default dict -}}
{{- $reasons := list -}}
{{- range $resource := list "cpu" "memory" -}}
{{- $limit := get $limits $resource -}}
{{- /* Kubernetes uses the limit as the default of the request. */ -}}
{{- $request := get $requests $resource | default $limit -}}
{{- $amount := include "tailwater.quantity" $limit | float64 -}}
{{- if not $limit -}}
{{- $reasons = printf "there is no %s limit" $resource | append $reasons -}}
{{- else if ne (include "tailwater.quantity" $request | float64) $amount -}}
{{- $reasons = printf "the %s request (%v) differs from the limit (%v)" $resource $request $limit | append $reasons -}}
{{- else if and (eq $resource "cpu") (ne $amount (floor $amount)) -}}
{{- $reasons = printf "the cpu limit (%v) is not a whole number" $limit | append $reasons -}}
{{- end -}}
{{- end -}}
{{ join ", and " $reasons }}
{{- end }}

{{/* The Secrets that a broker mounts, by their directory in /etc/tailwater, as YAML. */}}
{{- define "tailwater.mountedSecrets" -}}
secrets: {{ include "tailwater.secretName" . | quote }}
{{- with .Values }}
{{- range $directory, $secret := dict "tls" .tls.secretName "encryption" .encryption.secretName "jobs" .services.jobSecretName "edge" .edge.secretName "oidc" .console.oidcSecretName }}
{{- if $secret }}
{{ $directory }}: {{ quote $secret }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- define "tailwater.voters" -}}
{{- range $id := until (int .Values.voters) -}}
{{ if $id }},{{ end }}{{ $id }}@{{ include "tailwater.name" $ }}-{{ $id }}.{{ include "tailwater.domain" $ }}:9093
{{- end -}}
{{- end }}

{{- define "tailwater.adminScheme" -}}
{{ if and .Values.tls.secretName .Values.tls.admin }}https{{ else }}http{{ end }}
{{- end }}

{{- define "tailwater.adminUrls" -}}
{{- $scheme := include "tailwater.adminScheme" . -}}
{{- range $id := until (int .Values.replicas) -}}
{{ if $id }},{{ end }}{{ $scheme }}://{{ include "tailwater.name" $ }}-{{ $id }}.{{ include "tailwater.domain" $ }}:9644
{{- end -}}
{{- end }}

{{/* The settings of the configuration file that the chart derives from other values, as YAML. */}}
{{- define "tailwater.settings" -}}
{{- $protocol := include "tailwater.protocol" . -}}
admin: 0.0.0.0:9644
admin-token: /etc/tailwater/secrets/admin-token
listener.security.protocol.map: INTERNAL:{{ $protocol }}{{ if .Values.external.enabled }},EXTERNAL:{{ $protocol }}{{ end }}
{{- if .Values.tls.secretName }}
tls-cert: /etc/tailwater/tls/tls.crt
tls-key: /etc/tailwater/tls/tls.key
admin-tls: {{ .Values.tls.admin }}
{{- end }}
{{- if .Values.sasl.enabled }}
first-user: admin=/etc/tailwater/secrets/admin-password
authorizer.class.name: org.apache.kafka.metadata.authorizer.StandardAuthorizer
{{- end }}
config.providers.chart.class: org.apache.kafka.common.config.provider.DirectoryConfigProvider
{{- include "tailwater.serviceSettings" . }}
{{- end }}

{{/* The data of the ConfigMap: the configuration file, the client properties, the services' files, and each pod's external address. */}}
{{- define "tailwater.configData" -}}
{{- $settings := merge (include "tailwater.settings" . | fromYaml) .Values.config -}}
{{- if .Values.sasl.enabled -}}
{{- $_ := list "User:admin" (get $settings "super.users") | compact | join ";" | set $settings "super.users" -}}
{{- end -}}
{{- $_ := list "chart" (get $settings "config.providers") | compact | join "," | set $settings "config.providers" -}}
tailwater.toml: |
  {{- range $key, $value := $settings }}
  {{ toJson $key }} = {{ toJson $value }}
  {{- end }}
client.properties: |
  {{- include "tailwater.clientProperties" . | nindent 2 }}
{{- include "tailwater.serviceFiles" . }}
{{- if .Values.external.enabled }}
{{- range $id, $address := .Values.external.addresses }}
external-{{ $id }}: {{ quote $address }}
{{- end }}
{{- end }}
{{- end }}

{{/* Fails for combinations of values that the schema cannot describe. */}}
{{- define "tailwater.validate" -}}
{{- $replicas := int .Values.replicas -}}
{{- if and (gt $replicas 1) (lt $replicas (int .Values.voters)) -}}
{{- fail (printf "replicas is %d: use 1 for a standalone broker, or at least %d (voters) for a cluster" $replicas (int .Values.voters)) -}}
{{- end -}}
{{- if and .Values.console.service (not (and .Values.console.enabled .Values.sasl.enabled .Values.tls.secretName)) -}}
{{- fail "console.service needs a console with sign-in and HTTPS: set console.enabled, sasl.enabled and tls.secretName" -}}
{{- end -}}
{{- $isPlaintext := and .Values.sasl.enabled (not .Values.tls.secretName) -}}
{{- if and (or .Values.services.enabled .Values.edge.secretName) $isPlaintext (not (get .Values.config "services-allow-insecure")) -}}
{{- fail "clients would send their passwords to the services unencrypted: set tls.secretName, or services-allow-insecure in config" -}}
{{- end -}}
{{- if and .Values.monitoring.prometheusRule.enabled (not .Values.monitoring.serviceMonitor.enabled) -}}
{{- fail "monitoring.prometheusRule selects the job of the ServiceMonitor: set monitoring.serviceMonitor.enabled" -}}
{{- end -}}
{{- with .Values.monitoring.serviceMonitor -}}
{{- if and .enabled $.Values.sasl.enabled (include "tailwater.scrapedPorts" $ | fromYaml) (not .userSecretName) -}}
{{- fail "with SASL, Prometheus needs a user to scrape the services: set monitoring.serviceMonitor.userSecretName" -}}
{{- end -}}
{{- end -}}
{{- with .Values.external -}}
{{- if and .enabled (ne (len .addresses) $replicas) -}}
{{- fail (printf "external.addresses has %d entries: list one HOST:PORT for each of the %d replicas" (len .addresses) $replicas) -}}
{{- end -}}
{{- if and .enabled (not $.Values.sasl.enabled) (not .allowUnauthenticated) -}}
{{- fail "external access without authentication gives full access to anyone who can connect: set sasl.enabled, or external.allowUnauthenticated" -}}
{{- end -}}
{{- end -}}
{{- $inEnvironment := list "listen" "listeners" "advertise" "advertised.listeners" "node-id" "node.id" "broker.id" "data-dir" "log.dir" "log.dirs" "voters" "cluster-advertise" "cluster-listen" "cluster-secret-file" "cluster-secondary-secret-file" "cluster-ca" "services" "services-hosts" "analytics-advertise" -}}
{{- range $key := include "tailwater.settings" . | fromYaml | keys | concat $inEnvironment -}}
{{- if hasKey $.Values.config $key -}}
{{- fail (printf "config sets %s, which the chart derives from other values: remove it from config" $key) -}}
{{- end -}}
{{- end -}}
{{- end }}
