{{- if .Values.external.enabled }}
{{- $external := .Values.external }}
{{- range $id, $address := $external.addresses }}
{{- $port := splitList ":" $address | last }}
{{- $host := trimSuffix (printf ":%s" $port) $address }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tailwater.name" $ }}-external-{{ $id }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" $ | nindent 4 }}
  {{- with $external.annotations }}
  annotations:
    {{- range $key, $value := . }}
    {{ quote $key }}: {{ replace "{host}" $host $value | quote }}
    {{- end }}
  {{- end }}
spec:
  type: {{ $external.type }}
  # A broker can lead partitions before all its replicas are in sync.
  publishNotReadyAddresses: true
  {{- with $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "tailwater.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ include "tailwater.name" $ }}-{{ $id }}
  ports:
    - name: kafka
      port: {{ $port }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ $port }}
      {{- end }}
{{- end }}
{{- end }}
