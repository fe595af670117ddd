// The signed-in user's permissions. The console hides what they do not permit.

import { read, token } from './api.js';
import { button, make } from './elements.js';
import { visibleKey } from './names.js';

export const session = { grants: [], id: '', name: '', authenticated: false };

/** Loads the permissions of the token. Returns false if the node requires a token, or rejects this one. */
export async function loadSession() {
  try {
    const own = await read('/v1/tokens/self');
    Object.assign(session, { grants: own.grants, id: own.id, name: own.name, authenticated: own.id !== '' });
    return true;
  } catch (problem) {
    if (problem.code !== 'unauthenticated') throw problem;
    return false;
  }
}

export function signOut() {
  token.forget();
  location.reload();
}

/** `role` is read or write. For a range, `key` is the prefix that all its keys share. */
export function may(role, key) {
  return prefixes(role).some((prefix) => key.startsWith(prefix));
}

/** Whether the token may see snapshots and change the cluster. */
export function isOperator() {
  return isAdministrator() || session.grants.some(({ role }) => role === 'operator');
}

/** Whether the token administers every key, and so may change roles and quotas. */
export const isAdministrator = () => session.grants.some(({ role, prefix }) => role === 'admin' && prefix === '');

export const managesTokens = () => session.authenticated && session.grants.some((grant) => grant.role === 'admin');

/** Returns the prefixes that the token may read, without those that others contain. */
export function readable() {
  const all = prefixes('read');
  return all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other)));
}

/** Says that a view shows only a part of the keys, if that is so. With `open`, each prefix is a button. */
export function scopeNote(open = null) {
  if (may('read', '')) return '';
  const item = (each) => (open ? button(visibleKey(each), () => open(each), { class: 'link' }) : visibleKey(each));
  const [, ...list] = readable().flatMap((prefix) => [', ', item(prefix)]);
  return make('p', { class: 'quiet' }, `This token may read${list.length ? ': ' : ' no prefix.'}`, list);
}

function prefixes(role) {
  const grants = session.grants.filter((grant) => grant.role === role || grant.role === 'admin');
  // A key or range that was granted through etcd's API has no prefix.
  return [...new Set(grants.flatMap((grant) => grant.prefix ?? []))].sort();
}
