# Exposes the API through an Ingress. The initial administrator token is in the Secret kv-raftkv-admin-token. Use it
# to create other tokens.
ingress:
  enabled: true
  className: nginx
  hosts: [kv.example.org]
  tlsSecret: kv-example-org
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: ingress-nginx}
