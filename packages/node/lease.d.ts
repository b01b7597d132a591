export { Lease };
export { checked };
export { checkedTtl };
import { BLOCK_MS, Connection, REQUEST_MS, RETRY_MS, now } from "./connection.js";
import type { Client } from "./client.js";
export type LeaseOptions = {
    /**
     * How long the key outlives a dead process. The default is 30,000 ms.
     */
    ttl?: number;
};
/** A number in place of the options would otherwise be ignored.
 * @type {<T>(options: T) => T} */
declare function checked<T>(options: T): T;
/** @param {LeaseOptions} options */
declare function checkedTtl(options: LeaseOptions): number;
/**
 * A lease with its own connection. The client picks a random ID. A request can therefore be repeated
 * without creating a second lease, and cannot affect another client's lease in another cluster.
 */
declare class Lease {
    #private;
    connection: Connection;
    key: string;
    ttl: number;
    /** A silent connection must leave time for a renewal on a new one. */
    renewalLimit: number;
    retryDelay: number;
    id: string;
    /** Aborts when the renewals must stop. */
    ending: AbortController;
    /** When the last confirmed renewal was sent. The lease lasts at least one TTL from then. */
    renewedAt: number;
    /**
     * @param {Client} client
     * @param {string} key
     * @param {number} ttl
     */
    constructor(client: Client, key: string, ttl: number);
    timeLeft(): number;
    timeToRenewal(): number;
    /** Why the process cannot rely on the lease, or null. */
    expiry(): string | null;
    /**
     * Renews the lease if a `TXN` condition holds. Returns false if it does not, or the lease is gone.
     * @param {(string | number)[]} condition
     * @param {AbortSignal} [signal]
     * @param {number} [limit]
     */
    renewIf(condition: (string | number)[], signal?: AbortSignal, limit?: number): Promise<boolean>;
    /** Deletes the lease with its key, and gives up the connection. After an error, the lease expires. */
    revoke(): Promise<void>;
}
