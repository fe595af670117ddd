# Pods authenticate with their service account tokens, so they need no secret. Grant permissions with `raftkv
# token create --issuer … --subject …`. The nodes fetch the signing keys from the API server, which requires a
# token of its own.
auth:
  enabled: true
config:
  # Replace the part before "=" with your cluster's issuer; on EKS, GKE and AKS it is a URL of the cloud provider:
  #   kubectl get --raw /.well-known/openid-configuration | jq -r .issuer
  issuer: ["https://kubernetes.default.svc.cluster.local=https://kubernetes.default.svc/openid/v1/jwks"]
  issuer_ca: /var/run/issuer/ca.crt
  issuer_token_file: /var/run/issuer/token
extraVolumes:
  - name: issuer
    projected:
      sources:
        - configMap: {name: kube-root-ca.crt}
        - serviceAccountToken: {path: token}
extraVolumeMounts:
  - {name: issuer, mountPath: /var/run/issuer, readOnly: true}
