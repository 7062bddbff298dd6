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

{{/* The flags with which a command in a pod connects as the administrator, separated by spaces. */}}
{{- define "tailwater.clientFlags" -}}
-b {{ include "tailwater.bootstrapHost" . }}:9092
{{- if or .Values.sasl.enabled .Values.tls.secretName }} -X security.protocol={{ include "tailwater.protocol" . }}{{ end }}
{{- if .Values.tls.secretName }} -X ssl.truststore.location=/etc/tailwater/tls/ca.crt{{ end }}
{{- if .Values.sasl.enabled }} -X sasl.username=admin -X sasl.password=file:/etc/tailwater/secrets/admin-password{{ end }}
{{- end }}

{{/* The Secrets that a broker mounts, by their directory in /etc/tailwater, as YAML. */}}
{{- define "tailwater.mountedSecrets" -}}
secrets: {{ include "tailwater.secretName" . | quote }}
{{- with .Values }}
{{- range $directory, $secret := dict "tls" .tls.secretName "encryption" .encryption.secretName "jobs" .services.jobSecretName "edge" .edge.secretName }}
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

{{- define "tailwater.adminUrls" -}}
{{- $scheme := .Values.tls.admin | ternary "https" "http" -}}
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

{{/* The data of the ConfigMap: the configuration file, the services' files, and each pod's external address. */}}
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
{{- if and .Values.tls.admin (not .Values.tls.secretName) -}}
{{- fail "tls.admin needs a certificate: set tls.secretName" -}}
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
