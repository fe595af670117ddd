// The problems in the node's verdict, each with a title, a colour and the first step of its remedy in the runbook.

import { commandLine } from './commands.js';
import { make, withCode } from './elements.js';

const CHECK_STORE = 'Check connectivity, credentials and mounts with `raftkv doctor --snapshots URL`.';
const CHECK_NETWORK = 'Check the network and the firewalls between their Raft ports.';

// By cause, which is usually an alarm: its title, what to do, and 'bad' if requests fail or data is at stake.
const ALARMS = {
  client_url_failing: ['A client URL is wrong', 'Correct the URL in the node’s own `--member`, and restart it.'],
  predecessor_running: ['The old cluster is still running', 'Stop whichever cluster is obsolete.', 'bad'],
  competing_cluster: ['Another cluster has other writes', 'Choose which cluster’s data to keep.', 'bad'],
  state_diverged: [
    'Member data has diverged',
    'Save a `raftkv debug bundle`, and replace the node if it is not ready.',
    'bad',
  ],
  disk_slow: ['A disk is slow', 'Measure it with `raftkv doctor --data-dir DIR`, and look for other writers.'],
  backup_store: ['The backup store is failing', CHECK_STORE, 'bad'],
  not_ready: ['Requests can’t be served', 'If other members have a leader, use them, and check this node’s network.'],
  job_failing: ['A background job keeps failing', 'See `job_failed` in the log for the cause.'],
  disk_low: ['A disk is nearly full', 'Free some space, but don’t delete files in the data directory.'],
  no_room: ['A member is out of capacity', 'Delete keys, or add disk space, memory or quota as needed.', 'bad'],
  quota_near: ['The cluster quota is nearly exhausted', 'Delete keys, or raise `--quota-bytes` on every node.'],
  idempotency_full: [
    'Writes with an idempotency key are rejected',
    'Raise `--idempotency-bytes-max` on every node.',
    'bad',
  ],
  history_cut: ['The revision history was truncated', 'Compact it more often, or raise its limit on every node.'],
  snapshot_failing: ['Local snapshots are failing', 'See `snapshot_failed` in the log for the cause.'],
  log_archive_gap: ['The backup has a gap', 'When the backup store is back, run `raftkv backup create`.', 'bad'],
  backup_damaged: ['A backup is damaged', 'The leader replaces it. To wait, run `raftkv backup create`.', 'bad'],
  retention_mismatch: ['The backup windows differ', 'Restart the members with the same `--backup-window`.'],
  drill_failing: [
    'A restore drill failed',
    'Don’t modify the backup store. Compare the result with `raftkv backup drill`.',
    'bad',
  ],
  values_lost: ['Values are lost', 'Check the backup store. Then rewrite, revert or delete the affected keys.', 'bad'],
  scrub_failing: ['The backup store can’t be verified', CHECK_STORE],
  mirror_failing: ['The mirror is failing', 'Repair the mirror, and set the same `--mirror` on every node.'],
  values_at_risk: ['Values have only one copy', 'Bring the mirror back online.', 'bad'],
  store_mismatch: ['Members have different backup stores', 'Restart them with the same `--snapshots`.'],
  store_moving: ['A backup store migration is in progress', 'Keep the old store until this alarm clears.'],
  certificate_expiring: ['A certificate is expiring', 'Replace its file. The node loads it without a restart.'],
  certificate_reload_failing: ['Certificate files are invalid', 'Fix them before the node restarts.'],
  issuer_failing: ['An issuer’s keys can’t be fetched', 'Restore access to the issuer before it rotates its keys.'],
  audit_failing: ['The audit log can’t be written', 'Check its disk and its permissions.'],
};

// Problems without a cause, by their kind. `other` also covers whatever another release may report.
const KINDS = {
  unresponsive: [
    'A member is down or unreachable',
    'Start the node, or check its network. Its last log line says why it stopped.',
    'bad',
  ],
  stalled: ['A disk is stalled or full', 'Check its free space and the kernel log.', 'bad'],
  lagging: ['A member is lagging', 'Check its disk, CPU and network. If the lag is decreasing, it is catching up.'],
  broken_link: ['A link between members is broken', CHECK_NETWORK],
  partition: ['The network is partitioned', CHECK_NETWORK, 'bad'],
  settings: ['Members have different settings', 'Restart them with the same settings, one at a time.'],
  other: ['A member has a problem', 'Run `raftkv doctor`.'],
};

/** Returns the causes of a status's problems, the worst first. */
export function causesOf({ problem_groups: groups }) {
  const causes = new Map();
  for (const group of groups) {
    const { cause, alarms = [], details } = group;
    const [title, advice, kind = 'tight'] = ALARMS[cause] ?? KINDS[group.kind] ?? KINDS.other;
    if (!causes.has(title)) causes.set(title, { cause, title, advice, kind, alarms: [], details: [] });
    causes.get(title).alarms.push(...alarms);
    causes.get(title).details.push(...details);
  }
  return [...causes.values()].sort((one, other) => (other.kind === 'bad') - (one.kind === 'bad'));
}

/** A command that already has options checks a local resource, so it needs no endpoint. */
const forThisCluster = (advice) => advice.replace(/(?<=`)raftkv ([a-z ]+)(?=`)/g, (_, name) => commandLine(name));

export function alarmItems(causes) {
  return causes.map(({ title, advice, kind, alarms, details }) =>
    make(
      'li',
      { class: kind },
      make(
        'div',
        {},
        make('b', {}, title),
        details.map((detail) => make('p', {}, detail)),
        alarms.length > 0 && make('small', {}, `Resulting alarms: ${alarms.join(', ')}`),
      ),
      make('div', {}, make('small', {}, 'What to do'), make('p', {}, withCode(forThisCluster(advice)))),
    ),
  );
}
