# A single broker with a persistent volume: kubectl apply -f packaging/kubernetes.yaml
# Clients in the same namespace bootstrap from tailwater:9092, and clients in other namespaces from
# tailwater.NAMESPACE:9092.
---
apiVersion: v1
kind: Service
metadata:
  name: tailwater
  labels: {app.kubernetes.io/name: tailwater}
spec:
  selector: {app.kubernetes.io/name: tailwater}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
---
# Headless service that gives the pod the DNS name which the broker advertises to clients.
apiVersion: v1
kind: Service
metadata:
  name: tailwater-pods
  labels: {app.kubernetes.io/name: tailwater}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: tailwater}
  ports:
    - {name: kafka, port: 9092, targetPort: kafka}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tailwater
  labels: {app.kubernetes.io/name: tailwater}
spec:
  serviceName: tailwater-pods
  # Keep this at 1: each pod is an independent cluster, and clients would be routed to any of them.
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: tailwater}
  template:
    metadata:
      labels: {app.kubernetes.io/name: tailwater}
    spec:
      # The TAILWATER_* variables that Kubernetes injects for the service would look like broker settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        # The default seccomp profile of containerd 2 blocks io_uring. To allow it, install packaging/seccomp.json on
        # the nodes as /var/lib/kubelet/seccomp/tailwater.json and use:
        # {type: Localhost, localhostProfile: tailwater.json}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: tailwater
          image: tailwater:0.1.0
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: TAILWATER_ADVERTISE, value: "$(POD).tailwater-pods.$(NAMESPACE).svc:9092"}
            - {name: TAILWATER_ADMIN, value: "0.0.0.0:9644"}
          ports:
            - {name: kafka, containerPort: 9092}
            - {name: admin, containerPort: 9644}
          readinessProbe:
            httpGet: {path: /readyz, port: admin}
            periodSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            failureThreshold: 6
          # The broker runs one shard per whole CPU and uses half of the memory for buffers. With requests equal to
          # limits, the kubelet's static CPU manager policy gives the pod exclusive cores.
          resources:
            requests: {cpu: "1", memory: 1Gi}
            limits: {cpu: "1", memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
