{{- /* Before pods are added or removed, this job changes the cluster's members to match. Without it, a removed pod would
leave a member that counts toward the quorum but never responds, and the others would reject a new pod until it is added.

The job acts on the state at run time, not at render time, because `helm rollback` runs the older revision's job, and
Argo CD runs it before every sync. That includes the first sync, so the job depends on nothing that the chart creates. */}}
{{- if .Values.membership.enabled }}
{{- /* If the job fails, Helm prints its log. */}}
{{- $hooks := dict "helm.sh/hook" "pre-upgrade,pre-rollback" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded"
  "helm.sh/hook-output-log-policy" "hook-failed" }}
{{- $name := printf "%s-membership" (include "raftkv.fullname" .) }}
{{- /* The job rejects a request to recover a cluster that has a leader, and a retry must not decide that again during a
later outage. The failed job is the record. It is named after the request, or else a rollback's job would replace it. */}}
{{- $isRecord := false }}
{{- if (.Values.recover).cluster }}
{{- $request := include "raftkv.recoveryRequest" . }}
{{- $live := include "raftkv.existing" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" (include "raftkv.fullname" .)) | fromJson }}
{{- if and $live (ne $request (dig "spec" "template" "metadata" "annotations" "raftkv/recovery-request" "" $live)) }}
{{- $name = printf "%s-%s" (include "raftkv.fullname" .) (trunc 10 $request) }}
{{- $isRecord = true }}
{{- /* Helm lists Jobs to wait for a hook, but needs no permission to get one. */}}
{{- range $job := include "raftkv.existing" (dict "root" . "version" "batch/v1" "kind" "Job" "name" "") | fromJson | dig "items" list }}
{{- range dig "status" "conditions" list $job }}
{{- if and (eq $job.metadata.name $name) (eq (get . "reason") "PodFailurePolicy") }}
{{- fail (printf "this request for a recovery has already failed: see `kubectl logs job/%s`. Clear recover.cluster, or change recover.attempt to make a new request" $name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata: {{- include "raftkv.metadata" (dict "root" . "name" $name "annotations" $hooks) | nindent 2 }}
spec:
  # The command retries by itself. A second pod could change the members after Helm has seen the failure.
  backoffLimit: 0
  {{- if $isRecord }}
  # Gives a rejection its own reason. A job that timed out, was evicted or had invalid settings has decided nothing.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes: {containerName: membership, operator: In, values: [1]}
        onPodConditions: []  # The schemas of older Kubernetes versions require it.
  {{- end }}
  activeDeadlineSeconds: {{ .Values.membership.timeoutSeconds }}
  {{- /* Helm and Argo CD delete a hook before they run it again, and tell the chart which kinds the cluster has. A plain
  `helm template` does neither. A Job is immutable, so there it must expire, or the next `kubectl apply` is rejected. */}}
  {{- if not (.Capabilities.APIVersions.Has "batch/v1/Job") }}
  ttlSecondsAfterFinished: 10
  {{- end }}
  template:
    metadata: {{- include "raftkv.commandMetadata" (dict "root" . "component" "membership") | nindent 6 }}
    spec:
      {{- include "raftkv.commandPod" (dict
        "root" .
        "name" "membership"
        "account" (ternary "default" (include "raftkv.serviceAccount" .) .Values.serviceAccount.create)
        "run" (include "raftkv.reconcile" . | fromYaml)
        "env" (include "raftkv.reconcileEnv" .)
        "first" (include "raftkv.check" .)
        "optional" true
      ) | nindent 6 }}
{{- end }}
{{- /* Validates the settings, so that invalid ones fail the upgrade before it starts. Some depend on flags that the chart
sets itself. The audit key's file is omitted, because only nodes mount it. */}}
{{- define "raftkv.check" }}
- name: settings
  {{- include "raftkv.containerImage" . | nindent 2 }}
  args:
    - serve
    - --check
    - --name=any
    - --member=any=any:8401,http://any:8400
    - --data-dir=/tmp
    {{- if .Values.auth.enabled }}
    - --auth=tokens
    {{- else }}
    - --auth=off
    {{- end }}
    {{- with .Values.snapshots.url }}
    - --snapshots={{ . }}
    {{- end }}
    {{- with print (include "raftkv.memory" .) (include "raftkv.config" (omit .Values.config "audit_key_file")) | trim }}
    {{- . | nindent 4 }}
    {{- end }}
  env:
    - name: RAFTKV_SECRET
      value: none is needed here
  resources: {{- toYaml .Values.jobs.resources | nindent 4 }}
{{- end }}
{{- /* A job that hits its deadline loses its pod, and with it the log. So the command gets two thirds of the time, which
leaves the rest for pulling the image and starting. */}}
{{- define "raftkv.reconcile" }}
args:
  - member
  - reconcile
  - --yes
  - --best-effort
  - --within={{ div (mul 2 .Values.membership.timeoutSeconds) 3 }}
  {{- range $ordinal := until (int .Values.replicas) }}
  - --member={{ include "raftkv.member" (dict "root" $ "ordinal" $ordinal) }}
  {{- end }}
{{- end }}
{{- define "raftkv.reconcileEnv" }}
# The Service omits pods that are not ready, but they still know the members.
- name: RAFTKV_ENDPOINTS
  value: {{ include "raftkv.url" . }}{{ range $ordinal := until (int .Values.replicas) }},{{ include "raftkv.podUrl" (dict "root" $ "ordinal" $ordinal) }}{{ end }}
- name: RAFTKV_RUNNING
  valueFrom:
    configMapKeyRef:
      name: {{ include "raftkv.fullname" . | quote }}
      key: members
      optional: true
{{- with (.Values.recover).cluster }}
- name: RAFTKV_RECOVERING
  value: {{ . | quote }}
{{- end }}
{{- end }}
