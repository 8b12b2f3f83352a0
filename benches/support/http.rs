//! Checks HTTP responses, and sets up nginx to send the same response as the node.

use std::io::{Read, Write};
use std::net::SocketAddr;

use memchr::memmem::Finder;

use super::BenchError;
use super::load::{CheckedRequest, ReplyCheck, excerpt};
use super::transport::{BenchTls, Transport};

/// Accepts responses with the status 200, a `Content-Length`, and a body that contains a given text.
#[derive(Clone)]
pub(crate) struct ExpectedResponse {
    end_of_head: Finder<'static>,
    content_length: Finder<'static>,
    content: Finder<'static>,
    is_upgrade: bool,
}

impl ExpectedResponse {
    pub(crate) fn new(content: &'static str) -> ExpectedResponse {
        let [end_of_head, content_length, content] = ["\r\n\r\n", "\nContent-Length: ", content].map(Finder::new);
        ExpectedResponse { end_of_head, content_length, content, is_upgrade: false }
    }

    /// Accepts the status 101 instead.
    pub(crate) fn upgrade() -> ExpectedResponse {
        ExpectedResponse { is_upgrade: true, ..ExpectedResponse::new("") }
    }

    /// The length of the first response in `bytes`. `None` if it is not complete.
    pub(crate) fn first_length(&self, bytes: &[u8]) -> Result<Option<usize>, String> {
        let Some(end) = self.end_of_head.find(bytes) else { return Ok(None) };
        let (head, rest) = bytes.split_at(end + 4);
        let wrong = || format!("a wrong response: {} ... {}", excerpt(head), excerpt(rest));
        if self.is_upgrade {
            return if head.starts_with(b"HTTP/1.1 101 ") { Ok(Some(head.len())) } else { Err(wrong()) };
        }
        let value = self.content_length.find(head).ok_or_else(wrong)? + self.content_length.needle().len();
        let digits = head[value..].iter().take_while(|byte| byte.is_ascii_digit());
        let length = digits.fold(0, |length, digit| length * 10 + usize::from(digit - b'0'));
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let is_right = head.starts_with(b"HTTP/1.1 200 ") && self.content.find(body).is_some();
        if is_right { Ok(Some(head.len() + length)) } else { Err(wrong()) }
    }

    /// Sends a request on a new connection, and returns the checked response.
    pub(crate) fn fetch(&self, to: SocketAddr, tls: Option<&BenchTls>, request: &str) -> Result<String, BenchError> {
        let mut stream = Transport::connect(to, tls)?;
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        let mut buffer = [0; 4096];
        while self.first_length(&response)?.is_none() {
            match stream.read(&mut buffer)? {
                0 => return Err("the connection ended before the response did".into()),
                count => response.extend_from_slice(&buffer[..count]),
            }
        }
        Ok(String::from_utf8(response)?)
    }

    /// Tries a request once, and prepares it for the load generator.
    pub(crate) fn prepare(
        self,
        to: SocketAddr,
        tls: Option<&BenchTls>,
        request: &str,
    ) -> Result<CheckedRequest, BenchError> {
        let length = self.fetch(to, tls, request)?.len();
        Ok(CheckedRequest { request: request.into(), check: ReplyCheck::Http { expected: self.into(), length } })
    }
}

/// The configuration of an nginx that answers every request with the headers and the body of `response`. It runs as one
/// process, which is its only worker.
pub(crate) fn nginx_conf(port: u16, response: &str, tls: Option<&BenchTls>) -> String {
    let (head, body) = response.split_once("\r\n\r\n").expect("the response was checked");
    let directive = |(name, value): (&str, &str)| match name {
        // nginx writes these itself.
        "Date" | "Content-Length" | "Connection" | "Server" => String::new(),
        "Content-Type" => format!("default_type {value:?};"),
        _ => format!("add_header {name} {value:?};"),
    };
    let headers: String = head.lines().filter_map(|line| line.split_once(": ")).map(directive).collect();
    let paths = nginx_temp_paths();
    let tls = nginx_tls(tls);
    format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{
             access_log off; server_tokens off; keepalive_requests 1000000000; {paths}
             server {{ listen 127.0.0.1:{port} {tls}; {headers} return 200 {body:?}; }}
         }}"
    )
}

/// The TLS configuration that follows the address in nginx's `listen` directive.
pub(crate) fn nginx_tls(tls: Option<&BenchTls>) -> String {
    tls.map_or_else(String::new, |BenchTls { certificate, key, .. }| {
        format!("ssl; ssl_protocols TLSv1.3; ssl_certificate {certificate:?}; ssl_certificate_key {key:?}")
    })
}

/// Directives that keep nginx's temporary files out of the system directories.
pub(crate) fn nginx_temp_paths() -> String {
    ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|it| format!("{it}_temp_path {it};")).concat()
}

/// The value of a sample in `/metrics` of one master.
pub(crate) fn metric(master: SocketAddr, sample: &str) -> Result<u64, BenchError> {
    let request = "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let page = ExpectedResponse::new("mutirao_").fetch(master, None, request)?;
    let value = page.lines().find_map(|line| line.strip_prefix(sample)?.strip_prefix(' ')?.parse().ok());
    value.ok_or_else(|| format!("/metrics has no {sample}").into())
}
