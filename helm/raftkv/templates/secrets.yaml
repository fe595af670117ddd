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
{{ include "raftkv.certificate" (dict "root" $root "name" (include "raftkv.tlsSecret" .) "annotations" $keep "common" $full "names" $names "extraNames" .Values.tls.extraNames "renewal" .Values.tls.renewal) }}
{{- end }}
{{- if and .Values.peerTls.enabled (not .Values.peerTls.existingSecret) }}
{{- $names := list }}
{{- range $ordinal := until 9 }}
{{- $names = append $names (printf "%s-%d.raftkv" $full $ordinal) }}
{{- end }}
---
{{ include "raftkv.certificate" (dict "root" $root "name" (include "raftkv.peerTlsSecret" .) "annotations" $keep "common" (printf "%s peers" $full) "names" $names "renewal" .Values.peerTls.renewal) }}
{{- end }}
{{- /* A certificate is renewed in place when `renewal` or `extraNames` changes, and the nodes reload it. Its Secret is
therefore mutable: a kubelet never rereads an immutable one, and Helm can't roll it back. The CA's key has a Secret of its
own, which no pod mounts, so a renewed certificate has the same CA. Without cluster access nothing can be renewed, and the
certificate is immutable like the other Secrets. */}}
{{- define "raftkv.certificate" -}}
{{- $hasCluster := include "raftkv.existing" (dict "root" .root "version" "v1" "kind" "Secret" "name" "") | fromJson }}
{{- $existing := include "raftkv.existing" (dict "root" .root "version" "v1" "kind" "Secret" "name" .name) | fromJson }}
{{- $authorityName := printf "%s-ca" .name }}
{{- $authority := include "raftkv.existingData" (dict "root" .root "name" $authorityName) | fromJson }}
{{- $data := $existing.data | default dict }}
{{- $issued := dig "metadata" "annotations" "raftkv/renewal" "" $existing }}
{{- $renewal := include "raftkv.text" (.renewal | default $issued) }}
{{- $extraNames := .extraNames | default list | uniq | sortAlpha }}
{{- $isDue := or (not (index $data "tls.crt")) (ne $renewal $issued) }}
{{- if or $isDue (ne (join "," $extraNames) (dig "metadata" "annotations" "raftkv/extra-names" "" $existing)) }}
{{- if $existing.immutable }}
{{- fail (printf "the Secret %s is immutable, because an earlier chart created it. See UPGRADING.md for how to renew its certificate" .name) }}
{{- end }}
{{- if and (not $isDue) (ne (get $authority "ca.crt") (get $data "ca.crt")) }}
{{- fail (printf "tls.extraNames has changed, but the Secret %s does not contain the CA of the current certificate. Restore that Secret, or also change tls.renewal and give your clients the new ca.crt" $authorityName) }}
{{- end }}
{{- if not $authority }}
{{- $generated := genCA (printf "%s CA" .common) 10950 }}
{{- $authority = dict "ca.crt" ($generated.Cert | b64enc) "ca.key" ($generated.Key | b64enc) }}
{{- end }}
{{- $names := .names }}
{{- $addresses := list "127.0.0.1" }}
{{- range $extraNames }}
{{- if regexMatch "^[0-9.]+$|:" . }}
{{- $addresses = append $addresses . }}
{{- else }}
{{- $names = append $names . }}
{{- end }}
{{- end }}
{{- $certificate := genSignedCert .common $addresses $names 3650 (buildCustomCert (index $authority "ca.crt") (index $authority "ca.key")) }}
{{- $data = dict "tls.crt" ($certificate.Cert | b64enc) "tls.key" ($certificate.Key | b64enc) "ca.crt" (index $authority "ca.crt") }}
{{- end }}
{{- $annotations := merge (ternary (dict "raftkv/renewal" $renewal) dict (ne $renewal "")) .annotations }}
{{- with $extraNames }}
{{- $_ := set $annotations "raftkv/extra-names" (join "," .) }}
{{- end }}
apiVersion: v1
kind: Secret
metadata: {{- include "raftkv.metadata" (dict "root" .root "name" .name "annotations" $annotations) | nindent 2 }}
type: kubernetes.io/tls
{{- if or $existing.immutable (not $hasCluster) }}
immutable: true
{{- end }}
data: {{- toYaml $data | nindent 2 }}
{{- if and $hasCluster $authority }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "raftkv.metadata" (dict "root" .root "name" $authorityName "annotations" .annotations) | nindent 2 }}
type: Opaque
data: {{- toYaml $authority | nindent 2 }}
{{- end }}
{{- end }}
