# Gateways for HTTP and Redis clients of the ring in statefulset.yaml. See
# docs/operating/containers.md, which also creates the Secret.

# The ports have no TLS. To add it, put a certificate in the Secret, pass --tls-cert, and set
# `scheme: HTTPS` on the probes.
apiVersion: v1
kind: Service
metadata:
  name: dynamo-gateway
spec:
  selector: {app.kubernetes.io/name: dynamo-gateway}
  ports:
    - {name: http, port: 8098}
    - {name: redis, port: 6379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: dynamo-gateway
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo-gateway}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dynamo-gateway
spec:
  replicas: 2
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo-gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dynamo-gateway}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: dynamo-gateway}
      containers:
        - name: dynamo
          image: dynamo:local
          command:
            - dynamo
            - gateway
            - --url=dynamo://dynamo
            - --host=0.0.0.0
            - --redis-port=6379
            - --tokens=/etc/dynamo-gateway/tokens
            - --metrics=0.0.0.0:9102
            - --open-metrics
          ports:
            - {name: http, containerPort: 8098}
            - {name: redis, containerPort: 6379}
            - {name: metrics, containerPort: 9102}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 2
            timeoutSeconds: 3
            failureThreshold: 60
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 3
            timeoutSeconds: 3
          lifecycle:
            # The Service can still send new connections for a moment after a pod starts to stop.
            preStop:
              exec: {command: [sleep, "5"]}
          resources:
            requests: {cpu: 100m, memory: 256Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: secrets, mountPath: /etc/dynamo-gateway, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: secrets
          secret: {secretName: dynamo-gateway, defaultMode: 0440}
        - name: tmp
          emptyDir: {}
