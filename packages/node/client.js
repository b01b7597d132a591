// Everything that depends on whether the application's client is from ioredis or node-redis.

"use strict";

/**
 * An ioredis or node-redis client. The package opens its own connections with its options.
 * @typedef {{ duplicate(...overrides: any[]): unknown }} Client
 */
/**
 * One connection to a node.
 * @typedef {object} Link
 * @property {Promise<unknown>} ready
 * @property {number} database The selected database.
 * @property {(command: (string | Buffer)[]) => Promise<any>} send Returns strings as buffers.
 * @property {() => boolean} isOpen
 * @property {() => { ref(): unknown, unref(): unknown }} socket
 * @property {() => void} close
 */

/** Checks the client, and adds its `keyPrefix`, which neither library adds to unknown commands.
 * @type {(client: any, key: string) => string} */
function fullKey(client, key) {
  if (!client?.duplicate || !client.options || client.isCluster) {
    throw new TypeError("the client must come from ioredis's new Redis() or node-redis's createClient()");
  }
  if (typeof key !== "string") throw new TypeError(`a key or prefix must be a string, not ${typeof key}`);
  return `${client.options.keyPrefix ?? ""}${key}`;
}

/**
 * Whether a node-redis client has left the database in its options. The library keeps that private,
 * and only the check that its pools run on a returned client reveals it, in a warning. Asking the
 * node instead would hang if the client is in a blocking command, and fail if it is a subscriber.
 * @param {any} client
 */
function hasSelected(client) {
  /** @type {string[]} */
  const findings = [];
  const { warn } = console;
  console.warn = (finding) => void findings.push(finding);
  try {
    client.resetIfDirty.call({ _self: client._self, reset() {} });
  } finally {
    console.warn = warn;
  }
  return findings.some((finding) => !/MONITOR|PubSub|WATCH/.test(finding));
}

/** The database that the client's own commands use now.
 * @type {(client: any) => Promise<number>} */
async function databaseOf(client) {
  if (client.callBuffer) {
    // While ioredis 5 reconnects, only the previous connection's state has the database.
    return Number((client.prevCondition ?? client.condition)?.select ?? client.options.db ?? 0);
  }
  if (!hasSelected(client)) return Number(client.options.database ?? 0);
  const info = await client.sendCommand(["CLIENT", "INFO"], { typeMapping: {} });
  return Number(/ db=(\d+)/.exec(String(info))?.[1]);
}

/**
 * Connects a duplicate of the client. Its own timeouts and retries are off, because they would
 * cut a blocking command short, or keep the process alive after `close`.
 * @param {any} client
 * @returns {Link}
 */
function duplicate(client) {
  /** @type {(copy: any) => Promise<unknown>} */
  const connect = (copy) => new Promise((resolve, reject) => copy.on("error", reject).connect().then(resolve, reject));
  if (client.callBuffer) {
    const copy = client.duplicate({
      // ioredis would stay in database 0 if its own SELECT failed.
      db: 0,
      keyPrefix: "",
      lazyConnect: true,
      enableAutoPipelining: false,
      retryStrategy: null,
      reconnectOnError: null,
      commandTimeout: undefined,
      socketTimeout: undefined,
      disconnectTimeout: 0,
    });
    return {
      ready: connect(copy),
      database: 0,
      send: (command) => copy.callBuffer(...command),
      isOpen: () => copy.status === "ready",
      socket: () => copy.stream,
      close: () => copy.disconnect(),
    };
  }
  // Unlike `destroy`, the signal also closes a socket that is still connecting.
  const closing = new AbortController();
  const copy = client.duplicate({
    socket: { ...client.options.socket, reconnectStrategy: false, socketTimeout: undefined, signal: closing.signal },
    commandOptions: { timeout: undefined },
    clientSideCache: undefined,
  });
  const options = { typeMapping: { ["$".charCodeAt(0)]: Buffer } };
  return {
    ready: connect(copy),
    database: Number(copy.options.database ?? 0),
    send: (command) => copy.sendCommand(command, options),
    isOpen: () => copy.isReady,
    socket: () => copy,
    close() {
      if (copy.isOpen) copy.destroy();
      closing.abort();
    },
  };
}

exports.databaseOf = databaseOf;
exports.duplicate = duplicate;
exports.fullKey = fullKey;
