// Transfers with a client that is generated from the proto file. See ../transfers.py for the input.
// Usage: node transfers.js PROTO ADDRESS...
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const loader = require("@grpc/proto-loader");

const [proto, ...addresses] = process.argv.slice(2);
const definition = loader.loadSync(proto, { longs: String, defaults: true });
const { Millrace } = grpc.loadPackageDefinition(definition).millrace.v1;
const options = { "grpc.initial_reconnect_backoff_ms": 100, "grpc.max_reconnect_backoff_ms": 500 };
const nodes = addresses.map((address) => new Millrace(address, grpc.credentials.createInsecure(), options));
const table = "accounts";

async function main() {
  let read;
  for await (const line of createInterface({ input: process.stdin })) {
    const [method, ...words] = line.split(" ");
    if (method === "read") {
      read = await call(method, { reads: words.map((key) => ({ table, key: Buffer.from(key) })) });
      console.log([read.version, ...read.results.map(({ rows }) => rows[0].value)].join(" "));
    } else {
      const response = await call(method, transfer(method, read, words[0], Number(words[1])));
      console.log(`${response.committed} ${response.version} ${response.isRepeat}`);
    }
  }
}

function transfer(method, read, requestId, amount) {
  const rows = read.results.map(({ rows }) => rows[0]);
  const writes = rows.map(({ key, value }, index) => {
    const balance = parseInt(value.toString(), 10) + [-amount, amount][index];
    return { table, key, value: Buffer.from(`${balance}:${requestId}`) };
  });
  const request = { requestId, writes, appends: [{ stream: "journal", value: Buffer.from(requestId) }] };
  if (method === "commit") {
    return { ...request, readVersion: read.version, ranges: read.results.flatMap(({ ranges }) => ranges) };
  }
  const conditions = rows.map(({ key, value }) => ({ table, key, equals: value }));
  return { ...request, conditions, reads: rows.map(({ key }) => ({ table, key })) };
}

// Sends the same request to one node after another, until one responds.
async function call(method, request) {
  const deadline = Date.now() + 120_000;
  for (let attempt = 0; ; attempt++) {
    const node = nodes[attempt % nodes.length];
    try {
      return await promisify(node[method]).call(node, request, { deadline });
    } catch (error) {
      const isFalse = (name) => error.metadata.get(`millrace-${name}`)[0] === "false";
      if ((isFalse("retryable") && isFalse("outcome-unknown")) || Date.now() > deadline) throw error;
      if (attempt > 0) await sleep(50);
    }
  }
}

main();
