{{/* Resolves the values that default to null, which can be told from an explicit false or "".

An absent auth.enabled means tokens. Any other absent value means off, but an upgrade is rejected if the running release
uses that feature: Helm forgets a release's values whenever an upgrade has a --set or -f of its own.

Each null is replaced, because functions such as `ternary` reject it. Every template that Helm renders later sees the
result, and `declined`, the list of the settings that were turned off by name. It renders nothing. */}}
{{- define "raftkv.resolveProtections" -}}
{{- $values := .Values -}}
{{- /* A node's own word for "" is `none`, which its errors advise. */ -}}
{{- range $key, $in := dict "url" $values.snapshots "mirror" $values.config -}}
  {{- if eq (toString (index $in $key)) "none" -}}
    {{- $_ := set $in $key "" -}}
  {{- end -}}
{{- end -}}
{{- $encryption := $values.snapshots.encryption -}}
{{- $protections := list
  (dict "name" "auth.enabled" "in" $values.auth "off" false "setting" "RAFTKV_AUTH")
  (dict "name" "tls.enabled" "in" $values.tls "off" false "setting" "RAFTKV_TLS_CERT")
  (dict "name" "tls.clientCertificates" "in" $values.tls "off" false "setting" "RAFTKV_TLS_CLIENT_CA")
  (dict "name" "peerTls.enabled" "in" $values.peerTls "off" false "setting" "RAFTKV_PEER_TLS_CERT")
  (dict "name" "snapshots.url" "in" $values.snapshots "off" "" "setting" "RAFTKV_SNAPSHOTS")
  (dict "name" "config.mirror" "in" $values.config "off" "" "setting" "RAFTKV_MIRROR")
  (dict "name" "snapshots.encryption.existingSecret" "in" $encryption "off" "" "setting" "RAFTKV_BACKUP_KEY")
  (dict "name" "snapshots.encryption.volumes" "in" $encryption "off" false "setting" "RAFTKV_ENCRYPT_DATA_DIR")
-}}
{{- $provided := include "raftkv.providedSettings" . | fromJsonArray -}}
{{- $running := include "raftkv.existing" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" (include "raftkv.fullname" .)) | fromJson -}}
{{- $settings := include "raftkv.settingsToKeep" (dict "Values" $values "running" $running) | fromJsonArray -}}
{{- if and (kindIs "invalid" $values.auth.enabled) (not (has "RAFTKV_AUTH" $provided)) -}}
  {{- include "raftkv.resolveAuth" (dict "root" . "running" $running "hasTokens" (has "RAFTKV_AUTH" $settings)) -}}
{{- end -}}
{{- $isExposed := and (ne $values.service.type "ClusterIP") (kindIs "invalid" $values.tls.enabled) (not (has "RAFTKV_TLS_CERT" $provided)) -}}
{{- $names := list -}}
{{- $explicit := list -}}
{{- $declined := list -}}
{{- range $protections -}}
  {{- $key := splitList "." .name | last -}}
  {{- if kindIs "invalid" (index .in $key) -}}
    {{- if has .setting $settings -}}
      {{- $names = append $names .name -}}
      {{- $explicit = append $explicit (printf "%s=%s" .name (toJson .off)) -}}
    {{- end -}}
    {{- $_ := set .in $key .off -}}
  {{- else if not (or (index .in $key) (has .setting $provided) (and (has "RAFTKV_CONFIG" $provided) (ne $key "mirror"))) -}}
    {{- $declined = append $declined .setting -}}
  {{- end -}}
{{- end -}}
{{- if $names -}}
  {{- fail (printf "this upgrade omits %s, which the running release uses. Helm forgets earlier values when an upgrade has its own --set or -f. To keep them, pass your complete values file with -f, or add --reuse-values, which does not include the values of a failed upgrade. To disable a feature deliberately, set its value explicitly: %s" (join ", " $names) (join "," $explicit)) -}}
{{- end -}}
{{- if $isExposed -}}
  {{- fail (printf "service.type is %s, so tokens and values leave Kubernetes. Set tls.enabled=true to encrypt them, or tls.enabled=false if the network or a load balancer protects them" $values.service.type) -}}
{{- end -}}
{{- /* The previous release has no `none`, and needs none. */ -}}
{{- if hasPrefix "0.11." (toString $values.image.tag) -}}
  {{- $declined = without $declined "RAFTKV_SNAPSHOTS" "RAFTKV_MIRROR" "RAFTKV_BACKUP_KEY" -}}
{{- end -}}
{{- $_ := set $values "declined" $declined -}}
{{- end -}}

{{/* Turns an absent auth.enabled into true, unless that could lock out the clients of an open release. It stays absent if
the upgrade has evidently forgotten the release's own token. Call with (dict "root" $ "running" R "hasTokens" B).

Without cluster access, a running release is invisible. Argo CD renders every sync as an install, but needs a cluster
secret of the user's, and usually shows its own API. */}}
{{- define "raftkv.resolveAuth" -}}
{{- $root := .root -}}
{{- $auth := $root.Values.auth -}}
{{- $choices := "Set auth.enabled=true to require tokens, which every client then needs, or auth.enabled=false to serve anyone" -}}
{{- if and .running (not .hasTokens) -}}
  {{- fail (printf "the running release has no authentication, and this upgrade omits auth.enabled. %s" $choices) -}}
{{- end -}}
{{- $mayBeRunning := or $root.Release.IsUpgrade $root.Values.clusterSecret.existingSecret ($root.Capabilities.APIVersions.Has "argoproj.io/v1alpha1/Application") -}}
{{- if and $mayBeRunning (not .running) (not (include "raftkv.existing" (dict "root" $root "version" "v1" "kind" "Secret" "name" "") | fromJson)) -}}
  {{- fail (printf "auth.enabled is not set, and without cluster access the chart can't see whether a running release is open. %s" $choices) -}}
{{- end -}}
{{- $mountsToken := contains (include "raftkv.authSecret" $root | quote) (dig "spec" "template" "spec" "volumes" list .running | toJson) -}}
{{- if or (not .running) $mountsToken $auth.existingSecret (not $auth.inPods) -}}
  {{- $_ := set $auth "enabled" true -}}
{{- end -}}
{{- end -}}

{{/* The settings that extraEnv provides, as a JSON list of variable names. A secret's file counts as the secret. */}}
{{- define "raftkv.providedSettings" -}}
{{- $names := list -}}
{{- range .Values.extraEnv -}}
  {{- $names = append $names (trimSuffix "_FILE" .name) -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}

{{/* The running nodes' settings, as a JSON list of variable names. A flag counts as its variable, and a secret's file as
the secret, because extraEnv can provide a setting in another form than the chart. It leaves out those that extraEnv still
provides, and those that only served a feature that is explicitly disabled. Call with (dict "Values" V "running" R). */}}
{{- define "raftkv.settingsToKeep" -}}
{{- $names := list -}}
{{- range dig "spec" "template" "spec" "containers" list .running -}}
  {{- if eq .name "raftkv" -}}
    {{- range without .args "--auth=off" -}}
      {{- $names = append $names (splitList "=" . | first | replace "--" "RAFTKV_" | replace "-" "_" | upper) -}}
    {{- end -}}
    {{- range .env -}}
      {{- if or .valueFrom (not (has (.value | default "off") (list "off" "false" "none"))) -}}
        {{- $names = append $names (trimSuffix "_FILE" .name) -}}
      {{- end -}}
    {{- end -}}
  {{- end -}}
{{- end -}}
{{- if eq (toJson .Values.tls.enabled) "false" -}}
  {{- $names = without $names "RAFTKV_TLS_CLIENT_CA" -}}
{{- end -}}
{{- $provided := include "raftkv.providedSettings" . | fromJsonArray -}}
{{- $disablesBackups := and (eq (toJson .Values.snapshots.url) `""`) (not (has "RAFTKV_SNAPSHOTS" $provided)) -}}
{{- if $disablesBackups -}}
  {{- $names = without $names "RAFTKV_MIRROR" -}}
{{- end -}}
{{- if and $disablesBackups (not (has "RAFTKV_ENCRYPT_DATA_DIR" $names)) -}}
  {{- $names = without $names "RAFTKV_BACKUP_KEY" -}}
{{- end -}}
{{- range $provided -}}
  {{- $names = without $names . -}}
{{- end -}}
{{- toJson $names -}}
{{- end -}}
