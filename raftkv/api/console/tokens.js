// The view in which administrators list, create and revoke tokens. It also shows the roles.

import { read, write, writeJson } from './api.js';
import { copyButton } from './commands.js';
import { ask } from './dialogs.js';
import { Part, button, facts, fill, make, options, section, statusLine, table, textField } from './elements.js';
import { Feed } from './pulse.js';
import { GrantFields, PREFIX_ROLES, describeGrant } from './roles.js';
import { isAdministrator, session } from './session.js';
import { count, counted, moment } from './units.js';

const REST_MS_PER_TOKEN = 10;
const DAY_SECONDS = 86_400;
const LIFETIMES = { 'In 1 day': 1, 'In 30 days': 30, 'In 1 year': 365, Never: 0 };

const describeRate = (rate) => (rate ? `${count(rate)}/s per node` : 'none');
const describeExpiry = (expires) => (expires ? moment(expires) : 'never');
const grantsOf = ({ grants }) => ['Grants', ...grants.map(describeGrant)];
const card = (...rows) => make('dl', { class: 'card' }, facts(rows));

class TokensView extends Part {
  begin(signal) {
    this.tokens = new Map();
    this.note = statusLine();
    this.table = table('Tokens', ['Name', 'ID', 'Grants', 'Rate limit', 'Created', 'Expires', 'Action']);
    const create = button('New token', () => ask('New token', () => this.askToCreate()));
    this.feed = new Feed('The tokens', signal, () => this.load());
    this.replaceChildren(
      section('Tokens', [create], this.note, this.feed.note, this.table),
      isAdministrator() ? make('role-list') : '',
    );
  }

  async load() {
    const { tokens } = await read('/v1/tokens', {}, this.ending.signal);
    tokens.sort((one, other) => one.name.localeCompare(other.name) || one.id.localeCompare(other.id));
    this.tokens = new Map(tokens.map((token) => [token.id, token]));
    fill(this.table, tokens.map(this.row, this));
    return REST_MS_PER_TOKEN * tokens.length;
  }

  row(token) {
    const onclick = () => ask(`Revoke ${token.name}?`, () => this.askToRevoke(token));
    const remark = token.id === session.id ? 'you' : token.identity?.subject;
    return [
      token.id,
      [token.name, remark ? make('span', { class: 'quiet' }, ` (${remark})`) : ''],
      make('code', {}, token.id),
      token.grants.map(describeGrant),
      this.describeLimit(token),
      moment(token.created),
      token.expired ? make('span', { class: 'bad' }, 'expired') : describeExpiry(token.expires),
      button('Revoke…', onclick, { class: 'danger', 'aria-label': `Revoke ${token.name}` }),
    ];
  }

  /** A token's requests also count against the limits of the tokens that it ends with, which may not be listed. */
  describeLimit(token) {
    const chain = new Set([token]);
    for (const each of chain) if (each?.ends_with) chain.add(this.tokens.get(each.ends_with));
    const [lowest] = [...chain].filter((each) => each?.rate).sort((one, other) => one.rate - other.rate);
    const known = describeRate(lowest?.rate) + (lowest && lowest !== token ? `, shared with ${lowest.name}` : '');
    if (!chain.has(undefined)) return known;
    return lowest ? `${known}, or its creator’s if lower` : 'its creator’s, if any';
  }

  async askToCreate() {
    const name = textField({ required: true, autofocus: true });
    const lifetime = make('select', {}, options(Object.keys(LIFETIMES), 'In 30 days'));
    const grants = new GrantFields(await this.roles());
    const rate = make('input', { type: 'number', min: 1, placeholder: 'none' });
    const content = [
      make('label', {}, 'Name', name),
      ...grants.content,
      make('label', {}, 'Expires', lifetime),
      make('label', {}, 'Rate limit', rate, 'operations per second on each node'),
    ];
    const send = async () => {
      const limits = { rate: Number(rate.value), expires_in_seconds: LIFETIMES[lifetime.value] * DAY_SECONDS };
      const request = { name: name.value.trim(), grants: grants.value, ...limits };
      const created = await writeJson('POST', '/v1/tokens', {}, request);
      this.note.say(`Created ${created.name}.`, 'good');
      this.feed.refresh();
      return reveal(created, this.describeLimit(created));
    };
    return { content, buttons: [['create', 'Create', 'main']], send };
  }

  /** Only an administrator of every key may grant the roles that have no prefix. */
  async roles() {
    if (!isAdministrator()) return PREFIX_ROLES;
    return [...PREFIX_ROLES, 'operator', ...(await read('/v1/roles')).roles.map((role) => role.name)];
  }

  async askToRevoke(token) {
    const { tokens } = await read('/v1/tokens');
    const dependents = dependentsOf(token, tokens);
    const endsSession = [token, ...dependents].some(({ id }) => id === session.id);
    const own = endsSession ? ' You will be signed out.' : '';
    const content = [
      card(['ID', make('code', {}, token.id)], ['Created', moment(token.created)], grantsOf(token)),
      make('p', {}, `Clients that use it lose access immediately. This can't be undone.${own}`),
    ];
    const buttons = [['revoke', 'Revoke', 'danger']];
    if (dependents.length) {
      const items = dependents.map(({ id, name }) => make('li', {}, `${name} `, make('code', { class: 'quiet' }, id)));
      content.push(make('b', {}, `This also revokes ${counted(items.length, 'token')}:`), make('ul', {}, items));
      if (!endsSession) buttons.push(['keep', 'Hand them over to me first']);
    }
    const path = `/v1/tokens/${encodeURIComponent(token.id)}`;
    const revoke = async () => {
      const revoked = await write('DELETE', path);
      this.note.say(`Revoked ${[token, ...revoked.dependents].map(({ name }) => name).join(', ')}.`, 'good');
      this.feed.refresh();
    };
    const send = async (choice) => {
      const now = dependentsOf(token, (await read('/v1/tokens')).tokens);
      if (now.some(({ id }) => !dependents.some((shown) => shown.id === id)))
        throw new Error('More tokens depend on this one now. Reopen this dialog');
      return choice === 'keep' ? askToHandOver(path, revoke) : revoke();
    };
    return { content, buttons, send };
  }
}

/** Returns the tokens that end with `token`, directly or through others. */
function dependentsOf(token, tokens) {
  const ending = new Set([token.id]);
  for (const id of ending) tokens.filter((each) => each.ends_with === id).forEach((each) => ending.add(each.id));
  return tokens.filter(({ id }) => id !== token.id && ending.has(id));
}

/** Shows how the tokens would change, hands them to the user, and then calls `revoke`. */
async function askToHandOver(path, revoke) {
  const handOver = (options) => writeJson('POST', `${path}/handover`, {}, { to: session.id, ...options });
  const { tokens } = await handOver({ dry_run: true });
  const list = table('After the handover', ['Token', 'Revoked with', 'Expires', 'Rate limit', 'Will not regain']);
  const rows = tokens.map(({ id, name, ends_with: creator, expires, rate, previous_rate: before, withdrawn }) => [
    ...[id, `${name} (${id})`, creator ? 'your token' : 'no other token', describeExpiry(expires)],
    describeRate(rate) + (rate === before ? '' : ` (was ${describeRate(before)})`),
    withdrawn.map(describeGrant),
  ]);
  fill(list, rows);
  const buttons = [['keep', 'Hand over and revoke', 'danger']];
  return { title: 'Take over these tokens?', content: list, buttons, send: () => handOver().then(revoke) };
}

function reveal({ name, token, warning, grants, expires }, limit) {
  const field = make('input', { value: token, readonly: true, autofocus: true, onfocus: () => field.select() });
  const content = [
    card(grantsOf({ grants }), ['Expires', describeExpiry(expires)], ['Rate limit', limit]),
    make('p', {}, "Copy it now. The cluster stores only a hash, so it can't be shown again."),
    warning && make('p', { class: 'tight' }, warning),
    make('label', { class: 'secret' }, 'Token', field, copyButton(token, () => field.select())),
  ];
  return { title: `The token for ${name}`, content, holds: true };
}

customElements.define('tokens-view', TokensView);
