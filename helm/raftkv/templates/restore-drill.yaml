{{- /* Tests exactly the state that the `restore` values select. It is applied on its own, before any volume is deleted. */}}
{{- if .Values.restore.drill }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.drillName" .)) | nindent 2 }}
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    {{- $args := append (include "raftkv.restorePoint" . | fromYamlArray) "--nodes=1" }}
    {{- /* Images before 0.9.0 neither know nor need this flag. */}}
    {{- if and .Values.restore.copy (not (regexMatch "^v?0[.][0-8][.]" (toString .Values.image.tag))) }}
    {{- $args = append $args "--copy" }}
    {{- end }}
    {{- include "raftkv.drillPod" (dict "root" . "args" $args) | nindent 4 }}
{{- end }}
