// Who looks at this page, and what they may do. The console leaves out what they may not.

import { read, token } from './api.js';

export const session = { grants: [], id: '', name: '', guarded: false };

/** Learns what the token permits. False: the node wants a token, or another one. */
export async function enter() {
  try {
    const own = await read('/v1/tokens/self');
    Object.assign(session, { grants: own.grants, id: own.id, name: own.name, guarded: own.id !== '' });
    return true;
  } catch (problem) {
    if (problem.status !== 401) throw problem;
    return false;
  }
}

export function leave() {
  token.forget();
  location.reload();
}

/** `role` is read or write. For a range, `key` is the prefix that all its keys share. */
export function may(role, key) {
  return prefixes(role).some((prefix) => key.startsWith(prefix));
}

/** Whether the token may see snapshots and change the cluster. */
export function rulesAll() {
  return session.grants.some(
    (grant) => grant.role === 'operator' || (grant.role === 'admin' && grant.prefix === ''),
  );
}

export const managesTokens = () => session.guarded && session.grants.some((grant) => grant.role === 'admin');

/** The prefixes that the token may read, without those inside of others. */
export function readable() {
  const all = prefixes('read');
  return all.filter((prefix) => !all.some((other) => other !== prefix && prefix.startsWith(other)));
}

function prefixes(role) {
  const found = session.grants.filter((grant) => grant.role === role || grant.role === 'admin');
  return [...new Set(found.map((grant) => grant.prefix))].sort();
}
