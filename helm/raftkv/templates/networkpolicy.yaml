{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.fullname" .)) | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "raftkv.nodeSelector" . | nindent 6 }}
  {{- $closed := kindIs "slice" .Values.networkPolicy.egress }}
  policyTypes: [Ingress{{ if $closed }}, Egress{{ end }}]
  ingress:
    - ports:
        - {port: raft, protocol: TCP}
      from:
        - podSelector:
            matchLabels: {{- include "raftkv.nodeSelector" . | nindent 14 }}
    - ports:
        - {port: api, protocol: TCP}
      {{- with .Values.networkPolicy.clients }}
      from:
        # Members forward to each other, and the chart's jobs are clients too.
        - podSelector:
            matchLabels: {{- include "raftkv.selector" $ | nindent 14 }}
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    # Kubernetes' own health checks come from the pod's machine, which is always allowed.
    - ports:
        - {port: ops, protocol: TCP}
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
  {{- if $closed }}
  egress:
    - to:
        - podSelector:
            matchLabels: {{- include "raftkv.nodeSelector" . | nindent 14 }}
      ports:
        - {port: api, protocol: TCP}
        - {port: raft, protocol: TCP}
    # DNS is open to any address, because no selector matches a node-local resolver.
    - ports:
        - {port: 53, protocol: UDP}
        - {port: 53, protocol: TCP}
    {{- with .Values.networkPolicy.egress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}
