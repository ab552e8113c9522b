// Runs the search worker of a built site without a browser: node THIS WORKER.js search.json < QUERIES.json
// Prints, for each query, the sections on its first page of hits.
const fs = require("node:fs");
const vm = require("node:vm");

// Zensical's types of messages.
const [SETUP, READY, QUERY, RESULT] = [0, 1, 2, 3];

async function ask(type, data, expected) {
  const reply = await new Promise((resolve) => {
    self.postMessage = resolve;
    self.onmessage({ data: { type, data } });
  });
  if (reply.type !== expected) throw new Error(`expected a reply of type ${expected}, got ${reply.type}`);
  return reply.data;
}

async function main(workerPath, indexPath) {
  globalThis.self = {};
  vm.runInThisContext(fs.readFileSync(workerPath, "utf8"));
  const index = JSON.parse(fs.readFileSync(indexPath, "utf8"));
  await ask(SETUP, index, READY);
  const hits = [];
  for (const input of JSON.parse(fs.readFileSync(0, "utf8"))) {
    const result = await ask(QUERY, { input }, RESULT);
    hits.push(result.items.map(({ id }) => index.items[id].location));
  }
  console.log(JSON.stringify(hits));
}

main(...process.argv.slice(2));
