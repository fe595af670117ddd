{{/* Restores an empty volume from the store. The store records which state the pods agreed on, and which pods were
restored. A pod that loses its volume later therefore starts empty, and its member is replaced. */}}
{{- define "raftkv.restore" -}}
- name: restore
  {{- include "raftkv.containerImage" . | nindent 2 }}
  command:
    - /bin/sh
    - -euc
    - |
      if [ -e "$RAFTKV_DATA_DIR/identity.json" ] && [ ! -e "$RAFTKV_DATA_DIR/restore-unfinished" ]; then
        echo "$RAFTKV_DATA_DIR holds a member's data already: nothing to restore"
        exit 0
      fi
      {{- with .Values.restore.until }}
      if [ "$(date +%s)" -ge "$(date -d {{ squote . }} +%s)" ]; then
        echo "restore.until has passed: the volume stays empty"
        exit 0
      fi
      {{- end }}
      code=0
      raftkv restore --data-dir "$RAFTKV_DATA_DIR" --only "$RAFTKV_NAME" "$@" || code=$?
      if [ "$code" -eq 4 ]; then
        echo "the volume stays empty"
        exit 0
      fi
      exit "$code"
    - restore
    - --from={{ .Values.restore.from | default .Values.snapshots.url }}
    {{- with .Values.snapshots.url }}
    - --snapshots={{ . }}
    {{- end }}
    {{- with .Values.restore.cluster }}
    - --cluster={{ . }}
    {{- end }}
    - --id={{ .Values.restore.snapshot | default "latest" }}
    {{- with .Values.restore.toRevision }}
    - --to-revision={{ include "raftkv.text" . }}
    {{- end }}
    {{- if .Values.restore.copy }}
    - --copy
    {{- end }}
    - --new-cluster-id={{ .Values.restore.newClusterId }}
    {{- range $ordinal := until (int .Values.replicas) }}
    - --member={{ include "raftkv.member" (dict "root" $ "ordinal" $ordinal) }}
    {{- end }}
  env:
    {{- include "raftkv.nodeEnv" . | nindent 4 }}
    {{- with .Values.extraEnv }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  resources: {{- toYaml .Values.resources | nindent 4 }}
  volumeMounts:
    {{- include "raftkv.nodeMounts" . | nindent 4 }}
{{- end -}}
