// Many users increment one counter with compare-and-swap. Every conflict must be a 412, and the final value
// must equal the number of successful writes.
import http from 'k6/http';
import { check } from 'k6';
import { Counter } from 'k6/metrics';
import { clear, expected, get, named, prepare, put, seconds, under, urls } from './cluster.js';

const PREFIX = 'loadtest/cas/';
const KEY = `${PREFIX}counter`;

const won = new Counter('cas_won');
const lost = new Counter('cas_lost');

export const options = {
  vus: 10,
  duration: `${seconds}s`,
  thresholds: {
    checks: ['rate==1'],
    http_req_failed: ['rate==0'],
    cas_won: ['count>0'],
    'http_req_duration{name:PUT}': under({ 'p(99)': 500 }),
  },
};

export function setup() {
  prepare(PREFIX, 0);
  check(put(`${KEY}?if_revision=0`, '0'), { 'setup: counter created': (r) => r.status === 201 });
}

const wonOrLost = expected(200, 412);

export default function () {
  const current = get(KEY);
  const params = { ...wonOrLost, headers: { 'If-Match': current.headers['Etag'] } };
  const response = put(KEY, String(Number(current.body) + 1), params);
  check(response, { 'won, or lost cleanly': (r) => r.status === 200 || r.status === 412 });
  if (response.status === 200) won.add(1);
  if (response.status === 412) lost.add(1);
}

export function teardown() {
  const end = http.get(`${urls[0]}/v1/kv/${KEY}?format=json`, named('teardown'));
  check(end, { 'no update was lost': (r) => Number(r.json('value')) === r.json('version') - 1 && r.json('version') > 1 });
  clear(PREFIX);
}
