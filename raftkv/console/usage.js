// The view of who uses what: the largest folders, the clients of this node, and the quotas.
//
// Counting folders reads every key, so it happens only on request. The other two tables follow the node.

import { read } from './api.js';
import { Part, fill, make, table } from './elements.js';
import { visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { readable } from './session.js';
import { bytes, count, rate } from './units.js';

const CLIENTS_SHOWN = 20;
const COUNT_S = 9; // `read` gives up after 10 s, and the node's error says more.
const NEARLY_FULL = 0.8; // as in the alert
const HELD = ['connections', 'streams', 'watches', 'waiters', 'leases'];

class UsageView extends Part {
  begin(signal) {
    this.earlier = null; // the previous reading of the clients, for rates
    this.note = make('p', { class: 'note', role: 'status' });
    this.field = make('input', { type: 'text', autocomplete: 'off', spellcheck: 'false' });
    this.total = make('p', { class: 'quiet', role: 'status' });
    this.folders = table('Largest folders', ['Folder', 'Keys', 'Size']);
    this.clients = table('Clients', [
      ...['Client', 'Requests/s', 'Busy'],
      ...['Connections', 'Streams', 'Watches', 'Waiters', 'Leases', 'Buffers'],
    ]);
    this.quotas = table('Quotas', ['For', 'What', 'Used', 'Limit', 'Full']);
    const submit = (event) => {
      event.preventDefault();
      this.countKeys(this.field.value);
    };
    this.replaceChildren(
      this.note,
      make('h2', {}, 'Largest folders'),
      make('form', { onsubmit: submit }, make('label', {}, 'Prefix ', this.field), ' ', make('button', {}, 'Count')),
      this.total,
      this.folders,
      make('h2', {}, 'Clients of this node'),
      make('p', { class: 'quiet' }, 'Busy is the share of time that long requests take. “raftkv usage” adds up all nodes.'),
      this.clients,
      make('h2', {}, 'Quotas'),
      this.quotas,
    );
    pulse.addEventListener('poll', () => this.refresh(signal), { signal });
    this.refresh(signal);
    this.countKeys(readable()[0] ?? '');
  }

  async countKeys(prefix) {
    this.counting?.abort();
    this.counting = new AbortController();
    const signal = AbortSignal.any([this.counting.signal, this.ending.signal]);
    this.field.value = prefix;
    this.total.textContent = 'Counting…';
    try {
      const usage = await read('/v1/usage', { prefix, timeout: COUNT_S }, signal);
      this.total.textContent = `Keys: ${count(usage.keys)}. Size: ${bytes(usage.bytes)}. Folders: ${count(usage.folders_total)}.`;
      fill(
        this.folders,
        usage.folders.map((folder) => this.folderRow(folder)),
      );
    } catch (problem) {
      if (signal.aborted) return;
      this.total.textContent = `These keys can't be counted: ${problem.message}`;
      fill(this.folders, []);
    }
  }

  folderRow({ prefix, keys, bytes: size }) {
    const open = make('button', { type: 'button', onclick: () => this.countKeys(prefix) }, visibleKey(prefix));
    return [prefix, open, count(keys), bytes(size)];
  }

  async refresh(signal) {
    if (this.refreshing) return;
    this.refreshing = true;
    try {
      const { clients } = await read('/v1/usage/clients', {}, signal);
      const now = { at: performance.now() / 1000, clients: new Map(clients.map((each) => [each.client, each])) };
      const loads = clients.map((each) => withRates(each, this.earlier, now.at)).filter(weight);
      this.earlier = now;
      loads.sort((one, other) => weight(other) - weight(one));
      fill(this.clients, loads.slice(0, CLIENTS_SHOWN).map(clientRow));
      fill(this.quotas, quotaRows(await read('/v1/quotas', {}, signal)));
      this.note.textContent = '';
    } catch (problem) {
      this.note.textContent = signal.aborted ? '' : `The usage can't be read now: ${problem.message}`;
    }
    this.refreshing = false;
  }
}

/** Adds the rates since the earlier reading, which are 0 if there is none. */
function withRates(client, earlier, at) {
  const before = earlier?.clients.get(client.client);
  const perSecond = (name) => (earlier ? Math.max(0, client[name] - (before?.[name] ?? 0)) / (at - earlier.at) : 0);
  return { ...client, rate: perSecond('requests'), busy: perSecond('busy_seconds') };
}

/** Ranks the clients as `raftkv usage` does. */
const weight = (load) =>
  HELD.reduce((sum, name) => sum + load[name], load.rate + load.buffer_bytes / 10_000 + load.busy * 10_000);

function clientRow(load) {
  return [
    load.client,
    [load.name ? `${load.name} ` : '', make('code', {}, load.client)],
    rate(load.rate),
    `${Math.round(100 * load.busy)}%`,
    ...HELD.map((name) => count(load[name])),
    bytes(load.buffer_bytes),
  ];
}

function quotaRows({ prefixes, tokens }) {
  const owners = [
    ...prefixes.map((quota) => [visibleKey(quota.prefix) || 'every key', quota]),
    ...tokens.map((quota) => [`token ${quota.name ?? ''} ${quota.token}`, quota]),
  ];
  return owners.flatMap(([owner, quota]) =>
    ['bytes', 'keys', 'leases', 'watches']
      .filter((what) => quota[`${what}_max`] != null)
      .map((what) => {
        const [used, limit, text] = [quota[what], quota[`${what}_max`], what === 'bytes' ? bytes : count];
        const full = limit ? `${Math.floor((100 * used) / limit)}%` : '';
        const mark = make('span', { class: used >= NEARLY_FULL * limit && 'bad' }, full);
        return [`${what} ${owner}`, owner, what, text(used), text(limit), mark];
      }),
  );
}

customElements.define('usage-view', UsageView);
