// Retries requests and resumes a watch across the nodes. Usage: RAFTKV_TOKEN_FILE=FILE node example.mjs
import { randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";

const endpoints = ["http://127.0.0.1:8400", "http://127.0.0.1:8410", "http://127.0.0.1:8420"];
const token = () => readFileSync(process.env.RAFTKV_TOKEN_FILE, "utf8").trim(); // the file may be rotated
let current = 0; // the endpoint that is tried first

// Tries the nodes in turn. The idempotency key makes a write happen once, however often it is sent in 2 minutes.
// `read` consumes the response here, so that a truncated one is retried too.
async function request(path, query, { method = "GET", body, timeout = 5000, read = (response) => response } = {}) {
  const headers = { Authorization: `Bearer ${token()}`, Accept: "application/x-ndjson" };
  if (method !== "GET") headers["Idempotency-Key"] = randomUUID();
  let unknown = null; // the problem of an attempt that may have been applied
  for (let attempt = 0, first = current; ; attempt++) {
    current = (first + attempt) % endpoints.length;
    const search = Object.entries(query).map(([name, value]) => `${name}=${encodeURIComponent(value)}`);
    const url = `${endpoints[current]}${path}?${search.join("&")}`;
    let problem;
    try {
      const response = await fetch(url, { method, body, headers, signal: AbortSignal.timeout(timeout) });
      if (!response.headers.has("Raftkv-Served-By")) throw new Error(`status ${response.status} from a proxy`);
      if (response.ok) return await read(response);
      problem = await response.json();
    } catch (error) {
      const outcome = error.cause?.code === "ECONNREFUSED" ? "not_applied" : "unknown";
      problem = { detail: error.message, retryable: true, outcome };
    }
    if (method === "GET" && problem.code === "key_not_found") return null;
    if (method !== "GET" && problem.outcome !== "not_applied") unknown = { ...problem, outcome: "unknown" };
    if (!problem.retryable || attempt === 15) {
      // A rejection describes only its own attempt, unless it is settled.
      const cause = problem.settled ? problem : (unknown ?? problem);
      throw new Error(cause.detail, { cause });
    }
    await sleep(250);
  }
}

function get(key) {
  return request("/v1/kv", { key }, { read: (response) => response.text() });
}

async function put(key, value) {
  const result = await request("/v1/kv", { key }, { method: "PUT", body: value, read: (response) => response.json() });
  return result.revision;
}

// Yields each change after a revision. When a stream ends, the next one resumes where it stopped.
async function* watch(prefix, after) {
  let cluster; // a revision is valid only in its own cluster
  while (true) {
    const response = await request("/v1/watch", { prefix, after }, { timeout: 60_000 }).catch((error) => {
      if (!error.cause?.retryable) throw error;
      console.warn(`watch interrupted: ${error.message}`);
    });
    if (!response) continue; // keep trying until the outage ends
    const id = response.headers.get("Raftkv-Cluster");
    cluster ??= id;
    if (id && id !== cluster) throw new Error("the cluster has changed; read the keys again");
    for await (const line of lines(response)) {
      const message = JSON.parse(line);
      if (message.code) break; // the next request reports the error, such as `compacted`
      yield* message.changes ?? [];
      after = message.revision;
    }
    current++; // this node may be paused
  }
}

async function* lines(response) {
  let rest = "";
  try {
    for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
      const complete = (rest + text).split("\n");
      rest = complete.pop();
      yield* complete;
    }
  } catch {} // the connection broke or timed out
}

const revision = await put("app/greeting", "grüß dich");
console.log(await get("app/greeting"), await get("app/missing"));

await put("app/greeting", "hello");
for await (const change of watch("app/", revision)) {
  console.log(change.type, change.key, change.value);
  break;
}

await put("other/key", "no").catch((error) => console.log(error.cause.code));
