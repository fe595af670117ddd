{{/* The security and scheduling fields that all pods share. */}}
{{- define "raftkv.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.podSecurityContext }}
securityContext: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .Values.podSpec }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "raftkv.containerImage" -}}
image: {{ include "raftkv.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
{{- with .Values.securityContext }}
securityContext: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* Labels and annotations of one-shot pods. Call with (dict "root" $ "component" NAME). */}}
{{- define "raftkv.commandLabels" -}}
{{- include "raftkv.selector" .root }}
app.kubernetes.io/component: {{ .component }}
{{- with merge dict .root.Values.jobs.podLabels .root.Values.commonLabels }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "raftkv.commandMetadata" -}}
labels: {{- include "raftkv.commandLabels" . | nindent 2 }}
{{- with merge dict .root.Values.jobs.podAnnotations .root.Values.commonAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* A one-shot client pod. Call with (dict "root" $ "name" N "account" A "run" R "env" E), where R holds its `command` or
`args`. Optionally add "first", an init container, and "optional" as for raftkv.clientFiles. */}}
{{- define "raftkv.commandPod" -}}
{{- $files := include "raftkv.clientFiles" . | trim -}}
restartPolicy: Never
serviceAccountName: {{ .account | quote }}
{{ include "raftkv.podSpec" .root }}
{{- with .first }}
initContainers: {{- . | trim | nindent 2 }}
{{- end }}
containers:
  - name: {{ .name | quote }}
    {{- include "raftkv.containerImage" .root | nindent 4 }}
    {{- toYaml .run | nindent 4 }}
    env: {{- .env | trim | nindent 6 }}
      {{- with include "raftkv.clientEnv" . | trim }}
      {{- . | nindent 6 }}
      {{- end }}
    resources: {{- toYaml .root.Values.jobs.resources | nindent 6 }}
    {{- if $files }}
    volumeMounts:
      - {name: files, mountPath: /etc/raftkv, readOnly: true}
    {{- end }}
{{- if $files }}
volumes:
  - name: files
    projected:
      defaultMode: 0440
      sources: {{- $files | nindent 8 }}
{{- end }}
{{- end -}}
