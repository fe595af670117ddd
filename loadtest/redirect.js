// Writes through any node request a redirect to the leader, and follow it.
import { check } from 'k6';
import http from 'k6/http';
import { VALUE, clear, prepare, put, seconds, under } from './cluster.js';

const PREFIX = 'loadtest/redirect/';
const KEYS = 200;

export const options = {
  vus: 10,
  duration: `${seconds}s`,
  thresholds: {
    checks: ['rate==1'],
    http_req_failed: ['rate==0'],
    'http_req_duration{name:PUT}': under({ 'p(99)': 500 }),
  },
};

const following = {
  headers: { 'Raftkv-Route': 'redirect' },
  redirects: 3,
  responseCallback: http.expectedStatuses(200, 307),
};

export function setup() {
  prepare(PREFIX, KEYS);
}

export default function () {
  const response = put(`${PREFIX}${Math.floor(Math.random() * KEYS)}`, VALUE, following);
  check(response, {
    'PUT replaces': (r) => r.status === 200,
    'the leader responded': (r) => r.url.startsWith(r.headers['Raftkv-Leader']),
  });
}

export function teardown() {
  clear(PREFIX);
}
