export { Election };
export { Lock };
export { LockLostError };
export { LockTimeoutError };
import type { Client } from "./client.js";
import type { LeaseOptions } from "./lease.js";
export type WaitOptions = {
    /**
     * How long to wait for the lock. The default is no limit.
     */
    timeout?: number;
    /**
     * Cancels the wait. It has no effect once the lock is held.
     */
    signal?: AbortSignal;
};
export type HoldMembers = {
    /**
     * The fencing token, which is higher for every later holder.
     */
    token: number;
    /**
     * Aborts with a `LockLostError` on a loss, but not on a release.
     */
    signal: AbortSignal;
    /**
     * Reads the clock, so it is right even after a blocked event loop.
     */
    isHeld: () => boolean;
    /**
     * Never rejects. If it reaches no node, the lock expires.
     */
    release: () => Promise<void>;
};
export type Hold = HoldMembers & AsyncDisposable;
/** @import { Client } from "./client.js" */
/** @import { LeaseOptions } from "./lease.js" */
/**
 * @typedef {object} WaitOptions
 * @property {number} [timeout] How long to wait for the lock. The default is no limit.
 * @property {AbortSignal} [signal] Cancels the wait. It has no effect once the lock is held.
 */
/**
 * @typedef {object} HoldMembers
 * @property {number} token The fencing token, which is higher for every later holder.
 * @property {AbortSignal} signal Aborts with a `LockLostError` on a loss, but not on a release.
 * @property {() => boolean} isHeld Reads the clock, so it is right even after a blocked event loop.
 * @property {() => Promise<void>} release Never rejects. If it reaches no node, the lock expires.
 */
/**
 * One acquisition of a lock, or one term as leader. `await using` releases it.
 * @typedef {HoldMembers & AsyncDisposable} Hold
 */
declare class LockTimeoutError extends Error {
    name: string;
}
declare class LockLostError extends Error {
    name: string;
}
/** A fair lock that renews itself. Tasks may share one object. It is not reentrant. */
declare class Lock {
    #private;
    /**
     * @param {Client} client
     * @param {string} key
     * @param {LeaseOptions} [options]
     */
    constructor(client: Client, key: string, options?: LeaseOptions);
    /**
     * Waits for the lock. Rejects with a `LockTimeoutError`, or with the signal's reason.
     * @param {WaitOptions} [options]
     * @returns {Promise<Hold>}
     */
    acquire(options?: WaitOptions): Promise<Hold>;
    /**
     * Asks once, and returns null if the lock is taken. Rejects if the cluster is unavailable.
     * @returns {Promise<Hold | null>}
     */
    tryAcquire(): Promise<Hold | null>;
    /**
     * Runs `work` under the lock. Rejects with the error of `work`, or else with a `LockLostError` if
     * the lock was lost before `work` ended.
     * @template T
     * @param {(hold: Hold) => T | Promise<T>} work
     * @param {WaitOptions} [options]
     * @returns {Promise<T>}
     */
    using<T>(work: (hold: Hold) => T | Promise<T>, options?: WaitOptions): Promise<T>;
}
/** A leader election. It is a lock whose owner contains the leader's value, such as its address. */
declare class Election {
    #private;
    /**
     * @param {Client} client
     * @param {string} key
     * @param {LeaseOptions} [options]
     */
    constructor(client: Client, key: string, options?: LeaseOptions);
    /**
     * Waits until this candidate leads. After a loss, it leads again only after another call.
     * @param {string} value
     * @param {WaitOptions} [options]
     * @returns {Promise<Hold>}
     */
    campaign(value: string, options?: WaitOptions): Promise<Hold>;
    /** Ends this object's term. Its campaigns that still wait reject with an `AbortError`. */
    resign(): Promise<void>;
    /**
     * Returns the leader's value, or null if there is no leader.
     * @param {{ signal?: AbortSignal }} [options]
     * @returns {Promise<string | null>}
     */
    leader({ signal }?: {
        signal?: AbortSignal;
    }): Promise<string | null>;
    /**
     * Calls `listener` with the leader's value or null, at first and after each change of leader.
     * @param {(value: string | null) => void} listener
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
     * @returns {Promise<{ close(): void, readonly error: Error | null } & Disposable>}
     */
    observe(listener: (value: string | null) => void, { signal }?: {
        signal?: AbortSignal;
    }): Promise<{
        close(): void;
        readonly error: Error | null;
    } & Disposable>;
}
