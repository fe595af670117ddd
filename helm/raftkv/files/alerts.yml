# Prometheus alert rules for raftkv. `runbook` points to each alert's section in docs/operations.md.
# tests/unit/cluster/test_alerts.py checks when each one fires, also against recordings of real nodes.
#
# A cluster is one scrape job. The first rule detects missing nodes, so it needs the job's name: change
# job=~".*raftkv.*" if yours does not contain raftkv. The chart restricts all rules to its own release.
#
# The nodes judge the cluster's health, and export it as raftkv_health and raftkv_member_dependable. Rules that
# use these keep a second condition for nodes before 0.5.0, or for when no node can be scraped.
#
# critical pages: clients are affected, or soon will be, and an operator must act. It never fires for a
# rolling restart or drain. warning can wait until the morning, and info needs no action.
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
            There is no leader, or fewer than a majority of the members respond and store entries. Writes
            fail.
          runbook: docs/operations.md#alert-raftkvunavailable

      - alert: RaftkvQuorumAtRisk
        expr: >-
          max by (namespace, job) (raftkv_failures_tolerated) == 0
          and max by (namespace, job) (raftkv_members{role="voter"}) >= 5
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} can't lose another node"
          description: >-
            Two or more voting members of {{ $labels.job }} are unreachable, behind or unable to store entries.
            Losing one more stops it.
          runbook: docs/operations.md#alert-raftkvquorumatrisk

      - alert: RaftkvDegraded
        expr: min by (namespace, job) (raftkv_health{state="healthy"}) == 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is not healthy"
          description: It has had problems for 30 minutes. `raftkv status` lists them.
          runbook: docs/operations.md#alert-raftkvdegraded

      - alert: RaftkvMemberAway
        expr: max by (namespace, job, peer) (raftkv_peer_reachable) == 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is unreachable"
          description: >-
            No other member of {{ $labels.job }} has reached {{ $labels.peer }} for 15 minutes. The cluster
            still works, but a three-member cluster stops if it loses another.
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
            /readyz?verbose=true on that node says why.
          runbook: docs/operations.md#alert-raftkvnodenotready

      - alert: RaftkvNodeUnfit
        expr: >-
          raftkv_alarm{alarm=~"disk_slow|store_unreachable|job_failing"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is unfit to lead: {{ $labels.alarm }}"
          description: The node avoids leadership while another one is fitter. Its status names the cause.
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
          summary: "{{ $labels.instance }} advertises a client URL that does not lead to it"
          description: Clients that follow a redirect or the list of members can't reach this node.
          runbook: docs/operations.md#alert-raftkvclienturlfailing

      - alert: RaftkvPredecessorRunning
        expr: >-
          raftkv_alarm{alarm="predecessor_running"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is dialed by the cluster that its own was made from"
          description: Two clusters run with the same addresses, so clients may write to the wrong one.
          runbook: docs/operations.md#alert-raftkvpredecessorrunning

      - alert: RaftkvFollowerLagging
        expr: >-
          (min by (namespace, job, peer) (raftkv_member_dependable) == 0
          or max by (namespace, job, peer) (raftkv_peer_lag) > 1000
          unless on (namespace, job) raftkv_member_dependable)
          and max by (namespace, job, peer) (raftkv_peer_reachable) == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.peer }} is behind"
          description: "{{ $labels.peer }} responds, but has been behind its leader or stored nothing for five minutes."
          runbook: docs/operations.md#alert-raftkvfollowerlagging

      - alert: RaftkvStateDiverged
        expr: >-
          raftkv_state_diverged == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has diverged from its leader"
          description: >-
            The hash of the state of {{ $labels.instance }} differed from the leader's at the same index.
            Keep both data directories.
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
          summary: The disk of {{ $labels.instance }} is slow
          description: The p99 fsync latency is {{ $value | humanizeDuration }}. Every write waits for an fsync.
          runbook: docs/operations.md#alert-raftkvfsyncslow

      - alert: RaftkvDiskLow
        expr: >-
          raftkv_alarm{alarm="disk_low"} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The disk of {{ $labels.instance }} is nearly full
          description: The free space may not hold the next snapshot and the journal. A full disk stops the node.
          runbook: docs/operations.md#alert-raftkvdisklow

      - alert: RaftkvDiskFilling
        expr: >-
          predict_linear(raftkv_disk_free_bytes[1h], 4 * 3600) < 0
          and raftkv_disk_free_bytes / raftkv_disk_bytes < 0.3
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The disk of {{ $labels.instance }} is filling up
          description: At the last hour's rate, it will be full in less than four hours.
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
          summary: Backups of {{ $labels.job }} are old
          description: If all disks failed now, the last {{ $value | humanizeDuration }} of writes would be lost.
          runbook: docs/operations.md#alert-raftkvbackupold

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
            The last drill failed, or none has succeeded for two intervals. /v1/status says why, under `alarms`.
          runbook: docs/operations.md#alert-raftkvdrillfailing

      - alert: RaftkvValuesLost
        expr: >-
          raftkv_alarm{alarm="values_lost"} == 1
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} has lost values"
          description: Objects in the store are missing or damaged, and could not be repaired from a mirror.
          runbook: docs/operations.md#alert-raftkvvalueslost

      - alert: RaftkvValuesUnprotected
        expr: >-
          raftkv_alarm{alarm=~"scrub_failing|mirror_failing"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The scrub or the mirror of {{ $labels.job }} is failing
          description: "{{ $labels.instance }} raises {{ $labels.alarm }}. /v1/status gives the reason."
          runbook: docs/operations.md#alert-raftkvvaluesunprotected

      - alert: RaftkvValuesAtRisk
        expr: >-
          raftkv_alarm{alarm="values_at_risk"} == 1
        labels:
          severity: critical
        annotations:
          summary: Only one store has some values of {{ $labels.job }}
          description: Memory is full and the mirror is down, so values move to the store without a second copy.
          runbook: docs/operations.md#alert-raftkvvaluesatrisk

      - alert: RaftkvStoreMoveUnfinished
        expr: >-
          raftkv_alarm{alarm=~"store_mismatch|store_moving"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has not finished moving to another store, or a node has outdated flags"
          description: "{{ $labels.instance }} raises {{ $labels.alarm }}. /v1/status says what to do."
          runbook: docs/operations.md#alert-raftkvstoremoveunfinished

      - alert: RaftkvBackupDamaged
        expr: >-
          raftkv_alarm{alarm="backup_damaged"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has a damaged backup that it could not replace"
          description: "{{ $labels.instance }} raises {{ $labels.alarm }}. /v1/status has the details."
          runbook: docs/operations.md#alert-raftkvbackupdamaged

      - alert: RaftkvRetentionMismatch
        expr: >-
          raftkv_alarm{alarm="retention_mismatch"} == 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} has members with different backup windows"
          description: "{{ $labels.instance }} raises {{ $labels.alarm }}. /v1/status has the details."
          runbook: docs/operations.md#alert-raftkvretentionmismatch

      - alert: RaftkvNoRoom
        expr: >-
          raftkv_room_refusing == 1 and on (namespace, job, instance) raftkv_is_leader == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.job }} rejects writes that add data"
          description: The leader {{ $labels.instance }} rejects them with 507, for lack of {{ $labels.what }}.
          runbook: docs/operations.md#alert-raftkvnoroom

      - alert: RaftkvQuotaNear
        expr: >-
          raftkv_alarm{alarm="quota_near"} == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} is near its quota"
          description: Most of --quota-bytes is used. Writes that would exceed it get 507.
          runbook: docs/operations.md#alert-raftkvquotanear

      - alert: RaftkvOwnerQuotaNear
        expr: >-
          max by (namespace, job, owner, what) (raftkv_owner_quota_used / raftkv_owner_quota_limit) >= 0.8
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.owner }} is near its quota of {{ $labels.what }} in {{ $labels.job }}"
          description: Requests that would exceed it get 409. Other prefixes and tokens are not affected.
          runbook: docs/operations.md#alert-raftkvownerquotanear

      - alert: RaftkvIdempotencyFull
        expr: >-
          raftkv_alarm{alarm="idempotency_full"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} rejects writes with an idempotency key"
          description: Stored responses fill --idempotency-bytes-max, so such writes get 429.
          runbook: docs/operations.md#alert-raftkvidempotencyfull

      - alert: RaftkvHistoryCut
        expr: >-
          raftkv_alarm{alarm="history_cut"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.job }} dropped history before a client compacted it"
          description: The history reached its limit, so etcd clients' lists and watches may fail as compacted.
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
            {{ $value | humanizePercentage }} of requests, and more than 50, returned 5xx over 5 minutes, although
            there is a leader.
          runbook: docs/operations.md#alert-raftkvhigherrorrate

      - alert: RaftkvOverloaded
        expr: >-
          sum by (namespace, job, instance) (rate(raftkv_http_requests_total{status="429"}[2m])) > 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is overloaded"
          description: "{{ $labels.instance }} rejects {{ $value | humanize }} requests per second with 429."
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
          summary: "{{ $labels.instance }} has too little CPU"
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
          description: "{{ $value | humanizePercentage }} of its memory limit is left. At the limit, the kernel kills it."
          runbook: docs/operations.md#alert-raftkvmemorynear

      - alert: RaftkvFilesNear
        expr: >-
          raftkv_process_open_fds / raftkv_process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is low on file descriptors"
          description: It uses {{ $value | humanizePercentage }} of its file descriptors. Each connection needs one.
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
          summary: A certificate of {{ $labels.instance }} expires soon
          description: >-
            The certificate for {{ $labels.use }} expires in {{ $value | humanizeDuration }}. Then connections fail.
          runbook: docs/operations.md#alert-raftkvcertificateexpiring

      - alert: RaftkvCertificateReloadFailing
        expr: >-
          raftkv_tls_reload_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't read its new certificates or keys"
          description: The files on disk are invalid. The old ones remain in use, but only until the next restart.
          runbook: docs/operations.md#alert-raftkvcertificatereloadfailing

      - alert: RaftkvIssuerFailing
        expr: >-
          raftkv_alarm{alarm="issuer_failing"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't fetch an identity provider's keys"
          description: It uses the keys that it has, and rejects tokens that are signed with newer ones.
          runbook: docs/operations.md#alert-raftkvissuerfailing

      - alert: RaftkvAuditFailing
        expr: >-
          raftkv_alarm{alarm="audit_failing"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't write its audit file"
          description: Events wait in memory and will be lost, or requests are refused with --audit-required.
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
          description: At least one node has {{ $labels.what }} turned off. That is only safe for development.
          runbook: docs/operations.md#alert-raftkvsecurityoff
