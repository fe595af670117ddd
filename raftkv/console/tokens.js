// The view in which administrators list, create and revoke tokens.

import { read, write, writeOnce } from './api.js';
import { choose } from './dialogs.js';
import { Part, fill, make, table } from './elements.js';
import { visibleKey } from './names.js';
import { pulse } from './pulse.js';
import { session } from './session.js';
import { moment } from './units.js';

const PREFIX_ROLES = ['read', 'write', 'admin'];
const DAY_SECONDS = 86_400;
const LIFETIMES = { 'In 1 day': 1, 'In 30 days': 30, 'In 1 year': 365, Never: 0 };

class TokensView extends Part {
  begin(signal) {
    this.note = make('p', { class: 'note', role: 'status' });
    this.table = table('Tokens', ['Name', 'ID', 'Grants', 'Created', 'Expires', 'Action']);
    const create = make('button', { type: 'button', onclick: () => this.attempt(this.create()) }, 'New token');
    this.replaceChildren(make('div', { class: 'tools' }, make('h2', {}, 'Tokens'), create), this.note, this.table);
    // Tokens don't change the store's revision, so there is no change to wait for.
    pulse.addEventListener('poll', () => this.load().catch(() => {}), { signal });
    this.attempt(this.load());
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
  }

  row(token) {
    const onclick = () => this.attempt(this.revoke(token));
    const remark = token.id === session.id ? 'you' : token.identity?.subject;
    return [
      token.id,
      [token.name, remark ? make('span', { class: 'quiet' }, ` (${remark})`) : ''],
      make('code', {}, token.id),
      token.grants.map(describeGrant),
      moment(token.created),
      token.expired ? make('span', { class: 'bad' }, 'expired') : token.expires ? moment(token.expires) : 'never',
      make('button', { type: 'button', class: 'danger', 'aria-label': `Revoke ${token.name}`, onclick }, 'Revoke…'),
    ];
  }

  async create() {
    const form = new TokenForm(await this.roles());
    // The form keeps its content, so that a rejected request can be corrected.
    while (await choose('New token', form.element, [['create', 'Create', 'main']])) {
      try {
        const created = await writeOnce('POST', '/v1/tokens', form.request);
        await reveal(created);
        this.say(`Created ${created.name}.`, 'good');
        break;
      } catch (problem) {
        const unknown = problem.outcome === 'unknown' ? ' It may have been created: check the list.' : '';
        form.note.textContent = `${problem.message}.${unknown}`;
      }
    }
    await this.load();
  }

  /** Only an administrator of every key may grant the roles that have no prefix. */
  async roles() {
    if (!session.grants.some(({ role, prefix }) => role === 'admin' && prefix === '')) return PREFIX_ROLES;
    return [...PREFIX_ROLES, 'operator', ...(await read('/v1/roles')).roles.map((role) => role.name)];
  }

  async revoke(token) {
    const own = token.id === session.id ? ' It is the token that you are signed in with.' : '';
    const warning = make('p', {}, `Clients that use it lose access immediately. This can't be undone.${own}`);
    if (!(await choose(`Revoke ${token.name}?`, warning, [['revoke', 'Revoke', 'danger']]))) return;
    await write('DELETE', `/v1/tokens/${encodeURIComponent(token.id)}`);
    this.say(`Revoked ${token.name}.`, 'good');
    await this.load();
  }

  say(text, kind) {
    this.note.className = `note ${kind}`;
    this.note.textContent = text;
  }
}

class TokenForm {
  constructor(roles) {
    this.roles = roles;
    this.name = make('input', { required: true, autofocus: true, autocomplete: 'off', spellcheck: 'false' });
    this.lifetime = make(
      'select',
      {},
      Object.entries(LIFETIMES).map(([label, days]) => make('option', { value: days, selected: days === 30 }, label)),
    );
    this.grants = make('div', { class: 'fields' });
    this.note = make('p', { class: 'note bad', role: 'alert' });
    this.element = make(
      'div',
      { class: 'fields' },
      make('label', {}, 'Name', this.name),
      make('label', {}, 'Expires', this.lifetime),
      this.grants,
      make('div', {}, make('button', { type: 'button', onclick: () => this.addGrant() }, 'Add a grant')),
      this.note,
    );
    this.addGrant();
  }

  addGrant() {
    const own = session.grants.find((grant) => grant.role === 'admin');
    const prefix = make('input', { value: own?.prefix, placeholder: 'every key', spellcheck: 'false' });
    const role = make(
      'select',
      { onchange: () => (prefix.parentElement.hidden = !PREFIX_ROLES.includes(role.value)) },
      this.roles.map((name) => make('option', {}, name)),
    );
    const row = make(
      'div',
      { class: 'tools' },
      make('label', {}, 'Role', role),
      make('label', {}, 'Prefix', prefix),
      this.grants.firstChild && make('button', { type: 'button', onclick: () => row.remove() }, 'Remove'),
    );
    this.grants.append(row);
  }

  get request() {
    const grants = Array.from(this.grants.children, (row) => {
      const role = row.querySelector('select').value;
      return PREFIX_ROLES.includes(role) ? { role, prefix: row.querySelector('input').value } : { role };
    });
    return { name: this.name.value.trim(), grants, expires_in_seconds: this.lifetime.value * DAY_SECONDS };
  }
}

function describeGrant({ role, prefix }) {
  const scope = prefix ? make('code', {}, visibleKey(prefix)) : prefix === '' && 'every key';
  return make('div', {}, `${role} `, scope);
}

function reveal({ name, token }) {
  const field = make('input', { value: token, readonly: true, autofocus: true, onfocus: () => field.select() });
  const copy = async ({ target }) => {
    await navigator.clipboard.writeText(token);
    target.textContent = 'Copied';
  };
  const content = make(
    'div',
    { class: 'fields secret' },
    make('p', {}, "Copy it now. The cluster stores only a hash, so it can't be shown again."),
    // Browsers offer the clipboard only on HTTPS and localhost.
    make('label', {}, 'Token', field, navigator.clipboard && make('button', { type: 'button', onclick: copy }, 'Copy')),
  );
  return choose(`The token for ${name}`, content, [], 'Done');
}

customElements.define('tokens-view', TokensView);
