export { Config };
export { follow };
export { prefixEnd };
import { EventEmitter } from "node:events";
import type { Client } from "./client.js";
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
    /**
     * @private
     * @param {() => void} close
     * @param {() => Error | null} error
     */
    private constructor();
    /** Why the copy may be out of date, or null. It keeps its items while it retries. */
    get error(): Error | null;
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
/** The first key after all keys with the prefix. UTF-8 has no byte 0xff, so nothing overflows.
 * @param {string} prefix */
declare function prefixEnd(prefix: string): Buffer<ArrayBuffer>;
/**
 * Copies the keys from `prefix` to `end`. Each entry has its revision, because a later page or a
 * second read of a key can already contain changes that KREAD has yet to deliver.
 * @param {Client} client
 * @param {string} prefix
 * @param {Buffer} end Exclusive, or empty for no limit.
 * @param {AbortSignal} [opening]
 */
declare function follow(client: Client, prefix: string, end: Buffer, opening?: AbortSignal): Promise<Config>;
