// The view of locks, elections and leases.
//
// The API has no list of locks. A lock's key is named after its lease, so the list of leases leads to the locks.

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
    this.known = new Map(); // the leases of the last refresh, by id
    this.note = make('p', { class: 'note', role: 'status' });
    this.locks = table('Locks and elections', ['Name', 'Holder', 'Token', 'Lease ends in', 'Waiting']);
    this.leases = table('Leases', ['Lease', 'Ends in', 'Keys', 'Action']);
    this.more = make('button', { type: 'button', hidden: true, onclick: () => this.showMore() }, 'Show more leases');
    this.replaceChildren(
      this.note,
      make('h2', {}, 'Locks and elections'),
      this.locks,
      make('h2', {}, 'Leases'),
      make('p', { class: 'quiet' }, 'Keys are deleted when their lease expires or is revoked.'),
      this.leases,
      this.more,
    );
    pulse.addEventListener('poll', () => this.refresh(signal), { signal });
    this.refresh(signal);
  }

  showMore() {
    this.limit += PAGE;
    return this.refresh(this.ending.signal);
  }

  async refresh(signal) {
    if (this.refreshing) return;
    this.refreshing = true;
    try {
      const { leases, more } = await this.readLeases(signal);
      const detailed = (await Promise.all(leases.map((lease) => this.withKeys(lease, signal)))).filter(Boolean);
      this.known = new Map(detailed.map((lease) => [lease.id, lease]));
      const names = [...new Set(detailed.flatMap(locksOf))].filter(fitsPath).sort();
      const locks = await Promise.all(
        names.map(async (name) => [name, await read(`/v1/locks/${encodeURIComponent(name)}`, {}, signal)]),
      );
      const remainingMs = new Map(detailed.map((lease) => [lease.id, lease.expires_in_ms]));
      fill(
        this.locks,
        locks.filter(([, lock]) => lock.token !== null).map(([name, lock]) => lockRow(name, lock, remainingMs)),
      );
      fill(
        this.leases,
        detailed.map((lease) => this.leaseRow(lease)),
      );
      this.more.hidden = !more;
      this.note.textContent = '';
    } catch (problem) {
      this.note.textContent = signal.aborted ? '' : `This list can't be read now: ${problem.message}`;
    }
    this.refreshing = false;
  }

  async readLeases(signal) {
    const leases = [];
    let cursor = null;
    do {
      const page = await read('/v1/leases', { limit: this.limit - leases.length, cursor }, signal);
      leases.push(...page.leases);
      cursor = page.next_cursor;
    } while (cursor && leases.length < this.limit);
    return { leases, more: Boolean(cursor) };
  }

  /** Adds the keys to a lease. Returns null if it has ended since it was listed. */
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
    const links = lease.keys.slice(0, KEYS_SHOWN).map((key) => make('a', { href: addressOf(key) }, visibleKey(key)));
    const others = lease.keys_total - links.length;
    const mayRevoke = lease.keys.every((key) => may('write', key));
    const end = make(
      'button',
      { type: 'button', class: 'danger', 'aria-label': `End lease ${lease.id}`, onclick: () => this.end(lease) },
      'End…',
    );
    return [
      lease.id,
      make('code', {}, lease.id),
      `${seconds(lease.expires_in_ms / 1000)} of ${seconds(lease.ttl_ms / 1000)}`,
      [...links.flatMap((link) => [link, ' ']), others > 0 ? `and ${others} more` : ''],
      mayRevoke ? end : '',
    ];
  }

  async end(lease) {
    const warning = `This deletes ${counted(lease.keys_total, 'key')}. Locks that are held with this lease are released.`;
    if (!(await choose(`End lease ${lease.id}?`, make('p', {}, warning), [['end', 'End lease', 'danger']]))) return;
    await write('DELETE', `/v1/leases/${lease.id}`);
    await this.refresh(this.ending.signal);
  }
}

/** Returns the names of the locks that a lease holds or waits for. */
function locksOf(lease) {
  const end = `/${lease.id}`;
  return lease.keys
    .filter((key) => key.endsWith(end) && key.length > end.length)
    .map((key) => key.slice(0, -end.length));
}

/** Browsers resolve `.` and `..` in a path, even if they are percent-encoded. */
const fitsPath = (name) => name.isWellFormed() && name !== '.' && name !== '..';

function lockRow(name, lock, remainingMs) {
  const waiting = lock.waiting.map((claim) => visible(claim.value || claim.lease)).join(', ');
  const ms = remainingMs.get(lock.lease);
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
