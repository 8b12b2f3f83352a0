//! The load tester's request: its target, its encoding, and how redirects change it. Credentials are never sent to
//! another origin.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use mutirao_wire::text::to_utf8;
use mutirao_wire::{Address, InvalidInput};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::value::{RawValue, to_raw_value};

use super::answer::ReceivedRedirect;

const HEARTBEAT: &[u8] = br#"{"TASK":"HEARTBEAT"}"#;

/// The headers that are kept on a cross-origin redirect. Any other header might contain a credential.
const PUBLIC_HEADERS: [&str; 5] = ["accept", "accept-encoding", "connection", "content-type", "user-agent"];

/// The address and protocol of a server.
#[derive(Clone, PartialEq, Eq)]
pub struct TargetOrigin {
    pub http: bool,
    pub tls: bool,
    pub(super) address: Address,
}

impl TargetOrigin {
    /// Resolves the host, and returns the first address that accepts a connection. If there is only one address and
    /// `probe` is false, it is returned without connecting.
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

impl fmt::Display for TargetOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.scheme(), self.address)
    }
}

/// The target of a load test: `HOST:PORT` or `tls://HOST:PORT` for the line protocol, or an HTTP URL. `Display` omits
/// the query, which may contain a secret.
#[derive(Clone)]
pub struct TargetUrl {
    pub origin: TargetOrigin,
    /// The host, with the port if one was written.
    authority: String,
    /// The path, including the query. Empty for the line protocol.
    path: String,
}

impl TargetUrl {
    /// Parses a target. The error describes the expected format.
    pub fn parse(text: &str) -> Result<TargetUrl, InvalidInput> {
        let (scheme, rest) = text.split('#').next().unwrap_or(text).split_once("://").unwrap_or(("tcp", text));
        let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
        let (http, tls, port) = match &*scheme.to_ascii_lowercase() {
            _ if authority.contains('@') => {
                return Err(
                    "the URL must not contain a user name; pass credentials with --token-file or --header".into()
                );
            }
            _ if !path.bytes().all(|byte| byte.is_ascii_graphic()) => {
                return Err("the URL has a space or a special character; expected percent-encoding such as %20".into());
            }
            scheme @ ("tcp" | "tls") if path.is_empty() => (false, scheme == "tls", ""),
            "http" => (true, false, ":80"),
            "https" => (true, true, ":443"),
            _ => return Err("expected HOST:PORT, tls://HOST:PORT, or a URL with http:// or https://".into()),
        };
        let port = if authority.contains(':') && !authority.ends_with(']') { "" } else { port };
        let address = Address::parse_user_input(&format!("{authority}{port}")).map_err(|error| error.to_string())?;
        let path = if http && !path.starts_with('/') { format!("/{path}") } else { path.to_owned() };
        Ok(TargetUrl { origin: TargetOrigin { http, tls, address }, authority: authority.to_owned(), path })
    }

    fn path_without_query(&self) -> &str {
        self.path.split('?').next().unwrap_or_default()
    }

    /// Resolves a redirect target against this URL. Returns `None` if it is invalid, or switches between the line
    /// protocol and HTTP.
    fn join(&self, to: &str) -> Option<TargetUrl> {
        let scheme = self.origin.scheme();
        let host = &self.authority;
        let file = self.path_without_query();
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
        TargetUrl::parse(&text).ok().filter(|url| url.origin.http == self.origin.http)
    }
}

impl fmt::Display for TargetUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.origin, self.path_without_query())
    }
}

/// The request that the load tester sends. Only an HTTP body may contain line breaks.
#[derive(Clone)]
pub struct LoadTestRequest {
    pub url: TargetUrl,
    pub method: String,
    pub headers: Vec<(String, String)>,
    /// The HTTP body, or the message for the line protocol, which defaults to a heartbeat.
    pub body: Option<Vec<u8>>,
    pub token: Option<String>,
}

impl LoadTestRequest {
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

    /// The HELLO message that authenticates a line-protocol connection, if there is a token.
    pub(super) fn hello(&self) -> Option<String> {
        let token = self.token.as_ref().filter(|_| !self.url.origin.http)?;
        Some(format!("{}\n", serde_json::json!({"TASK": "HELLO", "TOKEN": token})))
    }

    /// Whether the request has no side effects, so that it may be sent twice.
    pub(super) fn is_safe(&self) -> bool {
        self.body.is_none() && matches!(&*self.method, "GET" | "HEAD")
    }

    /// The request that follows a redirect. `None` if the redirect is invalid.
    pub(super) fn redirected(&self, redirect: &ReceivedRedirect) -> Option<LoadTestRequest> {
        let mut next = LoadTestRequest { url: self.url.join(&redirect.target)?, ..self.clone() };
        let is_cross_origin = next.url.origin != self.url.origin;
        if is_cross_origin {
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
            let mut fields: BTreeMap<String, Box<RawValue>> = serde_json::from_slice(line).ok()?;
            fields.retain(|name, _| !(is_cross_origin && name.eq_ignore_ascii_case("TOKEN")));
            fields.extend(redirect.hops.and_then(|hops| Some(("HOPS".to_owned(), to_raw_value(&hops).ok()?))));
            next.body = serde_json::to_vec(&fields).ok();
        }
        Some(next)
    }
}

/// Builds a TLS configuration that trusts the CAs in a PEM file, or the system's CAs by default. Fails if the file
/// contains no certificates.
pub fn tls_config(file: Option<&Path>) -> Result<Arc<rustls::ClientConfig>, InvalidInput> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(match file {
        Some(file) => {
            let pem = to_utf8(std::fs::read(file).map_err(|it| it.to_string())?);
            CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|it| it.to_string())?
        }
        None => rustls_native_certs::load_native_certs().certs,
    });
    if file.is_some() && roots.is_empty() {
        return Err("expected certificates in PEM form".into());
    }
    Ok(Arc::new(mutirao_transport::tls::client_builder().with_root_certificates(roots).with_no_client_auth()))
}
