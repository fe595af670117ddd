# OpenShift assigns user and group ids per namespace, and rejects pods that request others.
podSecurityContext:
  runAsUser: null
  runAsGroup: null
  fsGroup: null
extraObjects:
  - apiVersion: route.openshift.io/v1
    kind: Route
    metadata:
      name: '{{ include "raftkv.fullname" . }}'
      annotations:
        haproxy.router.openshift.io/timeout: 24h
    spec:
      to: {kind: Service, name: '{{ include "raftkv.fullname" . }}'}
      port: {targetPort: api}
      tls: {termination: edge}
