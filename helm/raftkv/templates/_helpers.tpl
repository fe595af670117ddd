{{/* Truncated to 52 characters, because Kubernetes appends a hash to a StatefulSet's name in a label. */}}
{{- define "raftkv.fullname" -}}
{{- $name := default .Chart.Name .Values.nameOverride -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 52 | trimSuffix "-" -}}
{{- else if contains $name .Release.Name -}}
{{- .Release.Name | trunc 52 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name $name | trunc 52 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "raftkv.headless" -}}{{ include "raftkv.fullname" . }}-peers{{- end -}}

{{/* A CronJob's name has at most 52 characters. The hash keeps truncated names distinct. */}}
{{- define "raftkv.drillName" -}}
{{- $full := include "raftkv.fullname" . -}}
{{- if gt (len $full) 46 -}}
{{- $full = printf "%s-%s" (trunc 37 $full | trimAll "-.") (sha256sum $full | trunc 8) -}}
{{- end -}}
{{ $full }}-drill
{{- end -}}

{{- define "raftkv.selector" -}}
app.kubernetes.io/name: {{ default .Chart.Name .Values.nameOverride | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "raftkv.nodeSelector" -}}
{{ include "raftkv.selector" . }}
app.kubernetes.io/component: node
{{- end -}}

{{- define "raftkv.labels" -}}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{ include "raftkv.selector" . }}
app.kubernetes.io/version: {{ .Values.image.tag | default .Chart.AppVersion | trunc 63 | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* An object's metadata. Call with (dict "root" $ "name" N), and optionally "labels" and "annotations". */}}
{{- define "raftkv.metadata" -}}
name: {{ .name | quote }}
namespace: {{ .root.Release.Namespace | quote }}
labels: {{- merge dict (.labels | default dict) (include "raftkv.labels" .root | fromYaml) .root.Values.commonLabels | toYaml | nindent 2 }}
{{- with merge dict (.annotations | default dict) .root.Values.commonAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- define "raftkv.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end }}
{{- end -}}

{{- define "raftkv.serviceAccount" -}}
{{- if .Values.serviceAccount.create -}}
{{ .Values.serviceAccount.name | default (include "raftkv.fullname" .) }}
{{- else -}}
{{ .Values.serviceAccount.name | default "default" }}
{{- end -}}
{{- end -}}

{{/* Addresses end in ".svc". The pods' DNS search list supplies the cluster domain. */}}
{{- define "raftkv.scheme" -}}http{{ if .Values.tls.enabled }}s{{ end }}{{- end -}}

{{- define "raftkv.url" -}}
{{ include "raftkv.scheme" . }}://{{ include "raftkv.fullname" . }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}
{{- end -}}

{{/* A pod's addresses, by ordinal. Call with (dict "root" $ "ordinal" N). */}}
{{- define "raftkv.podHost" -}}
{{ include "raftkv.fullname" .root }}-{{ .ordinal }}.{{ include "raftkv.headless" .root }}.{{ .root.Release.Namespace }}.svc
{{- end -}}

{{- define "raftkv.podUrl" -}}
{{ include "raftkv.scheme" .root }}://{{ include "raftkv.podHost" . }}:8400
{{- end -}}

{{- define "raftkv.member" -}}
{{ include "raftkv.fullname" .root }}-{{ .ordinal }}={{ include "raftkv.podHost" . }}:8401,{{ include "raftkv.podUrl" . }}
{{- end -}}

{{/* The wildcard address to listen on: IPv4 only, unless IPv6 may be in use. */}}
{{- define "raftkv.listenHost" -}}
{{- if .Values.listenHost -}}
{{ .Values.listenHost }}
{{- else if or (has "IPv6" .Values.ipFamilies) (hasSuffix "DualStack" .Values.ipFamilyPolicy) -}}
[::]
{{- else -}}
0.0.0.0
{{- end -}}
{{- end -}}

{{- define "raftkv.ipFamilies" -}}
{{- with .Values.ipFamilyPolicy }}
ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.ipFamilies }}
ipFamilies: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The names of the Secrets, which pods mount under /etc/raftkv. */}}
{{- define "raftkv.clusterSecret" -}}
{{ .Values.clusterSecret.existingSecret | default (include "raftkv.fullname" .) }}
{{- end -}}

{{- define "raftkv.authSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-admin-token" (include "raftkv.fullname" .)) }}
{{- end -}}

{{- define "raftkv.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (printf "%s-tls" (include "raftkv.fullname" .)) }}
{{- end -}}

{{- define "raftkv.peerTlsSecret" -}}
{{ .Values.peerTls.existingSecret | default (printf "%s-peer-tls" (include "raftkv.fullname" .)) }}
{{- end -}}

{{/* The live object as JSON, or {} if it does not exist or Helm has no cluster access (helm template, a dry run).
Call with (dict "root" $ "version" V "kind" K "name" N). An empty name gives the list of all. */}}
{{- define "raftkv.existing" -}}
{{- toJson (lookup .version .kind .root.Release.Namespace .name) -}}
{{- end -}}

{{/* The current number of replicas, or empty if it is unknown. */}}
{{- define "raftkv.currentReplicas" -}}
{{- $name := include "raftkv.fullname" . -}}
{{- $existing := include "raftkv.existing" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" $name) | fromJson -}}
{{- if $existing -}}{{ int $existing.spec.replicas }}{{- end -}}
{{- end -}}

{{/* The data of a generated Secret, if it already exists. Call with (dict "root" $ "name" SECRET). */}}
{{- define "raftkv.existingData" -}}
{{- $existing := include "raftkv.existing" (dict "root" .root "version" "v1" "kind" "Secret" "name" .name) | fromJson -}}
{{- toJson ($existing.data | default dict) -}}
{{- end -}}

{{/* A node's settings, as flags. They are in the pod template rather than a ConfigMap, so that a restarted container
keeps its pod's settings during an upgrade. */}}
{{- define "raftkv.config.settings" -}}
- --drain-seconds={{ .Values.leaveSeconds }}s
{{- if .Values.persistence.replaceLost }}
- --replace-lost
{{- end }}
- --secret-file=/etc/raftkv/cluster-secret
{{- if .Values.auth.enabled }}
- --auth=tokens
{{- if .Values.auth.inPods }}
- --bootstrap-token-file=/etc/raftkv/admin-token
{{- end }}
{{- else if has "RAFTKV_AUTH" .Values.declined }}
- --auth=off
{{- end }}
{{- if not (or .Values.auth.enabled .Values.tls.enabled) }}
- --allow-host={{ include "raftkv.fullname" . }}.{{ .Release.Namespace }}
{{- range concat (ternary .Values.ingress.hosts list .Values.ingress.enabled) (ternary .Values.gateway.hostnames list .Values.gateway.enabled) }}
- --allow-host={{ . }}
{{- end }}
{{- end }}
{{- if .Values.tls.enabled }}
- --tls-cert=/etc/raftkv/tls/tls.crt
- --tls-key=/etc/raftkv/tls/tls.key
- --tls-ca=/etc/raftkv/tls/ca.crt
{{- if .Values.tls.clientCertificates }}
- --tls-client-ca=/etc/raftkv/tls/ca.crt
{{- end }}
{{- end }}
{{- if .Values.peerTls.enabled }}
- --peer-tls-cert=/etc/raftkv/peer-tls/tls.crt
- --peer-tls-key=/etc/raftkv/peer-tls/tls.key
- --peer-tls-ca=/etc/raftkv/peer-tls/ca.crt
{{- end }}
{{- include "raftkv.memory" . }}
{{- include "raftkv.config" .Values.config }}
{{- end -}}

{{/* Limits the node to 90% of the container's memory, unless `config` sets a limit. Without headroom, a full node is
OOM-killed during a snapshot, and so are the others, which hold the same data. */}}
{{- define "raftkv.memory" -}}
{{- $limit := include "raftkv.text" (dig "limits" "memory" "" .Values.resources) -}}
{{- $number := regexFind "^[0-9]+([.][0-9]+)?" $limit -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := trimPrefix $number $limit -}}
{{- if and $number (hasKey $units $unit) (not (hasKey .Values.config "memory_bytes_max")) -}}
{{- $bytes := mulf $number (get $units $unit) 0.9 | int64 -}}
{{- if ge $bytes 268435456 }}{{/* the minimum that a node accepts */}}
- --memory-bytes-max={{ $bytes }}
{{- end }}
{{- end }}
{{- end -}}

{{- define "raftkv.config" -}}
{{- range $name, $value := . }}
{{- $flag := printf "--%s" (replace "_" "-" $name) }}
{{- if kindIs "bool" $value }}
{{- if $value }}
- {{ $flag }}
{{- end }}
{{- else if or $value (ne $name "mirror") }}
{{- range $each := ternary $value (list $value) (kindIs "slice" $value) }}
- {{ printf "%s=%s" $flag (include "raftkv.text" $each) | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* Prints whole numbers as integers. Helm parses them as floats, which print as 1e+06. */}}
{{- define "raftkv.text" -}}
{{- if and (kindIs "float64" .) (eq . (floor .)) -}}{{ int64 . }}{{- else -}}{{ . }}{{- end -}}
{{- end -}}

{{/* Whether a pod gets the admin token. Jobs always do, and nodes only with auth.inPods. */}}
{{- define "raftkv.hasToken" -}}
{{- if and .root.Values.auth.enabled (or (not .node) .root.Values.auth.inPods) }}yes{{ end -}}
{{- end -}}

{{/* The environment with a client's credentials. Call with (dict "root" $), plus "node" for a node's pod. */}}
{{- define "raftkv.clientEnv" -}}
{{- if include "raftkv.hasToken" . }}
- name: RAFTKV_TOKEN_FILE
  value: /etc/raftkv/admin-token
{{- end }}
{{- if .root.Values.tls.enabled }}
- name: RAFTKV_CA_FILE
  value: /etc/raftkv/tls/ca.crt
{{- if .root.Values.tls.clientCertificates }}
- name: RAFTKV_CERT_FILE
  value: /etc/raftkv/tls/tls.crt
- name: RAFTKV_KEY_FILE
  value: /etc/raftkv/tls/tls.key
{{- end }}
{{- end }}
{{- end -}}

{{/* The environment for opening the backup store. */}}
{{- define "raftkv.storeEnv" -}}
{{- if .Values.snapshots.ceph.existingSecret }}
- name: RAFTKV_CEPH_CONF
  value: /etc/raftkv/ceph/ceph.conf
- name: RAFTKV_CEPH_KEYRING
  value: /etc/raftkv/ceph/keyring
- name: RAFTKV_CEPH_USER
  value: {{ .Values.snapshots.ceph.user | quote }}
{{- end }}
{{- if .Values.snapshots.encryption.existingSecret }}
- name: RAFTKV_BACKUP_KEY_FILE
  value: /etc/raftkv/backup-keys
{{- end }}
{{- if .Values.snapshots.encryption.volumes }}
- name: RAFTKV_ENCRYPT_DATA_DIR
  value: "true"
{{- end }}
{{- end -}}

{{/* The projected volume sources for the files that raftkv.storeEnv names. */}}
{{- define "raftkv.storeFiles" -}}
{{- with .Values.snapshots.ceph.existingSecret }}
- secret:
    name: {{ . | quote }}
    items:
      {{- if not (or $.Values.snapshots.ceph.monitors $.Values.snapshots.ceph.monitorsConfigMap) }}
      - {key: ceph.conf, path: ceph/ceph.conf}
      {{- end }}
      - {key: {{ $.Values.snapshots.ceph.secretKey | default "keyring" | quote }}, path: ceph/keyring}
{{- if $.Values.snapshots.ceph.monitors }}
- configMap:
    name: {{ include "raftkv.fullname" $ }}
    items: [{key: ceph.conf, path: ceph/ceph.conf}]
{{- else if $.Values.snapshots.ceph.monitorsConfigMap }}
- configMap:
    name: {{ $.Values.snapshots.ceph.monitorsConfigMap | quote }}
    items: [{key: data, path: ceph/ceph.conf}]
{{- end }}
{{- end }}
{{- with .Values.snapshots.encryption.existingSecret }}
- secret:
    name: {{ . | quote }}
    items: [{key: backup-keys, path: backup-keys}]
{{- end }}
{{- end -}}

{{/* The projected volume sources for raftkv.clientEnv, called the same way. Add "optional" for a job that runs before
the upgrade creates the Secrets. A client gets the private key only if it must present a certificate. */}}
{{- define "raftkv.clientFiles" -}}
{{- $values := .root.Values -}}
{{- if include "raftkv.hasToken" . }}
- secret:
    name: {{ include "raftkv.authSecret" .root | quote }}
    items: [{key: {{ $values.auth.key | quote }}, path: admin-token}]
    {{- if .optional }}
    optional: true
    {{- end }}
{{- end }}
{{- if $values.tls.enabled }}
- secret:
    name: {{ include "raftkv.tlsSecret" .root | quote }}
    items:
      - {key: ca.crt, path: tls/ca.crt}
      {{- if or .node $values.tls.clientCertificates }}
      - {key: tls.crt, path: tls/tls.crt}
      - {key: tls.key, path: tls/tls.key}
      {{- end }}
    {{- if .optional }}
    optional: true
    {{- end }}
{{- end }}
{{- end -}}
