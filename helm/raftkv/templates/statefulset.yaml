{{- $full := include "raftkv.fullname" . }}
{{- $recovers := (.Values.recover).cluster }}
{{- $request := and $recovers (include "raftkv.recoveryRequest" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "raftkv.metadata" (dict "root" . "name" $full) | nindent 2 }}
spec:
  serviceName: {{ include "raftkv.headless" . | quote }}
  replicas: {{ .Values.replicas }}
  # A new cluster needs all pods to form, so they must start in parallel. Updates are still one at a time.
  podManagementPolicy: Parallel
  updateStrategy: {{- include "raftkv.updateStrategy" . | nindent 4 }}
  {{- with .Values.minReadySeconds }}
  minReadySeconds: {{ . }}
  {{- end }}
  persistentVolumeClaimRetentionPolicy:
    whenScaled: {{ .Values.persistence.whenScaled }}
    whenDeleted: {{ .Values.persistence.whenDeleted }}
  selector:
    matchLabels: {{- include "raftkv.nodeSelector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "raftkv.nodeSelector" . | nindent 8 }}
        {{- with merge dict .Values.podLabels .Values.commonLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # The default for `kubectl exec` and `kubectl logs` if there are sidecars.
        kubectl.kubernetes.io/default-container: raftkv
        {{- with $request }}
        raftkv/recovery-request: {{ . | quote }}
        {{- end }}
        {{- with merge dict .Values.podAnnotations .Values.commonAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "raftkv.serviceAccount" . | quote }}
      # The drain time, plus at most ten seconds to stop, plus a margin.
      terminationGracePeriodSeconds: {{ add .Values.leaveSeconds 25 }}
      {{- include "raftkv.podSpec" . | nindent 6 }}
      {{- include "raftkv.spread" . | nindent 6 }}
      {{- if or .Values.restore.enabled $recovers .Values.extraInitContainers }}
      initContainers:
        {{- with .Values.extraInitContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if .Values.restore.enabled }}
        {{- include "raftkv.restore" . | nindent 8 }}
        {{- else if $recovers }}
        {{- include "raftkv.recover" (dict "root" . "request" $request) | nindent 8 }}
        {{- end }}
      {{- end }}
      containers:
        - name: raftkv
          {{- include "raftkv.containerImage" . | nindent 10 }}
          args:
            - serve
            {{- if or .Values.restore.enabled $recovers }}
            - --join
            {{- end }}
            {{- include "raftkv.config.settings" . | nindent 12 }}
          env:
            {{- include "raftkv.nodeEnv" . | nindent 12 }}
            {{- /* A removed member stays in the Service until its readiness probe has failed. */}}
            - name: RAFTKV_DRAIN_REMOVED_SECONDS
              value: {{ min 60 (mul .Values.readinessProbe.periodSeconds .Values.readinessProbe.failureThreshold) }}s
            # `raftkv kubernetes recover` sets this key while it runs, so that new volumes bootstrap no empty cluster.
            - name: RAFTKV_JOIN
              valueFrom:
                configMapKeyRef: {name: {{ printf "%s-recovery" $full | quote }}, key: join, optional: true}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: api, containerPort: 8400, protocol: TCP}
            - {name: raft, containerPort: 8401, protocol: TCP}
            - {name: ops, containerPort: 8402, protocol: TCP}
          startupProbe:
            {{- /* Empty pods beside a backup wait for an operator or an automatic restore, for any length of time. */}}
            httpGet: {path: {{ if or .Values.snapshots.url (has "RAFTKV_SNAPSHOTS" (include "raftkv.providedSettings" . | fromJsonArray)) }}/livez{{ else }}/startupz{{ end }}, port: ops, scheme: HTTP}
            timeoutSeconds: 3
            {{- toYaml .Values.startupProbe | nindent 12 }}
          readinessProbe:
            httpGet: {path: /readyz, port: ops, scheme: HTTP}
            timeoutSeconds: 3
            {{- toYaml .Values.readinessProbe | nindent 12 }}
          livenessProbe:
            httpGet: {path: /livez, port: ops, scheme: HTTP}
            timeoutSeconds: 5
            {{- toYaml .Values.livenessProbe | nindent 12 }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            {{- include "raftkv.nodeMounts" . | nindent 12 }}
        {{- with .Values.extraContainers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: files
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: {{ include "raftkv.clusterSecret" . | quote }}
                  items: [{key: {{ .Values.clusterSecret.key | quote }}, path: cluster-secret}]
              {{- with include "raftkv.clientFiles" (dict "root" . "node" true) | trim }}
              {{- . | nindent 14 }}
              {{- end }}
              {{- if .Values.peerTls.enabled }}
              - secret:
                  name: {{ include "raftkv.peerTlsSecret" . | quote }}
                  items:
                    - {key: tls.crt, path: peer-tls/tls.crt}
                    - {key: tls.key, path: peer-tls/tls.key}
                    - {key: ca.crt, path: peer-tls/ca.crt}
              {{- end }}
              {{- with include "raftkv.storeFiles" . | trim }}
              {{- . | nindent 14 }}
              {{- end }}
        - name: tmp
          emptyDir: {sizeLimit: 64Mi}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        labels: {{- include "raftkv.nodeSelector" . | nindent 10 }}
        {{- with .Values.persistence.annotations }}
        annotations: {{- toYaml . | nindent 10 }}
        {{- end }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
{{- /* Settings that other `raftkv` commands in the pod need too. */}}
{{- define "raftkv.nodeEnv" -}}
- name: RAFTKV_NAME
  valueFrom:
    fieldRef:
      apiVersion: v1
      fieldPath: metadata.name
- name: RAFTKV_MEMBER
  valueFrom:
    configMapKeyRef:
      name: {{ include "raftkv.fullname" . | quote }}
      key: members
- name: RAFTKV_DATA_DIR
  value: /var/lib/raftkv/node
- name: RAFTKV_API
  value: "{{ include "raftkv.listenHost" . }}:8400"
- name: RAFTKV_RAFT
  value: "{{ include "raftkv.listenHost" . }}:8401"
- name: RAFTKV_OPS_LISTEN
  value: "{{ include "raftkv.listenHost" . }}:8402"
{{- with .Values.snapshots.url }}
- name: RAFTKV_SNAPSHOTS
  value: {{ . | quote }}
{{- end }}
{{- with include "raftkv.storeEnv" . | trim }}
{{ . }}
{{- end }}
{{- /* A node ends a protection that its data shows only if it is told so by name. */}}
{{- range $name, $off := dict "RAFTKV_SNAPSHOTS" "none" "RAFTKV_MIRROR" "none" "RAFTKV_BACKUP_KEY_FILE" "none" "RAFTKV_ENCRYPT_DATA_DIR" "false" }}
{{- if has (trimSuffix "_FILE" $name) $.Values.declined }}
- name: {{ $name }}
  value: {{ $off | quote }}
{{- end }}
{{- end }}
# For `kubectl exec POD -- raftkv status`.
- name: RAFTKV_ENDPOINTS
  value: {{ include "raftkv.scheme" . }}://$(RAFTKV_NAME).{{ include "raftkv.headless" . }}.{{ .Release.Namespace }}.svc:8400
{{- with include "raftkv.clientEnv" (dict "root" . "node" true) | trim }}
{{ . }}
{{- end }}
{{- end }}
{{- define "raftkv.nodeMounts" -}}
- {name: data, mountPath: /var/lib/raftkv}
- {name: files, mountPath: /etc/raftkv, readOnly: true}
- {name: tmp, mountPath: /tmp}
{{- with .Values.extraVolumeMounts }}
{{ toYaml . }}
{{- end }}
{{- end }}
{{- /* Spreads the pods. `affinity` overrides `antiAffinity`, and `topologySpreadConstraints` overrides `zoneSpread`. */}}
{{- define "raftkv.spread" -}}
{{- $nodes := dict "matchLabels" (include "raftkv.nodeSelector" . | fromYaml) -}}
{{- $host := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $nodes -}}
{{- $affinity := dict "soft" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $host)))
  "hard" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $host)) "off" dict -}}
{{- $when := dict "soft" "ScheduleAnyway" "hard" "DoNotSchedule" -}}
{{- with .Values.affinity | default (dict "podAntiAffinity" (get $affinity .Values.antiAffinity)) -}}
affinity: {{- toYaml . | nindent 2 }}
{{ end -}}
{{- if .Values.topologySpreadConstraints -}}
topologySpreadConstraints: {{- toYaml .Values.topologySpreadConstraints | nindent 2 }}
{{- else if ne .Values.zoneSpread "off" -}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ get $when .Values.zoneSpread }}
    labelSelector: {{- toYaml $nodes | nindent 6 }}
{{- end }}
{{- end }}
{{- /* The values lack `updateStrategy` after --reuse-values from an earlier chart, and keep a partition when only the type
changes, which Kubernetes would reject. A recovery needs its survivor to start from the new template. With no partition, a
deleted pod that the update has not reached is recreated from the previous one. */}}
{{- define "raftkv.updateStrategy" -}}
{{- $strategy := .Values.updateStrategy | default dict -}}
{{- $type := $strategy.type | default "RollingUpdate" -}}
{{- $rolling := and (.Values.recover).cluster (dict "partition" 0) -}}
type: {{ $type }}
{{- with and (eq $type "RollingUpdate") (or $rolling $strategy.rollingUpdate) }}
rollingUpdate: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
