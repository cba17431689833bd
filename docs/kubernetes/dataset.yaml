# ReadOnlyMany: a directory that is in the cluster already. Its path is the volume's handle.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: images
spec:
  storageClassName: ""
  accessModes: [ReadOnlyMany]
  capacity: {storage: 1Ti}  # Kubernetes wants a size; it limits nothing
  persistentVolumeReclaimPolicy: Retain
  mountOptions: [memory=1GiB]
  claimRef: {namespace: default, name: images}
  csi: {driver: csi.shoalfs, volumeHandle: /datasets/images, readOnly: true}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: images
  namespace: default
spec:
  storageClassName: ""
  volumeName: images
  accessModes: [ReadOnlyMany]
  resources:
    requests: {storage: 1Ti}
---
apiVersion: v1
kind: Pod
metadata:
  name: reader
  namespace: default
spec:
  restartPolicy: Never
  containers:
    - name: reader
      image: debian:12-slim
      command: [ls, /mnt/images]
      volumeMounts:
        - {name: images, mountPath: /mnt/images, subPath: train, readOnly: true}
  volumes:
    - {name: images, persistentVolumeClaim: {claimName: images, readOnly: true}}
