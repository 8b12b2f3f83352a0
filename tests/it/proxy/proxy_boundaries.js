// Reads requests with the HTTP server of Node.js, and reports them as proxy_boundaries.rs describes.

const server = require("http").createServer({ requireHostHeader: false });
server.httpAllowHalfOpen = true;

function report(socket, ending) {
  if (socket.writableEnded) return;
  const line = (request) => `${request.method} ${request.read()?.toString("hex") ?? ""}\n`;
  socket.end(socket.requests.filter((request) => request.complete).map(line).join("") + ending);
}

server.on("connection", (socket) => {
  socket.requests = [];
  socket.on("end", () => report(socket, ""));
});
for (const event of ["request", "checkContinue", "checkExpectation"]) {
  server.on(event, (request) => request.socket.requests.push(request));
}
server.on("clientError", (error, socket) => report(socket, error.code === "HPE_INVALID_EOF_STATE" ? "" : "refused\n"));
server.listen(0, "127.0.0.1", () => console.log(server.address().port));
