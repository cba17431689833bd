# The CSI driver of shoalfs, as `shoal csi manifest` prints it. The Secret $secret is not in here.
apiVersion: v1
kind: Namespace
metadata:
  name: "$namespace"
  labels:
    pod-security.kubernetes.io/enforce: privileged  # the pods of the nodes mount
---
# Some clusters, such as those of GKE, admit pods of these classes only to a namespace that has a quota for them.
apiVersion: v1
kind: ResourceQuota
metadata:
  name: critical-pods
  namespace: "$namespace"
spec:
  scopeSelector:
    matchExpressions:
      - {scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}
---
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: "$name"
spec:
  attachRequired: true  # attaching gives the node its grant
  podInfoOnMount: false
  requiresRepublish: true  # so a container that restarts gets a new mount if the old one has ended
  fsGroupPolicy: None  # otherwise the kubelet changes the group of every file when a pod starts
  volumeLifecycleModes: [Persistent]
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: "$storage_class"
provisioner: "$name"
allowVolumeExpansion: true
reclaimPolicy: Delete
mountOptions: [memory=1GiB]  # of each volume on each node
parameters:
  onDelete: trash
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: controller
  namespace: "$namespace"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: "$name"
rules:
  - apiGroups: [""]
    resources: [persistentvolumes]
    verbs: [get, list, watch, create, patch, delete]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [get, list, watch, update]
  - apiGroups: [""]
    resources: [persistentvolumeclaims/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, watch]
  - apiGroups: [""]
    resources: [events]
    verbs: [list, watch, create, update, patch]
  - apiGroups: [storage.k8s.io]
    resources: [storageclasses, csinodes, volumeattributesclasses]
    verbs: [get, list, watch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments]
    verbs: [get, list, watch, patch]
  - apiGroups: [storage.k8s.io]
    resources: [volumeattachments/status]
    verbs: [patch]
  # With --snapshots:
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotclasses, volumesnapshots]
    verbs: [get, list, watch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents]
    verbs: [get, list, watch, update, patch]
  - apiGroups: [snapshot.storage.k8s.io]
    resources: [volumesnapshotcontents/status]
    verbs: [update, patch]
  # End of --snapshots.
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "$name"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "$name"}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: "$namespace"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: leader-election
  namespace: "$namespace"
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, watch, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: leader-election
  namespace: "$namespace"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: leader-election}
subjects:
  - {kind: ServiceAccount, name: controller, namespace: "$namespace"}
---
# Makes, grows and deletes volumes, and grants them to nodes. Running pods do not need it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: controller
  namespace: "$namespace"
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: controller}
    spec:
      serviceAccountName: controller
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
      securityContext: {runAsUser: 0}
      initContainers:
        # A Secret cannot be written to, and the driver renews its certificate.
        - name: keys
          image: "$image"
          command: [sh, -ec]
          args:
            - |
              cd /run/keys
              for file in *.toml; do
                install -d -m 700 "/etc/shoalfs/$${file%.toml}"
                install -m 600 ca.pem host.key host.pem nodes "/etc/shoalfs/$${file%.toml}"
                install -m 600 "$$file" /etc/shoalfs
              done
          volumeMounts:
            - {name: secret, mountPath: /run/keys, readOnly: true}
            - {name: keys, mountPath: /etc/shoalfs}
      containers:
        - name: driver
          image: "$image"
          args: [csi, serve, --role=controller, "--name=$name", "--root=$root"]
          env:
            - {name: CSI_ENDPOINT, value: "unix:///run/csi/csi.sock"}
            - {name: XDG_RUNTIME_DIR, value: /run/sessions}  # a restarted driver ends those of its predecessor
          securityContext: {allowPrivilegeEscalation: false}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: sessions, mountPath: /run/sessions}
            - {name: keys, mountPath: /etc/shoalfs}
        - name: provisioner
          image: registry.k8s.io/sig-storage/csi-provisioner:v5.3.0
          args: [--csi-address=/run/csi/csi.sock, --leader-election, --timeout=60s, --worker-threads=8]
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: attacher
          image: registry.k8s.io/sig-storage/csi-attacher:v4.9.0
          args: [--csi-address=/run/csi/csi.sock, --leader-election, --timeout=60s]
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        - name: resizer
          image: registry.k8s.io/sig-storage/csi-resizer:v1.14.0
          args: [--csi-address=/run/csi/csi.sock, --leader-election, --timeout=60s, --handle-volume-inuse-error=false]
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        # With --snapshots:
        - name: snapshotter
          image: registry.k8s.io/sig-storage/csi-snapshotter:v8.3.0
          args: [--csi-address=/run/csi/csi.sock, --leader-election, --timeout=60s]
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
        # End of --snapshots.
      volumes:
        - {name: socket, emptyDir: {}}
        - {name: sessions, emptyDir: {}}
        - {name: keys, emptyDir: {medium: Memory}}
        - {name: secret, secret: {secretName: "$secret", defaultMode: 256}}
---
# Answers the kubelet. It has no keys and no mount's process, and may be killed or replaced at any time.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: node
  namespace: "$namespace"
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: node}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: node}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext: {runAsUser: 0}
      containers:
        - name: driver
          image: "$image"
          args:
            - csi
            - serve
            - --role=node
            - "--name=$name"
            - --node-id=csi-$$(NODE_NAME)
            - --mounter=unix:///var/lib/shoalfs/mounter.sock
          env:
            - {name: CSI_ENDPOINT, value: "unix:///run/csi/csi.sock"}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 96Mi}
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: state, mountPath: /var/lib/shoalfs}
            - {name: kubelet, mountPath: "$kubelet_dir", mountPropagation: Bidirectional}
        - name: registrar
          image: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.14.0
          args: [--csi-address=/run/csi/csi.sock, "--kubelet-registration-path=$kubelet_dir/plugins/$name/csi.sock"]
          volumeMounts:
            - {name: socket, mountPath: /run/csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: "$kubelet_dir/plugins/$name", type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: "$kubelet_dir/plugins_registry", type: Directory}}
        - {name: kubelet, hostPath: {path: "$kubelet_dir", type: Directory}}
        - {name: state, hostPath: {path: "/var/lib/$name/state", type: DirectoryOrCreate}}
---
# Has the processes of all mounts of a node, which end with it. So nothing restarts it: it has no probe and no limit of
# memory, a new release does not replace it, and when it is deleted it serves on until the last volume is unstaged.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: mounter
  namespace: "$namespace"
spec:
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: mounter}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shoalfs, app.kubernetes.io/component: mounter}
    spec:
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 2592000  # 30 days
      hostPID: true  # lookups are cached only for threads that the mount can see
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - operator: Exists
      securityContext: {runAsUser: 0}
      containers:
        - name: mounter
          image: "$image"
          args: [csi, mounter, "unix:///var/lib/shoalfs/mounter.sock"]
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 100m, memory: 1Gi}
          volumeMounts:
            - {name: keys, mountPath: /etc/shoalfs}
            - {name: state, mountPath: /var/lib/shoalfs}
            - {name: kubelet, mountPath: "$kubelet_dir", mountPropagation: Bidirectional}
      volumes:
        - {name: keys, hostPath: {path: "/var/lib/$name/keys", type: DirectoryOrCreate}}
        - {name: state, hostPath: {path: "/var/lib/$name/state", type: DirectoryOrCreate}}
        - {name: kubelet, hostPath: {path: "$kubelet_dir", type: Directory}}
