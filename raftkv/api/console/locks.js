// The view of locks, elections and leases.

import { read, readPages, write } from './api.js';
import { ask } from './dialogs.js';
import { Part, button, fill, make, section, table } from './elements.js';
import { addressOf, visibleKey } from './names.js';
import { Feed, restAfterScan } from './pulse.js';
import { may, readable, scopeNote } from './session.js';
import { count, counted, seconds } from './units.js';
import { visible } from './values.js';

const PAGE = 20;
const KEYS_SHOWN = 3;
const WAITERS_SHOWN = 5;
const REST_MS_PER_ROW = 500; // Each row takes a request for its lease.

class LocksView extends Part {
  begin(signal) {
    const locks = ['Name', 'Holder', 'Token', 'Lease expires in', 'Waiting'];
    this.lists = [
      pagedList('Locks and elections', locks, signal, (limit) => this.readLocks(limit, signal)),
      pagedList('Leases', ['Lease', 'Expires in', 'Keys', 'Action'], signal, (limit) => this.readLeases(limit, signal)),
    ];
    this.replaceChildren(scopeNote(), ...this.lists.map(({ element }) => element));
  }

  async readLocks(limit, signal) {
    const pages = await Promise.all(
      readable().map((prefix) => readPages('/v1/locks', ['locks'], { prefix }, limit, signal)),
    );
    const locks = pages.flatMap((page) => page.locks);
    // Only a leader knows when a lease ends, and the holder is worth showing without that.
    const row = async (lock) => lockRow(lock, await readLease(lock.lease, signal).catch(() => null));
    return {
      rows: await Promise.all(locks.slice(0, limit).map(row)),
      more: locks.length > limit || pages.some(({ more }) => more),
    };
  }

  async readLeases(limit, signal) {
    const { leases: listed, more } = await readPages('/v1/leases', ['leases'], {}, limit, signal);
    const leases = await Promise.all(listed.map(({ id }) => readLease(id, signal)));
    return { rows: leases.filter(Boolean).map((lease) => this.leaseRow(lease)), more };
  }

  leaseRow(lease) {
    const links = lease.keys.slice(0, KEYS_SHOWN).map((key) => make('a', { href: addressOf(key) }, visibleKey(key)));
    const others = lease.keys_total - links.length;
    const label = `Revoke lease ${lease.id}`;
    const mayRevoke = lease.keys.every((key) => may('write', key));
    return [
      lease.id,
      make('code', {}, lease.id),
      `${seconds(lease.expires_in_ms / 1000)} of ${seconds(lease.ttl_ms / 1000)}`,
      [...links.flatMap((link) => [link, ' ']), others > 0 ? `and ${others} more` : ''],
      mayRevoke ? button('Revoke…', () => this.end(lease), { class: 'danger', 'aria-label': label }) : '',
    ];
  }

  async end({ id }) {
    await ask(`Revoke lease ${id}?`, async () => {
      const lease = await readLease(id, this.ending.signal); // It may have gained keys since it was listed.
      if (!lease) throw new Error('This lease has already ended');
      const warning = `This deletes ${counted(lease.keys_total, 'key')}. Locks held with this lease are released.`;
      const send = async () => {
        const now = await readLease(id, this.ending.signal);
        if (now?.keys_total > lease.keys_total || now?.keys.some((key) => !lease.keys.includes(key)))
          throw new Error('More keys have been attached to this lease. Reopen this dialog');
        if (now) await write('DELETE', `/v1/leases/${id}`);
      };
      return { content: make('p', {}, warning), buttons: [['end', 'Revoke lease', 'danger']], send };
    });
    for (const { feed } of this.lists) feed.refresh();
  }
}

/** A table that grows on request. `load` returns up to so many `rows`, and whether there are `more`. */
function pagedList(title, columns, signal, load) {
  let limit = PAGE;
  const list = table(title, columns);
  const shown = make('span', { class: 'quiet' });
  const grow = () => {
    limit += PAGE;
    feed.refresh();
  };
  const footer = make('div', { class: 'tools', hidden: true }, shown, button('Show more', grow));
  const feed = new Feed(title, signal, async () => {
    const { rows, more } = await load(limit);
    fill(list, rows);
    shown.textContent = `Showing the first ${rows.length}.`;
    footer.hidden = !more;
    return restAfterScan() + REST_MS_PER_ROW * rows.length;
  });
  return { feed, element: section(title, [], feed.note, list, footer) };
}

/** Returns a lease with its keys, or null if it has ended. */
async function readLease(id, signal) {
  try {
    return await read(`/v1/leases/${id}`, {}, signal);
  } catch (problem) {
    if (problem.code !== 'lease_not_found') throw problem;
    return null;
  }
}

function lockRow({ name, value, token, lease: id, waiting, waiters }, lease) {
  const next = waiting.slice(0, WAITERS_SHOWN).map((claim) => visible(claim.value || claim.lease));
  return [
    name,
    make('a', { href: addressOf(`${name}/${id}`) }, visibleKey(name)),
    value ? visible(value) : make('span', { class: 'quiet' }, value === null ? 'too long to show' : 'no name given'),
    `${token}`,
    lease ? seconds(lease.expires_in_ms / 1000) : 'unknown',
    waiters ? `${count(waiters)}: ${next.join(', ')}${waiters > next.length ? ', …' : ''}` : 'nobody',
  ];
}

customElements.define('locks-view', LocksView);
