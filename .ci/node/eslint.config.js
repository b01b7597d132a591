// The rules for .ci/lint, which finds these modules through NODE_PATH.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { rules: { "no-unused-vars": ["error", { ignoreUsingDeclarations: true }] } },
  { languageOptions: { globals: globals.nodeBuiltin } },
  { files: ["**/*.js"], languageOptions: { sourceType: "commonjs", globals: globals.node } },
  { files: ["src/driver/http/assets/*.js"], languageOptions: { sourceType: "module", globals: globals.browser } },
];
