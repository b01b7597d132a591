// Locks, elections, service discovery and live configuration for raftkv. All times are in
// milliseconds. The compiler generates the .d.ts files from the comments in the .js files.

"use strict";

const { Config } = require("./config.js");
const { Election, Lock, LockLostError, LockTimeoutError } = require("./lock.js");
const { Registry } = require("./registry.js");

/** @typedef {import("./client.js").Client} Client */
/** @typedef {import("./lease.js").LeaseOptions} LeaseOptions */
/** @typedef {import("./lock.js").WaitOptions} WaitOptions */
/** @typedef {import("./lock.js").HoldMembers} HoldMembers */
/** @typedef {import("./lock.js").Hold} Hold */
/** @typedef {import("./registry.js").Registration} Registration */

// With one object literal, the generated declarations would not export the classes as types.
exports.Config = Config;
exports.Election = Election;
exports.Lock = Lock;
exports.LockLostError = LockLostError;
exports.LockTimeoutError = LockTimeoutError;
exports.Registry = Registry;
