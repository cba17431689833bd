# Brings a part of the dataset back from a cold pool. That takes an operator's keys, so it runs in the driver's namespace.
#
#   sed "s|DRIVER_IMAGE|$IMAGE|" warmup.yaml | kubectl apply -f -
#   kubectl -n shoalfs wait --for=condition=complete --timeout=12h job/warmup && kubectl apply -f training.yaml
apiVersion: v1
kind: PersistentVolume
metadata:
  name: warmup
spec:
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  capacity: {storage: 1Ti}
  persistentVolumeReclaimPolicy: Retain
  claimRef: {namespace: shoalfs, name: warmup}
  csi: {driver: csi.shoalfs, volumeHandle: /datasets/images/train, readOnly: true}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: warmup
  namespace: shoalfs
spec:
  storageClassName: ""
  volumeName: warmup
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Ti}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: warmup
  namespace: shoalfs
spec:
  template:
    spec:
      restartPolicy: OnFailure  # it goes on where it was
      automountServiceAccountToken: false
      containers:
        - name: warmup
          image: DRIVER_IMAGE  # as given to `shoal csi manifest --image`
          args: [warmup, /mnt/data]
          volumeMounts:
            - {name: data, mountPath: /mnt/data, readOnly: true}
            - {name: keys, mountPath: /etc/shoalfs, readOnly: true}
      volumes:
        - {name: data, persistentVolumeClaim: {claimName: warmup, readOnly: true}}
        - name: keys
          secret:
            secretName: shoalfs-controller
            defaultMode: 256
            items:  # "shoal" is the name of the cluster
              - {key: shoal.toml, path: shoal.toml}
              - {key: ca.pem, path: shoal/ca.pem}
              - {key: host.key, path: shoal/host.key}
              - {key: host.pem, path: shoal/host.pem}
              - {key: nodes, path: shoal/nodes}
