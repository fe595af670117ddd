{{- /* Any pod accepts any request. Long ones (watches, exports, batches) need a proxy that neither buffers responses nor
times out after a minute: ingress.annotations configure that for ingress-nginx, and the HTTPRoute sets it itself. gRPC
also needs HTTP/2 all the way to the pod, so its paths have their own rule. */}}
{{- $full := include "raftkv.fullname" . }}
{{- $grpc := list }}
{{- range list "KV" "Watch" "Lease" "Cluster" "Maintenance" "Auth" }}
{{- $grpc = append $grpc (printf "/etcdserverpb.%s" .) }}
{{- end }}
{{- $grpc = concat $grpc (list "/v3lockpb.Lock" "/v3electionpb.Election") }}
{{- with .Values.ingress }}
{{- if .enabled }}
{{- $plain := dict "name" $full "port" "api" "paths" (list "/") "protocol" "HTTP" }}
{{- $rpc := dict "name" (printf "%s-grpc" $full) "port" "grpc" "paths" $grpc "protocol" "GRPC" }}
{{- range $each := list $plain $rpc }}
{{- $protocol := dict "nginx.ingress.kubernetes.io/backend-protocol" (printf "%s%s" $each.protocol (ternary "S" "" $.Values.tls.enabled)) }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{- include "raftkv.metadata" (dict "root" $ "name" $each.name "annotations" (merge dict $.Values.ingress.annotations $protocol)) | nindent 2 }}
spec:
  {{- with $.Values.ingress.className }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $.Values.ingress.tlsSecret }}
  tls:
    - secretName: {{ . | quote }}
      hosts: {{- toYaml $.Values.ingress.hosts | nindent 8 }}
  {{- end }}
  rules:
    {{- range $.Values.ingress.hosts }}
    - host: {{ . | quote }}
      http:
        paths:
          {{- range $each.paths }}
          - path: {{ . }}
            pathType: Prefix
            backend:
              service:
                name: {{ $full | quote }}
                port: {name: {{ $each.port }}}
          {{- end }}
    {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.gateway }}
{{- if .enabled }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{- include "raftkv.metadata" (dict "root" $ "name" $full "annotations" .annotations) | nindent 2 }}
spec:
  parentRefs: {{- toYaml .parentRefs | nindent 4 }}
  {{- with .hostnames }}
  hostnames: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range $port, $paths := dict (toString $.Values.service.port) (list "/") (toString $.Values.service.grpcPort) $grpc }}
    - matches:
        {{- range $paths }}
        - path: {type: PathPrefix, value: {{ . }}}
        {{- end }}
      # No timeout, because a watch lasts as long as its client wants.
      timeouts: {request: 0s, backendRequest: 0s}
      backendRefs:
        - name: {{ $full | quote }}
          port: {{ $port }}
    {{- end }}
{{- end }}
{{- end }}
