// An application of the package etcd3 for test_etcd_clients.py, which describes its interface.
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

const [ttl, ...hosts] = process.argv.slice(2);
// Without a deadline, a call to a hung node would wait until the node continues.
const defaultCallOptions = ({ isStream }) => (isStream ? {} : { deadline: Date.now() + 2000 });
const client = new Etcd3({ hosts, defaultCallOptions });
const writes = [];
const events = [];

async function retry(call) {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      console.error(error.message);
      await sleep(50);
    }
  }
}

async function write() {
  for (;;) {
    const key = `node/${writes.length}`;
    const { header } = await retry(() => client.put(key).value("").exec());
    writes.push([Number(header.revision), key]);
    await sleep(10);
  }
}

async function register() {
  const lease = client.lease(Number(ttl));
  lease.on("lost", (error) => console.error("lost the lease:", error.message));
  await lease.put("leased/node").value("");
}

async function main() {
  await retry(register);
  // The package resumes the watch and renews the lease by itself.
  const watcher = await client.watch().prefix("").startRevision("1").create();
  for (const type of ["put", "delete"]) {
    watcher.on(type, (kv) => events.push([Number(kv.mod_revision), kv.key.toString()]));
  }
  write();
  for await (const command of createInterface({ input: process.stdin })) {
    const count = writes.length + 3;
    while (writes.length < count) await sleep(10);
    while (command === "watch" && !(events.at(-1)?.[0] >= writes[count - 1][0])) await sleep(10);
    console.log(JSON.stringify({ writes: writes.slice(0, count), events }));
  }
  process.exit();
}

main();
