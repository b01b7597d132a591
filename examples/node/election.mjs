// A leader election with observers. It needs lock.mjs, ioredis 6 and the proxy.
//
//   node election.mjs redis://127.0.0.1:7100 scheduler-1    # Campaigns under this name.
//   node election.mjs redis://127.0.0.1:7100                # Only observes.

import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";
import { withLock } from "./lock.mjs";

const KEY = "election:scheduler";

// Candidates lead in the order in which they have asked. The token is the leader's term.
async function campaign(url, name) {
  for (;;) {
    await withLock(url, KEY, name, async ({ token, isHeld }) => {
      console.log(`leading ${token}`);
      while (isHeld()) await sleep(100); // Do one step of the leader's work here, and pass it the token.
      console.log(`deposed ${token}`);
    }, 10_000);
  }
}

// Calls `onChange` with the leader's name and term, or null without a leader, and again after each change.
function observe(url, onChange) {
  const connect = (options) => new Redis(url, { keepAlive: 15_000, ...options }).on("error", console.error);
  const client = connect({ socketTimeout: 15_000 });
  const watch = connect({ protocol: 3, autoResendUnfulfilledCommands: false });
  const restart = () => watch.disconnect(true);
  let last;
  async function read() {
    const leader = await client.call("GETREV", KEY);
    if (String(leader) !== last) onChange(leader);
    last = String(leader);
  }
  watch.on("ready", () => {
    // ioredis discards the events. Their arrival, like that of the first reply, is a reason to read the key.
    watch.stream.on("data", (data) => (data.includes("compacted") ? restart() : read().catch(restart)));
    watch.call("KWATCH", KEY).catch(restart);
  });
}

const [url, name] = process.argv.slice(2);
if (name) await campaign(url, name);
observe(url, (leader) => console.log(`leader ${leader?.join(" ") ?? "none"}`));
