{{/*
A hook Job that runs `tailwater` commands in order, as the administrator. Takes a dict of root (the chart's context), name,
events, retries, commands (each a list of arguments) and, optionally, a configMap to mount in /etc/tailwater/config
and an envSecret with environment variables.
*/}}
{{- define "tailwater.hook" -}}
{{- $values := .root.Values }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "tailwater.name" .root }}-{{ .name }}
  namespace: {{ .root.Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" .root | nindent 4 }}
  annotations:
    helm.sh/hook: {{ .events }}
    # A failed Job stays, for its log.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: {{ .retries }}
  template:
    metadata:
      # The Services, the disruption budget and the anti-affinity must not select these pods.
      labels:
        {{- merge (dict "app.kubernetes.io/name" "tailwater-hook" "app.kubernetes.io/instance" .root.Release.Name) $values.podLabels | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      imagePullSecrets: {{ toJson $values.image.pullSecrets }}
      nodeSelector: {{ toJson $values.nodeSelector }}
      tolerations: {{ toJson $values.tolerations }}
      {{- /* The image has no shell, so all commands but the last are init containers. */}}
      {{- range $field, $commands := dict "initContainers" (initial .commands) "containers" (list (last .commands)) }}
      {{- if $commands }}
      {{ $field }}:
      {{- end }}
        {{- range $commands }}
        - name: {{ first . }}
          image: {{ include "tailwater.image" $.root }}
          imagePullPolicy: {{ $values.image.pullPolicy }}
          args: {{ include "tailwater.clientFlags" $.root | splitList " " | concat . | toJson }}
          {{- with $.envSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {cpu: 1, memory: 1Gi}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: secrets, mountPath: /etc/tailwater/secrets, readOnly: true}
            {{- if $values.tls.secretName }}
            - {name: tls, mountPath: /etc/tailwater/tls, readOnly: true}
            {{- end }}
            {{- if $.configMap }}
            - {name: config, mountPath: /etc/tailwater/config, readOnly: true}
            {{- end }}
        {{- end }}
      {{- end }}
      volumes:
        {{- range $name, $secret := pick (include "tailwater.mountedSecrets" .root | fromYaml) "secrets" "tls" }}
        - name: {{ $name }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
        {{- end }}
        {{- with .configMap }}
        - name: config
          configMap: {name: {{ . }}}
        {{- end }}
{{- end }}
