# TLS on both ports, with certificates that cert-manager issues and renews. Pods reload them automatically.
tls:
  enabled: true
  existingSecret: kv-api-tls
peerTls:
  enabled: true
  existingSecret: kv-peer-tls
extraObjects:
  - apiVersion: cert-manager.io/v1
    kind: Certificate
    metadata:
      name: kv-api-tls
    spec:
      secretName: kv-api-tls
      issuerRef: {kind: ClusterIssuer, name: internal}
      dnsNames:
        - '{{ include "raftkv.fullname" . }}'
        - '{{ include "raftkv.fullname" . }}.{{ .Release.Namespace }}.svc'
        - '*.{{ include "raftkv.headless" . }}.{{ .Release.Namespace }}.svc'
  - apiVersion: cert-manager.io/v1
    kind: Certificate
    metadata:
      name: kv-peer-tls
    spec:
      secretName: kv-peer-tls
      issuerRef: {kind: ClusterIssuer, name: internal}
      usages: [server auth, client auth]
      # All nine possible members, so that scaling does not have to wait for a new certificate.
      dnsNames:
        - '{{ include "raftkv.fullname" . }}-0.raftkv'
        - '{{ include "raftkv.fullname" . }}-1.raftkv'
        - '{{ include "raftkv.fullname" . }}-2.raftkv'
        - '{{ include "raftkv.fullname" . }}-3.raftkv'
        - '{{ include "raftkv.fullname" . }}-4.raftkv'
        - '{{ include "raftkv.fullname" . }}-5.raftkv'
        - '{{ include "raftkv.fullname" . }}-6.raftkv'
        - '{{ include "raftkv.fullname" . }}-7.raftkv'
        - '{{ include "raftkv.fullname" . }}-8.raftkv'
