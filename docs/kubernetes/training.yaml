# ReadWriteMany: four workers, on any nodes, write their checkpoints to one volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  storageClassName: shoalfs
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 500Gi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: training
spec:
  completionMode: Indexed
  completions: 4
  parallelism: 4
  template:
    spec:
      restartPolicy: Never
      securityContext: {runAsUser: 1000, runAsGroup: 1000}
      containers:
        - name: worker
          image: debian:12-slim
          command: [sh, -ec]
          args:
            - |
              shard=/mnt/checkpoints/shard-$JOB_COMPLETION_INDEX
              head -c 10M /dev/urandom >"$shard.new"
              sync "$shard.new"
              mv "$shard.new" "$shard"
          volumeMounts:
            - {name: checkpoints, mountPath: /mnt/checkpoints}
      volumes:
        - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
