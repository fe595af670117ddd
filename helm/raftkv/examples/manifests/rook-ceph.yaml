# The pool and the user for ../rook.yaml, and a headless Service that resolves to the current Ceph monitors.
apiVersion: ceph.rook.io/v1
kind: CephBlockPool
metadata: {name: raftkv, namespace: rook-ceph}
spec:
  application: raftkv
  replicated: {size: 3}
---
apiVersion: ceph.rook.io/v1
kind: CephClient
metadata: {name: raftkv, namespace: rook-ceph}
spec:
  caps: {mon: allow r, osd: allow rwx pool=raftkv}
---
# This needs a version of Rook that maintains an EndpointSlice named rook-ceph-active-mons-ipv4 or -ipv6. With other versions,
# replace `monitors` in the values with `monitorsConfigMap: rook-ceph-mon-endpoints`. That ConfigMap must be in the release's
# namespace, so install the chart in rook-ceph, or have a controller keep a copy in sync.
apiVersion: v1
kind: Service
metadata: {name: rook-ceph-active-mons, namespace: rook-ceph}
spec: {clusterIP: None}
