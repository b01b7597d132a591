export { Registry };
import type { Client } from "./client.js";
import type { LeaseOptions } from "./lease.js";
export type RegistrationMembers = {
    /**
     * Whether the key had the value at a renewal less than a TTL ago.
     */
    isRegistered: () => boolean;
    /**
     * Why the instance is not registered, or null.
     */
    error: Error | null;
    /**
     * Changes the
     * value. The signal ends only the wait, and the change then continues in the background.
     */
    update: (value: string, options?: {
        signal?: AbortSignal;
    }) => Promise<void>;
    /**
     * Never rejects. If it reaches no node, the key expires.
     */
    deregister: () => Promise<void>;
};
export type Registration = RegistrationMembers & AsyncDisposable;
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
     * @returns {Promise<Registration>}
     */
    register(instance: string, value: string, { signal }?: {
        signal?: AbortSignal;
    }): Promise<Registration>;
    /**
     * Returns a live copy of the instances and their values.
     * @param {{ signal?: AbortSignal }} [options] The signal cancels only the first read.
     * @returns {Promise<import("./config.js").Config>}
     */
    instances({ signal }?: {
        signal?: AbortSignal;
    }): Promise<import("./config.js").Config>;
}
