# Requests need a token, and come in through an Ingress. The first admin token is in the Secret
# kv-raftkv-admin-token. Use it to create others.
auth:
  enabled: true
ingress:
  enabled: true
  className: nginx
  hosts: [kv.example.org]
  tlsSecret: kv-example-org
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: ingress-nginx}
