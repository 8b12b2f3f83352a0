// Sends a heartbeat, then submits one task for each USER. Run it with Node.js.
const net = require("node:net");
const readline = require("node:readline");

const [address = "", ...users] = process.argv.slice(2);
const [, host, port] = address.match(/^(.+):(\d+)$/) ?? fail("Usage: node client.js HOST:PORT [USER...]");
const requests = [{ TASK: "HEARTBEAT" }, ...users.map((USER) => ({ TASK: "QUERY", USER }))];

function fail(message) {
  console.error(message);
  process.exit(1);
}

async function main() {
  const link = net.connect({ host, port, timeout: 5000 });
  link.on("timeout", () => fail(`${address}: no answer in 5 s`));
  link.on("error", (error) => fail(`${address}: ${error.code}`));
  // One "data" event may hold half a line, or two lines.
  const lines = readline.createInterface({ input: link })[Symbol.asyncIterator]();
  for (const request of requests) {
    link.write(JSON.stringify(request) + "\n");
    const { value, done } = await lines.next();
    if (done) throw new Error("the master closed the connection");
    const answer = JSON.parse(value);
    console.log(JSON.stringify(answer));
    if (!["ALIVE", "OK"].includes(answer.RESPONSE)) throw new Error("the master refused the request");
  }
  link.destroy();
}

main().catch((error) => fail(`${address}: ${error.message}`));
