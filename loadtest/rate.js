// Durable writes at a fixed arrival rate, to measure latency rather than capacity. KIND selects raftkv or
// etcd's JSON gateway, and URLS holds only the leader, so that the runner can compare the p99 of both.
import encoding from 'k6/encoding';
import http from 'k6/http';
import { check } from 'k6';
import { VALUE, named, seconds, urls } from './cluster.js';

const KEYS = 1000;
const etcd = __ENV.KIND === 'etcd';

export const options = {
  discardResponseBodies: true,
  scenarios: {
    writes: {
      executor: 'constant-arrival-rate',
      rate: Number(__ENV.RATE || 2000),
      timeUnit: '1s',
      duration: `${seconds}s`,
      preAllocatedVUs: 300,
      maxVUs: 300,
    },
  },
  thresholds: { checks: ['rate==1'], http_req_failed: ['rate==0'] },
};

const names = Array.from({ length: KEYS }, (_, number) => `bench/${String(number).padStart(5, '0')}`);
const bodies = etcd
  ? names.map((key) => JSON.stringify({ key: encoding.b64encode(key), value: encoding.b64encode(VALUE) }))
  : [];
const params = named('PUT');

export default function () {
  const number = Math.floor(Math.random() * KEYS);
  const response = etcd
    ? http.post(`${urls[0]}/v3/kv/put`, bodies[number], params)
    : http.put(`${urls[0]}/v1/kv/${names[number]}`, VALUE, params);
  check(response, { written: (r) => r.status === 200 || r.status === 201 });
}
