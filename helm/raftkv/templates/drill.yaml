{{- /* Tests the backup by restoring it into scratch processes in a separate pod, and comparing the result. */}}
{{- with .Values.drill }}
{{- if .enabled }}
apiVersion: batch/v1
kind: CronJob
metadata: {{- include "raftkv.metadata" (dict "root" $ "name" (include "raftkv.drillName" $)) | nindent 2 }}
spec:
  schedule: {{ .schedule | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  failedJobsHistoryLimit: 3
  jobTemplate:
    spec:
      backoffLimit: 1
      template:
        {{- $args := list (print "--from=" $.Values.snapshots.url) "--nodes=1" }}
        {{- with .cluster }}
        {{- $args = append $args (print "--cluster=" .) }}
        {{- end }}
        {{- include "raftkv.drillPod" (dict "root" $ "args" $args) | nindent 8 }}
{{- end }}
{{- end }}
{{- /* Call with (dict "root" $ "args" ARGUMENTS). */}}
{{- define "raftkv.drillPod" -}}
{{- $root := .root -}}
metadata: {{- include "raftkv.commandMetadata" (dict "root" $root "component" "drill") | nindent 2 }}
spec:
  restartPolicy: Never
  serviceAccountName: {{ include "raftkv.serviceAccount" $root | quote }}
  {{- include "raftkv.podSpec" $root | nindent 2 }}
  containers:
    - name: drill
      {{- include "raftkv.containerImage" $root | nindent 6 }}
      args:
        - backup
        - drill
        {{- toYaml .args | nindent 8 }}
      {{- with concat (include "raftkv.storeEnv" $root | fromYamlArray) $root.Values.extraEnv }}
      env: {{- toYaml . | nindent 8 }}
      {{- end }}
      resources: {{- toYaml $root.Values.drill.resources | nindent 8 }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if include "raftkv.storeFiles" $root | trim }}
        - {name: files, mountPath: /etc/raftkv, readOnly: true}
        {{- end }}
        {{- with $root.Values.extraVolumeMounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    - name: tmp
      emptyDir: {sizeLimit: {{ $root.Values.drill.size }}}
    {{- with include "raftkv.storeFiles" $root | trim }}
    - name: files
      projected:
        defaultMode: 0440
        sources: {{- . | nindent 10 }}
    {{- end }}
    {{- with $root.Values.extraVolumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
