// The cluster view: the verdict and its problems, the members, and this node's load and capacity.

import { activity } from './activity.js';
import { alarmItems, causesOf } from './alarms.js';
import { describeBackup } from './backups.js';
import { Chart } from './charts.js';
import { Part, bar, facts, fill, make, section, table, update } from './elements.js';
import { COLUMNS, memberRow, membersOf, picture } from './members.js';
import { pulse } from './pulse.js';
import { bytes, count, counted, moment, rate, seconds, TIME_ZONE } from './units.js';

const EVENTS_SHOWN = 4;

class ClusterView extends Part {
  begin(signal) {
    this.verdict = make('div', { class: 'summary' });
    this.alarms = make('ul', { class: 'alarms', 'aria-label': 'Alarms' });
    this.picture = make('div', { class: 'ring' });
    this.members = table('Members', COLUMNS);
    this.events = make('ol', { class: 'events' });
    this.node = make('span', {}, 'This node');
    this.facts = make('dl', { class: 'card' });
    this.charts = charts();
    const details = make('div', {}, make('h2', {}, 'Members'), this.members, make('h3', {}, 'Events'), this.events);
    this.replaceChildren(
      this.verdict,
      this.alarms,
      make('div', { class: 'card members' }, this.picture, details),
      section(
        this.node,
        [make('small', {}, `Time zone: ${TIME_ZONE}`)],
        make(
          'div',
          { class: 'charts' },
          this.charts.map((chart) => chart.element),
        ),
        this.facts,
      ),
    );
    activity.isWatched = true;
    signal.addEventListener('abort', () => (activity.isWatched = false));
    pulse.addEventListener('poll', () => this.showStatus(), { signal });
    activity.addEventListener('point', () => this.showCharts(), { signal });
    this.showStatus();
    this.showCharts();
  }

  showStatus() {
    const { status, responding, since } = pulse;
    if (!status) return;
    const [kind, title, sentence] = responding ? verdictOf(status) : silenceOf(status);
    const figures = [
      ['Leader', status.leader ?? 'none'],
      ['Keys', count(status.keys)],
      ['Backup', describeBackup(status)],
    ];
    this.verdict.className = `summary ${kind}`;
    update(this.verdict, [
      make('i', { 'aria-hidden': 'true' }, kind === 'good' ? '✓' : '!'),
      make('div', {}, make('h2', {}, title), make('p', {}, sentence)),
      make('dl', {}, facts(responding ? figures : [['Last response', moment(since)]])),
    ]);
    update(this.alarms, alarmItems(responding ? causesOf(status) : []));
    const members = membersOf(status, responding);
    update(this.picture, [picture(members)]);
    fill(this.members, members.map(memberRow));
    const events = activity.events.slice(-EVENTS_SHOWN).reverse().map(eventItem);
    const calm = make('li', { class: 'quiet' }, 'No elections or member failures since this page was opened.');
    update(this.events, events.length ? events : [calm]);
    this.node.textContent = `This node, ${status.name}${responding ? '' : `, as of ${moment(since)}`}`;
    update(this.facts, facts(factsOf(status)));
  }

  showCharts() {
    const elections = activity.events.filter(({ leader }) => leader);
    for (const chart of this.charts) chart.show(activity.points, elections);
  }
}

/** Puts the node's verdict into words: a colour, a title and a sentence. */
function verdictOf({ name, health: { state, reachable, voters, quorum, failures_tolerated: spare } }) {
  const respond = `${reachable} of ${counted(voters, 'voter')} ${reachable === 1 ? 'responds' : 'respond'}`;
  if (state === 'down') {
    const title = reachable < quorum ? 'Down: no quorum' : 'Down';
    return [
      'bad',
      title,
      `Writes fail. According to ${name}, ${respond}, and a write needs a leader and ${quorum} of them.`,
    ];
  }
  const tolerated = spare ? counted(spare, 'failure') : 'no failure';
  const doubt = spare < reachable - quorum ? ', but not all are healthy' : '';
  const sentence = `The cluster tolerates ${tolerated}: ${respond}${doubt}, and a write needs ${quorum}.`;
  return state === 'healthy' ? ['good', 'Healthy', sentence] : ['tight', 'Degraded', sentence];
}

const silenceOf = ({ name }) => [
  'bad',
  `${name}, which serves this page, is not responding`,
  'The state of the cluster is unknown. Open another member’s console, or start this node.',
];

const eventItem = ({ at, text, kind }) =>
  make('li', {}, make('time', {}, moment(at)), make('i', { class: kind }), text);

function charts() {
  const line = (name, kind) => [name, kind, (point) => point[name]];
  const times = (name) => [
    ['p50', 'first', (point) => point[name]?.[0]],
    ['p99', 'second', (point) => point[name]?.[1]],
  ];
  return [
    new Chart(
      'Requests per second',
      [line('reads', 'second'), line('writes', 'first'), line('errors', 'bad')],
      rate,
      'No data',
    ),
    new Chart('Read latency', times('readTimes'), seconds, 'No reads served'),
    new Chart('Write latency', times('writeTimes'), seconds, 'No writes served'),
    new Chart('Disk sync latency', times('syncTimes'), seconds, 'No syncs'),
  ];
}

function factsOf({ bytes: size, revision, room, journal, version, term, values }) {
  const quota = room.quota_bytes;
  const used = quota ? [`${bytes(size)} of ${bytes(quota)}`, bar(size, quota, 'Quota used')] : [bytes(size)];
  const free = (number) => (number == null ? 'unknown' : `${bytes(number)} free`);
  return [
    ['Data in memory', ...used, make('small', {}, 'keys, values and metadata')],
    ...(values ? valueFacts(values) : []),
    ['Disk', free(room.disk_free_bytes)],
    [
      'Memory',
      free(room.memory_available_bytes),
      make('small', {}, `${bytes(room.memory_resident_bytes ?? 0)} in use`),
    ],
    ['Log', `${bytes(journal.bytes)} in ${counted(journal.segments, 'file')}`],
    ['Revision', `${count(revision)}, term ${count(term)}`],
    ['Version', version],
  ];
}

function valueFacts({ mode, memory_bytes: memory, store_bytes: store, garbage_bytes: garbage, cache }) {
  const reads = cache.hits + cache.misses;
  const hitRate = reads ? `${Math.round((100 * cache.hits) / reads)}% hit rate` : 'no reads yet';
  return [
    ['Values', `${bytes(memory)} in memory, ${bytes(store)} offloaded${mode === 'on' ? '' : ` (${mode})`}`],
    ['Cache', `${bytes(cache.bytes)} of ${bytes(cache.bytes_max)}, ${hitRate}`],
    ['Garbage', bytes(garbage)],
  ];
}

customElements.define('cluster-view', ClusterView);
