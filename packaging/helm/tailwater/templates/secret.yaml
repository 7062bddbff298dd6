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
  {{- $keys := list "admin-token" "admin-password" "services-password" "token-key" }}
  {{- /* Earlier cluster secrets stay, for the pods that a rolling update has not yet replaced. */}}
  {{- range $key := concat $keys (values .Values.clusterSecret) (keys $installed) | compact | uniq | sortAlpha }}
  {{ $key }}: {{ get $installed $key | default (randAlphaNum 43 | b64enc) | quote }}
  {{- end }}
{{- end }}
