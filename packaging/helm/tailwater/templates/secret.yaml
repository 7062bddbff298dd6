{{- if not .Values.existingSecret }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace (include "tailwater.name" .) | dig "data" dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
  annotations:
    # The volumes outlive the release, and store the administrator's credentials.
    helm.sh/resource-policy: keep
type: Opaque
data:
  {{- range $key := list "admin-token" "cluster-secret" "admin-password" }}
  {{ $key }}: {{ get $installed $key | default (randAlphaNum 43 | b64enc) | quote }}
  {{- end }}
{{- end }}
