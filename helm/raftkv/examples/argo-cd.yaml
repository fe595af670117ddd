# Argo CD renders charts without access to the cluster, so you must supply the Secrets, and set auth.enabled.
# Otherwise each rendering would generate new ones. Argo CD runs the chart's membership job before each sync.
apiVersion: argoproj.io/v1alpha1
kind: Application
metadata:
  name: kv
  namespace: argocd
spec:
  project: default
  destination:
    server: https://kubernetes.default.svc
    namespace: prod
  source:
    repoURL: https://git.example/platform/raftkv.git
    path: helm/raftkv
    targetRevision: main
    helm:
      releaseName: kv
      valuesObject:
        clusterSecret:
          existingSecret: kv-cluster  # generate it with `openssl rand -hex 32`, under the key `secret`
        auth:
          enabled: true
          existingSecret: kv-admin  # generate it with `raftkv token generate`, under the key `token`
        monitoring:
          serviceMonitor: {enabled: true}
          prometheusRule: {enabled: true}
  syncPolicy:
    automated: {prune: true, selfHeal: true}
    syncOptions: [CreateNamespace=true, ServerSideApply=true]
