// Locks and elections with their holders, and the leases that they and other keys hang on.
//
// The API has no list of locks. It doesn't need one: a lock's key is named after the lease that it hangs on, so the
// leases lead to the locks.

import { read, write } from './api.js';
import { choose } from './dialogs.js';
import { Part, fill, make, table } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { may } from './session.js';
import { counted, seconds } from './units.js';
import { visible } from './values.js';

const PAGE = 50;
const KEYS_SHOWN = 3;

class LocksView extends Part {
  begin(signal) {
    this.limit = PAGE;
    this.known = new Map(); // the leases of the last look, by their ids
    this.note = make('p', { class: 'note', role: 'status' });
    this.locks = table('Locks and elections', ['Name', 'Holder', 'Token', 'Lease ends in', 'Waiting']);
    this.leases = table('Leases', ['Lease', 'Ends in', 'Keys', 'Action']);
    this.more = make('button', { type: 'button', hidden: true, onclick: () => this.showMore() }, 'Show more leases');
    this.replaceChildren(
      this.note,
      make('h2', {}, 'Locks and elections'),
      this.locks,
      make('h2', {}, 'Leases'),
      make('p', { class: 'quiet' }, 'Keys go when their lease ends, unless their owner keeps it alive.'),
      this.leases,
      this.more,
    );
    pulse.addEventListener('look', () => this.look(signal), { signal });
    this.look(signal);
  }

  showMore() {
    this.limit += PAGE;
    return this.look(this.ending.signal);
  }

  async look(signal) {
    if (this.looking) return;
    this.looking = true;
    try {
      const { leases, next_cursor: more } = await read('/v1/leases', { limit: this.limit }, signal);
      const full = (await Promise.all(leases.map((lease) => this.withKeys(lease, signal)))).filter(Boolean);
      this.known = new Map(full.map((lease) => [lease.id, lease]));
      const names = [...new Set(full.flatMap(locksOf))].filter(fitsPath).sort();
      const locks = await Promise.all(
        names.map(async (name) => [name, await read(`/v1/locks/${encodeURIComponent(name)}`, {}, signal)]),
      );
      const left = new Map(full.map((lease) => [lease.id, lease.expires_in_ms]));
      fill(
        this.locks,
        locks.filter(([, lock]) => lock.token !== null).map(([name, lock]) => lockRow(name, lock, left)),
      );
      fill(
        this.leases,
        full.map((lease) => this.leaseRow(lease)),
      );
      this.more.hidden = !more;
      this.note.textContent = '';
    } catch (problem) {
      this.note.textContent = signal.aborted ? '' : `This list can't be read now: ${problem.message}`;
    }
    this.looking = false;
  }

  /** Null if the lease has ended since it was listed. */
  async withKeys(lease, signal) {
    const known = this.known.get(lease.id);
    if (known?.keys_total === lease.keys_total) return { ...lease, keys: known.keys };
    try {
      return { ...lease, keys: (await read(`/v1/leases/${lease.id}`, {}, signal)).keys };
    } catch (problem) {
      if (problem.code !== 'lease_not_found') throw problem;
      return null;
    }
  }

  leaseRow(lease) {
    const shown = lease.keys.slice(0, KEYS_SHOWN).map((key) => make('a', { href: addressOf(key) }, visibleKey(key)));
    const others = lease.keys_total - shown.length;
    const ends = lease.keys.every((key) => may('write', key));
    const end = make(
      'button',
      { type: 'button', class: 'danger', 'aria-label': `End lease ${lease.id}`, onclick: () => this.end(lease) },
      'End…',
    );
    return [
      lease.id,
      make('code', {}, lease.id),
      `${seconds(lease.expires_in_ms / 1000)} of ${seconds(lease.ttl_ms / 1000)}`,
      [...shown.flatMap((link) => [link, ' ']), others > 0 ? `and ${others} more` : ''],
      ends ? end : '',
    ];
  }

  async end(lease) {
    const what = `This deletes ${counted(lease.keys_total, 'key')}. Whoever holds a lock with this lease loses it.`;
    if (!(await choose(`End lease ${lease.id}?`, make('p', {}, what), [['end', 'End lease', 'danger']]))) return;
    await write('DELETE', `/v1/leases/${lease.id}`);
    await this.look(this.ending.signal);
  }
}

/** The locks that a lease holds or waits for. */
function locksOf(lease) {
  const end = `/${lease.id}`;
  return lease.keys
    .filter((key) => key.endsWith(end) && key.length > end.length)
    .map((key) => key.slice(0, -end.length));
}

/** A browser takes the name `..` for the folder above, however it is written. */
const fitsPath = (name) => name.isWellFormed() && name !== '.' && name !== '..';

function lockRow(name, lock, left) {
  const waiting = lock.waiting.map((claim) => visible(claim.value || claim.lease)).join(', ');
  const ms = left.get(lock.lease);
  return [
    name,
    make('a', { href: addressOf(`${name}/${lock.lease}`) }, visibleKey(name)),
    visible(lock.value) || make('span', { class: 'quiet' }, 'no name given'),
    `${lock.token}`,
    ms === undefined ? '' : seconds(ms / 1000),
    lock.waiting.length ? `${lock.waiting.length}: ${waiting}` : 'nobody',
  ];
}

customElements.define('locks-view', LocksView);
