# Prometheus alert rules for raftkv. `runbook` points to each alert's section in docs/operations.md.
# tests/unit/cluster/test_alerts.py checks when each one fires, also against recordings of real nodes.
#
# Each cluster is expected to be one scrape job. The first rule detects missing nodes by job name, so change
# job=~".*raftkv.*" if your job name does not contain raftkv. The chart scopes all rules to its own release.
#
# Nodes evaluate cluster health and export it as raftkv_health and raftkv_member_dependable. The first rule has
# further conditions, because it must also fire when no node can be scraped.
#
# Critical alerts should page an operator: clients are affected, or soon will be. They never fire during a rolling
# restart or drain. Warnings can wait until working hours, and info alerts require no action.
groups:
  - name: raftkv
    rules:
      # --- availability ----------------------------------------------------------------------------------
      - alert: RaftkvUnavailable
        expr: >-
          min by (namespace, job) (raftkv_health{state="down"}) == 1
          or max by (namespace, job) (raftkv_is_leader) == 0
          or sum by (namespace, job) (up{job=~".*raftkv.*"})
          < floor(max by (namespace, job) (raftkv_members{role="voter"}) / 2) + 1
          or sum by (namespace, job) (up{job=~".*raftkv.*"}) == 0
          or absent(up{job=~".*raftkv.*"})
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "raftkv {{ $labels.job }} is down"
          description: >-
            The cluster has no leader, or fewer than a majority of its members are reachable and able to persist log
            entries. Writes are failing.
          runbook: docs/operations.md#alert-raftkvunavailable

      - alert: RaftkvQuorumAtRisk
        expr: >-
          max by (namespace, job) (raftkv_failures_tolerated) == 0
          and max by (namespace, job) (raftkv_members{role="voter"}) >= 5
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} cannot tolerate another node failure"
          description: >-
            Two or more voters in {{ $labels.job }} are unreachable, lagging or unable to persist log entries. One
            more failure will cause a loss of quorum.
          runbook: docs/operations.md#alert-raftkvquorumatrisk

      - alert: RaftkvDegraded
        expr: min by (namespace, job) (raftkv_health{state="healthy"}) == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is degraded"
          description: The cluster has been unhealthy for 30 minutes. Run `raftkv status` to list the problems.
          runbook: docs/operations.md#alert-raftkvdegraded

      - alert: RaftkvMemberAway
        expr: max by (namespace, job, peer) (raftkv_peer_reachable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is unreachable"
          description: >-
            No other member of {{ $labels.job }} has been able to reach {{ $labels.peer }} for 15 minutes. The cluster
            is still available, but a three-member cluster loses quorum if another member fails.
          runbook: docs/operations.md#alert-raftkvmemberaway

      - alert: RaftkvNodeNotReady
        expr: >-
          raftkv_ready == 0
          and on (namespace, job) max by (namespace, job) (raftkv_is_leader) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready"
          description: >-
            The cluster has a leader, but {{ $labels.instance }} has not been ready for 15 minutes.
            For the cause, see /readyz?verbose=true on that node.
          runbook: docs/operations.md#alert-raftkvnodenotready

      - alert: RaftkvNodeUnfit
        expr: >-
          raftkv_alarm{alarm=~"disk_slow|store_unreachable|job_failing"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is unhealthy: {{ $labels.alarm }}"
          description: The node avoids leadership while a healthier voter is available. See /v1/status for the cause.
          runbook: docs/operations.md#alert-raftkvnodeunfit

      - alert: RaftkvRestarting
        expr: >-
          changes(raftkv_process_start_time_seconds[15m]) > 2
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} keeps restarting"
          description: "{{ $labels.instance }} was started {{ $value }} times in 15 minutes."
          runbook: docs/operations.md#alert-raftkvrestarting

      # --- consensus -------------------------------------------------------------------------------------
      - alert: RaftkvLeaderFlapping
        expr: >-
          max by (namespace, job) (increase(raftkv_leader_changes_total[30m])) > 10
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.job }} changes frequently
          description: "{{ $labels.job }} had {{ $value | humanize }} leader changes in 30 minutes."
          runbook: docs/operations.md#alert-raftkvleaderflapping

      - alert: RaftkvPeerUnreachable
        expr: >-
          raftkv_peer_reachable == 0
          and on (namespace, job, peer) max by (namespace, job, peer) (raftkv_peer_reachable) == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't reach {{ $labels.peer }}"
          description: >-
            The Raft connection from {{ $labels.instance }} to {{ $labels.peer }} has been down for ten minutes,
            although other members can reach {{ $labels.peer }}.
          runbook: docs/operations.md#alert-raftkvpeerunreachable

      - alert: RaftkvClientUrlFailing
        expr: >-
          raftkv_alarm{alarm="client_url_failing"} == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not reachable at its advertised client URL"
          description: Clients that follow redirects or use the member list cannot connect to this node.
          runbook: docs/operations.md#alert-raftkvclienturlfailing

      - alert: RaftkvPredecessorRunning
        expr: >-
          raftkv_alarm{alarm="predecessor_running"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            {{ $labels.instance }} is receiving connections from the cluster that it was restored or recovered from
          description: Two clusters are using the same addresses, so clients might write to the wrong cluster.
          runbook: docs/operations.md#alert-raftkvpredecessorrunning

      - alert: RaftkvCompetingCluster
        expr: >-
          raftkv_alarm{alarm="competing_cluster"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is missing the writes of a cluster that has diverged from it"
          description: The old cluster has run again after a restore, or two deployments share a backup store.
          runbook: docs/operations.md#alert-raftkvcompetingcluster

      - alert: RaftkvFollowerLagging
        expr: >-
          min by (namespace, job, peer) (raftkv_member_dependable) == 0
          and max by (namespace, job, peer) (raftkv_peer_reachable) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is lagging behind the leader"
          description: >-
            {{ $labels.peer }} is reachable, but has been lagging or unable to persist log entries for five minutes.
          runbook: docs/operations.md#alert-raftkvfollowerlagging

      - alert: RaftkvStateDiverged
        expr: >-
          raftkv_state_diverged == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has diverged from other members"
          description: >-
            The state hash of {{ $labels.instance }} does not match the leader's or a majority's at the same log index.
            Preserve its data directory for investigation.
          runbook: docs/operations.md#alert-raftkvstatediverged

      # --- the disk --------------------------------------------------------------------------------------
      - alert: RaftkvFsyncSlow
        expr: >-
          histogram_quantile(0.99,
          sum by (namespace, job, instance, le) (rate(raftkv_journal_sync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Disk latency is high on {{ $labels.instance }}
          description: The p99 fsync latency is {{ $value | humanizeDuration }}. Every write waits for an fsync.
          runbook: docs/operations.md#alert-raftkvfsyncslow

      - alert: RaftkvDiskLow
        expr: >-
          raftkv_alarm{alarm="disk_low"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Disk space is low on {{ $labels.instance }}
          description: >-
            There might not be enough free space for the next snapshot and the journal. A node with a full disk
            cannot accept writes.
          runbook: docs/operations.md#alert-raftkvdisklow

      - alert: RaftkvDiskFilling
        expr: >-
          predict_linear(raftkv_disk_free_bytes[1h], 4 * 3600) < 0
          and raftkv_disk_free_bytes / raftkv_disk_bytes < 0.3
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk on {{ $labels.instance }} is filling up
          description: Based on the growth over the last hour, the disk will be full in less than four hours.
          runbook: docs/operations.md#alert-raftkvdiskfilling

      - alert: RaftkvSnapshotFailing
        expr: >-
          raftkv_snapshot_failing == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't take snapshots"
          description: The last local snapshot of {{ $labels.instance }} failed, so its journal keeps growing.
          runbook: docs/operations.md#alert-raftkvsnapshotfailing

      - alert: RaftkvBackupFailing
        expr: >-
          raftkv_archive_failing == 1 or raftkv_log_archive_failing == 1
          or raftkv_alarm{alarm="log_archive_gap"} == 1
          or (raftkv_is_leader == 1 unless on (namespace, job, instance) raftkv_archive_failing)
          and on (namespace, job) raftkv_archive_failing
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Backups of {{ $labels.job }} are failing
          description: >-
            {{ $labels.instance }} has failed to upload snapshots or the log to the backup store for five minutes.
            Writes are not affected.
          runbook: docs/operations.md#alert-raftkvbackupfailing

      - alert: RaftkvBackupOld
        expr: >-
          (max by (namespace, job) (raftkv_archive_age_seconds) > 3600
          and max by (namespace, job) (delta(raftkv_revision[1h])) > 0
          unless max by (namespace, job) (raftkv_log_archive_lag_seconds))
          or max by (namespace, job) (raftkv_log_archive_lag_seconds) > 120
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Backups of {{ $labels.job }} are out of date
          description: If all disks failed now, the last {{ $value | humanizeDuration }} of writes would be lost.
          runbook: docs/operations.md#alert-raftkvbackupold

      - alert: RaftkvRestoredAutomatically
        expr: >-
          time() - max by (namespace, job) (raftkv_auto_restore_timestamp_seconds > 0) < 86400
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} was restored from its backup"
          description: >-
            All members had lost their data, and restored it {{ $value | humanizeDuration }} ago. Writes that had not
            been backed up are lost.
          runbook: docs/operations.md#alert-raftkvrestoredautomatically

      - alert: RaftkvDrillFailing
        expr: >-
          raftkv_alarm{alarm="drill_failing"} == 1
          or time() - max by (namespace, job) (max_over_time(raftkv_drill_succeeded_timestamp_seconds[30d]))
          > 2 * max by (namespace, job) (raftkv_drill_interval_seconds)
          or max by (namespace, job) (time() - raftkv_process_start_time_seconds
          and on (namespace, job, instance) raftkv_drill_interval_seconds)
          > 2 * max by (namespace, job) (raftkv_drill_interval_seconds)
          unless max by (namespace, job) (max_over_time(raftkv_drill_succeeded_timestamp_seconds[30d]))
        labels:
          severity: warning
        annotations:
          summary: The backup of {{ $labels.job }} may not be restorable
          description: >-
            The last restore drill failed, or no drill has succeeded for two intervals. See `alarms` in /v1/status for
            the cause.
          runbook: docs/operations.md#alert-raftkvdrillfailing

      - alert: RaftkvValuesLost
        expr: >-
          raftkv_alarm{alarm="values_lost"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has lost values"
          description: >-
            Offloaded values in the backup store are missing or corrupt, and could not be repaired from a mirror.
          runbook: docs/operations.md#alert-raftkvvalueslost

      - alert: RaftkvValuesUnprotected
        expr: >-
          raftkv_alarm{alarm=~"scrub_failing|mirror_failing"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Scrubbing or mirroring is failing in {{ $labels.job }}
          description: The {{ $labels.alarm }} alarm is active on {{ $labels.instance }}. See /v1/status for the cause.
          runbook: docs/operations.md#alert-raftkvvaluesunprotected

      - alert: RaftkvValuesAtRisk
        expr: >-
          raftkv_alarm{alarm="values_at_risk"} == 1
        labels:
          severity: critical
        annotations:
          summary: Some offloaded values in {{ $labels.job }} are not mirrored
          description: >-
            Memory is full and the mirror is unavailable, so values are being offloaded without a second copy.
          runbook: docs/operations.md#alert-raftkvvaluesatrisk

      - alert: RaftkvStoreMoveUnfinished
        expr: >-
          raftkv_alarm{alarm=~"store_mismatch|store_moving"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has an unfinished backup store migration, or a node has outdated flags"
          description: >-
            The {{ $labels.alarm }} alarm is active on {{ $labels.instance }}. See /v1/status for the required action.
          runbook: docs/operations.md#alert-raftkvstoremoveunfinished

      - alert: RaftkvBackupDamaged
        expr: >-
          raftkv_alarm{alarm="backup_damaged"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has a damaged backup that it could not replace"
          description: The {{ $labels.alarm }} alarm is active on {{ $labels.instance }}. See /v1/status for details.
          runbook: docs/operations.md#alert-raftkvbackupdamaged

      - alert: RaftkvRetentionMismatch
        expr: >-
          raftkv_alarm{alarm="retention_mismatch"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has members with different backup windows"
          description: The {{ $labels.alarm }} alarm is active on {{ $labels.instance }}. See /v1/status for details.
          runbook: docs/operations.md#alert-raftkvretentionmismatch

      - alert: RaftkvNoRoom
        expr: >-
          raftkv_room_refusing == 1 and on (namespace, job, instance) raftkv_is_leader == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} is rejecting writes that add data"
          description: >-
            The leader, {{ $labels.instance }}, has insufficient {{ $labels.what }} and is rejecting these writes with
            HTTP 507.
          runbook: docs/operations.md#alert-raftkvnoroom

      - alert: RaftkvQuotaNear
        expr: >-
          raftkv_alarm{alarm="quota_near"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is near its quota"
          description: >-
            Usage is approaching --quota-bytes. Writes that would exceed the quota are rejected with HTTP 507.
          runbook: docs/operations.md#alert-raftkvquotanear

      - alert: RaftkvOwnerQuotaNear
        expr: >-
          max by (namespace, job, owner, what) (raftkv_owner_quota_used / raftkv_owner_quota_limit) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.owner }} is near its quota of {{ $labels.what }} in {{ $labels.job }}"
          description: >-
            Requests that would exceed the quota are rejected with HTTP 409. Other prefixes and tokens are not
            affected.
          runbook: docs/operations.md#alert-raftkvownerquotanear

      - alert: RaftkvIdempotencyFull
        expr: >-
          raftkv_alarm{alarm="idempotency_full"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is rejecting writes with an idempotency key"
          description: >-
            Stored responses have reached --idempotency-bytes-max, so these writes are rejected with HTTP 429.
          runbook: docs/operations.md#alert-raftkvidempotencyfull

      - alert: RaftkvHistoryCut
        expr: >-
          raftkv_alarm{alarm="history_cut"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} discarded revision history before a client compacted it"
          description: >-
            The revision history reached its limit. Lists and watches from etcd clients might fail with a compaction
            error.
          runbook: docs/operations.md#alert-raftkvhistorycut

      # --- clients ---------------------------------------------------------------------------------------
      - alert: RaftkvHighErrorRate
        expr: >-
          sum by (namespace, job) (rate(raftkv_http_requests_total{
          route!~"/metrics|/livez|/readyz|/startupz|unmatched", status=~"50[0-4]"}[5m]))
          / sum by (namespace, job) (rate(raftkv_http_requests_total{
          route!~"/metrics|/livez|/readyz|/startupz|unmatched"}[5m])) > 0.05
          and sum by (namespace, job) (increase(raftkv_http_requests_total{
          route!~"/metrics|/livez|/readyz|/startupz|unmatched", status=~"50[0-4]"}[5m])) > 50
          and max by (namespace, job) (raftkv_is_leader) == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has a high error rate"
          description: >-
            {{ $value | humanizePercentage }} of requests (more than 50 in total) returned HTTP 5xx in the last 5
            minutes, although the cluster has a leader.
          runbook: docs/operations.md#alert-raftkvhigherrorrate

      - alert: RaftkvOverloaded
        expr: >-
          sum by (namespace, job, instance) (rate(raftkv_http_requests_total{status="429"}[2m])) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is overloaded"
          description: "{{ $labels.instance }} is rejecting {{ $value | humanize }} requests per second with HTTP 429."
          runbook: docs/operations.md#alert-raftkvoverloaded

      - alert: RaftkvWritesSlow
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, le)
          (rate(raftkv_http_request_seconds_bucket{
          route=~"/v1/kv(/[{]key[}])?|/etcdserverpb.KV/(Put|Txn)", method=~"PUT|POST"}[5m]))) > 0.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Writes to {{ $labels.job }} are slow
          description: The p99 write latency is {{ $value | humanizeDuration }}.
          runbook: docs/operations.md#alert-raftkvwritesslow

      # --- the process -----------------------------------------------------------------------------------
      - alert: RaftkvLoopBlocked
        expr: >-
          histogram_quantile(0.99, sum by (namespace, job, instance, le) (rate(raftkv_loop_late_seconds_bucket[5m])))
          > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has insufficient CPU"
          description: The p99 event loop lag is {{ $value | humanizeDuration }}, which delays every request.
          runbook: docs/operations.md#alert-raftkvloopblocked

      - alert: RaftkvMemoryNear
        expr: >-
          raftkv_memory_available_bytes / raftkv_memory_limit_bytes < 0.15
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is low on memory"
          description: >-
            Only {{ $value | humanizePercentage }} of the memory limit is available. The node will be OOM-killed if it
            reaches the limit.
          runbook: docs/operations.md#alert-raftkvmemorynear

      - alert: RaftkvFilesNear
        expr: >-
          raftkv_process_open_fds / raftkv_process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is low on file descriptors"
          description: >-
            The node is using {{ $value | humanizePercentage }} of its file descriptor limit. Each connection uses one
            descriptor.
          runbook: docs/operations.md#alert-raftkvfilesnear

      # --- security --------------------------------------------------------------------------------------
      - alert: RaftkvCertificateExpiring
        expr: >-
          min by (namespace, job, instance, use) (raftkv_tls_certificate_expiry_seconds) < 14 * 86400
          and on (namespace, job, instance) raftkv_alarm{alarm="certificate_expiring"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A certificate on {{ $labels.instance }} expires soon
          description: >-
            The certificate for {{ $labels.use }} expires in {{ $value | humanizeDuration }}. Connections will fail
            after it expires.
          runbook: docs/operations.md#alert-raftkvcertificateexpiring

      - alert: RaftkvCertificateReloadFailing
        expr: >-
          raftkv_tls_reload_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't read its new certificates or keys"
          description: >-
            The files on disk are invalid. The previously loaded certificates and keys remain in use only until the
            next restart.
          runbook: docs/operations.md#alert-raftkvcertificatereloadfailing

      - alert: RaftkvIssuerFailing
        expr: >-
          raftkv_alarm{alarm="issuer_failing"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't fetch an identity provider's keys"
          description: The node continues to use its cached keys, and rejects tokens that are signed with newer keys.
          runbook: docs/operations.md#alert-raftkvissuerfailing

      - alert: RaftkvAuditFailing
        expr: >-
          raftkv_alarm{alarm="audit_failing"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't write its audit file"
          description: >-
            Audit events are buffered in memory and will eventually be lost. With --audit-required, requests are
            rejected instead.
          runbook: docs/operations.md#alert-raftkvauditfailing

      - alert: RaftkvDenials
        expr: >-
          sum by (namespace, job, code) (rate(raftkv_auth_denials_total[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is denying requests"
          description: "{{ $value | humanize }} requests per second are denied with {{ $labels.code }}."
          runbook: docs/operations.md#alert-raftkvdenials

      - alert: RaftkvSecurityOff
        expr: >-
          sum by (namespace, job, what) (raftkv_security_on) < count by (namespace, job, what) (raftkv_security_on)
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.job }} runs without {{ $labels.what }}"
          description: >-
            At least one node has {{ $labels.what }} disabled. This configuration is safe only for development.
          runbook: docs/operations.md#alert-raftkvsecurityoff
