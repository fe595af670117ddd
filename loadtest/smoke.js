// One user sends each kind of request through any node, to check that the basics work.
import http from 'k6/http';
import { check } from 'k6';
import { VALUE, anyNode, clear, expected, get, named, prepare, put, seconds, under } from './cluster.js';

const PREFIX = 'loadtest/smoke/';

export const options = {
  vus: 1,
  duration: `${seconds}s`,
  thresholds: {
    checks: ['rate==1'],
    http_req_failed: ['rate==0'],
    'http_req_duration{name:PUT}': under({ 'p(95)': 500 }),
  },
};

export function setup() {
  prepare(PREFIX, 0);
}

export default function () {
  const key = `${PREFIX}${__ITER}`;
  const created = put(key, VALUE);
  check(created, { 'PUT creates': (r) => r.status === 201 && r.json('revision') > 0 });
  check(get(key), { 'GET gives the value': (r) => r.status === 200 && r.body === VALUE });
  const revision = created.json('revision');
  check(get(key, `?consistency=stale&min_revision=${revision}`), { 'stale GET waits for min_revision': (r) => r.body === VALUE });
  check(put(`${key}?if_revision=${revision}`, 'second'), { 'conditional PUT succeeds': (r) => r.status === 200 });
  const conflict = expected(412);
  check(put(`${key}?if_revision=${revision}`, 'third', conflict), { 'outdated PUT fails': (r) => r.status === 412 });
  const listed = http.get(`${anyNode()}/v1/kv?prefix=${PREFIX}&limit=5`, named('list'));
  check(listed, { 'list returns items': (r) => r.status === 200 && r.json('items').length > 0 });
  check(http.del(`${anyNode()}/v1/kv/${key}`, null, named('DELETE')), { 'DELETE': (r) => r.json('deleted') === 1 });
  const gone = expected(404);
  check(get(key, '', gone), { 'GET after DELETE is 404': (r) => r.status === 404 });
}

export function teardown() {
  clear(PREFIX);
}
