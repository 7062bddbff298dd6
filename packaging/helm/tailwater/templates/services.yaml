# The bootstrap address. Clients then connect to the address that each broker advertises.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "tailwater.selector" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
    {{- range $setting, $port := include "tailwater.servicePorts" . | fromYaml }}
    {{- $name := trimPrefix "analytics-" $setting }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}, appProtocol: tcp}
    {{- end }}
  {{- if has "http" .Values.services.enabled }}
  # A consumer of the REST Proxy exists in one pod.
  sessionAffinity: ClientIP
  {{- end }}
---
# Gives each pod its DNS name. Nodes must find each other before they can be ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tailwater.name" . }}-pods
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
    app.kubernetes.io/component: pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "tailwater.selector" . | nindent 4 }}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
    - {name: admin, port: 9644, targetPort: admin}
    {{- if include "tailwater.isCluster" . }}
    - {name: cluster, port: 9093, targetPort: cluster}
    {{- end }}
    {{- range $name, $port := include "tailwater.scrapedPorts" . | fromYaml }}
    - {name: {{ $name }}, port: {{ $port }}, appProtocol: tcp}
    {{- end }}
{{- if .Values.console.service }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tailwater.name" . }}-console
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
spec:
  # Each pod has its own sessions.
  sessionAffinity: ClientIP
  selector:
    {{- include "tailwater.selector" . | nindent 4 }}
  ports:
    - {name: console, port: 8080, targetPort: console}
{{- end }}
