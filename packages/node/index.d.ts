export { Config };
export { Election };
export { Lock };
export { LockLostError };
export { LockTimeoutError };
export { Registry };
import { EventEmitter, addAbortListener } from "node:events";
export type Client = {
    duplicate(...overrides: any[]): unknown;
};
export type LeaseOptions = {
    /**
     * How long the key outlives a dead process. The default is 30,000 ms.
     */
    ttl?: number;
};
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
     * @returns {Promise<{ close(): void } & Disposable>}
     */
    observe(listener: (value: string | null) => void, { signal }?: {
        signal?: AbortSignal;
    }): Promise<{
        close(): void;
    } & Disposable>;
}
/** The instances of a service. Each is the key `<prefix><instance>` on a lease. */
declare class Registry {
    #private;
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
     * @returns {Promise<{ deregister(): Promise<void> } & AsyncDisposable>}
     */
    register(instance: string, value: string, { signal }?: {
        signal?: AbortSignal;
    }): Promise<{
        deregister(): Promise<void>;
    } & AsyncDisposable>;
    /**
     * Returns a live copy of the instances and their values.
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
     * @returns {Promise<Config>}
     */
    instances({ signal }?: {
        signal?: AbortSignal;
    }): Promise<Config>;
}
/** @type {typeof EventEmitter<{ change: [names: string[]] }>} */
declare const ChangeEmitter: typeof EventEmitter<{
    change: [names: string[]];
}>;
/** A live copy of the keys with a prefix. The event `change` has the names of the changed items. */
declare class Config extends ChangeEmitter {
    #private;
    /** The values by key, without the prefix.
     * @readonly
     * @type {ReadonlyMap<string, string>} */
    readonly items: ReadonlyMap<string, string>;
    /** Why the copy is not being updated, or null. It keeps its items and retries meanwhile.
     * @type {Error | null} */
    error: Error | null;
    /**
     * @private
     * @param {() => void} close
     */
    private constructor();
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
    close(): void;
    [Symbol.dispose](): void;
}
