export { databaseOf };
export { duplicate };
export { fullKey };
export type Client = {
    duplicate(...overrides: any[]): unknown;
};
export type Link = {
    ready: Promise<unknown>;
    /**
     * The selected database.
     */
    database: number;
    /**
     * Returns strings as buffers.
     */
    send: (command: (string | Buffer)[]) => Promise<any>;
    isOpen: () => boolean;
    socket: () => {
        ref(): unknown;
        unref(): unknown;
    };
    close: () => void;
};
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
declare function fullKey(client: any, key: string): string;
/** The database that the client's own commands use now.
 * @type {(client: any) => Promise<number>} */
declare function databaseOf(client: any): Promise<number>;
/**
 * Connects a duplicate of the client. Its own timeouts and retries are off, because they would
 * cut a blocking command short, or keep the process alive after `close`.
 * @param {any} client
 * @returns {Link}
 */
declare function duplicate(client: any): Link;
