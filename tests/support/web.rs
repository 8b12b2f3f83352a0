//! A minimal HTTP client and server for tests, independent of the node's HTTP code.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use serde_json::Value;
use socket2::SockRef;

use super::DEADLINE;
use super::process::succeeds;

/// A request or a response.
#[derive(Clone, Debug, Default)]
pub(crate) struct HttpMessage {
    /// The request line or the status line.
    pub(crate) line: String,
    /// The status code, or 0 in a request.
    pub(crate) status: u16,
    /// The header fields. Header and trailer names are in lower case.
    pub(crate) fields: Vec<(String, String)>,
    pub(crate) body: Vec<u8>,
    pub(crate) trailers: Vec<(String, String)>,
}

impl HttpMessage {
    /// The first value of a field.
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// All values of a field, joined by `, `. Empty if there is none.
    pub(crate) fn values(&self, name: &str) -> String {
        let found = self.fields.iter().filter(|(key, _)| key.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(", ")
    }

    pub(crate) fn target(&self) -> &str {
        self.line.split(' ').nth(1).unwrap_or_default()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}: {}", self.line, self.text()))
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}

/// A client or server HTTP connection. Parsing is strict: any framing that RFC 9112 forbids a sender to use gives an
/// `InvalidData` error.
pub(crate) struct HttpConn<S = TcpStream>(pub(crate) BufReader<S>);

impl HttpConn {
    pub(crate) fn new(socket: TcpStream) -> HttpConn {
        // Some systems reject socket options once the peer has disconnected. The next read reports that.
        let _ = socket.set_nodelay(true);
        let _ = socket.set_read_timeout(Some(DEADLINE));
        let _ = socket.set_write_timeout(Some(DEADLINE));
        HttpConn(BufReader::new(socket))
    }

    pub(crate) fn socket(&self) -> &TcpStream {
        self.0.get_ref()
    }

    /// Closes with RST instead of FIN.
    pub(crate) fn reset(self) {
        SockRef::from(self.socket()).set_linger(Some(Duration::ZERO)).unwrap();
    }
}

impl<S: Read + Write> HttpConn<S> {
    pub(crate) fn try_send(&mut self, bytes: impl AsRef<[u8]>) -> io::Result<()> {
        self.0.get_mut().write_all(bytes.as_ref())?;
        self.0.get_mut().flush()
    }

    #[track_caller]
    pub(crate) fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.try_send(bytes).unwrap();
    }

    /// Reads the start line and headers, but not the body.
    #[track_caller]
    pub(crate) fn head(&mut self) -> HttpMessage {
        self.try_head().unwrap()
    }

    #[track_caller]
    pub(crate) fn message(&mut self) -> HttpMessage {
        self.try_message().unwrap()
    }

    /// Reads a response. The body is only read if it has a Content-Length, because an event stream never ends.
    #[track_caller]
    pub(crate) fn response(&mut self) -> HttpMessage {
        let head = self.head();
        assert!(head.line.starts_with("HTTP/1.1 "), "not a response: {head:?}");
        if head.field("content-length").is_some() { self.body(head).unwrap() } else { head }
    }

    pub(crate) fn try_head(&mut self) -> io::Result<HttpMessage> {
        let line = self.line()?;
        let status = line.strip_prefix("HTTP/1.").and_then(|rest| rest.get(2..5)?.parse().ok()).unwrap_or(0);
        Ok(HttpMessage { line, status, fields: self.fields()?, ..HttpMessage::default() })
    }

    pub(crate) fn try_message(&mut self) -> io::Result<HttpMessage> {
        self.try_head().and_then(|head| self.body(head))
    }

    /// Reads the body of a message whose headers have been read.
    pub(crate) fn body(&mut self, mut message: HttpMessage) -> io::Result<HttpMessage> {
        let is_response = message.line.starts_with("HTTP/");
        match (&*message.values("transfer-encoding").to_lowercase(), &*message.values("content-length")) {
            _ if is_response && matches!(message.status, 100..200 | 204 | 304) => {}
            ("", "") if is_response => _ = self.0.read_to_end(&mut message.body)?,
            ("", "") => {}
            ("", length) => message.body = self.bytes(number(length, 10)?)?,
            ("chunked", "") => {
                while let Some(chunk) = self.chunk()? {
                    message.body.extend(chunk);
                }
                message.trailers = self.fields()?;
            }
            _ => return Err(invalid("the framing fields")),
        }
        Ok(message)
    }

    /// Reads the next chunk. Returns `None` after the last one.
    pub(crate) fn chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let size = number(self.line()?.split(';').next().unwrap_or_default(), 16)?;
        if size == 0 {
            return Ok(None);
        }
        let chunk = self.bytes(size)?;
        if self.line()?.is_empty() { Ok(Some(chunk)) } else { Err(invalid("the end of a chunk")) }
    }

    pub(crate) fn bytes(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.0.by_ref().take(count).read_to_end(&mut bytes)?;
        if read as u64 == count { Ok(bytes) } else { Err(ErrorKind::UnexpectedEof.into()) }
    }

    /// Reads the remaining data. Panics unless the peer then closes or resets the connection.
    #[track_caller]
    pub(crate) fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let outcome = self.0.read_to_end(&mut rest).map_err(|error| error.kind());
        assert!(matches!(outcome, Ok(_) | Err(ErrorKind::ConnectionReset)), "not closed: {outcome:?}");
        String::from_utf8_lossy(&rest).into_owned()
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        self.0.read_until(b'\n', &mut line)?;
        let line = String::from_utf8_lossy(line.strip_suffix(b"\n").ok_or(ErrorKind::UnexpectedEof)?);
        let text = line.strip_suffix('\r').filter(|text| !text.contains(['\r', '\0']));
        text.map(str::to_owned).ok_or_else(|| invalid(&line))
    }

    fn fields(&mut self) -> io::Result<Vec<(String, String)>> {
        let mut fields = Vec::new();
        loop {
            let line = self.line()?;
            match line.split_once(':') {
                None if line.is_empty() => return Ok(fields),
                Some((name, value)) if !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic()) => {
                    fields.push((name.to_lowercase(), value.trim_matches([' ', '\t']).to_owned()));
                }
                _ => return Err(invalid(&line)),
            }
        }
    }
}

fn number(digits: &str, radix: u32) -> io::Result<u64> {
    u64::from_str_radix(digits, radix).ok().filter(|_| !digits.starts_with('+')).ok_or_else(|| invalid(digits))
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("not valid HTTP: {what:?}"))
}

/// Connects and sends these bytes.
pub(crate) fn send(port: u16, bytes: impl AsRef<[u8]>) -> HttpConn {
    let mut wire = HttpConn::new(TcpStream::connect(("127.0.0.1", port)).unwrap());
    wire.send(bytes);
    wire
}

/// Formats an HTTP request. `what` is the method and target, and `fields` are header lines such as `Accept: text/html`.
pub(crate) fn request_text(what: &str, fields: &[&str], body: &str) -> String {
    let host = (!fields.iter().any(|field| field.starts_with("Host:"))).then_some(&"Host: localhost");
    let fields: String = fields.iter().chain(host).map(|field| format!("{field}\r\n")).collect();
    format!("{what} HTTP/1.1\r\n{fields}Content-Length: {}\r\n\r\n{body}", body.len())
}

/// Sends one request on a new connection, and returns the response.
pub(crate) fn request(port: u16, what: &str, fields: &[&str], body: &str) -> HttpMessage {
    send(port, request_text(what, fields, body)).response()
}

pub(crate) fn get(port: u16, target: &str) -> HttpMessage {
    request(port, &format!("GET {target}"), &[], "")
}

/// Like `get`, for a port on which nothing may be listening yet.
pub(crate) fn try_get(port: u16, target: &str) -> io::Result<HttpMessage> {
    let mut wire = HttpConn::new(TcpStream::connect(("127.0.0.1", port))?);
    wire.try_send(request_text(&format!("GET {target}"), &[], ""))?;
    wire.try_message()
}

pub(crate) fn post(port: u16, target: &str, body: &Value) -> HttpMessage {
    request(port, &format!("POST {target}"), &[], &body.to_string())
}

/// Runs a script with the system's Python, which has the modules of the distribution's packages, and returns its
/// output.
pub(crate) fn python(script: &str, args: &[&str]) -> String {
    succeeds(std::process::Command::new("/usr/bin/python3").args(["-c", script]).args(args)).trim().to_owned()
}
