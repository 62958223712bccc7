// CommonJS, because only `require` finds the packages that lint.sh installs outside the repository, through NODE_PATH.
const js = require('@eslint/js');
const globals = require('globals');

module.exports = [
  js.configs.recommended,
  { files: ['server/ops/console/**'], languageOptions: { globals: globals.browser } },
  { ignores: ['server/ops/console/**'], languageOptions: { globals: globals.node } },
];
