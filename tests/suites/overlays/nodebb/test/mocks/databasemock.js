// Replaces NodeBB's fixture, which starts the whole forum. The database tests need only a connection.
const nconf = require('nconf');

nconf.overrides({ database: 'redis', redis: { host: '127.0.0.1', port: 6379, database: 1 } });
module.exports = require('../../src/database');

before(() => module.exports.init());
