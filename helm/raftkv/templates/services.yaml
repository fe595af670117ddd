{{- $full := include "raftkv.fullname" . }}
{{- /* Three ports lead to the API port of a pod, and a mesh applies the protocol of only one of them to it.
So none says `http`, which means HTTP/1.1 and would break gRPC. A port without a protocol takes both. */}}
{{- $protocol := .Values.service.appProtocol | default (ternary "https" "" .Values.tls.enabled) }}
# The headless Service for members. It publishes pods that are not ready, because they need each other to
# become ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (dict "root" . "name" (include "raftkv.headless" .) "labels" (dict "app.kubernetes.io/component" "peers")) | nindent 2 }}
spec:
  type: ClusterIP
  clusterIP: None
  {{- with include "raftkv.ipFamilies" . | trim }}
  {{- . | nindent 2 }}
  {{- end }}
  publishNotReadyAddresses: true
  selector: {{- include "raftkv.nodeSelector" . | nindent 4 }}
  ports:
    - {name: api, port: 8400, targetPort: api, protocol: TCP{{ with $protocol }}, appProtocol: {{ . }}{{ end }}}
    - {name: raft, port: 8401, targetPort: raft, protocol: TCP, appProtocol: tcp}
    - {name: ops, port: 8402, targetPort: ops, protocol: TCP, appProtocol: http}
---
# The Service for clients, which has only ready pods.
apiVersion: v1
kind: Service
metadata:
  {{- include "raftkv.metadata" (dict "root" . "name" $full "labels" (dict "app.kubernetes.io/component" "clients") "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type }}
  {{- with include "raftkv.ipFamilies" . | trim }}
  {{- . | nindent 2 }}
  {{- end }}
  {{- with .Values.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
  selector: {{- include "raftkv.nodeSelector" . | nindent 4 }}
  ports:
    - name: api
      port: {{ .Values.service.port }}
      targetPort: api
      protocol: TCP
      {{- with $protocol }}
      appProtocol: {{ . }}
      {{- end }}
      {{- if and .Values.service.nodePort (ne .Values.service.type "ClusterIP") }}
      nodePort: {{ .Values.service.nodePort }}
      {{- end }}
    # The same target port, for proxies that need a separate port to use HTTP/2.
    - name: grpc
      port: {{ .Values.service.grpcPort }}
      targetPort: api
      protocol: TCP
      appProtocol: {{ $protocol | default "kubernetes.io/h2c" }}
