{{- /* These Secrets are generated once. `keep` preserves them on uninstall, and `lookup` finds them on upgrade or
reinstall. They are immutable, so that a rendering without cluster access is rejected instead of replacing them. */}}
{{- $root := . }}
{{- $keep := dict "helm.sh/resource-policy" "keep" }}
{{- $full := include "raftkv.fullname" . }}
{{- if not .Values.clusterSecret.existingSecret }}
{{- $existing := include "raftkv.existingData" (dict "root" $root "name" (include "raftkv.clusterSecret" .)) | fromJson }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.clusterSecret" .) "annotations" $keep) | nindent 2 }}
type: Opaque
immutable: true
data:
  {{ .Values.clusterSecret.key }}: {{ index $existing .Values.clusterSecret.key | default (randAlphaNum 48 | b64enc) | quote }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $existing := include "raftkv.existingData" (dict "root" $root "name" (include "raftkv.authSecret" .)) | fromJson }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.authSecret" .) "annotations" $keep) | nindent 2 }}
type: Opaque
immutable: true
data:
  {{ .Values.auth.key }}: {{ index $existing .Values.auth.key | default (printf "rkv_%s_%s" (randAlphaNum 12 | lower) (randAlphaNum 48) | b64enc) | quote }}
{{- end }}
{{- if and .Values.tls.enabled (not .Values.tls.existingSecret) }}
{{- $pods := printf "*.%s" (include "raftkv.headless" .) }}
{{- $names := list "localhost" }}
{{- range $name := list $full $pods }}
{{- $names = concat $names (list $name (printf "%s.%s" $name $root.Release.Namespace) (printf "%s.%s.svc" $name $root.Release.Namespace) (printf "%s.%s.svc.cluster.local" $name $root.Release.Namespace)) }}
{{- end }}
---
{{ include "raftkv.certificate" (dict "root" $root "name" (include "raftkv.tlsSecret" .) "annotations" $keep "common" $full "names" $names) }}
{{- end }}
{{- if and .Values.peerTls.enabled (not .Values.peerTls.existingSecret) }}
{{- $names := list }}
{{- range $ordinal := until 9 }}
{{- $names = append $names (printf "%s-%d.raftkv" $full $ordinal) }}
{{- end }}
---
{{ include "raftkv.certificate" (dict "root" $root "name" (include "raftkv.peerTlsSecret" .) "annotations" $keep "common" (printf "%s peers" $full) "names" $names) }}
{{- end }}
{{- define "raftkv.certificate" -}}
{{- $existing := include "raftkv.existingData" (dict "root" .root "name" .name) | fromJson -}}
apiVersion: v1
kind: Secret
metadata: {{- include "raftkv.metadata" . | nindent 2 }}
type: kubernetes.io/tls
immutable: true
data:
  {{- if index $existing "tls.crt" }}
  {{- toYaml $existing | nindent 2 }}
  {{- else }}
  {{- $ca := genCA (printf "%s CA" .common) 3650 }}
  {{- $certificate := genSignedCert .common (list "127.0.0.1") .names 3650 $ca }}
  tls.crt: {{ $certificate.Cert | b64enc }}
  tls.key: {{ $certificate.Key | b64enc }}
  ca.crt: {{ $ca.Cert | b64enc }}
  {{- end }}
{{- end }}
