// The backups view: a timeline of what the store can restore, and the commands that restore a moment.
//
// The node says which spans are restorable. Only the leader sends backups and only one follower runs drills, so their
// state comes from the members' records, which every node has.

import { alarmItems, causesOf } from './alarms.js';
import { pause, read, write } from './api.js';
import { shareAt, timeAxis } from './charts.js';
import { command, commandLine, quoted, tokenAdvice } from './commands.js';
import { Part, button, draw, facts, fill, make, quiet, section, table, textField, update } from './elements.js';
import { Feed, pulse } from './pulse.js';
import { bytes, count, moment, seconds, TIME_ZONE } from './units.js';
import { visible } from './values.js';

const PAGE = 10;
const REST_MS = 15_000; // Each refresh reads the store.
const REST_MS_PER_SNAPSHOT = 300;
const POLL_MS = 500; // while a snapshot is being taken
const BACKUP_ALARMS = /archive|^(backup|store|drill|mirror|scrub|retention)_/;
const RANGES_MS = { Everything: Infinity, 'Last week': 604_800_000, 'Last day': 86_400_000, 'Last hour': 3_600_000 };
const LEGEND = {
  span: 'restorable',
  gap: 'gap',
  snapshot: 'snapshot',
  pinned: 'pinned',
  damaged: 'damaged',
  drill: 'last drill',
};

const raises = ({ members }, form) => members.some(({ alarms }) => alarms.some(({ name }) => form.test(name)));
const leaderOf = ({ members, leader }) => members.find(({ name }) => name === leader);
const drilledAt = ({ members }) => 1000 * Math.max(0, ...members.map((member) => member.drilled_at ?? 0));
const behind = (lagS) => (lagS == null ? 'unknown' : lagS < 1 ? 'up to date' : `${seconds(Math.round(lagS))} behind`);
const failing = () => make('span', { class: 'bad' }, 'failing');

/** Says in a few words how recent the backup is. */
export function describeBackup(status) {
  if (!status.archive) return 'not configured';
  if (raises(status, /archive|^backup_/)) return failing();
  return status.log_archive ? behind(leaderOf(status)?.backup_lag_s) : 'snapshots only';
}

/** A job that only fails because the backup store does is not at fault. */
function describeFailing({ problem_groups: groups }, alarm) {
  return groups.every(({ cause }) => cause !== alarm) ? 'waiting for the backup store' : failing();
}

function describeMirror(status) {
  if (raises(status, /^mirror_/)) return describeFailing(status, 'mirror_failing');
  return status.mirror ? behind(leaderOf(status)?.mirror_lag_s) : 'not configured';
}

function describeDrill(status) {
  if (raises(status, /^drill_/)) return describeFailing(status, 'drill_failing');
  if (drilledAt(status)) return `passed at ${moment(drilledAt(status))}`;
  return status.drill ? 'none reported' : 'not configured';
}

class BackupsView extends Part {
  begin(signal) {
    this.limit = PAGE;
    this.feed = new Feed('The backups', signal, () => this.load(signal));
    this.state = make('dl', { class: 'card figures' });
    this.alarms = make('ul', { class: 'alarms', 'aria-label': 'Alarms' });
    this.note = make('p', { class: 'note', role: 'status' });
    this.table = table('Snapshots', ['Taken', 'Revision', 'Keys', 'Size', 'Remark', 'Action']);
    this.more = button('Show more', () => this.showSnapshots(PAGE), { hidden: true });
    this.restoring = this.restoreSection();
    const take = button('Take a snapshot', () => this.take(signal));
    const snapshots = section('Snapshots', [take], this.note, this.table, this.more);
    this.replaceChildren(this.state, this.alarms, this.feed.note, this.restoring, snapshots);
    pulse.addEventListener('poll', () => this.showState(), { signal });
    addEventListener('resize', () => this.restoring.hidden || this.showTimeline(), { signal });
    this.showState();
  }

  restoreSection() {
    const ranges = Object.keys(RANGES_MS).map((name) => make('option', {}, name));
    const pointed = (event) => this.from + shareAt(this.plot, event) * (this.to - this.from);
    const typed = () => this.time.value && this.choose(new Date(this.time.value).getTime());
    this.range = make('select', { 'aria-label': 'Period', onchange: () => this.showTimeline() }, ranges);
    this.plot = draw('svg', { role: 'img', onclick: (event) => this.choose(Math.round(pointed(event) / 1000) * 1000) });
    this.time = make('input', { type: 'datetime-local', step: 1, onchange: typed });
    this.prefixField = textField({ placeholder: 'every key', oninput: () => this.showCommands() });
    this.spanList = make('ul', { class: 'spans' });
    const hint = quiet('Select a point in time to see the commands that restore it.');
    this.commands = make('div', { class: 'fields' }, hint);
    const legend = Object.entries(LEGEND).map(([kind, name]) => make('span', {}, make('i', { class: kind }), name));
    const fields = make(
      'div',
      { class: 'tools' },
      make('label', {}, 'Moment', this.time),
      make('small', {}, TIME_ZONE),
      make('label', {}, 'Prefix to revert', this.prefixField),
    );
    const card = make(
      'div',
      { class: 'card timeline' },
      make('p', { class: 'legend' }, legend),
      this.plot,
      this.spanList,
      fields,
      this.commands,
    );
    return Object.assign(section('Restore points', [this.range], card), { hidden: true });
  }

  showState() {
    const { status, responding } = pulse;
    if (!status) return;
    const figure = (name, describe, remark) => [
      name,
      responding ? describe(status) : 'unknown',
      make('small', {}, remark),
    ];
    const figures = [
      figure('Backup', describeBackup, status.archive?.store ?? 'Without --snapshots, snapshots are local only.'),
      figure('Mirror', describeMirror, status.mirror?.store ?? '--mirror keeps a copy in a second store.'),
      figure(
        'Last drill',
        describeDrill,
        status.drill ? `every ${seconds(status.drill.interval_s)}` : '--drill-interval tests a restore regularly.',
      ),
    ];
    update(this.state, facts(figures));
    update(
      this.alarms,
      alarmItems(causesOf(status).filter(({ cause }) => responding && BACKUP_ALARMS.test(cause))),
    );
  }

  async load(signal) {
    const [{ backups }, { snapshots }] = await Promise.all(
      ['/v1/backups', '/v1/snapshots'].map((path) => read(path, {}, signal)),
    );
    const [backup] = backups;
    Object.assign(this, { backup, status: pulse.status });
    this.snapshots = snapshots.map((each) => ({
      ...each,
      at: Date.parse(each.time),
      pin: backup?.pinned[each.id],
      damage: each.damage ?? backup?.damaged[each.id],
    }));
    this.showSnapshots();
    this.restoring.hidden = !backup || !this.status;
    if (!this.restoring.hidden) {
      this.spans = spansOf(backup);
      update(this.spanList, spanItems(this.spans, backup));
      this.showTimeline();
      this.showCommands();
    }
    return REST_MS + REST_MS_PER_SNAPSHOT * snapshots.length;
  }

  showSnapshots(more = 0) {
    this.limit += more;
    this.more.hidden = this.snapshots.length <= this.limit;
    const rows = this.snapshots
      .slice(0, this.limit)
      .map(({ id, at, revision, keys, bytes: size, pin, damage }) => [
        ...[id, moment(at), count(revision), count(keys), bytes(size)],
        damage ? make('span', { class: 'bad' }, `damaged: ${damage}`) : pin ? `pinned: ${visible(pin)}` : '',
        this.backup && !damage ? button('Choose', () => this.choose(at, id)) : '',
      ]);
    fill(this.table, rows);
  }

  showTimeline() {
    const { snapshots, status, chosen } = this;
    const spans = this.spans.filter(({ to }) => to);
    const times = [
      status.time * 1000,
      ...spans.flatMap(({ from, to }) => [from || to, to]),
      ...snapshots.map(({ at }) => at),
    ];
    const to = (this.to = Math.max(...times));
    const from = (this.from = Math.max(Math.min(...times, to - 1000), to - RANGES_MS[this.range.value]));
    const share = (at) => Math.max(0, (100 * (at - from)) / (to - from));
    const band = (kind, begin, end) =>
      end >= from &&
      draw('rect', {
        class: kind,
        x: `${share(begin)}%`,
        width: `${Math.max(0.2, share(end) - share(begin))}%`,
        y: 34,
        height: 26,
        rx: 3,
      });
    const mark = (kind, at, title, shape, onclick) =>
      at >= from &&
      draw('svg', { class: kind, x: `${share(at)}%`, onclick }, draw('title', {}, `${title}, ${moment(at)}`), shape);
    const snapshot = ({ id, at, pin, damage }) => {
      const kind = damage ? 'damaged' : pin ? 'pinned' : 'snapshot';
      const d = pin ? 'M0 34V8h13l-4 5 4 5H0' : 'M0 34V24a4 4 0 1 1 .01 0';
      return mark(kind, at, damage ?? pin ?? 'snapshot', draw('path', { d }), (event) => {
        event.stopPropagation();
        this.choose(at, id);
      });
    };
    const below = (kind, at, name, y) =>
      mark(
        kind,
        at,
        name,
        draw('g', {}, draw('path', { d: `M0 60V${y - 8}l4 7h-8l4-7` }), draw('text', { x: -9, y }, name)),
      );
    const mirrorLagS = leaderOf(status)?.mirror_lag_s;
    this.plot.setAttribute('aria-label', `The backups from ${moment(from)} to ${moment(to)}`);
    this.plot.replaceChildren(
      draw(
        'g',
        {},
        timeAxis(from, to, Math.max(3, this.clientWidth / 120)),
        band('track', from, to),
        spans.slice(1).map((span, at) => band('gap', spans[at].to, span.from)),
        spans.map((span) => band('span', span.from, span.to)),
        snapshots.map(snapshot),
        below('drill', drilledAt(status), 'drill', 76),
        mirrorLagS != null && below('mirror', (status.time - mirrorLagS) * 1000, 'mirrored up to here', 93),
        chosen?.at <= to && mark('chosen', chosen.at, 'chosen', draw('path', { d: 'M0 100V6l-5-6h10l-5 6' })),
      ),
    );
  }

  /** Chooses a time, or the snapshot `id` of that time. */
  async choose(at, id = null) {
    this.chosen = { at, id };
    // Setting the field would interrupt typing in it.
    if (document.activeElement !== this.time) this.time.value = new Date(at).toLocaleString('sv').replace(' ', 'T');
    this.showTimeline();
    if (!id && !this.spans.some(({ to }) => at <= to)) {
      this.commands.replaceChildren(quiet('Reading the newest backups…'));
      await (this.feed.pending ? this.feed.last : this.feed.refresh());
    }
    this.showCommands();
    this.commands.scrollIntoView({ block: 'nearest' });
  }

  showCommands() {
    if (!this.chosen) return;
    const { at, id } = this.chosen;
    // Times are shown and typed in whole seconds, so the second in which a span begins stands for its beginning.
    const span = this.spans.find(({ from, to }) => from - (from % 1000) <= at && at <= to);
    if (!(id ? this.snapshots.some((each) => each.id === id && !each.damage) : span)) {
      const text = `${moment(at)} can't be restored. Select a time in a restorable range, or an intact snapshot.`;
      update(this.commands, [make('p', { class: 'bad' }, text)]);
      return;
    }
    const point = id ? ['--id', id] : ['--to-time', new Date(Math.max(at, span.from)).toISOString()];
    const source = ['--from', this.status.archive.store, '--cluster', this.backup.cluster, ...point];
    const revert = (...words) => commandLine('backup revert', ...words, ...source);
    const scope = this.prefixField.value ? `--prefix=${this.prefixField.value}` : '--all';
    update(this.commands, [
      command('Preview the changes first. This writes nothing.', revert('--dry-run', scope)),
      command('Revert keys in this cluster. It asks for confirmation. Without a terminal, add --yes.', revert(scope)),
      command(
        'Restore a copy alongside this cluster',
        `raftkv backup restore --copy --data-dir restored --base-port 9400 ${source.map(quoted).join(' ')}`,
      ),
      quiet(
        `Run these commands on a machine that can reach the backup store. ${tokenAdvice()}` +
          'Add any options from the nodes’ --snapshots URL, and --backup-key-file if the nodes use it.',
      ),
    ]);
  }

  async take(signal) {
    this.note.textContent = 'Taking a snapshot…';
    try {
      const { archive, name, leader } = pulse.status;
      let operation = await write('POST', '/v1/snapshots');
      const isRelayed = archive && name !== leader; // Only the node that runs an operation can report on it.
      do {
        await pause(POLL_MS);
        if (!isRelayed) operation = await read(`/v1/operations/${operation.id}`, {}, signal);
      } while (!isRelayed && operation.state === 'running');
      if (operation.state === 'failed') throw new Error(operation.detail);
      await this.feed.refresh();
      this.note.textContent = isRelayed
        ? 'The leader has started a snapshot. It will be listed once it is uploaded.'
        : 'Done.';
    } catch (problem) {
      this.note.textContent = `The snapshot may not have been taken: ${problem.message}`;
    }
  }
}

/** Returns the restorable spans in milliseconds. A beginning that the store doesn't know is 0, and such an end NaN. */
function spansOf({ restorable, restorable_until: until }) {
  return restorable.map(({ from, to }, at) => ({
    from: Date.parse(from.time) || 0,
    to: Date.parse(at === restorable.length - 1 ? until : to.time),
    revision: to.revision,
  }));
}

/** Says in words what the timeline shows. A span of one moment is a snapshot, which the table lists. */
function spanItems(spans, { lost_entries: entries, lost_values: values, lost_end: lostEnd }) {
  const time = (at) => make('b', {}, at ? moment(at) : 'an unknown time');
  const upTo = (revision) => revision && `, up to revision ${count(revision)}`;
  const span = ({ from, to, revision }) =>
    make('li', {}, 'Any point in time from ', time(from), ' to ', time(to), upTo(revision));
  const losses = [
    ...entries.map(({ from, to }) => `Log entries ${from} to ${to} are lost.`),
    ...values.map(({ from, to }) => `Offloaded values for log entries ${from} to ${to ?? 'the newest'} are lost.`),
    lostEnd && 'The newest part of the log is lost.',
    !spans.length && 'Nothing can be restored.',
  ];
  return [
    ...spans.filter(({ from, to }) => from !== to).map(span),
    ...losses.filter(Boolean).map((text) => make('li', { class: 'bad' }, text)),
  ];
}

customElements.define('backups-view', BackupsView);
