// Prints the reply to a blocking KREAD through ioredis and through node-redis.
const Redis = require("ioredis");
const { createClient } = require("redis");

async function nextChanges(call) {
  const [revision] = await call(["KRANGE", "c:", "c;"]);
  return call(["KREAD", "c:", String(revision), "BLOCK", "0"]);
}

async function main(port) {
  const ioredis = new Redis(port, "127.0.0.1");
  const nodeRedis = await createClient({ url: `redis://127.0.0.1:${port}` }).connect();
  const replies = await Promise.all([
    nextChanges((command) => ioredis.call(...command)),
    nextChanges((command) => nodeRedis.sendCommand(command)),
  ]);
  console.log(JSON.stringify(replies));
  ioredis.disconnect();
  nodeRedis.destroy();
}

main(Number(process.argv[2]));
