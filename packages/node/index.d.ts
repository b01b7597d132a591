/**
 * An ioredis or node-redis client. The package uses its options, but not its connection.
 */
export type Client = {
    duplicate(...overrides: any[]): unknown;
};
export type LeaseOptions = {
    /**
     * How long the key outlives a dead process. The default is 30,000 ms.
     */
    ttl?: number | undefined;
};
export type WaitOptions = {
    /**
     * How long to wait for the lock. The default is no limit.
     */
    timeout?: number | undefined;
    /**
     * Cancels the wait. It has no effect once the lock is held.
     */
    signal?: AbortSignal | undefined;
};
/**
 * One acquisition of a lock, or one term as leader.
 */
export type Hold = {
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
/**
 * A live copy of the keys with a prefix. The event `change` has the names of the changed items.
 * @extends {EventEmitter<{ change: [names: string[]] }>}
 */
export class Config extends EventEmitter<{
    change: [names: string[]];
}> {
    /**
     * Reads the prefix, and keeps the copy current until `close`.
     * @param {Client} client
     * @param {string} prefix
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
     * @returns {Promise<Config>}
     */
    static open(client: Client, prefix: string, { signal }?: {
        signal?: AbortSignal;
    }): Promise<Config>;
    /**
     * @private
     * @param {() => void} close
     */
    private constructor();
    /** The values by key, without the prefix.
     * @readonly
     * @type {ReadonlyMap<string, string>} */
    readonly items: ReadonlyMap<string, string>;
    /** Why the copy is not being updated, or null. It keeps its items and retries meanwhile.
     * @type {Error | null} */
    error: Error | null;
    close(): void;
    #private;
}
/** A leader election. It is a lock whose owner contains the leader's value, such as its address. */
export class Election {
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
     * @returns {Promise<{ close(): void }>}
     */
    observe(listener: (value: string | null) => void, { signal }?: {
        signal?: AbortSignal;
    }): Promise<{
        close(): void;
    }>;
    #private;
}
/** A fair lock that renews itself. Tasks may share one object. It is not reentrant. */
export class Lock {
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
    #private;
}
export class LockLostError extends Error {
}
export class LockTimeoutError extends Error {
}
/** The instances of a service. Each is the key `<prefix><instance>` on a lease. */
export class Registry {
    /**
     * @param {Client} client
     * @param {string} prefix
     * @param {LeaseOptions} [options]
     */
    constructor(client: Client, prefix: string, options?: LeaseOptions);
    /**
     * Adds an instance, and adds it again whenever its lease or key is gone, until `deregister`.
     * @param {string} instance
     * @param {string} value
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first registration.
     * @returns {Promise<{ deregister(): Promise<void> }>}
     */
    register(instance: string, value: string, { signal }?: {
        signal?: AbortSignal;
    }): Promise<{
        deregister(): Promise<void>;
    }>;
    /**
     * Returns a live copy of the instances and their values.
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
     * @returns {Promise<Config>}
     */
    instances({ signal }?: {
        signal?: AbortSignal;
    }): Promise<Config>;
    #private;
}
import { EventEmitter } from "events";
