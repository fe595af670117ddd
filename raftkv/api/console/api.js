// Requests to the node that served this page. The console uses only the public API.

import { parameter, parsed } from './names.js';

/** The URL of the API, without a trailing slash. A reverse proxy may serve it under a sub-path. */
export const ROOT = location.origin + location.pathname.replace(/\/[^/]*$/, '');

const TOKEN = `raftkv-token ${ROOT}`; // The key in sessionStorage. Several clusters may share an origin.
const READ_MS = 10_000;
const WRITE_MS = 20_000; // An election takes less.
const RETRY_MS = 500;
export const REFUSED_REST_MS = 30_000; // Prompt retries would fill the log with denials, or repeat slow work.
const WATCH_TIMEOUT_MS = 25_000; // A watch sends progress every 10 s.
const REPLAYED_MS_MAX = 5000;
const END_LINE_BYTES_MAX = 1024;
const SEARCHED_BYTES = 4 << 20;
const LIMITED_BY = { limit: 'list_items_max', timeout: 'timeout_seconds_max' };
const MAY_BE_STALE = /^\/v1\/(kv|history|watch|usage|locks)$/;
const NEEDS_LEADER = /^\/v1\/(leases.*|tokens|roles|quotas)$/;

export const token = {
  get: () => sessionStorage.getItem(TOKEN),
  set: (text) => sessionStorage.setItem(TOKEN, text),
  forget: () => sessionStorage.removeItem(TOKEN),
};

/** A request that failed. `status` is 0 if the node did not respond. The other fields are the API's. */
export class Problem extends Error {
  constructor(status, problem) {
    super(problem.detail ?? `the node responded with status ${status}`);
    this.status = status;
    this.code = problem.code ?? '';
    this.outcome = problem.outcome ?? 'not_applied';
    this.retryable = problem.retryable ?? false;
    this.settled = problem.settled ?? false;
  }
}

/** Describes a failed write to the user. `done` is a participle, such as "saved". */
export const describeFailure = ({ message, outcome }, done) =>
  outcome === 'unknown'
    ? `It is unknown whether this was ${done}, and it may still take effect: ${message}.`
    : `Not ${done}: ${message}.`;

/** The problem of a request that may have reached the node, but got no complete response from it. */
const unanswered = (method, detail, status = 0) =>
  new Problem(status, {
    detail,
    code: 'unreachable',
    retryable: true,
    outcome: method === 'GET' ? 'not_applied' : 'unknown',
  });

/** The problem of an error response, which may come from a proxy. `status` is 0 for a redirect. */
async function problemOf(method, status, response) {
  const problem = await response.json().catch(() => null);
  if (typeof problem?.code === 'string' && problem.retryable !== undefined) return new Problem(status, problem);
  const detail = `a proxy responded with status ${status}`;
  if (status >= 500 || (status >= 200 && status < 300)) return unanswered(method, detail, status);
  if (status === 429) return new Problem(status, { detail, code: 'rate_limited', retryable: true });
  if (![0, 401, 403].includes(status)) return new Problem(status, { detail });
  return new Problem(status, { detail: 'the proxy requires a login; log in again in a new tab', code: 'proxy_login' });
}

let leaderless = false;

/** While the node can't serve linearizable reads, its own copy is read. Reads that need a leader then fail at once,
 * because waiting for one would occupy the browser's few connections. */
export function setLeaderless(value) {
  leaderless = value;
}

const consistencyOf = (path) => (leaderless && MAY_BE_STALE.test(path) ? 'stale' : null);

/** Reads JSON. Parameters that are null are left out. `limit` and `timeout` are lowered to what the node allows, so a
 * caller that needs all of its `limit` follows the cursor. */
export async function read(path, query = {}, signal = null) {
  if (leaderless && NEEDS_LEADER.test(path))
    throw new Problem(503, { detail: 'this node has lost contact with the leader' });
  const fitted = { ...query, consistency: consistencyOf(path) };
  for (const [name, limit] of Object.entries(LIMITED_BY)) {
    if (query[name] != null) fitted[name] = Math.min(query[name], (await readLimits())[limit]);
  }
  const response = await getWithinRate(path, fitted, withTimeout(READ_MS, signal));
  const text = await response.text().catch((error) => {
    throw signal?.aborted ? error : unanswered('GET', 'the response was interrupted');
  });
  return parsed(text);
}

/** Waits out the token's rate limit until the signal aborts, because a view may need more requests than one burst. */
async function getWithinRate(path, query, signal) {
  let refusal = null;
  for (;;) {
    try {
      return await send('GET', path, query, { signal });
    } catch (problem) {
      if (problem.code !== 'rate_limited') throw (signal.reason?.name === 'TimeoutError' && refusal) || problem;
      refusal = problem;
      await pause(RETRY_MS * (1 + 2 * Math.random()));
    }
  }
}

/** Follows the cursor until the lists `names` have `limit` entries. Returns each list, and whether there are `more`. */
export async function readPages(path, names, query, limit, signal) {
  const pages = [];
  let cursor = null;
  for (let left = limit; left > 0 && (cursor || !pages.length); cursor = pages.at(-1).next_cursor) {
    pages.push(await read(path, { ...query, limit: left, cursor }, signal));
    for (const name of names) left -= pages.at(-1)[name].length;
  }
  const lists = names.map((name) => [name, pages.flatMap((page) => page[name])]);
  return { ...Object.fromEntries(lists), more: Boolean(cursor) };
}

/** Returns the first `items` and `prefixes` of a folder. */
export const readFolder = (query, limit, signal) =>
  readPages('/v1/kv', ['items', 'prefixes'], { ...query, delimiter: '/' }, limit, signal);

let knownLimits = null; // A failed request resets it, because the node may have restarted with other limits.

/** Returns the node's limits by name. */
export async function readLimits() {
  knownLimits ??= Object.fromEntries((await read('/v1/limits')).limits.map(({ name, value }) => [name, value]));
  return knownLimits;
}

/** Returns a page of keys, without their values. */
export async function readKeys(query, signal = null) {
  const page = await read('/v1/kv', { ...query, keys_only: true }, signal);
  return { ...page, keys: page.items.map((item) => item.key) };
}

export const readResponse = (path, signal = null) => send('GET', path, {}, { signal: withTimeout(READ_MS, signal) });

export const readText = async (path, signal = null) => (await readResponse(path, signal)).text();

/** Writes, and retries while the cluster has no leader. The idempotency key makes the retries safe.
 *
 * A rejection describes only its own attempt, unless it is `settled`. So once an attempt may have been applied, the
 * write fails with that attempt's unknown outcome. The Python client has the same rule. */
export async function write(method, path, query = {}, { body, type } = {}) {
  const headers = { 'Idempotency-Key': `console-${randomId()}`, ...(type && { 'Content-Type': type }) };
  const deadline = Date.now() + WRITE_MS;
  let unknown = null;
  for (;;) {
    try {
      return await writeOnce(method, path, query, { body, headers, signal: withTimeout(READ_MS) });
    } catch (problem) {
      if (problem.settled) throw problem;
      if (problem.outcome === 'unknown') unknown = problem;
      const retryable = problem.retryable || problem.code === 'in_flight';
      if (!retryable || Date.now() > deadline) throw unknown ?? problem;
      await pause(RETRY_MS);
    }
  }
}

/** Runs a transaction, with the retries of `write`. */
export const transact = (transaction) =>
  write('POST', '/v1/txn', {}, { body: JSON.stringify(transaction), type: 'application/json' });

/** Sends JSON without retrying, for the requests that take no idempotency key. */
export function writeJson(method, path, query, document) {
  const options = { body: JSON.stringify(document), headers: { 'Content-Type': 'application/json' } };
  return writeOnce(method, path, query, { ...options, signal: withTimeout(WRITE_MS) });
}

async function writeOnce(method, path, query, options) {
  const response = await send(method, path, query, options);
  return response.json().catch(() => Promise.reject(unanswered(method, 'the response was interrupted')));
}

/** Returns the export of a prefix as a `blob` of NDJSON, and its number of `keys`. */
export async function exportKeys(prefix, signal) {
  const response = await send('GET', '/v1/export', { prefix }, { signal });
  const blob = await response.blob().catch(() => new Blob());
  const end = /(?:^|\n)(\{"_end".*\})\n$/.exec(await blob.slice(-END_LINE_BYTES_MAX).text());
  if (!end) throw new Problem(0, { detail: 'The export was interrupted, so nothing was saved. Try again.' });
  if (await hasLargeValue(blob.slice(0, -end[1].length - 1))) {
    const advice = 'Use “raftkv kv export --format dir”.';
    throw new Problem(0, { detail: `Nothing was saved, because this format does not support large values. ${advice}` });
  }
  return { blob, keys: JSON.parse(end[1]).count };
}

/** Searches the lines of an export. The field cannot occur inside a JSON string, where quotes are escaped. */
async function hasLargeValue(blob) {
  const field = ',"sha256":"';
  for (let at = 0; at < blob.size; at += SEARCHED_BYTES) {
    if ((await blob.slice(at, at + SEARCHED_BYTES + field.length).text()).includes(field)) return true;
  }
  return false;
}

/** Uploads or downloads a large value, and resolves to the response as a Blob. It uses XMLHttpRequest because fetch
 * reports no upload progress. It has no timeout: the node ends a transfer that stalls. */
export function transfer(method, query, { file = null, headers = {}, progress, signal }) {
  const request = new XMLHttpRequest();
  request.open(method, urlOf('/v1/kv', query));
  request.responseType = 'blob';
  for (const [name, value] of Object.entries(withDefaults(headers))) request.setRequestHeader(name, value);
  (file ? request.upload : request).onprogress = ({ loaded }) => progress(loaded);
  signal.addEventListener('abort', () => request.abort());
  return new Promise((resolve, reject) => {
    request.onloadend = async () => {
      const { status, response } = request;
      if (status < 300 && request.getResponseHeader('Raftkv-Served-By')) return resolve(response);
      if (!status) return reject(unanswered(method, 'the transfer was interrupted'));
      return reject(await problemOf(method, status, new Response(response)));
    };
    request.send(file);
  });
}

/** Loads a range and then watches it, until the signal aborts. `load` returns the revision that it has loaded, and is
 * called again if the history since then is compacted, or after a long break: a watch doesn't say when the changes that
 * it replays happened. `onChange` gets each later revision. `note` is an element, which says why the range is not being
 * followed. */
export async function follow(range, signal, { load, onChange, note }) {
  let position = null;
  let cluster = null; // the position is valid only in this cluster
  let currentAt = 0; // when the range was last known to be up to date
  while (!signal.aborted) {
    await untilVisible(signal);
    const connection = new AbortController();
    const hidden = () => document.hidden && connection.abort();
    document.addEventListener('visibilitychange', hidden, { signal: connection.signal });
    signal.addEventListener('abort', () => connection.abort(), { signal: connection.signal });
    const onOpen = (response) => {
      const before = cluster;
      cluster = response.headers.get('Raftkv-Cluster') ?? before;
      if (before && cluster !== before) throw new Problem(0, { code: 'compacted', detail: 'the cluster has changed' });
      note.replaceChildren();
      connection.signal.addEventListener('abort', () => (currentAt = Date.now()));
    };
    try {
      if (position === null || Date.now() - currentAt > REPLAYED_MS_MAX) {
        position = await load();
        currentAt = Date.now();
      }
      for await (const message of messages({ ...range, after: position }, connection, onOpen)) {
        if (message.changes) onChange(message);
        position = message.revision;
      }
    } catch (problem) {
      if (problem.code === 'compacted') position = null;
      else if (problem instanceof Problem && !signal.aborted)
        note.textContent = `${position === null ? "This can't be read now" : 'Newer changes may be missing'}: ${problem.message}.`;
      if (problem.status === 403) await pause(REFUSED_REST_MS);
    } finally {
      connection.abort();
    }
    if (!signal.aborted) await pause(RETRY_MS);
  }
}

/** Yields the messages of a watch. */
async function* messages(range, connection, onOpen) {
  const query = { ...range, consistency: consistencyOf('/v1/watch') };
  const headers = { Accept: 'application/x-ndjson' };
  const response = await send('GET', '/v1/watch', query, { headers, signal: connection.signal });
  onOpen(response);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = '';
  for (;;) {
    const timer = setTimeout(() => connection.abort(), WATCH_TIMEOUT_MS);
    const { done, value } = await reader.read().finally(() => clearTimeout(timer));
    if (done) return;
    const lines = (rest + value).split('\n');
    rest = lines.pop();
    for (const line of lines.filter(Boolean)) {
      const message = parsed(line);
      if (message.code) throw new Problem(0, message); // The last line says why the watch ends.
      yield message;
    }
  }
}

export function urlOf(path, query) {
  const parameters = Object.entries(query)
    .filter(([, value]) => value != null)
    .map(([name, value]) => parameter(name, value));
  return ROOT + (parameters.length ? `${path}?${new URLSearchParams(parameters)}` : path);
}

/** The token travels in the etcd gateway's header, which every route accepts, because a proxy with Basic
 * authentication needs Authorization for itself. A redirect to the leader would leave this origin. */
function withDefaults(headers) {
  const secret = token.get();
  return { 'Raftkv-Route': 'forward', ...headers, ...(secret && { 'Grpc-Metadata-Token': secret }) };
}

/** Sends one request, and returns its response, whatever the status. */
export function fetchResponse(method, path, query, { body, headers = {}, signal }) {
  return fetch(urlOf(path, query), {
    method,
    body,
    signal,
    headers: withDefaults(headers),
    cache: 'no-store',
    credentials: 'same-origin', // a proxy's cookie or password, and the client certificate
    redirect: 'manual', // The token must not follow a redirect to a login page.
  });
}

/** Like `fetchResponse`, but throws a Problem unless it succeeds. */
async function send(method, path, query, options) {
  let response;
  try {
    response = await fetchResponse(method, path, query, options);
  } catch (error) {
    if (error.name === 'AbortError') throw error; // The caller cancelled the request.
    knownLimits = null;
    throw unanswered(method, 'the node is not responding');
  }
  if (response.ok && response.headers.has('Raftkv-Served-By')) return response;
  if (response.status !== 429) knownLimits = null;
  throw await problemOf(method, response.status, response);
}

function withTimeout(ms, signal = null) {
  const limit = AbortSignal.timeout(ms);
  return signal ? AbortSignal.any([signal, limit]) : limit;
}

/** crypto.randomUUID exists only on HTTPS and localhost. */
function randomId() {
  return Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, '0')).join('');
}

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Returns once the page is visible. A hidden tab keeps no connection, since browsers allow six per host. */
function untilVisible(signal) {
  if (!document.hidden || signal.aborted) return Promise.resolve();
  return new Promise((resolve) => {
    const check = () => (!document.hidden || signal.aborted) && resolve();
    document.addEventListener('visibilitychange', check, { signal });
    signal.addEventListener('abort', check);
  });
}
