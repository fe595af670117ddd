{{/* Names. A StatefulSet's name ends up in labels with a hash behind it: 52 characters leave room. */}}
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

{{/* Of every object. Call with (dict "root" $ "name" N), and "labels" and "annotations" of its own. */}}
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

{{/* Where things are. ".svc" without the cluster's domain: the pods' search list has it, whatever it is. */}}
{{- define "raftkv.scheme" -}}{{ ternary "https" "http" .Values.tls.enabled }}{{- end -}}

{{- define "raftkv.url" -}}
{{ include "raftkv.scheme" . }}://{{ include "raftkv.fullname" . }}.{{ .Release.Namespace }}.svc:{{ .Values.service.port }}
{{- end -}}

{{/* A pod and a member by their ordinal. Call with (dict "root" $ "ordinal" N). */}}
{{- define "raftkv.podHost" -}}
{{ include "raftkv.fullname" .root }}-{{ .ordinal }}.{{ include "raftkv.headless" .root }}.{{ .root.Release.Namespace }}.svc
{{- end -}}

{{- define "raftkv.podUrl" -}}
{{ include "raftkv.scheme" .root }}://{{ include "raftkv.podHost" . }}:8400
{{- end -}}

{{- define "raftkv.member" -}}
{{ include "raftkv.fullname" .root }}-{{ .ordinal }}={{ include "raftkv.podHost" . }}:8401,{{ include "raftkv.podUrl" . }}
{{- end -}}

{{/* What every address of a pod is: IPv4 ones alone, unless there may be others. */}}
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

{{/* Secrets, and what the pods find of them under /etc/raftkv. */}}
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

{{/* An object as it is there now, as JSON; {} where there is none, and where Helm does not look (helm template, a
dry run). Call with (dict "root" $ "version" V "kind" K "name" N). */}}
{{- define "raftkv.there" -}}
{{- toJson (lookup .version .kind .root.Release.Namespace .name) -}}
{{- end -}}

{{/* How many replicas there are now; nothing where that is not known. */}}
{{- define "raftkv.replicasNow" -}}
{{- $name := include "raftkv.fullname" . -}}
{{- $there := include "raftkv.there" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" $name) | fromJson -}}
{{- if $there -}}{{ int $there.spec.replicas }}{{- end -}}
{{- end -}}

{{/* The data of a Secret that is to be made once, if it was made. Call with (dict "root" $ "name" SECRET). */}}
{{- define "raftkv.kept" -}}
{{- $there := include "raftkv.there" (dict "root" .root "version" "v1" "kind" "Secret" "name" .name) | fromJson -}}
{{- toJson ($there.data | default dict) -}}
{{- end -}}

{{/* The settings of a node, as flags. They are part of the pods' template, and in no ConfigMap: a container that is
started again has the settings of its pod, whatever an upgrade has brought meanwhile. */}}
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

{{/* Nine tenths of the container's memory, unless `config` says how much. A node that knows only the limit fills it with
data, and is killed while it takes a snapshot; so are the others, which have the same data. */}}
{{- define "raftkv.memory" -}}
{{- $limit := include "raftkv.text" (dig "limits" "memory" "" .Values.resources) -}}
{{- $number := regexFind "^[0-9]+([.][0-9]+)?" $limit -}}
{{- $units := dict "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 1024 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 -}}
{{- $unit := trimPrefix $number $limit -}}
{{- if and $number (hasKey $units $unit) (not (hasKey .Values.config "memory_bytes_max")) -}}
{{- $bytes := mulf $number (get $units $unit) 0.9 | int64 -}}
{{- if ge $bytes 268435456 }}{{/* a node takes no less */}}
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
{{- else }}
{{- range $each := ternary $value (list $value) (kindIs "slice" $value) }}
- {{ printf "%s=%s" $flag (include "raftkv.text" $each) | quote }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* A number from values.yaml is a float, and prints as 1e+06. */}}
{{- define "raftkv.text" -}}
{{- if and (kindIs "float64" .) (eq . (floor .)) -}}{{ int64 . }}{{- else -}}{{ . }}{{- end -}}
{{- end -}}

{{/* Whether a pod has the administrator's token: those of jobs always, nodes only if auth.inPods says so. */}}
{{- define "raftkv.hasToken" -}}
{{- if and .root.Values.auth.enabled (or (not .node) .root.Values.auth.inPods) }}yes{{ end -}}
{{- end -}}

{{/* What a client in a pod of the chart needs: how to show who it is. Call with (dict "root" $), and "node" in the pods
of nodes. */}}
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

{{/* What whoever opens the store of snapshots needs. */}}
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

{{/* Sources of a projected volume, for each of the two. */}}
{{- define "raftkv.storeFiles" -}}
{{- with .Values.snapshots.ceph.existingSecret }}
- secret:
    name: {{ . | quote }}
    items:
      - {key: ceph.conf, path: ceph/ceph.conf}
      - {key: keyring, path: ceph/keyring}
{{- end }}
{{- with .Values.snapshots.encryption.existingSecret }}
- secret:
    name: {{ . | quote }}
    items: [{key: backup-keys, path: backup-keys}]
{{- end }}
{{- end -}}

{{/* Call as raftkv.clientEnv, and with "optional" for a job that runs before an upgrade makes what it turns on. A client
gets the private key only where it has to show a certificate. */}}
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
