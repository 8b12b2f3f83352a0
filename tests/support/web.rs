//! A small HTTP client that shares no code with the node.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::Value;

use super::DEADLINE;

/// A response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Reply {
    /// Reads a head, and leaves the body.
    pub(crate) fn read_head(from: &mut impl BufRead) -> Reply {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(from.read_line(&mut head).unwrap(), 0, "the connection ended after {head:?}");
        }
        let status = head.strip_prefix("HTTP/1.1 ").and_then(|rest| rest[..3].parse().ok());
        Reply { status: status.unwrap_or_else(|| panic!("not HTTP: {head:?}")), head, body: Vec::new() }
    }

    /// Reads a response, with its body if it has a length.
    pub(crate) fn read(from: &mut impl BufRead) -> Reply {
        let mut reply = Reply::read_head(from);
        reply.body = vec![0; reply.field("content-length").map_or(0, |length| length.parse().unwrap())];
        Read::read_exact(from, &mut reply.body).unwrap();
        reply
    }

    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        let mut fields = self.head.lines().filter_map(|line| line.split_once(": "));
        fields.find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {}{}", self.head, self.text()))
    }
}

/// Connects and sends these bytes.
pub(crate) fn send(port: u16, bytes: impl AsRef<[u8]>) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(bytes.as_ref()).unwrap();
    BufReader::new(stream)
}

/// The text of a request. `what`: method and target. `fields`: lines such as `Accept: text/html`.
pub(crate) fn text_of(what: &str, fields: &[&str], body: &str) -> String {
    let host = (!fields.iter().any(|field| field.starts_with("Host:"))).then_some(&"Host: localhost");
    let fields: String = fields.iter().chain(host).map(|field| format!("{field}\r\n")).collect();
    format!("{what} HTTP/1.1\r\n{fields}Content-Length: {}\r\n\r\n{body}", body.len())
}

/// One request on a connection of its own.
pub(crate) fn request(port: u16, what: &str, fields: &[&str], body: &str) -> Reply {
    Reply::read(&mut send(port, text_of(what, fields, body)))
}

pub(crate) fn get(port: u16, target: &str) -> Reply {
    request(port, &format!("GET {target}"), &[], "")
}

pub(crate) fn post(port: u16, target: &str, body: &Value) -> Reply {
    request(port, &format!("POST {target}"), &[], &body.to_string())
}

/// What a script prints in the Python of the system, which has the modules of its packages.
pub(crate) fn python(script: &str, args: &[&str]) -> String {
    let output = std::process::Command::new("/usr/bin/python3").args(["-c", script]).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}
