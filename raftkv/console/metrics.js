// Request rates and latencies of this node, from two scrapes of /metrics.

import { readText } from './api.js';

const WANTED = /^raftkv_(key_requests_total|key_request_seconds_bucket|journal_sync_seconds_bucket)/;
const LINE = /^(\w+)(?:\{(.*)\})? (\S+)$/;
const LABEL = /(\w+)="((?:[^"\\]|\\.)*)"/g;

export async function scrape(signal) {
  const samples = [];
  for (const line of (await readText('/metrics', signal)).split('\n')) {
    const match = WANTED.test(line) && LINE.exec(line);
    if (!match) continue;
    const labels = Object.fromEntries([...(match[2] ?? '').matchAll(LABEL)].map(([, name, value]) => [name, value]));
    samples.push({ name: match[1], labels, value: Number(match[3]) });
  }
  return { at: performance.now(), samples };
}

/** Returns the requests per second and the latencies in seconds between two scrapes. A latency is null without data. */
export function between(before, after) {
  const isRead = ({ kind }) => kind === 'read';
  const isWrite = ({ kind }) => kind === 'write';
  const elapsed = (after.at - before.at) / 1000;
  const rate = (filter) => increase(before, after, 'raftkv_key_requests_total', filter) / elapsed;
  const times = (name, filter) => [0.5, 0.99].map((fraction) => quantile(fraction, before, after, name, filter));
  return {
    reads: rate(isRead),
    writes: rate(isWrite),
    read_times: times('raftkv_key_request_seconds_bucket', isRead),
    write_times: times('raftkv_key_request_seconds_bucket', isWrite),
    sync_times: times('raftkv_journal_sync_seconds_bucket', () => true),
  };
}

const total = ({ samples }, name, filter) =>
  samples.reduce((sum, sample) => (sample.name === name && filter(sample.labels) ? sum + sample.value : sum), 0);

/** A counter that went down was reset by a restart. */
function increase(before, after, name, filter) {
  const [old, now] = [total(before, name, filter), total(after, name, filter)];
  return now >= old ? now - old : now;
}

/** As in Prometheus, values are assumed to be spread evenly within their bucket. */
function quantile(fraction, before, after, name, filter) {
  const bounds = [...new Set(after.samples.filter((sample) => sample.name === name).map((sample) => sample.labels.le))];
  const counts = bounds.map((bound) => [
    Number(bound.replace('+Inf', 'Infinity')),
    increase(before, after, name, (labels) => labels.le === bound && filter(labels)),
  ]);
  counts.sort(([one], [other]) => one - other);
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
