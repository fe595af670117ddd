{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.fullname" .)) | nindent 2 }}
spec:
  # The most that leaves a majority.
  maxUnavailable: {{ div (sub (int .Values.replicas) 1) 2 }}
  selector:
    matchLabels: {{- include "raftkv.nodeSelector" . | nindent 6 }}
{{- end }}
