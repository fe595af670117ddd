// Request rates and latencies of this node, from two scrapes of /metrics.

import { readResponse } from './api.js';

const WANTED = /^raftkv_(key_requests_total|key_(request|failure)_seconds_bucket|journal_sync_seconds_bucket)/;
const LINE = /^(\w+)(?:\{(.*)\})? (\S+)$/;
const LABEL = /(\w+)="((?:[^"\\]|\\.)*)"/g;

export async function scrape() {
  const samples = [];
  const response = await readResponse('/metrics');
  for (const line of (await response.text()).split('\n')) {
    const match = WANTED.test(line) && LINE.exec(line);
    if (!match) continue;
    const labels = Object.fromEntries([...(match[2] ?? '').matchAll(LABEL)].map(([, name, value]) => [name, value]));
    samples.push({ name: match[1], labels, value: Number(match[3]) });
  }
  return { node: response.headers.get('Raftkv-Served-By'), at: performance.now(), samples };
}

/** Returns the requests per second and the latencies in seconds between two scrapes. A request that failed counts only
 * as an error, because a prompt refusal is no fast write. A latency is null without data. */
export function between(before, after) {
  // A counter that went down was reset by a restart, and then so were all others.
  const restarted = after.samples.some(({ name, labels, value }) => value < valueOf(before, name, labels));
  const increase = (name, labels) => valueOf(after, name, labels) - (restarted ? 0 : valueOf(before, name, labels));
  const failed = (kind, le = '+Inf') => increase('raftkv_key_failure_seconds_bucket', { kind, le });
  const elapsed = (after.at - before.at) / 1000;
  const rate = (kind) => Math.max(0, increase('raftkv_key_requests_total', { kind }) - failed(kind)) / elapsed;
  const times = (name, kind) => {
    const buckets = after.samples.filter((sample) => sample.name === name && sample.labels.kind === kind);
    const counts = buckets.map(({ labels }) => [
      Number(labels.le.replace('+Inf', 'Infinity')),
      increase(name, labels) - failed(kind, labels.le),
    ]);
    return [0.5, 0.99].map((fraction) => quantile(fraction, counts));
  };
  return {
    reads: rate('read'),
    writes: rate('write'),
    errors: (failed('read') + failed('write')) / elapsed,
    readTimes: times('raftkv_key_request_seconds_bucket', 'read'),
    writeTimes: times('raftkv_key_request_seconds_bucket', 'write'),
    syncTimes: times('raftkv_journal_sync_seconds_bucket'),
  };
}

const valueOf = ({ samples }, name, { kind, le }) =>
  samples.find((sample) => sample.name === name && sample.labels.kind === kind && sample.labels.le === le)?.value ?? 0;

/** `counts` are cumulative pairs of a bound and a count. As in Prometheus, values are spread evenly in their bucket. */
function quantile(fraction, counts) {
  const all = counts.at(-1)?.[1];
  if (!all) return null;
  let [lower, below] = [0, 0];
  for (const [bound, number] of counts) {
    if (number >= fraction * all)
      return bound === Infinity ? lower : lower + (bound - lower) * ((fraction * all - below) / (number - below || 1));
    [lower, below] = [bound, number];
  }
  return lower;
}
