# For a namespace that enforces the "restricted" Pod Security Standard. The image is pinned by digest, and
# every port is limited to known clients.
image:
  repository: registry.example/platform/raftkv
  digest: sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef
imagePullSecrets:
  - name: registry
networkPolicy:
  clients:
    - namespaceSelector:
        matchLabels: {raftkv-client: "true"}
  monitoring:
    - namespaceSelector:
        matchLabels: {kubernetes.io/metadata.name: monitoring}
