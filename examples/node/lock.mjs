// A fair lock that renews itself and notices its loss. It needs ioredis and the proxy.

import { randomBytes } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import Redis from "ioredis";

const isTemporary = (error) => error.name !== "ReplyError" || /^(LOADING|INDOUBT)/.test(error.message);

// Waits for the lock, and then returns `await work({ token, isHeld })`. Check `isHeld()` before each
// step, and have the protected resource refuse a token below the highest that it has seen.
export async function withLock(url, key, owner, work, ttlMs = 30_000) {
  // A waiter that times out would lose its place, but a renewal must not hang.
  const connect = (options) => new Redis(url, options).on("error", () => {});
  const waiter = connect({ keepAlive: 15_000 });
  const connection = connect({ commandTimeout: ttlMs / 5, socketTimeout: ttlMs / 5 });
  // The lease makes this holder unique, so every command can be repeated safely.
  const lease = String(randomBytes(8).readBigUInt64BE() >> 2n | 1n << 62n);
  let [token, until, isReleased] = [0, 0, false];
  const isHeld = () => performance.now() < until && !isReleased;

  async function renew() {
    const sentAt = performance.now();
    const [isOwn] = await connection.call("TXN", "IF", "REV", key, token, "THEN", 3, "LEASE", "KEEPALIVE", lease);
    until = Number(isOwn) ? sentAt + 0.98 * ttlMs : 0; // Clock rates differ a little.
  }

  const timer = setInterval(() => isHeld() && renew().catch(() => {}), ttlMs / 5);
  try {
    while (!isHeld()) {
      try {
        token = await waiter.call("ACQUIRE", key, owner, 0, "PX", ttlMs, "LEASE", lease);
        await renew(); // The grant may be old, so only a renewal proves that time is left.
      } catch (error) {
        if (!isTemporary(error)) throw error;
        await sleep(100);
      }
    }
    return await work({ token, isHeld });
  } finally {
    isReleased = true;
    clearInterval(timer);
    await connection.call("LEASE", "REVOKE", lease).catch(() => {}); // The lock then expires instead.
    [waiter, connection].forEach((it) => it.disconnect());
  }
}
