// Shared setup and requests for the k6 scripts. docs/performance/load-testing.md describes their variables.
import http from 'k6/http';
import { check, fail, sleep } from 'k6';

export const urls = (__ENV.URLS || 'http://127.0.0.1:8400,http://127.0.0.1:8410,http://127.0.0.1:8420').split(',');
export const seconds = inSeconds(__ENV.DURATION || '30s');
const ANY = { responseCallback: http.expectedStatuses({ min: 200, max: 599 }) };
const CREDENTIALS = __ENV.RAFTKV_TOKEN ? { Authorization: `Bearer ${__ENV.RAFTKV_TOKEN}` } : {};
export const VALUE = 'x'.repeat(128);

export function inSeconds(text) {
  const match = /^(\d+)(s|m|h)$/.exec(text);
  if (!match) throw new Error(`DURATION=${text}: expected a number followed by s, m or h`);
  return Number(match[1]) * { s: 1, m: 60, h: 3600 }[match[2]];
}

export function anyNode() {
  return urls[Math.floor(Math.random() * urls.length)];
}

// Adds the token, and tags the request with its kind. Otherwise every key would get its own row in the results.
export function named(name, params = {}) {
  return { redirects: 0, tags: { name }, ...params, headers: { ...CREDENTIALS, ...params.headers } };
}

// Marks these statuses as successes.
export function expected(...statuses) {
  return { responseCallback: http.expectedStatuses(...statuses) };
}

export function put(key, value, params) {
  return http.put(`${anyNode()}/v1/kv/${key}`, value, named('PUT', params));
}

export function get(key, query = '', params = {}) {
  return http.get(`${anyNode()}/v1/kv/${key}${query}`, named(query.includes('stale') ? 'GET stale' : 'GET', params));
}

// For `setup`: waits until every node is ready, clears the prefix, and writes `count` keys.
export function prepare(prefix, count) {
  for (const url of urls) {
    for (let tries = 0; http.get(`${url}/readyz`, named('setup', ANY)).status !== 200; tries++) {
      if (tries > 60) fail(`${url} is not ready`);
      sleep(0.5);
    }
  }
  clear(prefix);
  for (let number = 0; number < count; number++) {
    check(http.put(`${urls[0]}/v1/kv/${prefix}${number}`, VALUE, named('setup')), { 'setup: key written': (r) => r.status === 201 });
  }
}

// For `teardown`: deletes the prefix. It retries on other nodes, since one may be restarting.
export function clear(prefix) {
  for (let more = true, tries = 0; more; ) {
    const node = urls[tries % urls.length];
    const response = http.del(`${node}/v1/kv?prefix=${prefix}`, null, named('teardown', ANY));
    if (response.status === 200) {
      more = response.json('more');
    } else {
      if (++tries > 100) fail(`can't clear ${prefix}: ${response.status} ${response.body}`);
      sleep(0.1);
    }
  }
}

// Returns the thresholds for a latency, given a limit in milliseconds for each statistic. The limits suit a LAN and
// idle machines, so LATENCY_FACTOR can raise them all, or turn them off.
export function under(limitsMs) {
  const text = __ENV.LATENCY_FACTOR || '1';
  if (text === 'off') return [];
  if (!(Number(text) > 0)) throw new Error(`LATENCY_FACTOR=${text}: expected a positive number, or off`);
  return Object.entries(limitsMs).map(([statistic, limitMs]) => `${statistic}<${limitMs * Number(text)}`);
}
