{{/* Rejects an upgrade that would turn off authentication, TLS, encryption or backups only because a value is absent.
Helm forgets a release's values whenever an upgrade has a --set or -f of its own. These values therefore default to null,
which can be told from an explicit false or "".

It then replaces each null with that false or "", because functions such as `ternary` reject null. Every template that
Helm renders later sees the result. It renders nothing. */}}
{{- define "raftkv.resolveProtections" -}}
{{- $values := .Values -}}
{{- $encryption := $values.snapshots.encryption -}}
{{- $protections := list
  (dict "name" "auth.enabled" "in" $values.auth "off" false "setting" "RAFTKV_AUTH")
  (dict "name" "tls.enabled" "in" $values.tls "off" false "setting" "RAFTKV_TLS_CERT")
  (dict "name" "tls.clientCertificates" "in" $values.tls "off" false "setting" "RAFTKV_TLS_CLIENT_CA")
  (dict "name" "peerTls.enabled" "in" $values.peerTls "off" false "setting" "RAFTKV_PEER_TLS_CERT")
  (dict "name" "snapshots.url" "in" $values.snapshots "off" "" "setting" "RAFTKV_SNAPSHOTS")
  (dict "name" "snapshots.encryption.existingSecret" "in" $encryption "off" "" "setting" "RAFTKV_BACKUP_KEY")
  (dict "name" "snapshots.encryption.volumes" "in" $encryption "off" false "setting" "RAFTKV_ENCRYPT_DATA_DIR")
-}}
{{- $absent := list -}}
{{- range $protections -}}
  {{- $key := splitList "." .name | last -}}
  {{- if kindIs "invalid" (index .in $key) -}}
    {{- $absent = append $absent (set . "key" $key) -}}
  {{- end -}}
{{- end -}}
{{- if $absent -}}
  {{- $settings := include "raftkv.settingsToKeep" . | fromJsonArray -}}
  {{- $names := list -}}
  {{- $explicit := list -}}
  {{- range $absent -}}
    {{- if has .setting $settings -}}
      {{- $names = append $names .name -}}
      {{- $explicit = append $explicit (printf "%s=%s" .name (toJson .off)) -}}
    {{- end -}}
    {{- $_ := set .in .key .off -}}
  {{- end -}}
  {{- if $names -}}
    {{- fail (printf "this upgrade omits %s, which the running release uses. Helm forgets earlier values when an upgrade has its own --set or -f. To keep them, pass your complete values file with -f, or add --reuse-values, which does not include the values of a failed upgrade. To disable a feature deliberately, set its value explicitly: %s" (join ", " $names) (join "," $explicit)) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* The running nodes' settings, as a JSON list of variable names. A flag counts as its variable, and a secret's file as
the secret, because extraEnv can provide a setting in another form than the chart. It leaves out those that extraEnv still
provides, and those that only served a feature that is explicitly disabled. */}}
{{- define "raftkv.settingsToKeep" -}}
{{- $running := include "raftkv.existing" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" (include "raftkv.fullname" .)) | fromJson -}}
{{- $names := list -}}
{{- range dig "spec" "template" "spec" "containers" list $running -}}
  {{- if eq .name "raftkv" -}}
    {{- range .args -}}
      {{- $names = append $names (splitList "=" . | first | replace "--" "RAFTKV_" | replace "-" "_" | upper) -}}
    {{- end -}}
    {{- range .env -}}
      {{- if or .valueFrom (not (has (.value | default "off") (list "off" "false"))) -}}
        {{- $names = append $names (trimSuffix "_FILE" .name) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if eq (toJson .Values.tls.enabled) "false" -}}
  {{- $names = without $names "RAFTKV_TLS_CLIENT_CA" -}}
{{- end -}}
{{- $provided := list -}}
{{- range .Values.extraEnv -}}
  {{- $provided = append $provided (trimSuffix "_FILE" .name) -}}
{{- end -}}
{{- $disablesBackups := and (eq (toJson .Values.snapshots.url) `""`) (not (has "RAFTKV_SNAPSHOTS" $provided)) -}}
{{- if and $disablesBackups (not (has "RAFTKV_ENCRYPT_DATA_DIR" $names)) -}}
  {{- $names = without $names "RAFTKV_BACKUP_KEY" -}}
{{- end -}}
{{- range $provided -}}
  {{- $names = without $names . -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}
