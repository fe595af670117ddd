// Writes through any node request a redirect to the leader, and follow it.
import { check } from 'k6';
import http from 'k6/http';
import { VALUE, anyNode, clear, named, prepare, put, seconds, under } from './cluster.js';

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
  // Raftkv-Leader has a member's advertised URL, but a redirect may lead to its published one, as with Compose.
  const members = http.get(`${anyNode()}/v1/cluster`, named('setup')).json('members');
  return Object.fromEntries(members.map((member) => [member.name, member.client_url]));
}

export default function (advertised) {
  const response = put(`${PREFIX}${Math.floor(Math.random() * KEYS)}`, VALUE, following);
  check(response, {
    'PUT replaces': (r) => r.status === 200,
    'the leader responded': (r) => 'Raftkv-Leader' in r.headers && r.headers['Raftkv-Leader'] === advertised[r.headers['Raftkv-Served-By']],
  });
}

export function teardown() {
  clear(PREFIX);
}
