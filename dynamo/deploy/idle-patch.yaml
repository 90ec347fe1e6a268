# A patch for the StatefulSet, for `kubectl patch --patch-file`. New pods then mount their volumes
# but run no node, so that backups can be restored in them. See docs/operating/containers.md.
spec:
  template:
    spec:
      terminationGracePeriodSeconds: 1
      containers:
        - name: dynamo
          command: [sleep, infinity]
          startupProbe: null
          livenessProbe: null
          readinessProbe: null
