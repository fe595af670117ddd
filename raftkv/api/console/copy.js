// Duplicate, Rename, and Undo after a deletion. Each is one transaction, because a tab may close at any time. For
// anything larger they show the command. The rules are those of `raftkv kv cp`, `mv` and `revert --undo`.
//
// A selection is {key} or {prefix}.

import { describeFailure, read, readKeys, readLimits, transact } from './api.js';
import { command, commandLine, tokenAdvice } from './commands.js';
import { ask } from './dialogs.js';
import { moveDrafts } from './drafts.js';
import { button, make, quiet } from './elements.js';
import { addressOf, folderAddress, nameField, parameter, visibleKey } from './names.js';
import { may, session } from './session.js';
import { counted } from './units.js';
import { bytesOf, print } from './values.js';

const TTL_MS_MIN = 100; // the shortest that a node accepts
const LISTED_KEYS_MAX = 1000; // Beyond these, only the transaction's comparisons find a key that exists.
const COMPACTED = 'These values have been compacted, but may still be in a backup.';
const OF_JOB_OR_OBJECT = /\/(taken|log)\/0\d{11}/;
const SPLITS = 'A queue or a replicated object could be restored only in part, which the console cannot check.';

/** The work needs more than one transaction, or the command line for another `cause`. Nothing was written. */
class TooLarge extends Error {}

/** Returns the Duplicate and Rename buttons. Each is false if the token can't use it. */
export function copyButtons(selection) {
  const writes = session.grants.some(({ role }) => role === 'write' || role === 'admin');
  return [
    writes && button('Duplicate…', () => askAndCopy(selection, false)),
    may('write', nameOf(selection)) && button('Rename…', () => askAndCopy(selection, true)),
  ];
}

/** Returns a button that restores the keys which `revisions` deleted, unless they have been written since. It reports
 * through `say(text, kind, ...elements)`. */
export function undoDeletionButton(selection, revisions, say) {
  const keys = selection.prefix ? ['--prefix', selection.prefix] : operands(selection.key);
  const revert = (group, ...options) => commandLine(`${group} revert`, '--only-missing', ...options, ...keys);
  const before = `${revisions[0] - 1}`;
  const undo = button('Undo', async () => {
    const showCommand = (...words) => undo.isConnected && ask('Undo', commandInstead(...words));
    Object.assign(undo, { disabled: true, textContent: 'Undoing…' });
    try {
      say(...(await restore(selection, revisions)));
    } catch (problem) {
      if (problem instanceof TooLarge) showCommand(revert('kv', '--undo', revisions.join(',')), problem.cause);
      else if (problem.code === 'compacted') showCommand(revert('backup', '--to-revision', before), COMPACTED);
      else say(describeFailure(problem, 'restored'), 'bad', undo);
    }
    Object.assign(undo, { disabled: false, textContent: 'Undo' });
  });
  return undo;
}

function askAndCopy(source, moves) {
  const verb = moves ? 'Rename' : 'Duplicate';
  const from = nameOf(source);
  const [input, warning] = nameField(moves ? from : from.replace(/\/?$/, '-copy$&'));
  input.oninput = () => {
    offer.hidden = from.endsWith('/') || !input.value.endsWith('/');
    offer.lastChild.textContent = `Place it in this folder, as ${visibleKey(inFolder())}`;
  };
  const inFolder = () => input.value + from.split('/').at(-1);
  const into = make('input', { type: 'checkbox', checked: true });
  const offer = make('label', { hidden: true }, into, make('span'));
  const expiry = moves ? 'TTLs and leases are kept.' : 'Copies keep the remaining TTL, and locks are not copied.';
  const help = quiet(`Nothing is overwritten. ${expiry}`);
  const content = [make('label', {}, 'New name', input), offer, help, warning];
  const send = async () => {
    const name = !offer.hidden && into.checked ? inFolder() : input.value;
    const to = source.prefix ? name.replace(/\/?$/, '/') : name;
    try {
      await copy(source, source.prefix ? { prefix: to } : { key: to }, moves);
      if (moves && source.prefix) moveDrafts(from, to);
      location.hash = (source.prefix ? folderAddress : addressOf)(to);
    } catch (problem) {
      if (!(problem instanceof TooLarge)) throw problem;
      return commandInstead(commandLine(moves ? 'kv mv' : 'kv cp', source.prefix && '--prefix', ...operands(from, to)));
    }
  };
  ask(`${verb} ${visibleKey(from)}`, { content, buttons: [['copy', verb, 'main']], send });
}

async function copy(source, destination, moves) {
  const [from, to] = [source, destination].map(nameOf);
  if (from === to) throw new Error('Choose another name');
  if (source.prefix && (from.startsWith(to) || to.startsWith(from)))
    throw new Error('Neither folder may contain the other');
  const { items: all, revision } = await readAll(source);
  const claim = all.find(isClaim);
  if (claim && (moves || source.key)) throw new Error(`${visibleKey(claim.key)} holds a lock or a queue's job`);
  const items = all.filter((item) => !isClaim(item));
  if (!items.length) throw new Error(`There is nothing to ${moves ? 'rename' : 'duplicate'}`);
  const copies = items.map((item) => ({ ...item, key: to + item.key.slice(from.length) }));
  const existing = await readKeys({ ...rangeOf(destination), limit: LISTED_KEYS_MAX });
  const taken = copies.find(({ key }) => existing.keys.includes(key));
  if (taken) throw new Error(`${visibleKey(taken.key)} already exists`);
  if (!moves) return create(await withOwnTtls(copies), destination, existing);
  // The range comparison notices a new key, and only those of single keys notice a deletion.
  const unchanged = [notWrittenAfter(source, revision), ...items.map(({ key }) => exists(key, true))];
  const deletes = items.map(({ key }) => ({ delete: encoded({ key }) }));
  return create(copies, destination, existing, unchanged, deletes);
}

/** Returns the text and the kind of its report. */
async function restore(selection, revisions) {
  const { items } = await readAll(selection, revisions[0] - 1);
  const existing = await readKeys({ ...rangeOf(selection), limit: LISTED_KEYS_MAX });
  // A key can also be missing because another client has deleted it, which only the history shows.
  const missing = [];
  for (const item of items) {
    const { changes } = await read('/v1/history', { key: item.key, limit: 1, after: revisions[0] - 1 });
    if (revisions.includes(changes[0]?.revision)) missing.push(item);
  }
  const permanent = missing.filter(({ lease }) => !lease);
  const isWhole = permanent.length === items.filter((item) => !isClaim(item)).length;
  if (!isWhole && items.some(({ key }) => OF_JOB_OR_OBJECT.test(key))) throw new TooLarge('', { cause: SPLITS });
  if (permanent.length) await create(permanent, selection, existing);
  const skipped = (all, kept, why) => {
    const names = all.filter((item) => !kept.includes(item)).map(({ key }) => visibleKey(key));
    return names.length ? ` Skipped ${counted(names.length, 'key')} ${why}: ${names.join(', ')}.` : '';
  };
  const remarks =
    skipped(items, missing, 'written since the deletion') + skipped(missing, permanent, 'with a TTL or a lease');
  return [`Restored ${counted(permanent.length, 'key')}.${remarks}`, remarks ? 'tight' : 'good'];
}

/** Returns the `items` of a selection at one `revision`, by default the current one. Throws TooLarge. */
async function readAll(selection, revision = null) {
  const { transaction_operations_max: limit, body_bytes_max: bytesMax } = await readLimits();
  const items = [];
  let cursor = null;
  do {
    const page = await read('/v1/kv', { ...rangeOf(selection), revision, limit, cursor });
    items.push(...page.items);
    const length = items.reduce((sum, item) => sum + (item.value ?? item.base64 ?? '').length, 0);
    if (items.length >= limit || length > bytesMax || items.some((item) => item.sha256)) throw new TooLarge();
    revision ??= page.revision;
    cursor = page.next_cursor;
  } while (cursor);
  return { items, revision };
}

/** Creates the items, provided that none of them exists. `existing` is a page of the selection's keys, and has none of
 * theirs. Throws TooLarge. */
async function create(items, selection, existing, conditions = [], operations = []) {
  const limits = await readLimits();
  const puts = items.map((item) => {
    const { key, content_type, lease, ttl } = item;
    return { put: { ...encoded({ key }), base64: print('base64', bytesOf(item)), content_type, lease, ttl } };
  });
  // A range comparison leaves room for more keys, but a write to an unrelated key fails it too.
  const guards = [items.map(({ key }) => exists(key, false))];
  if (!existing.next_cursor) guards.push([notWrittenAfter(selection, existing.revision)]);
  const fits = (each) =>
    each.compare.length + each.success.length <= limits.transaction_operations_max &&
    new Blob([JSON.stringify(each)]).size <= limits.body_bytes_max;
  const transaction = guards
    .map((guard) => ({ compare: [...guard, ...conditions], success: [...puts, ...operations] }))
    .find(fits);
  if (!transaction) throw new TooLarge();
  if (!(await transact(transaction)).succeeded)
    throw new Error('A key already exists or has just changed, so nothing was written');
}

/** A copy doesn't share the lease. Its holder can renew it only if it may write all of its keys. */
async function withOwnTtls(items) {
  const ttls = new Map();
  for (const { lease } of items) {
    if (lease && !ttls.has(lease))
      ttls.set(lease, `${Math.max(TTL_MS_MIN, (await read(`/v1/leases/${lease}`)).expires_in_ms)}ms`);
  }
  return items.map(({ lease, ...item }) => ({ ...item, ttl: ttls.get(lease) }));
}

function commandInstead(line, reason = 'This is too large for one transaction, so the console cannot do it.') {
  const content = [make('p', {}, `${reason} ${tokenAdvice()}`), command('Run this instead', line)];
  return { title: 'Use the command line', content };
}

const operands = (...names) => (names.some((name) => name.startsWith('-')) ? ['--', ...names] : names);
const nameOf = ({ key, prefix }) => key ?? prefix;
const rangeOf = ({ key, prefix }) => (key ? { start: key, end: `${key}\0` } : { prefix });
const encoded = (selection) => Object.fromEntries(Object.entries(selection).map((entry) => parameter(...entry)));
const exists = (key, value) => ({ ...encoded({ key }), target: 'exists', op: '==', value });
const notWrittenAfter = (keys, at) => ({ ...encoded(keys), target: 'mod_revision', op: '<', value: at + 1 });

/** Whether the key holds a lock or a queue's job, as in raftkv/client/claims.py. */
export const isClaim = ({ key, lease, value }) =>
  Boolean(lease) &&
  ([lease, BigInt(`0x${lease}`)].some((id) => key.endsWith(`/${id}`)) ||
    (/\/taken\/\d{12,}$/.test(key) && value !== 'backoff'));
