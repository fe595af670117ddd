// Writes distinct keys at a fixed rate, retrying failures on the next node. Each acknowledged write adds a
// point to the metric `acknowledged`, tagged with its key. Meanwhile loadtest/demo/failover.py kills the
// leader, and afterwards it reads every acknowledged key back.
import http from 'k6/http';
import { sleep } from 'k6';
import exec from 'k6/execution';
import { Counter } from 'k6/metrics';
import { seconds, urls } from '../cluster.js';

const PREFIX = __ENV.PREFIX;
const TRIES_MAX = 200;
const PAUSE_SECONDS = 0.05;

const acknowledged = new Counter('acknowledged');
const failed = new Counter('attempts_that_failed');

export const options = {
  scenarios: {
    writes: {
      executor: 'constant-arrival-rate',
      rate: Number(__ENV.RATE || 100),
      timeUnit: '1s',
      duration: `${seconds}s`,
      preAllocatedVUs: 50,
      maxVUs: 300,
      gracefulStop: '30s',
    },
  },
};

const anyStatus = http.expectedStatuses({ min: 200, max: 599 });

export default function () {
  const key = `${PREFIX}${exec.scenario.iterationInTest}`;
  const params = { redirects: 0, timeout: '3s', responseCallback: anyStatus, tags: { name: 'PUT' } };
  for (let tries = 0, node = __VU; tries < TRIES_MAX; tries++, node++) {
    const response = http.put(`${urls[node % urls.length]}/v1/kv/${key}`, `value of ${key}`, params);
    if (response.status === 200 || response.status === 201) {
      acknowledged.add(1, { key });
      return;
    }
    failed.add(1);
    sleep(PAUSE_SECONDS);
  }
}
