"""Reads requests with http.server, and reports them as proxy_boundaries.rs describes."""

import http.server
import io


class Input(io.BytesIO):
    """Tells an incomplete request from a complete one."""

    def readline(self, limit=-1):
        line = super().readline()
        if not line.endswith(b"\n"):
            raise EOFError
        return line

    def read(self, count):
        data = super().read(count)
        if len(data) < count:
            raise EOFError
        return data


class Handler(http.server.BaseHTTPRequestHandler):
    def handle(self):
        self.rfile = Input(self.rfile.read())
        report = ""
        try:
            while True:
                self.raw_requestline = self.rfile.readline()
                if self.parse_request():
                    report += f"{self.command} {self.body().hex()}\n"
        except EOFError:
            pass
        except (ValueError, OverflowError):
            report += "refused\n"
        self.wfile.write(report.encode("latin-1"))

    def send_error(self, *details):
        raise ValueError

    def body(self):
        """http.server leaves the body to the application. This one is lenient: int() also takes +5, 1_0 and 0x5."""
        if "chunked" not in self.headers.get("Transfer-Encoding", "").lower():
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = b""
        while size := int(self.rfile.readline().split(b";")[0], 16):
            body += self.rfile.read(size)
            self.rfile.read(2)
        while self.rfile.readline().strip():
            pass
        return body


server = http.server.HTTPServer(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
