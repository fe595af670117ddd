// The quotas, with a bar for each limit. An administrator of every key can edit them.

import { read, write, writeJson } from './api.js';
import { ask } from './dialogs.js';
import { Part, bar, button, fill, make, options, section, table, textField } from './elements.js';
import { visibleKey } from './names.js';
import { Feed } from './pulse.js';
import { isAdministrator, managesTokens } from './session.js';
import { bytes, count } from './units.js';

const LIMITS = { prefix: { bytes: 'Size', keys: 'Keys' }, token: { leases: 'Leases', watches: 'Watches per node' } };
const UNITS = { GiB: 2 ** 30, MiB: 2 ** 20, KiB: 2 ** 10, bytes: 1 };
const REST_MS_PER_QUOTA = 10;

class QuotaList extends Part {
  begin(signal) {
    this.feed = new Feed('The quotas', signal, () => this.load(signal));
    this.table = table('Quotas', ['For', 'Use', ...(isAdministrator() ? ['Action'] : [])]);
    const actions = [
      button('New prefix quota', () => this.edit('prefix')),
      managesTokens() && button('New token quota', () => this.edit('token')),
    ];
    this.replaceChildren(section('Quotas', isAdministrator() ? actions : [], this.feed.note, this.table));
  }

  async load(signal) {
    const { prefixes, tokens } = await read('/v1/quotas', {}, signal);
    this.quotas = { prefix: prefixes, token: tokens };
    fill(this.table, [
      ...prefixes.map((quota) => this.row('prefix', quota)),
      ...tokens.map((quota) => this.row('token', quota)),
    ]);
    return REST_MS_PER_QUOTA * (prefixes.length + tokens.length);
  }

  row(kind, quota) {
    const owner = ownerOf(quota);
    const limits = Object.entries(LIMITS[kind]).filter(([what]) => quota[`${what}_max`] !== null);
    const uses = limits.map(([what, label]) => {
      const [used, limit, print] = [quota[what], quota[`${what}_max`], what === 'bytes' ? bytes : count];
      const share = make('b', {}, `${limit ? Math.floor((100 * used) / limit) : 100}%`);
      const text = make(
        'span',
        {},
        make('small', {}, what === 'watches' ? 'Watches on this node' : label),
        ` ${print(used)} of ${print(limit)}`,
      );
      return make('div', {}, text, share, bar(used, limit, `${label} of ${owner}`));
    });
    // The button outlives this reading of the quota.
    const edit = button('Edit…', () => this.edit(kind, this.find(kind, quota[kind])), {
      'aria-label': `Edit the quota of ${owner}`,
    });
    return [
      `${kind} ${quota[kind]}`,
      owner,
      make('div', { class: 'uses' }, uses),
      ...(isAdministrator() ? [edit] : []),
    ];
  }

  find(kind, owner) {
    return this.quotas?.[kind].find((quota) => quota[kind] === owner);
  }

  async edit(kind, quota = null) {
    await ask(quota ? `Quota of ${ownerOf(quota)}` : `New ${kind} quota`, () => this.form(kind, quota));
    await this.feed.refresh();
  }

  async form(kind, quota) {
    const owner = quota ? null : await ownerField(kind);
    const fields = Object.entries(LIMITS[kind]).map(([what, label]) => limitField(what, label, quota?.[`${what}_max`]));
    if (quota) fields[0].element.querySelector('input').autofocus = true;
    const content = [
      owner && make('label', {}, kind === 'prefix' ? 'Prefix' : 'Token', owner),
      ...fields.map(({ element }) => element),
    ];
    const buttons = [['save', 'Save', 'main'], ...(quota ? [['remove', 'Remove the quota', 'danger']] : [])];
    const send = async (choice) => {
      const name = quota ? quota[kind] : owner.value;
      const [path, query] =
        kind === 'prefix'
          ? ['/v1/quotas/prefix', { prefix: name }]
          : [`/v1/quotas/tokens/${encodeURIComponent(name)}`, {}];
      await this.load(this.ending.signal);
      const now = this.find(kind, name);
      if (Object.keys(LIMITS[kind]).some((what) => now?.[`${what}_max`] !== quota?.[`${what}_max`]))
        throw new Error(
          quota ? 'This quota was changed by another client. Reopen it' : `This ${kind} already has a quota. Edit it`,
        );
      const limits = fields.map(({ entry }) => entry());
      if (choice === 'remove') await write('DELETE', path, query);
      else if (limits.every(([, limit]) => limit === null)) throw new Error('Enter at least one limit');
      else await writeJson('PUT', path, query, Object.fromEntries(limits));
    };
    return { content, buttons, send };
  }
}

const ownerOf = ({ token, name, prefix }) =>
  token ? `token ${name ? `${name} (${token})` : token}` : visibleKey(prefix) || 'every key';

async function ownerField(kind) {
  // A forgotten prefix must not limit every key.
  if (kind === 'prefix') return textField({ required: true, autofocus: true });
  const { tokens } = await read('/v1/tokens');
  const choices = tokens.map(({ id, name }) => make('option', { value: id }, `${name} (${id})`));
  return make('select', { required: true, autofocus: true }, make('option', { value: '' }, 'Choose…'), choices);
}

/** A size appears in the largest unit that divides it, so that saving it unchanged rounds nothing. */
function limitField(what, label, limit) {
  const isSize = what === 'bytes';
  const name = isSize ? Object.keys(UNITS).find((each) => (limit || UNITS.MiB) % UNITS[each] === 0) : 'bytes';
  const value = limit == null ? null : limit / UNITS[name];
  const amount = make('input', { type: 'number', min: 0, step: isSize ? 'any' : 1, placeholder: 'no limit', value });
  const unit = make('select', { 'aria-label': 'Unit', hidden: !isSize }, options(Object.keys(UNITS), name));
  return {
    element: make('div', { class: 'tools' }, make('label', {}, label, amount), unit),
    entry: () => [`${what}_max`, amount.value === '' ? null : Math.round(amount.value * UNITS[unit.value])],
  };
}

customElements.define('quota-list', QuotaList);
