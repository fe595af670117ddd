# All secrets come from a vault through the External Secrets operator. Backups go to Ceph, and a nightly drill
# verifies that they can be restored.
clusterSecret:
  existingSecret: kv-secrets
  key: cluster
auth:
  enabled: true
  existingSecret: kv-secrets
  key: admin-token
snapshots:
  url: rados://raftkv/prod
  ceph:
    existingSecret: kv-ceph
drill:
  enabled: true
extraObjects:
  - apiVersion: external-secrets.io/v1
    kind: ExternalSecret
    metadata:
      name: kv-secrets
    spec:
      secretStoreRef: {kind: ClusterSecretStore, name: vault}
      dataFrom:
        - extract: {key: prod/raftkv}
  - apiVersion: external-secrets.io/v1
    kind: ExternalSecret
    metadata:
      name: kv-ceph
    spec:
      secretStoreRef: {kind: ClusterSecretStore, name: vault}
      dataFrom:
        - extract: {key: prod/raftkv-ceph}
