"""The CSI driver: directories of a cluster as volumes of Kubernetes.

    kubelet, sidecars --gRPC--> server.py --> controller.py --> volumes.py --> directory.py --> the cluster
                                              node.py --> bind_mounts.py
                                                      --> mounter.py (a process of its own) --> `shoal mount`

The driver keeps nothing in memory between two calls. What exists is read from the cluster and from the kernel's table
of mounts, so every call can be repeated by a successor.
"""
