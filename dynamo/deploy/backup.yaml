# A nightly backup of the ring in statefulset.yaml. See docs/operating/containers.md.

# It needs room for eight backups of all nodes, less the tables that they share. Its label differs
# from that of the nodes' volumes, so a reset does not delete it. `kubectl delete -f` on this file
# does.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: dynamo-backups
  labels: {app.kubernetes.io/name: dynamo-backup}
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 100Gi}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: dynamo-backup
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      # A job whose pod cannot start would otherwise prevent all later ones.
      activeDeadlineSeconds: 72000
      template:
        metadata:
          labels: {app.kubernetes.io/name: dynamo-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: dynamo
              image: dynamo:local
              command: [sh, -c, 'exec dynamo backup "/backups/$(date -u +%FT%H%M%S)" --fetch --keep 7']
              env:
                - {name: DYNAMO_URL, value: "dynamo://dynamo-peers"}
                - {name: DYNAMO_KEY, value: /etc/dynamo/admin.key}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: backups, mountPath: /backups}
                - {name: key, mountPath: /etc/dynamo, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          volumes:
            - name: backups
              persistentVolumeClaim: {claimName: dynamo-backups}
            - name: key
              secret:
                secretName: dynamo
                defaultMode: 0440
                items: [{key: admin.key, path: admin.key}]
            - name: tmp
              emptyDir: {}
---
# An idle pod for listing, copying and restoring backups. Scale it back to 0 after use, because the
# nightly job may be unable to mount the volume meanwhile.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: dynamo-backup-shell
spec:
  replicas: 0
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: dynamo-backup-shell}
  template:
    metadata:
      labels: {app.kubernetes.io/name: dynamo-backup-shell}
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 1
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: dynamo
          image: dynamo:local
          command: [sleep, infinity]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /backups}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: dynamo-backups}
        - name: tmp
          emptyDir: {}
