// The custom roles, and the grants of which both roles and tokens consist.

import { read, write, writeJson } from './api.js';
import { ask } from './dialogs.js';
import { Part, button, fill, make, options, quiet, section, table, textField } from './elements.js';
import { visibleKey } from './names.js';
import { Feed } from './pulse.js';
import { isAdministrator } from './session.js';

export const PREFIX_ROLES = ['read', 'write', 'admin'];
const REST_MS_PER_ROLE = 10;

const pathOf = (name) => `/v1/roles/${encodeURIComponent(name)}`;

class RoleList extends Part {
  begin(signal) {
    this.feed = new Feed('The roles', signal, () => this.load(signal));
    this.table = table('Roles', ['Name', 'Grants', 'Action']);
    const quotas = make('a', { href: '#/usage' }, 'quotas');
    const hint = quiet('A team needs a role, a token with that role, and ', quotas, '.');
    this.replaceChildren(section('Roles', [button('New role', () => this.edit())], hint, this.feed.note, this.table));
  }

  async load(signal) {
    const { roles } = await read('/v1/roles', {}, signal);
    this.roles = new Map(roles.map(({ name, grants }) => [name, grants]));
    const rows = roles.map(({ name, grants }) => [
      ...[name, name, grants.map(describeGrant)],
      [
        grants.every(fitsForm)
          ? button('Edit…', () => this.edit(name), { 'aria-label': `Edit the role ${name}` })
          : make('small', {}, 'Edit it with etcdctl.'),
        button('Delete…', () => this.delete(name), { class: 'danger', 'aria-label': `Delete the role ${name}` }),
      ],
    ]);
    fill(this.table, rows);
    return REST_MS_PER_ROLE * roles.length;
  }

  async edit(existing = null) {
    const name = textField({ required: true, autofocus: true });
    const before = this.roles?.get(existing);
    const grants = new GrantFields([...PREFIX_ROLES, 'operator'], before);
    const first = existing
      ? make('p', {}, 'A change applies immediately to every token with this role.')
      : make('label', {}, 'Name', name);
    const send = async () => {
      const chosen = existing ?? name.value.trim();
      await this.load(this.ending.signal);
      if (JSON.stringify(this.roles.get(chosen)) !== JSON.stringify(before))
        throw new Error(
          existing ? 'This role was changed by another client. Reopen it' : 'A role with this name already exists',
        );
      await writeJson('PUT', pathOf(chosen), {}, { grants: grants.value });
    };
    const content = [first, ...grants.content];
    await ask(existing ? `Role ${existing}` : 'New role', { content, buttons: [['save', 'Save', 'main']], send });
    await this.feed.refresh();
  }

  async delete(name) {
    await ask(`Delete the role ${name}?`, async () => {
      const { tokens } = await read('/v1/tokens');
      const users = tokens.filter(
        ({ grants, user }) => grants.some(({ role }) => role === name) || user?.roles.includes(name),
      );
      const text = users.length
        ? `Tokens with this role: ${users.map((token) => token.name).join(', ')}.`
        : 'No tokens have this role.';
      const send = async () => void (await write('DELETE', pathOf(name)));
      return { content: make('p', {}, text), buttons: [['delete', 'Delete', 'danger']], send };
    });
    await this.feed.refresh();
  }
}

/** etcd's API can also grant a key, a range, or a prefix that a text field would change. Saving must not lose those. */
const fitsForm = ({ role, prefix }) =>
  !PREFIX_ROLES.includes(role) || (prefix?.isWellFormed() && !/[\r\n]/.test(prefix));

/** The fields for a list of grants, each of which is one of `roles`. */
export class GrantFields {
  constructor(roles, grants = [{}]) {
    this.roles = roles;
    this.rows = make('div', { class: 'fields' });
    const add = button('Add a grant', () => this.add({}));
    this.content = [this.rows, make('div', {}, add)];
    grants.forEach((grant) => this.add(grant));
  }

  add(grant) {
    // A forgotten prefix must not open every key, so that takes a checkbox, which no row inherits.
    const value = grant.prefix ?? this.value.findLast((each) => each.prefix)?.prefix;
    const onchange = () => {
      scope.hidden = !PREFIX_ROLES.includes(role.value);
      prefix.disabled = scope.hidden || everyKey.checked;
      if (everyKey.checked) prefix.value = '';
    };
    const prefix = textField({ value, required: true });
    const everyKey = make('input', { type: 'checkbox', checked: value === '', onchange });
    const scope = make(
      'div',
      { class: 'tools' },
      make('label', {}, 'Prefix', prefix),
      isAdministrator() && make('label', {}, everyKey, 'Every key'),
    );
    const role = make('select', { onchange }, options(this.roles, grant.role));
    const remove = button('Remove', () => row.remove());
    const row = make('div', { class: 'tools' }, make('label', {}, 'Role', role), scope, remove);
    onchange();
    this.rows.append(row);
  }

  get value() {
    return Array.from(this.rows.children, (row) => {
      const role = row.querySelector('select').value;
      return PREFIX_ROLES.includes(role) ? { role, prefix: row.querySelector('input').value } : { role };
    });
  }
}

export function describeGrant({ role, prefix, key, start, end }) {
  const code = (text) => make('code', {}, visibleKey(text));
  const scope = [
    prefix != null && (prefix ? code(prefix) : 'every key'),
    key != null && ['the key ', code(key)],
    start != null && ['from ', code(start)],
    end != null && [' until ', code(end)],
  ];
  return make('div', {}, `${role} `, ...scope);
}

customElements.define('role-list', RoleList);
