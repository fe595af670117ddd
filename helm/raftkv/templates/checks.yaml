{{- /* Checks combinations of values that the schema can't express. Renders nothing. */}}
{{- with .Values.restore }}
{{- if .enabled }}
{{- if not .newClusterId }}
{{- fail "restore.newClusterId is empty: give 32 hex digits that were never used before, such as from `openssl rand -hex 16`" }}
{{- end }}
{{- if not (or .from $.Values.snapshots.url) }}
{{- fail "restore.from and snapshots.url are empty: give the store to restore from, as in rados://raftkv/prod" }}
{{- end }}
{{- $current := include "raftkv.currentReplicas" $ }}
{{- if and $current (ne (int $current) (int $.Values.replicas)) }}
{{- fail (printf "restore.enabled is true and replicas go from %s to %d: a new member gets its data from the others, so disable restore first" $current (int $.Values.replicas)) }}
{{- end }}
{{- end }}
{{- end }}
{{- if (.Values.recover).cluster }}
{{- if .Values.restore.enabled }}
{{- fail "recover.cluster is set and restore.enabled is true: disable one of them" }}
{{- end }}
{{- if ge (int .Values.recover.survivor) (int .Values.replicas) }}
{{- fail (printf "recover.survivor is %d, but there are only %d pods: specify the number at the end of the surviving pod's name" (int .Values.recover.survivor) (int .Values.replicas)) }}
{{- end }}
{{- end }}
{{- range $name, $url := dict "snapshots.url" .Values.snapshots.url "restore.from" .Values.restore.from "config.mirror" (.Values.config.mirror | default "") }}
{{- if and (hasPrefix "rados://" $url) (not $.Values.snapshots.ceph.existingSecret) }}
{{- fail (printf "%s is %s, and snapshots.ceph.existingSecret is empty: name a Secret with ceph.conf and keyring" $name $url) }}
{{- end }}
{{- end }}
{{- if and .Values.auth.enabled (not .Values.auth.inPods) .Values.persistence.replaceLost }}
{{- fail "auth.inPods is false and persistence.replaceLost is true: a pod needs the administrator token to replace a lost member, so disable replaceLost too" }}
{{- end }}
{{- if and .Values.tls.enabled .Values.tls.extraNames .Values.tls.existingSecret }}
{{- fail "tls.extraNames and tls.existingSecret are both set: the chart adds names only to a certificate that it generates, so put them in your own certificate instead" }}
{{- end }}
{{- if and .Values.ingress.enabled (not .Values.ingress.hosts) }}
{{- fail "ingress.enabled is true and ingress.hosts is empty: list its host names, as in [kv.example.org]" }}
{{- end }}
{{- if and .Values.gateway.enabled (not .Values.gateway.parentRefs) }}
{{- fail "gateway.enabled is true and gateway.parentRefs is empty: specify your Gateway, as in [{name: public}]" }}
{{- end }}
{{- if and .Values.drill.enabled (not .Values.snapshots.url) }}
{{- fail "drill.enabled is true and snapshots.url is empty: there is no backup to restore" }}
{{- end }}
{{- if and .Values.config.auto_restore (not .Values.snapshots.url) }}
{{- fail "config.auto_restore needs a backup store, and snapshots.url is empty: specify one, as in rados://raftkv/prod" }}
{{- end }}
{{- if and (or .Values.config.values_in_store .Values.config.mirror) (not .Values.snapshots.url) }}
{{- fail "config.values_in_store and config.mirror need a backup store, and snapshots.url is empty: specify one, as in rados://raftkv/prod" }}
{{- end }}
{{- if eq (int .Values.service.port) (int .Values.service.grpcPort) }}
{{- fail (printf "service.port and service.grpcPort are both %d: they must differ" (int .Values.service.port)) }}
{{- end }}
{{- if and .Values.service.nodePort (eq .Values.service.type "ClusterIP") }}
{{- fail (printf "service.nodePort is %d, and service.type is ClusterIP: set NodePort or LoadBalancer, or leave the port at 0" (int .Values.service.nodePort)) }}
{{- end }}
{{- if and .Values.snapshots.ceph.monitors .Values.snapshots.ceph.monitorsConfigMap }}
{{- fail "snapshots.ceph.monitors and snapshots.ceph.monitorsConfigMap are both set: keep one of them" }}
{{- end }}
{{- /* The membership job has the new settings, but connects to pods that still have the old ones. */}}
{{- $full := include "raftkv.fullname" . }}
{{- $running := include "raftkv.existing" (dict "root" . "version" "apps/v1" "kind" "StatefulSet" "name" $full) | fromJson }}
{{- if and .Values.membership.enabled (dig "status" "readyReplicas" 0 $running) }}
{{- $members := include "raftkv.existing" (dict "root" . "version" "v1" "kind" "ConfigMap" "name" $full) | fromJson | dig "data" "members" "" }}
{{- if and $members (ne (len (splitList " " $members)) (int .Values.replicas)) }}
{{- $hasTokens := has "--auth=tokens" (first $running.spec.template.spec.containers).args }}
{{- $token := include "raftkv.existingData" (dict "root" . "name" (include "raftkv.authSecret" .)) | fromJson }}
{{- if or (ne (contains "https://" $members) .Values.tls.enabled) (ternary (not (or $hasTokens $token)) $hasTokens .Values.auth.enabled) }}
{{- fail "this upgrade changes replicas together with tls.enabled or auth.enabled, so the running cluster would reject the membership job. Change the replicas in a separate upgrade" }}
{{- end }}
{{- end }}
{{- end }}
