// read.cjs FILE... prints one line of JSON for each file: its values, as npm's dotenv reads them.
const fs = require('fs')
const dotenv = require('../../../../bin/interop/node_modules/dotenv') // tools/install-interop puts it there

for (const name of process.argv.slice(2)) {
  console.log(JSON.stringify(dotenv.parse(fs.readFileSync(name))))
}
