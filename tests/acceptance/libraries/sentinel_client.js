// node-redis in Sentinel mode, at its defaults. The arguments are the ports of the sentinels.
// It prints "ready" after its first write, and "moved" once a write succeeds on another master.
const { createSentinel } = require("redis");

async function main() {
  const sentinelRootNodes = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: +port }));
  const sentinel = createSentinel({ name: "main", sentinelRootNodes });
  sentinel.on("error", (error) => console.error(error.message));
  await sentinel.connect();
  await sentinel.set("state", "ready");
  const first = sentinel.getMasterNode().port;
  console.log("ready");
  while ((sentinel.getMasterNode()?.port ?? first) === first) {
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
  await sentinel.set("state", "moved");
  console.log("moved");
  process.exit(0);
}

main();
