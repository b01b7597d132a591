// Drives two Socket.IO servers that share the Redis adapter: `node socketio_rooms.js PORT PORT`.
// Prints a line when it is ready for a failover, and continues after a line on standard input.
"use strict";

const assert = require("assert");
const { once } = require("events");
const http = require("http");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");

const HOST = "127.0.0.1";

async function startServer(port) {
  const [publisher, subscriber] = [new Redis(port, HOST), new Redis(port, HOST)];
  const server = new Server(http.createServer().listen(0, HOST), {
    adapter: createAdapter(publisher, subscriber, { requestsTimeout: 30_000 }),
  });
  server.on("connection", (socket) => socket.join(socket.handshake.auth.room));
  // The reply to PING follows the replies to the adapter's subscriptions.
  await Promise.all([once(server.httpServer, "listening"), subscriber.ping()]);
  return server;
}

async function connect(server, room) {
  const url = `http://${HOST}:${server.httpServer.address().port}`;
  const client = io(url, { auth: { room }, forceNew: true, transports: ["websocket"] });
  await once(client, "connect");
  return client;
}

// The names of the events that a client receives, up to and including the next broadcast.
function events(client) {
  const names = [];
  client.offAny().onAny((name) => names.push(name));
  return once(client, "broadcast").then(() => names);
}

async function check(servers, members, outsiders) {
  for (const server of servers) {
    const received = Promise.all([...members, ...outsiders].map(events));
    server.to("red").emit("room");
    server.emit("broadcast");
    assert.deepStrictEqual(await received, [
      ...members.map(() => ["room", "broadcast"]),
      ...outsiders.map(() => ["broadcast"]),
    ]);
    // The adapter uses PUBSUB NUMSUB to learn how many servers must answer.
    const found = await server.in("red").fetchSockets();
    assert.deepStrictEqual(found.map(({ id }) => id).sort(), members.map(({ id }) => id).sort());
  }
}

async function main() {
  const servers = await Promise.all(process.argv.slice(2).map(Number).map(startServer));
  const members = await Promise.all(servers.map((server) => connect(server, "red")));
  const outsiders = await Promise.all(servers.map((server) => connect(server, "blue")));
  await check(servers, members, outsiders);
  console.log("ready");
  await once(process.stdin, "data");
  await check(servers, members, outsiders);
}

main().then(() => process.exit(0));
