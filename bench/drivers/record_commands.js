// Records what a Node program sends to its Redis server, in the order in which it is sent:
// `RECORD_TO=FILE node -r ./record_commands.js PROGRAM`. See ../instructions.
"use strict";

const fs = require("fs");
const net = require("net");

const file = fs.openSync(process.env.RECORD_TO, "w");
const write = net.Socket.prototype.write;

net.Socket.prototype.write = function (data, ...rest) {
  // Standard output is a socket too if it is a pipe, but it has no port.
  if (this.remotePort) fs.writeSync(file, data);
  return write.call(this, data, ...rest);
};
