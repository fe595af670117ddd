// The view in which administrators list, create and revoke tokens. It also shows the roles.

import { read, write, writeJson } from './api.js';
import { choose, submit } from './dialogs.js';
import { Part, facts, fill, make, section, table } from './elements.js';
import { Feed } from './pulse.js';
import { GrantFields, PREFIX_ROLES, describeGrant } from './roles.js';
import { isAdministrator, session } from './session.js';
import { count, counted, moment } from './units.js';

const REST_MS_PER_TOKEN = 10;
const DAY_SECONDS = 86_400;
const LIFETIMES = { 'In 1 day': 1, 'In 30 days': 30, 'In 1 year': 365, Never: 0 };

const describeRate = (rate) => (rate ? `${count(rate)}/s per node` : 'none');
const describeExpiry = (expires) => (expires ? moment(expires) : 'never');

class TokensView extends Part {
  begin(signal) {
    this.note = make('p', { class: 'note', role: 'status' });
    this.table = table('Tokens', ['Name', 'ID', 'Grants', 'Rate limit', 'Created', 'Expires', 'Action']);
    const create = make('button', { type: 'button', onclick: () => this.attempt(this.create()) }, 'New token');
    this.feed = new Feed('The tokens', signal, () => this.load());
    this.replaceChildren(
      section('Tokens', [create], this.note, this.feed.note, this.table),
      isAdministrator() ? make('role-list') : '',
    );
  }

  attempt(action) {
    return action.catch((problem) => this.say(problem.message, 'bad'));
  }

  async load() {
    const { tokens } = await read('/v1/tokens', {}, this.ending.signal);
    tokens.sort((one, other) => one.name.localeCompare(other.name) || one.id.localeCompare(other.id));
    fill(
      this.table,
      tokens.map((token) => this.row(token)),
    );
    return REST_MS_PER_TOKEN * tokens.length;
  }

  row(token) {
    const onclick = () => this.attempt(this.revoke(token));
    const remark = token.id === session.id ? 'you' : token.identity?.subject;
    return [
      token.id,
      [token.name, remark ? make('span', { class: 'quiet' }, ` (${remark})`) : ''],
      make('code', {}, token.id),
      token.grants.map(describeGrant),
      describeRate(token.rate),
      moment(token.created),
      token.expired ? make('span', { class: 'bad' }, 'expired') : describeExpiry(token.expires),
      make('button', { type: 'button', class: 'danger', 'aria-label': `Revoke ${token.name}`, onclick }, 'Revoke…'),
    ];
  }

  async create() {
    const name = make('input', { required: true, autofocus: true, autocomplete: 'off', spellcheck: 'false' });
    const lifetimes = Object.entries(LIFETIMES).map(([label, days]) =>
      make('option', { value: days, selected: days === 30 }, label),
    );
    const lifetime = make('select', {}, lifetimes);
    const grants = new GrantFields(await this.roles());
    const rate = make('input', { type: 'number', min: 1, placeholder: 'none' });
    const fields = [
      make('label', {}, 'Name', name),
      grants.element,
      make('label', {}, 'Expires', lifetime),
      make('label', {}, 'Rate limit', rate, 'operations per second on each node'),
    ];
    const created = await submit('New token', fields, [['create', 'Create', 'main']], () => {
      const request = {
        name: name.value.trim(),
        grants: grants.value,
        rate: Number(rate.value),
        expires_in_seconds: lifetime.value * DAY_SECONDS,
      };
      return writeJson('POST', '/v1/tokens', {}, request);
    });
    if (!created) return;
    this.feed.refresh();
    await reveal(created);
    this.say(`Created ${created.name}.`, 'good');
  }

  /** Only an administrator of every key may grant the roles that have no prefix. */
  async roles() {
    if (!isAdministrator()) return PREFIX_ROLES;
    return [...PREFIX_ROLES, 'operator', ...(await read('/v1/roles')).roles.map((role) => role.name)];
  }

  async revoke(token) {
    const { tokens } = await read('/v1/tokens');
    const dependents = dependentsOf(token, tokens);
    const endsSession = [token, ...dependents].some(({ id }) => id === session.id);
    const own = endsSession ? ' You will be signed out.' : '';
    const content = [make('p', {}, `Clients that use it lose access immediately. This can't be undone.${own}`)];
    const buttons = [['revoke', 'Revoke', 'danger']];
    if (dependents.length) {
      const items = dependents.map(({ id, name }) => make('li', {}, `${name} `, make('code', { class: 'quiet' }, id)));
      content.push(make('b', {}, `This also revokes ${counted(items.length, 'token')}:`), make('ul', {}, items));
      if (!endsSession) buttons.push(['keep', 'Hand them over to me first']);
    }
    const path = `/v1/tokens/${encodeURIComponent(token.id)}`;
    const revoked = await submit(`Revoke ${token.name}?`, content, buttons, async (choice) => {
      const now = dependentsOf(token, (await read('/v1/tokens')).tokens);
      if (now.some(({ id }) => !dependents.some((shown) => shown.id === id)))
        throw new Error('More tokens depend on this one now. Reopen this dialog');
      if (choice === 'keep' && !(await handOver(path))) return null;
      return write('DELETE', path);
    });
    if (revoked)
      this.say(`Revoked ${[token, ...revoked.dependents].map(({ name }) => name).join(', ')}.`, 'good');
    await this.feed.refresh();
  }

  say(text, kind) {
    this.note.className = `note ${kind}`;
    this.note.textContent = text;
  }
}

/** Returns the tokens that end with `token`, directly or through others. */
function dependentsOf(token, tokens) {
  const ending = new Set([token.id]);
  for (const id of ending) tokens.filter((each) => each.ends_with === id).forEach((each) => ending.add(each.id));
  return tokens.filter(({ id }) => id !== token.id && ending.has(id));
}

/** Shows how the tokens would change, and hands them to the user. Returns null if the user cancels. */
async function handOver(path) {
  const send = (options) => writeJson('POST', `${path}/handover`, {}, { to: session.id, ...options });
  const { tokens } = await send({ dry_run: true });
  const list = table('After the handover', ['Token', 'Revoked with', 'Expires', 'Rate limit', 'Will not regain']);
  const rows = tokens.map(({ id, name, ends_with: creator, expires, rate, previous_rate: before, withdrawn }) => [
    ...[id, name, creator ? 'your token' : 'no other token', describeExpiry(expires)],
    describeRate(rate) + (rate === before ? '' : ` (was ${describeRate(before)})`),
    withdrawn.map(describeGrant),
  ]);
  fill(list, rows);
  return (await choose('Take over these tokens?', list, [['keep', 'Hand over and revoke', 'danger']])) && send();
}

function reveal({ name, token, warning, grants, expires, rate }) {
  const field = make('input', { value: token, readonly: true, autofocus: true, onfocus: () => field.select() });
  const copy = async ({ target }) => {
    await navigator.clipboard.writeText(token);
    target.textContent = 'Copied';
  };
  const scope = [
    ['Grants', ...grants.map(describeGrant)],
    ['Expires', describeExpiry(expires)],
    ['Rate limit', describeRate(rate)],
  ];
  const content = make(
    'div',
    { class: 'fields secret' },
    make('dl', { class: 'card' }, facts(scope)),
    make('p', {}, "Copy it now. The cluster stores only a hash, so it can't be shown again."),
    warning && make('p', { class: 'tight' }, warning),
    // Browsers offer the clipboard only on HTTPS and localhost.
    make('label', {}, 'Token', field, navigator.clipboard && make('button', { type: 'button', onclick: copy }, 'Copy')),
  );
  return choose(`The token for ${name}`, content, [], 'Done');
}

customElements.define('tokens-view', TokensView);
