# Flux runs Helm itself, including hooks and rollbacks. A failed upgrade is rolled back, and a failed install
# is retried on the same volumes.
apiVersion: helm.toolkit.fluxcd.io/v2
kind: HelmRelease
metadata:
  name: kv
  namespace: prod
spec:
  interval: 10m
  timeout: 15m  # must cover the membership job and a restart of every pod
  chart:
    spec:
      chart: ./helm/raftkv
      reconcileStrategy: Revision  # on every commit, even if the chart's version is unchanged
      sourceRef: {kind: GitRepository, name: raftkv, namespace: flux-system}
  install:
    remediation: {retries: 3}
  upgrade:
    remediation: {retries: 3, strategy: rollback}
  values:
    replicas: 3
    monitoring:
      serviceMonitor: {enabled: true}
      prometheusRule: {enabled: true}
