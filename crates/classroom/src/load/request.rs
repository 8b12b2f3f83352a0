//! Where a request goes, its bytes, and what a redirect makes of it. Credentials never leave their origin.

use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use mutirao_sorted::SortedMap;
use mutirao_wire::Address;
use mutirao_wire::text::to_utf8;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::value::{RawValue, to_raw_value};

use super::answer::Redirect;

const HEARTBEAT: &[u8] = br#"{"TASK":"HEARTBEAT"}"#;

/// The headers that follow a redirect to another origin. Any other one may hold a credential.
const PUBLIC_HEADERS: [&str; 5] = ["accept", "accept-encoding", "connection", "content-type", "user-agent"];

/// A server, and how to speak to it.
#[derive(Clone, PartialEq, Eq)]
pub struct Origin {
    pub http: bool,
    pub tls: bool,
    pub(super) address: Address,
}

impl Origin {
    /// Returns the first address that accepts a connection. If the host has only one, it is tested only if `probe` is
    /// set.
    pub(super) fn resolve(&self, timeout: Duration, probe: bool) -> io::Result<SocketAddr> {
        let addresses: Vec<_> = self.address.to_string().to_socket_addrs()?.collect();
        let mut found =
            addresses.first().copied().filter(|_| !probe && addresses.len() == 1).ok_or(io::ErrorKind::NotFound.into());
        for address in addresses {
            found = found.or_else(|_| TcpStream::connect_timeout(&address, timeout).map(|_| address));
        }
        found
    }

    fn scheme(&self) -> &'static str {
        [["", "tls://"], ["http://", "https://"]][usize::from(self.http)][usize::from(self.tls)]
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.scheme(), self.address)
    }
}

/// `HOST:PORT` or `tls://HOST:PORT` for lines, or an HTTP URL. It is shown without its query, which may hold a secret.
#[derive(Clone)]
pub struct Url {
    pub origin: Origin,
    /// The host, with the port if one was written.
    authority: String,
    /// With the query. Empty for lines.
    path: String,
}

impl Url {
    /// Reads a target. The error says what was expected.
    pub fn parse(text: &str) -> Result<Url, String> {
        let (scheme, rest) = text.split('#').next().unwrap_or(text).split_once("://").unwrap_or(("tcp", text));
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (http, tls, port) = match &*scheme.to_ascii_lowercase() {
            _ if authority.contains('@') => return Err("the URL has a user name; use --token-file or --header".into()),
            _ if !path.bytes().all(|byte| byte.is_ascii_graphic()) => {
                return Err("the URL has a space or a special character; expected percent-encoding such as %20".into());
            }
            scheme @ ("tcp" | "tls") if path.is_empty() => (false, scheme == "tls", ""),
            "http" => (true, false, ":80"),
            "https" => (true, true, ":443"),
            _ => return Err("expected HOST:PORT, tls://HOST:PORT, or a URL with http:// or https://".into()),
        };
        let port = if authority.contains(':') && !authority.ends_with(']') { "" } else { port };
        let address = Address::typed(&format!("{authority}{port}")).map_err(|error| error.to_string())?;
        let path = if http && !path.starts_with('/') { format!("/{path}") } else { path.to_owned() };
        Ok(Url { origin: Origin { http, tls, address }, authority: authority.to_owned(), path })
    }

    fn file(&self) -> &str {
        self.path.split('?').next().unwrap_or_default()
    }

    /// Resolves the target of a redirect. `None` if it is invalid, or changes between lines and HTTP.
    fn join(&self, to: &str) -> Option<Url> {
        let scheme = self.origin.scheme();
        let host = &self.authority;
        let file = self.file();
        let text = match to.as_bytes() {
            _ if !self.origin.http => format!("{scheme}{to}"),
            [b'/', b'/', ..] => format!("{scheme}{}", &to[2..]),
            [b'/', ..] => format!("{scheme}{host}{to}"),
            [b'?', ..] => format!("{scheme}{host}{file}{to}"),
            _ if to.split(['/', '?']).next()?.contains(':') => to.to_owned(),
            _ => {
                let mut directory = file.rsplit_once('/')?.0;
                let mut to = to.trim_start_matches("./");
                while let Some(rest) = to.strip_prefix("../") {
                    directory = directory.rsplit_once('/').unwrap_or_default().0;
                    to = rest;
                }
                format!("{scheme}{host}{directory}/{to}")
            }
        };
        Url::parse(&text).ok().filter(|url| url.origin.http == self.origin.http)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin, self.file())
    }
}

/// A request. Only an HTTP body may have line breaks.
#[derive(Clone)]
pub struct Request {
    pub url: Url,
    pub method: String,
    pub headers: Vec<(String, String)>,
    /// The HTTP body, or the line. The default line is a heartbeat.
    pub body: Option<Vec<u8>>,
    pub token: Option<String>,
}

impl Request {
    pub(super) fn encode(&self) -> Vec<u8> {
        if !self.url.origin.http {
            return [self.body.as_deref().unwrap_or(HEARTBEAT), b"\n"].concat();
        }
        let body = self.body.as_deref().unwrap_or_default();
        let is_json = serde_json::from_slice::<&RawValue>(body).is_ok();
        let defaults = [
            ("Host", Some(self.url.authority.clone())),
            ("Authorization", self.token.as_ref().map(|token| format!("Bearer {token}"))),
            ("Content-Type", is_json.then(|| "application/json".to_owned())),
            ("Content-Length", (!self.is_safe()).then(|| body.len().to_string())),
        ];
        let is_given = |name| self.headers.iter().any(|(given, _)| given.eq_ignore_ascii_case(name));
        let defaults = defaults.into_iter().filter(|(name, _)| !is_given(name));
        let headers = defaults.filter_map(|(name, value)| Some((name.to_owned(), value?))).chain(self.headers.clone());
        let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
        [format!("{} {} HTTP/1.1\r\n{headers}\r\n", self.method, self.url.path).as_bytes(), body].concat()
    }

    /// The line that shows the token at the start of a connection.
    pub(super) fn hello(&self) -> Option<String> {
        let token = self.token.as_ref().filter(|_| !self.url.origin.http)?;
        Some(format!("{}\n", serde_json::json!({"TASK": "HELLO", "TOKEN": token})))
    }

    /// Whether it changes nothing, so that it may be sent twice.
    pub(super) fn is_safe(&self) -> bool {
        self.body.is_none() && matches!(&*self.method, "GET" | "HEAD")
    }

    /// The request that follows a redirect. `None` if the redirect is invalid.
    pub(super) fn redirected(&self, redirect: &Redirect) -> Option<Request> {
        let mut next = Request { url: self.url.join(&redirect.target)?, ..self.clone() };
        let leaves = next.url.origin != self.url.origin;
        if leaves {
            next.token = None;
            next.headers.retain(|(name, _)| PUBLIC_HEADERS.contains(&&*name.to_ascii_lowercase()));
        }
        if redirect.status == 303 && self.method != "HEAD"
            || matches!(redirect.status, 301 | 302) && self.method == "POST"
        {
            next.method = "GET".to_owned();
            next.body = None;
        }
        if let Some(line) = self.body.as_ref().filter(|_| !self.url.origin.http) {
            let mut fields: SortedMap<String, Box<RawValue>> = serde_json::from_slice(line).ok()?;
            fields.retain(|name, _| !(leaves && name.eq_ignore_ascii_case("TOKEN")));
            fields.extend(redirect.hops.and_then(|hops| Some(("HOPS".to_owned(), to_raw_value(&hops).ok()?))));
            next.body = serde_json::to_vec(&fields).ok();
        }
        Some(next)
    }
}

/// Trusts the certificate authorities in a PEM file, or else those of the system. Fails if the file has none.
pub fn tls_config(file: Option<&Path>) -> Result<Arc<rustls::ClientConfig>, String> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(match file {
        Some(file) => {
            let pem = to_utf8(std::fs::read(file).map_err(|it| it.to_string())?);
            CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|it| it.to_string())?
        }
        None => rustls_native_certs::load_native_certs().certs,
    });
    if file.is_some() && roots.is_empty() {
        return Err("expected certificates in PEM form".to_owned());
    }
    Ok(Arc::new(rustls::ClientConfig::builder().with_root_certificates(roots).with_no_client_auth()))
}
