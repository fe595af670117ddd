// Uses the TypeScript client of openapi-generator.
import { Configuration, DefaultApi, KeyPage, ProblemFromJSON, ResponseError } from "./client";

declare const process: { env: { URL: string } };

const api = new DefaultApi(new Configuration({ basePath: process.env.URL }));

function put(key: string, value: BlobPart, ifRevision?: number) {
  return api.putKey({ key, body: new Blob([value]), ifRevision });
}

async function get(key: string) {
  const bytes = new Uint8Array(await (await api.getKey({ key })).arrayBuffer());
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

async function report(error: ResponseError) {
  const problem = ProblemFromJSON(await error.response.json());
  console.log(`error ${problem.status} ${problem.code}`);
}

async function main() {
  let key = "app/a b/text";
  await put(key, '"ä"');
  console.log("get", key, await get(key));
  key = "app/binary";
  const { revision } = await put(key, new Uint8Array([0, 255, 10]));
  console.log("get", key, await get(key));
  const page = (await api.listKeys({ prefix: "app/" })) as KeyPage;
  console.log("list", page.items.map((item) => item.key).join());

  const swapped = await put(key, "new", revision);
  console.log("swap", await get(key));
  await put(key, "late", revision).catch(report);

  const { responses } = await api.transact({
    transactionBody: {
      compare: [{ key, target: "mod_revision", value: swapped.revision }],
      success: [{ put: { key, value: "done" } }, { get: { key: "missing" } }],
    },
  });
  console.log(`transaction ${responses.length} ${await get(key)}`);

  const name = "jobs/nightly";
  const { token } = await api.takeLock({ name, lockBody: { ttl: "10m" } });
  await api.takeLock({ name, lockBody: {} }).catch(report);
  if ((await api.releaseLock({ name, token })).released) console.log("released");
  await api.changeKey({ key: "visits", op: "incr" });
  await api.changeKey({ key: "visits", op: "touch", ttl: "1h" });
  await api.changeKeyByQuery({ key: "visits", op: "append", body: new Blob(["2"]) });
  console.log("changed", await get("visits"));
  await api.getKey({ key: "missing" }).catch(report);
}

main();
