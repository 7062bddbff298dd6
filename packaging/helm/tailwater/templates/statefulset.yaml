{{- include "tailwater.validate" . }}
{{- $isCluster := include "tailwater.isCluster" . }}
{{- $host := printf "$(POD_NAME).%s" (include "tailwater.domain" .) }}
{{- $secrets := include "tailwater.mountedSecrets" . | fromYaml }}
{{- $scheme := include "tailwater.adminScheme" . | upper -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "tailwater.name" . }}
  namespace: {{ .Release.Namespace | quote }}
  labels:
    {{- include "tailwater.labels" . | nindent 4 }}
spec:
  serviceName: {{ include "tailwater.name" . }}-pods
  replicas: {{ .Values.replicas }}
  # No voter is ready alone, so they must start together. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  updateStrategy: {type: RollingUpdate}
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector:
    matchLabels:
      {{- include "tailwater.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "tailwater.selector" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        checksum/config: {{ include "tailwater.configData" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      # The TAILWATER_* variables that Kubernetes injects for services would look like broker settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- with .Values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {{ toJson .Values.seccompProfile }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{ toJson . }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{ toJson . }}
      {{- end }}
      {{- $pods := dict "matchLabels" (include "tailwater.selector" . | fromYaml) | toJson }}
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{ toJson . }}
        {{- end }}
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {{ $pods }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector: {{ $pods }}
            {{- end }}
      containers:
        - name: tailwater
          image: {{ include "tailwater.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [serve, --config, /etc/tailwater/config/tailwater.toml]
          workingDir: /tmp
          env:
            # For the commands of `kubectl exec`, which then need no flags.
            - name: HOME
              value: /tmp
            - name: TAILWATER_COMMAND_CONFIG
              value: /etc/tailwater/config/client.properties
            - name: TAILWATER_ADMIN_API_TOKEN
              value: file:/etc/tailwater/secrets/admin-token
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: TAILWATER_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            {{- with .Values.rackLabel }}
            - name: TAILWATER_RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}}
            {{- end }}
            - name: TAILWATER_LISTEN
              value: INTERNAL://0.0.0.0:9092{{ if .Values.external.enabled }},EXTERNAL://0.0.0.0:9094{{ end }}
            # Kubernetes expands $(...). The broker expands ${...}, to a file of the ConfigMap.
            - name: TAILWATER_ADVERTISE
              value: INTERNAL://{{ $host }}:9092
                {{- if .Values.external.enabled }},EXTERNAL://${chart:/etc/tailwater/config:external-$(TAILWATER_NODE_ID)}{{ end }}
            {{- if $isCluster }}
            - name: TAILWATER_CLUSTER_ADVERTISE
              value: {{ $host }}:9093
            - name: TAILWATER_VOTERS
              value: {{ include "tailwater.voters" . | quote }}
            - name: TAILWATER_CLUSTER_SECRET_FILE
              value: /etc/tailwater/secrets/{{ .Values.clusterSecret.key }}
            {{- with .Values.clusterSecret.secondaryKey }}
            - name: TAILWATER_CLUSTER_SECONDARY_SECRET_FILE
              value: /etc/tailwater/secrets/{{ . }}
            {{- end }}
            {{- if .Values.tls.secretName }}
            - name: TAILWATER_CLUSTER_CA
              value: /etc/tailwater/tls/ca.crt
            {{- end }}
            {{- end }}
            {{- with .Values.remoteStorage.url }}
            - name: TAILWATER_REMOTE_STORAGE
              value: {{ quote . }}
            {{- end }}
            {{- if .Values.encryption.secretName }}
            - name: TAILWATER_ENCRYPTION_KEY
              value: file:/etc/tailwater/encryption/{{ .Values.encryption.key }}
            {{- with .Values.encryption.previousKey }}
            - name: TAILWATER_ENCRYPTION_PREVIOUS_KEY
              value: file:/etc/tailwater/encryption/{{ . }}
            {{- end }}
            {{- end }}
            {{- include "tailwater.serviceEnv" . | nindent 12 }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.remoteStorage.secretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: admin, containerPort: 9644}
            {{- if $isCluster }}
            - {name: cluster, containerPort: 9093}
            {{- end }}
            {{- if .Values.external.enabled }}
            - {name: external, containerPort: 9094}
            {{- end }}
            {{- if .Values.console.enabled }}
            - {name: console, containerPort: 8080}
            {{- end }}
            {{- range $name, $port := include "tailwater.servicePorts" . | fromYaml }}
            - {name: {{ trimPrefix "analytics-" $name }}, containerPort: {{ $port }}}
            {{- end }}
          # Rolling updates and the disruption budget wait for this, so no second broker stops before the first is back
          # in all its ISRs, and can lead diskless partitions. The probe then ignores the ISRs until the broker is
          # fenced, or one slow partition per node could remove all pods from the bootstrap Service.
          readinessProbe:
            httpGet: {path: /readyz/in-sync, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
          # This succeeds during recovery and without a quorum, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /healthz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
            - {name: config, mountPath: /etc/tailwater/config, readOnly: true}
            {{- range $name, $_ := $secrets }}
            - {name: {{ $name }}, mountPath: /etc/tailwater/{{ $name }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # A write beyond the limit fails. On a disk, it would evict the broker instead.
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
        - name: config
          configMap: {name: {{ include "tailwater.name" . }}}
        {{- range $name, $secret := $secrets }}
        - name: {{ $name }}
          secret: {secretName: {{ quote $secret }}, defaultMode: 0440}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        # Claim templates are immutable, so Kubernetes rejects an upgrade that would start the volumes with other voters.
        labels:
          tailwater/voters: {{ if $isCluster }}{{ quote .Values.voters }}{{ else }}standalone{{ end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
