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
    {{- if .Values.restore.copy }}
    {{- $args = append $args "--copy" }}
    {{- end }}
    {{- include "raftkv.drillPod" (dict "root" . "args" $args) | nindent 4 }}
{{- end }}
