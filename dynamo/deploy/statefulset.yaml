# A ring of three nodes on Kubernetes. See docs/operating/containers.md.
#
#     dynamo keys init secrets
#     kubectl create secret generic dynamo --from-file=secrets
#     kubectl apply -f dynamo/deploy/statefulset.yaml
#     kubectl exec dynamo-0 -- dynamo node bootstrap    # only once, when the pod is running
#     sh dynamo/deploy/rollout.sh    # after each later change
#
# backup.yaml adds a nightly backup, and gateway.yaml serves HTTP and Redis clients.

# The seed name. It lists all pods, because they must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: dynamo-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: dynamo}
  ports:
    - {name: peer, port: 7101}
---
# For clients: dynamo://dynamo. It lists only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: dynamo
spec:
  clusterIP: None
  selector: {app.kubernetes.io/name: dynamo}
  ports:
    - {name: client, port: 7001}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamo
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: dynamo
spec:
  serviceName: dynamo-peers
  replicas: 3
  # A node is not ready until it reaches the others, both at bootstrap and after a full outage.
  podManagementPolicy: Parallel
  # With Parallel, a rolling update deletes ready pods while others are unready, and ignores the
  # disruption budget. After changing the template, run rollout.sh.
  updateStrategy:
    type: OnDelete
    rollingUpdate: null  # removes the default from a StatefulSet that had no strategy
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dynamo}
    spec:
      # The names of a Service's variables can look like those of settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: dynamo}
      containers:
        - name: dynamo
          image: dynamo:local  # built from the Dockerfile; replace it with your registry's name
          command: [dynamo, node, start]
          env:
            - {name: DYNAMO_CLUSTER_SEEDS, value: dynamo-peers}
            # The founders are dynamo-0 to dynamo-2. Do not change this when scaling.
            - {name: DYNAMO_CLUSTER_BOOTSTRAP_EXPECT, value: "3"}
            - {name: DYNAMO_CLUSTER_SECRET_FILE, value: /etc/dynamo/cluster.secret}
            - {name: DYNAMO_NODE_KEY_FILE, value: /etc/dynamo/nodes.key}
            - {name: DYNAMO_NODE_DRAIN_MS, value: "20000"}
            # Probes connect to the pod's address.
            - {name: DYNAMO_NODE_METRICS, value: "0.0.0.0:7201"}
            - {name: DYNAMO_NODE_OPEN_METRICS, value: "true"}
            # For commands run with `kubectl exec`.
            - {name: DYNAMO_URL, value: "dynamo://dynamo-peers"}
            - {name: DYNAMO_KEY, value: /etc/dynamo/admin.key}
          ports:
            - {name: client, containerPort: 7001}
            - {name: peer, containerPort: 7101}
            - {name: metrics, containerPort: 7201}
          # Replaying a long write-ahead log can take minutes.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 3
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 3
            timeoutSeconds: 3
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dynamo}
            - {name: secrets, mountPath: /etc/dynamo, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: dynamo, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
