apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
data:
  {{- include "tailwater.configData" . | nindent 2 }}
