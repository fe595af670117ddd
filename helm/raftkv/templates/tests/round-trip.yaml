{{- /* `helm test`: writes, reads and deletes a key through the client Service. */}}
{{- define "raftkv.roundTrip" -}}
key="raftkv-helm-test/$HOSTNAME"
raftkv status || true # It waits only briefly for a node, so the requests below decide.
output=$(raftkv kv put "$key" "written by helm test" 2>&1) || {
  echo "$output"
  case $output in *"does not recognize the token"*)
    echo "The cluster rejects the token in the Secret {{ include "raftkv.authSecret" . }}. Apply the saved Secrets, or put a valid administrator"
    echo 'token into auth.existingSecret. See "Recover from a lost namespace" in docs/operate/recovery-kubernetes.md.'
  esac
  exit 1
}
[ "$(raftkv kv get "$key")" = "written by helm test" ]
raftkv kv del "$key"
{{- end }}
{{- /* The pod outlives the test, because `helm test --logs` reads its log afterwards. */}}
{{- $hooks := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation"
  "helm.sh/hook-output-log-policy" "hook-failed" }}
apiVersion: v1
kind: Pod
metadata:
  {{- include "raftkv.metadata" (dict
    "root" .
    "name" (printf "%s-test" (include "raftkv.fullname" .))
    "labels" (include "raftkv.commandLabels" (dict "root" . "component" "test") | fromYaml)
    "annotations" (merge $hooks .Values.jobs.podAnnotations)
  ) | nindent 2 }}
spec:
  {{- include "raftkv.commandPod" (dict
    "root" .
    "name" "test"
    "account" (include "raftkv.serviceAccount" .)
    "run" (dict "command" (list "/bin/sh" "-euc" (include "raftkv.roundTrip" .)))
    "env" (list (dict "name" "RAFTKV_ENDPOINTS" "value" (include "raftkv.url" .)) | toYaml)
  ) | nindent 2 }}
