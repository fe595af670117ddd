// The cluster: its members, how fast this node is, the space left, and the backups.

import { pause, read, write } from './api.js';
import { POINTS, chart } from './charts.js';
import { Part, fill, make, table } from './elements.js';
import { between, reading } from './metrics.js';
import { pulse } from './pulse.js';
import { rulesAll } from './session.js';
import { bytes, count, counted, moment, rate, seconds } from './units.js';

const SNAPSHOTS_SHOWN = 10;
const SNAPSHOTS_EVERY_MS = 30_000;
const LOOK_MS = 500; // between two looks at a snapshot under way

const points = []; // what the charts show. It stays while the person looks at other views
let before = null; // the reading before

class ClusterView extends Part {
  begin(signal) {
    this.members = table('Members', ['Member', 'Role', 'State', 'Behind', 'Address']);
    this.alarms = make('ul', { class: 'alarms' });
    this.charts = make('div', { class: 'charts' });
    this.facts = make('dl');
    this.node = make('h2', {}, 'This node');
    this.replaceChildren(
      make('section', {}, make('h2', {}, 'Members'), this.members),
      make('section', {}, make('h2', {}, 'Alarms'), this.alarms),
      make('section', {}, this.node, this.charts, this.facts),
      rulesAll() ? make('snapshot-list') : '',
    );
    const look = () => this.look(signal);
    pulse.addEventListener('look', look, { signal });
    look();
  }

  async look(signal) {
    if (this.looking || !pulse.status) return;
    this.looking = true;
    this.showStatus(pulse.status);
    // Only the leader knows how far the others are behind.
    const leads = pulse.cluster.leader && read('/v1/cluster', { view: 'leader' }, signal);
    const cluster = (await Promise.resolve(leads).catch(() => null)) || pulse.cluster;
    fill(
      this.members,
      cluster.members.map((member) => memberRow(member, pulse.status.name)),
    );
    await this.measure(signal).catch(() => signal.aborted || points.push(null));
    this.looking = false;
  }

  showStatus(status) {
    const alarms = status.alarms.map(({ name, detail }) =>
      make('li', {}, make('b', {}, name.replaceAll('_', ' ')), ` ${detail}`),
    );
    this.alarms.replaceChildren(
      ...(alarms.length ? alarms : [make('li', { class: 'quiet' }, `${status.name} sees no problem.`)]),
    );
    this.node.textContent = `This node, ${status.name}`;
    this.facts.replaceChildren(
      ...factsOf(status).map(([term, ...text]) => make('div', {}, make('dt', {}, term), make('dd', {}, text))),
    );
  }

  async measure(signal) {
    const now = await reading(signal);
    if (before) points.push(between(before, now));
    before = now;
    points.splice(0, points.length - POINTS);
    const values = (pick) => points.map((point) => point && pick(point));
    const times = (name) => [
      ['p50', values((point) => point[name][0])],
      ['p99', values((point) => point[name][1])],
    ];
    this.charts.replaceChildren(
      chart(
        'Requests a second',
        [
          ['reads', values((point) => point.reads)],
          ['writes', values((point) => point.writes)],
        ],
        rate,
      ),
      chart('Time of a read', times('read_times'), seconds),
      chart('Time of a write', times('write_times'), seconds),
      chart('Time of a disk sync', times('sync_times'), seconds),
    );
  }
}

function memberRow(member, own) {
  const silent =
    member.last_contact_ms === null
      ? 'silent since it started'
      : `silent for ${seconds(member.last_contact_ms / 1000)}`;
  const address = /^https?:/.test(member.client_url) && member.name !== own;
  return [
    member.name,
    make('b', {}, member.name),
    member.role,
    make('span', { class: member.reachable ? 'good' : 'bad' }, member.reachable ? 'answers' : silent),
    member.lag === null ? '–' : member.lag ? counted(member.lag, 'entry', 'entries') : 'nothing',
    address ? make('a', { href: member.client_url }, member.client_url) : `${member.client_url} (this node)`,
  ];
}

function factsOf({ keys, bytes: size, revision, room, journal, version, term, values }) {
  const quota = room.quota_bytes;
  const used = quota
    ? [
        `${bytes(size)} of ${bytes(quota)} `,
        make('meter', { max: quota, value: size, high: quota * 0.85, 'aria-label': 'Quota used' }),
      ]
    : [`${bytes(size)}, no quota`];
  const known = (number) => (number == null ? 'unknown' : `${bytes(number)} free`);
  return [
    ['Keys', count(keys)],
    ['Data', ...used],
    ...(values ? valueFacts(values) : []),
    ['Disk', known(room.disk_free_bytes)],
    ['Memory', `${known(room.memory_available_bytes)}, ${bytes(room.memory_resident_bytes ?? 0)} in use`],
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

/** For administrators of every key, since a snapshot holds them all. */
class SnapshotList extends Part {
  begin(signal) {
    this.state = make('p', { class: 'quiet' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.table = table('Snapshots', ['Taken', 'Revision', 'Keys', 'Size']);
    const take = make('button', { type: 'button', onclick: () => this.take(signal) }, 'Take a snapshot');
    this.replaceChildren(make('h2', {}, 'Backups'), this.state, this.table, take, this.note);
    const timer = setInterval(() => document.hidden || this.load(signal), SNAPSHOTS_EVERY_MS);
    signal.addEventListener('abort', () => clearInterval(timer));
    this.load(signal);
  }

  async load(signal) {
    const { archive, log_archive: log } = pulse.status ?? {};
    const lag =
      log &&
      (log.state === 'failing'
        ? `The log can't be sent there: ${log.error}.`
        : `It has the log up to ${seconds(log.lag_s)} ago.`);
    const since = archive?.restorable_since; // only the leader knows
    const past = since ? `Every moment since ${moment(since * 1000)} can be restored.` : '';
    this.state.textContent = archive
      ? `Snapshots go to ${archive.store}. ${archive.error} ${lag ?? ''} ${past}`
      : 'No store is set, so these snapshots are on the disk of this node alone.';
    try {
      const { snapshots } = await read('/v1/snapshots', {}, signal);
      const rows = snapshots.slice(0, SNAPSHOTS_SHOWN);
      fill(
        this.table,
        rows.map((each) => [
          each.id,
          moment(each.time),
          count(each.revision),
          count(each.keys),
          each.damage ?? bytes(each.bytes),
        ]),
      );
    } catch (problem) {
      this.note.textContent = signal.aborted ? '' : problem.message;
    }
  }

  async take(signal) {
    this.note.textContent = 'Taking a snapshot…';
    try {
      let work = await write('POST', '/v1/snapshots');
      while (work.state === 'running') {
        await pause(LOOK_MS);
        work = await read(`/v1/operations/${work.id}`, {}, signal);
      }
      if (work.state === 'failed') throw new Error(work.detail);
      await this.load(signal);
      this.note.textContent = 'Done.';
    } catch (problem) {
      this.note.textContent = `No snapshot was taken: ${problem.message}`;
    }
  }
}

customElements.define('snapshot-list', SnapshotList);
