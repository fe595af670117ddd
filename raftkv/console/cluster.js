// The cluster view: members, alarms, this node's load and capacity, and backups.

import { pause, read, write } from './api.js';
import { POINTS, chart } from './charts.js';
import { Part, fill, make, table } from './elements.js';
import { between, scrape } from './metrics.js';
import { pulse } from './pulse.js';
import { isOperator } from './session.js';
import { bytes, count, counted, moment, rate, seconds } from './units.js';

const SNAPSHOTS_SHOWN = 10;
const SNAPSHOTS_EVERY_MS = 30_000;
const BACKUP_ALARMS = /archive|^backup_/;
const POLL_MS = 500; // while a snapshot is being taken

const points = []; // The charts' data, which is kept while other views are open.
let previous = null; // the previous scrape

class ClusterView extends Part {
  begin(signal) {
    this.members = table('Members', ['Member', 'Role', 'State', 'Lag', 'Address']);
    this.alarms = make('ul', { class: 'alarms' });
    this.charts = make('div', { class: 'charts' });
    this.facts = make('dl');
    this.node = make('h2', {}, 'This node');
    this.replaceChildren(
      make('section', {}, make('h2', {}, 'Members'), this.members),
      make('section', {}, make('h2', {}, 'Alarms'), this.alarms),
      make('section', {}, this.node, this.charts, this.facts),
      isOperator() ? make('snapshot-list') : '',
    );
    const refresh = () => this.refresh(signal);
    pulse.addEventListener('poll', refresh, { signal });
    refresh();
  }

  async refresh(signal) {
    if (this.refreshing || !pulse.status) return;
    this.refreshing = true;
    this.showStatus(pulse.status);
    // Only the leader knows how far the others are behind.
    const fromLeader = pulse.cluster.leader && read('/v1/cluster', { view: 'leader' }, signal);
    const cluster = (await Promise.resolve(fromLeader).catch(() => null)) || pulse.cluster;
    fill(
      this.members,
      cluster.members.map((member) => memberRow(member, pulse.status)),
    );
    await this.measure(signal).catch(() => signal.aborted || points.push(null));
    this.refreshing = false;
  }

  showStatus(status) {
    const problems = status.health.problems.map((problem) => make('li', {}, problem));
    this.alarms.replaceChildren(
      ...(problems.length ? problems : [make('li', { class: 'quiet' }, 'The cluster has no alarms.')]),
    );
    this.node.textContent = `This node, ${status.name}`;
    this.facts.replaceChildren(
      ...factsOf(status).map(([term, ...text]) => make('div', {}, make('dt', {}, term), make('dd', {}, text))),
    );
  }

  async measure(signal) {
    const now = await scrape(signal);
    if (previous) points.push(between(previous, now));
    previous = now;
    points.splice(0, points.length - POINTS);
    const values = (pick) => points.map((point) => point && pick(point));
    const times = (name) => [
      ['p50', values((point) => point[name][0])],
      ['p99', values((point) => point[name][1])],
    ];
    this.charts.replaceChildren(
      chart(
        'Requests per second',
        [
          ['reads', values((point) => point.reads)],
          ['writes', values((point) => point.writes)],
        ],
        rate,
      ),
      chart('Read latency', times('read_times'), seconds),
      chart('Write latency', times('write_times'), seconds),
      chart('Disk sync latency', times('sync_times'), seconds),
    );
  }
}

function memberRow(member, { name: own, members }) {
  const unreachable =
    member.last_contact_ms === null
      ? 'no contact since startup'
      : `no contact for ${seconds(member.last_contact_ms / 1000)}`;
  const defect = member.reachable ? defectOf(members.find(({ name }) => name === member.name)) : unreachable;
  const linked = /^https?:/.test(member.client_url) && member.name !== own;
  return [
    member.name,
    make('b', {}, member.name),
    member.role,
    make('span', { class: defect ? 'bad' : 'good' }, defect || 'reachable'),
    member.lag === null ? '–' : member.lag ? counted(member.lag, 'entry', 'entries') : 'none',
    linked ? make('a', { href: member.client_url }, member.client_url) : `${member.client_url} (this node)`,
  ];
}

/** Returns why a member that responds can't be counted on, or '' if it can. */
function defectOf(record) {
  if (record?.stalled) return 'stores nothing';
  return record?.behind_s == null ? '' : `behind for ${seconds(record.behind_s)}`;
}

function factsOf({ keys, bytes: size, revision, room, journal, version, term, values }) {
  const quota = room.quota_bytes;
  const used = quota
    ? [
        `${bytes(size)} of ${bytes(quota)} `,
        make('meter', { max: quota, value: size, high: quota * 0.85, 'aria-label': 'Quota used' }),
      ]
    : [`${bytes(size)}, no quota`];
  const free = (number) => (number == null ? 'unknown' : `${bytes(number)} free`);
  return [
    ['Keys', count(keys)],
    ['Data', ...used],
    ...(values ? valueFacts(values) : []),
    ['Disk', free(room.disk_free_bytes)],
    ['Memory', `${free(room.memory_available_bytes)}, ${bytes(room.memory_resident_bytes ?? 0)} in use`],
    ['Log', `${bytes(journal.bytes)} in ${counted(journal.segments, 'file')}`],
    ['Revision', `${count(revision)}, term ${count(term)}`],
    ['Version', version],
  ];
}

function valueFacts({ mode, memory_bytes: memory, store_bytes: store, garbage_bytes: garbage, cache }) {
  const reads = cache.hits + cache.misses;
  const hitRate = reads ? `${Math.round((100 * cache.hits) / reads)}% hit rate` : 'no reads yet';
  return [
    ['Values', `${bytes(memory)} in memory, ${bytes(store)} in the store${mode === 'on' ? '' : ` (${mode})`}`],
    ['Cache', `${bytes(cache.bytes)} of ${bytes(cache.bytes_max)}, ${hitRate}`],
    ['Garbage', bytes(garbage)],
  ];
}

customElements.define('cluster-view', ClusterView);

/** Lists and takes snapshots. Only operators and administrators of every key see it. */
class SnapshotList extends Part {
  begin(signal) {
    this.state = make('p', { class: 'quiet' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.table = table('Snapshots', ['Taken', 'Revision', 'Keys', 'Size']);
    const take = make('button', { type: 'button', onclick: () => this.take(signal) }, 'Take a snapshot');
    this.replaceChildren(make('h2', {}, 'Backups'), this.state, this.table, take, this.note);
    const timer = setInterval(() => document.hidden || this.load(signal), SNAPSHOTS_EVERY_MS);
    signal.addEventListener('abort', () => clearInterval(timer));
    pulse.addEventListener('poll', () => this.showState(), { signal });
    this.showState();
    this.load(signal);
  }

  showState() {
    const { status } = pulse;
    if (!status) return;
    this.state.textContent = status.archive
      ? `Snapshots go to ${status.archive.store}. ${describeBackup(status)}`
      : 'No store is set, so these snapshots are only on this node\'s disk.';
  }

  async load(signal) {
    try {
      const { snapshots } = await read('/v1/snapshots', {}, signal);
      const rows = snapshots.slice(0, SNAPSHOTS_SHOWN);
      fill(
        this.table,
        rows.map((snapshot) => [
          snapshot.id,
          moment(snapshot.time),
          count(snapshot.revision),
          count(snapshot.keys),
          snapshot.damage ?? bytes(snapshot.bytes),
        ]),
      );
    } catch (problem) {
      this.note.textContent = signal.aborted ? '' : problem.message;
    }
  }

  async take(signal) {
    this.note.textContent = 'Taking a snapshot…';
    try {
      let operation = await write('POST', '/v1/snapshots');
      while (operation.state === 'running') {
        await pause(POLL_MS);
        operation = await read(`/v1/operations/${operation.id}`, {}, signal);
      }
      if (operation.state === 'failed') throw new Error(operation.detail);
      await this.load(signal);
      this.note.textContent = 'Done.';
    } catch (problem) {
      this.note.textContent = `No snapshot was taken: ${problem.message}`;
    }
  }
}

/** Only the leader sends backups, so another node knows just the alarms that it raises. */
function describeBackup({ archive, log_archive: log, members }) {
  const failures = members.flatMap(({ alarms }) => alarms).filter(({ name }) => BACKUP_ALARMS.test(name));
  if (failures.length) return `Backups are failing: ${[...new Set(failures.map(({ detail }) => detail))].join('; ')}.`;
  if (archive.state === 'standby') return 'The leader sends them, and its console shows how recent they are.';
  const since = archive.restorable_since;
  const past = since ? `Every moment since ${moment(since * 1000)} can be restored.` : '';
  return `${log ? `It has the log up to ${seconds(log.lag_s)} ago.` : ''} ${past}`;
}

customElements.define('snapshot-list', SnapshotList);
