// Each user increments its own counter while the runner kills and restarts the leader. A failed attempt is
// retried on the next node with the same idempotency key. Each response must be exactly one more than the
// last, so no increment is lost or duplicated.
import http from 'k6/http';
import { check, sleep } from 'k6';
import { Counter, Trend } from 'k6/metrics';
import { clear, named, prepare, seconds, under, urls } from './cluster.js';

const PREFIX = 'loadtest/failover/';
const TRIES_MAX = 100;

const retried = new Counter('attempts_that_failed');
const untilDone = new Trend('increment_until_done', true);

export const options = {
  scenarios: {
    counting: { executor: 'constant-vus', vus: 10, duration: `${seconds}s`, gracefulStop: '30s' },
  },
  thresholds: {
    checks: ['rate==1'],
    // The maximum is the outage that the kill caused. An election takes 2 s.
    increment_until_done: under({ max: 10000, med: 500 }),
  },
};

// Idempotency keys are remembered for 2 minutes, so each run needs its own.
export function setup() {
  prepare(PREFIX, 0);
  return { run: Date.now() };
}

const anyStatus = http.expectedStatuses({ min: 200, max: 599 });
let count = 0;
let node = __VU;

export default function ({ run }) {
  const target = `/v1/kv/${PREFIX}${__VU}?op=incr&by=1`;
  const headers = { 'Idempotency-Key': `${String(run).padStart(16, '0')}-${__VU}/${count + 1}` };
  const started = Date.now();
  let response;
  for (let tries = 0; tries < TRIES_MAX; tries++) {
    response = http.post(urls[node % urls.length] + target, null, named('incr', { headers, timeout: '3s', responseCallback: anyStatus }));
    if (response.status === 200) break;
    retried.add(1);
    node++;
    sleep(0.1);
  }
  untilDone.add(Date.now() - started);
  check(response, { 'exactly one more': (r) => r.status === 200 && r.json('value') === count + 1 });
  count++;
}

export function teardown() {
  clear(PREFIX);
}
