export { BLOCK_MS };
export { Connection };
export { NoReplyError };
export { REQUEST_MS };
export { RETRY_MS };
export { isTemporary };
export { now };
export { sleep };
import type { Client } from "./client.js";
/** @import { Client, Link } from "./client.js" */
/** How long one command may block on the server. */
declare const BLOCK_MS = 2000;
/** How long a reply may take after that. The nodes and the proxy give up earlier by default. */
declare const REQUEST_MS = 5000;
declare const RETRY_MS = 100;
/** An open connection has not answered a request in time. */
declare class NoReplyError extends Error {
}
declare const now: () => number;
/** Ends early, without an error, if the signal aborts.
 * @type {(ms: number, signal?: AbortSignal) => Promise<void>} */
declare const sleep: (ms: number, signal?: AbortSignal) => Promise<void>;
/** Whether a request failed because of its connection, or with a reply that asks for a retry.
 * @param {any} error */
declare function isTemporary(error: any): boolean;
/** A private connection, which opens on demand and is replaced after a failure. */
declare class Connection {
    #private;
    /** The last error since the last success. @type {Error | null} */
    failure: Error | null;
    hasSent: boolean;
    /**
     * @param {Client} client
     * @param {string} key The key or prefix that warnings name.
     */
    constructor(client: Client, key: string);
    /**
     * Sends a command once. An abort leaves the connection open, so the next command runs after it.
     * @param {(string | number | Buffer)[]} command
     * @param {AbortSignal} [signal]
     * @returns {Promise<any>}
     */
    call(command: (string | number | Buffer)[], signal?: AbortSignal, limit?: number): Promise<any>;
    /**
     * Returns the cluster's identity, or null if the user may not read it. It can change while the
     * connection stays open, because a proxy can move to another cluster.
     * @param {AbortSignal} [signal]
     * @param {number} [limit]
     */
    lineage(signal?: AbortSignal, limit?: number): Promise<string | null>;
    /**
     * Calls `attempt` until it succeeds or fails permanently.
     * @template T
     * @param {() => Promise<T>} attempt
     * @param {AbortSignal} [signal]
     */
    retry<T>(attempt: () => Promise<T>, signal?: AbortSignal): Promise<T>;
    /** Records an error that will be retried, and warns of the first one of each kind.
     * @param {any} error */
    report(error: any): void;
    /** @type {(outcome: string, error: unknown) => void} */
    warn(outcome: string, error: unknown): void;
    recover(): void;
    /** Returns an error with the last failure as its cause.
     * @template {Error} E
     * @param {new (message: string, options?: ErrorOptions) => E} kind
     * @param {string} message */
    error<E extends Error>(kind: new (message: string, options?: ErrorOptions) => E, message: string): E;
    /** Throws the signal's reason. If that has no cause, it gets the failure that has delayed the call.
     * @param {AbortSignal} [signal] */
    throwIfAborted(signal?: AbortSignal): void;
    /** Leaves the link for the client's next task. No request may be in flight. */
    leaveIdle(): void;
    close(): void;
    [Symbol.dispose](): void;
}
