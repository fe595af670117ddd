// The view of who uses what: the largest folders, the clients of this node, and the quotas.
//
// Counting folders reads every key, so it happens only on request. The other two tables follow the node.

import { read } from './api.js';
import { Part, bar, button, fill, make, section, table, textField } from './elements.js';
import { visibleKey } from './names.js';
import { Feed, pulse } from './pulse.js';
import { readable, scopeNote } from './session.js';
import { bytes, count, counted, rate } from './units.js';
import './quotas.js';

const CLIENTS_SHOWN = 20;
const COUNT_S = 9; // `read` gives up after 10 s, and the node's error says more.
const REST_MS_PER_CONNECTION = 1;
const HELD = ['connections', 'streams', 'watches', 'waiters', 'leases'];

class UsageView extends Part {
  begin(signal) {
    this.earlier = new Map(); // the previous reading of each node, because a load balancer may switch between them
    this.path = readable()[0] ?? '';
    this.field = textField({ value: this.path, placeholder: 'every key' });
    this.total = make('p', { class: 'quiet', role: 'status' });
    this.folders = table('Largest folders', ['Folder', 'Keys', 'Size', 'Share']);
    this.clients = table('Clients', [
      ...['Client', 'Requests/s', 'Busy'],
      ...['Connections', 'Streams', 'Watches', 'Waiters', 'Leases', 'Buffers'],
    ]);
    this.scope = make('p', { class: 'quiet' });
    this.counts = new Feed('The sizes', signal, () => this.loadFolders(signal));
    const clients = new Feed('The clients', signal, () => this.loadClients(signal));
    const onsubmit = (event) => {
      event.preventDefault();
      this.open(this.field.value);
    };
    const form = make(
      'form',
      { class: 'tools', onsubmit },
      make('label', {}, 'Prefix', this.field),
      make('button', {}, 'Count'),
    );
    const prefixes = scopeNote((prefix) => this.open(prefix));
    this.replaceChildren(
      make('quota-list'),
      section('Largest folders', [form], prefixes, this.total, this.counts.note, this.folders),
      section('Clients of this node', [], this.scope, clients.note, this.clients),
    );
  }

  open(prefix) {
    this.path = this.field.value = prefix;
    this.counts.refresh();
  }

  async loadFolders(signal) {
    const usage = await read('/v1/usage', { prefix: this.path, timeout: COUNT_S }, signal);
    const { folders, folders_total: all } = usage;
    const part = folders.length < all ? ` Showing the largest ${folders.length} of ${count(all)} folders.` : '';
    const total = `${counted(usage.keys, 'key')}, with ${bytes(usage.bytes)} of keys and values`;
    const memory =
      !usage.prefix && pulse.status ? ` They count as ${bytes(pulse.status.bytes)} toward the cluster quota.` : '';
    this.total.textContent = `${visibleKey(usage.prefix) || 'The cluster'} has ${total}.${memory}${part}`;
    const rows = folders.map(({ prefix, keys, bytes: size }) => [
      prefix,
      button(visibleKey(prefix), () => this.open(prefix), { class: 'link' }),
      count(keys),
      bytes(size),
      bar(size, usage.bytes, 'Share of total size', false),
    ]);
    const [keys, size] = ['keys', 'bytes'].map((name) => folders.reduce((rest, each) => rest - each[name], usage[name]));
    if (keys > 0) {
      const name = part ? 'Other folders, and keys directly in this one' : 'Keys directly in this folder';
      rows.push(['', name, count(keys), bytes(size), bar(size, usage.bytes, 'Share of total size', false)]);
    }
    fill(this.folders, rows);
    return Infinity;
  }

  async loadClients(signal) {
    const { node, clients } = await read('/v1/usage/clients', {}, signal);
    const now = { at: performance.now() / 1000, clients: new Map(clients.map((each) => [each.client, each])) };
    const loads = clients.map((each) => withRates(each, this.earlier.get(node), now.at)).filter(weight);
    this.earlier.set(node, now);
    loads.sort((one, other) => weight(other) - weight(one));
    fill(this.clients, loads.slice(0, CLIENTS_SHOWN).map(clientRow));
    const which =
      loads.length > CLIENTS_SHOWN ? `busiest ${CLIENTS_SHOWN} of the ${count(loads.length)} clients` : 'clients';
    this.scope.textContent = `Only the ${which} of ${node}; “raftkv usage” reports totals for all nodes. Busy is the share of time spent on long requests.`;
    return REST_MS_PER_CONNECTION * clients.reduce((sum, each) => sum + each.connections, 0);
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

customElements.define('usage-view', UsageView);
