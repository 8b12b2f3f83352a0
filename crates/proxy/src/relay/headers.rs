//! Rewrites request headers for the backend (RFC 9110 section 7.6, RFC 7239).
//!
//! Headers are removed before the proxy adds its own, and the body length is always regenerated. A client therefore
//! cannot strip the proxy's headers by listing them in `Connection`.

use std::io::Write;
use std::net::{IpAddr, SocketAddr};

use httparse::Header;
use ipnet::IpNet;
use mutirao_http_framing::{Head, Length, items};
use smol_str::{SmolStr, ToSmolStr};

/// Appends strings or byte slices to a buffer.
macro_rules! put {
    ($out:expr, $($part:expr),+) => {{ $($out.extend_from_slice(AsRef::<[u8]>::as_ref(&$part));)+ }};
}
pub(super) use put;

/// The hop-by-hop and framing headers, which apply to one connection only.
const HOP_BY_HOP: [&str; 9] = [
    "connection",
    "content-length",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Request headers that the proxy generates itself. `Proxy` is only stripped, because CGI programs would read it as
/// `HTTP_PROXY`.
const REPLACED: [&str; 10] = [
    "expect",
    "forwarded",
    "host",
    "proxy",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-proxy-id",
    "x-request-id",
];

/// The maximum length of a request id accepted from a trusted proxy.
const MAX_ID_BYTES: usize = 128;

/// Compares names as CGI and WSGI servers do, for which `_` is the same as `-`.
#[inline]
fn matches_any(name: &[u8], known: &[&str]) -> bool {
    let normal = |letter: &u8| if *letter == b'_' { b'-' } else { letter.to_ascii_lowercase() };
    known.iter().any(|known| name.len() == known.len() && name.iter().map(normal).eq(known.bytes()))
}

/// Whether a request header is forwarded unchanged, provided that it is not hop-by-hop.
pub(super) fn is_forwarded(name: &[u8], trusted: bool) -> bool {
    const PREFIX: &str = "x-forwarded-";
    let needs_trust = || matches_any(&name[..name.len().min(PREFIX.len())], &[PREFIX, "x-real-ip"]);
    !matches_any(name, &REPLACED) && (trusted || !needs_trust())
}

/// The hop-by-hop fields of one message.
#[derive(Default)]
pub(super) struct HopByHop {
    /// The fields that `Connection` names, besides the standard hop-by-hop ones.
    named: Vec<Box<[u8]>>,
}

impl HopByHop {
    pub(super) fn of(fields: &[Header<'_>]) -> HopByHop {
        let mut named = Vec::new();
        for field in fields.iter().filter(|field| field.name.eq_ignore_ascii_case("connection")) {
            named.extend(items(field.value).filter(|name| !matches_any(name, &HOP_BY_HOP)).map(Box::from));
        }
        HopByHop { named }
    }

    pub(super) fn contains(&self, name: &[u8]) -> bool {
        matches_any(name, &HOP_BY_HOP) || self.named.iter().any(|named| named.eq_ignore_ascii_case(name))
    }
}

/// The other end of a client's connection.
pub(super) struct ClientPeer {
    pub(super) ip: IpAddr,
    /// `ip`, formatted once for all requests.
    text: SmolStr,
    pub(super) encrypted: bool,
}

impl ClientPeer {
    pub(super) fn new(ip: IpAddr, encrypted: bool) -> ClientPeer {
        let ip = ip.to_canonical();
        ClientPeer { ip, text: ip.to_smolstr(), encrypted }
    }
}

/// Where a request comes from.
pub(super) struct RequestOrigin {
    /// The client's address: the nearest hop in the forwarding chain that is not a trusted proxy.
    pub(super) ip: IpAddr,
    /// Whether the client itself uses HTTPS.
    pub(super) secure: bool,
    /// Whether the peer is a trusted proxy.
    pub(super) trusted: bool,
    pub(super) request_id: SmolStr,
}

impl RequestOrigin {
    /// Determines where a request comes from. It gets the id `request_id`, unless a trusted proxy has sent an id.
    pub(super) fn of(head: &Head<'_>, peer: &ClientPeer, proxies: &[IpNet], request_id: SmolStr) -> RequestOrigin {
        let is_trusted = |ip: IpAddr| proxies.iter().any(|net| net.contains(&ip));
        let mut origin =
            RequestOrigin { ip: peer.ip, secure: peer.encrypted, trusted: is_trusted(peer.ip), request_id };
        if origin.trusted {
            let parse = |hop: &str| hop.parse().or_else(|_| hop.parse().map(|hop: SocketAddr| hop.ip())).ok();
            let mut hops: Vec<&str> = head.list("x-forwarded-for").collect();
            while let Some(ip) = hops.pop().and_then(parse).filter(|_| is_trusted(origin.ip)) {
                origin.ip = ip.to_canonical();
            }
            if let Some(scheme) = head.list("x-forwarded-proto").next() {
                origin.secure = scheme.eq_ignore_ascii_case("https");
            }
            if let Some(id) = head.field("x-request-id").filter(|id| (1..=MAX_ID_BYTES).contains(&id.len())) {
                origin.request_id = id.into();
            }
        }
        origin
    }
}

/// Whether the request asks for a WebSocket. Other upgrades, such as `h2c`, are ignored: requests within them would
/// bypass the routes and the checks of the proxy.
pub(super) fn wants_websocket(head: &Head<'_>) -> bool {
    let lists = |name, wanted| head.list(name).any(|item| item.eq_ignore_ascii_case(wanted));
    lists("upgrade", "websocket") && lists("connection", "upgrade") && head.method == "GET" && !head.is_http_10
}

pub(super) const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";

pub(super) fn write_length(length: Length, out: &mut Vec<u8>) {
    match length {
        Length::Fixed(bytes) => write!(out, "Content-Length: {bytes}\r\n").expect("writing to memory succeeds"),
        Length::Chunked => put!(out, "Transfer-Encoding: chunked\r\n"),
    }
}

/// Replaces the `Host` header of a request that [`write_request`] has written. That function always puts it on the
/// second line.
pub(super) fn replace_host(request: &mut Vec<u8>, host: &str) {
    let mut lines = request.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::len);
    if let Some((start, length)) = lines.next().zip(lines.next()) {
        request.splice(start..start + length, format!("Host: {host}\r\n").into_bytes());
    }
}

/// Writes the request line and all headers for the backend.
pub(super) fn write_request(
    head: &Head<'_>,
    hop: &HopByHop,
    peer: &ClientPeer,
    origin: &RequestOrigin,
    proxy_id: &str,
    out: &mut Vec<u8>,
) {
    put!(out, head.method, " ", head.path);
    if !head.query.is_empty() || head.target.ends_with('?') {
        put!(out, "?", head.query);
    }
    put!(out, " HTTP/1.1\r\nHost: ", head.host, "\r\n");
    for Header { name, value } in head.fields {
        if is_forwarded(name.as_bytes(), origin.trusted) && !hop.contains(name.as_bytes()) {
            put!(out, name, ": ", value, "\r\n");
        }
    }
    if head.length != Length::Fixed(0) || head.field("content-length").is_some() {
        write_length(head.length, out);
    }
    if head.expects_continue {
        put!(out, "Expect: 100-continue\r\n");
    }
    if wants_websocket(head) {
        put!(out, UPGRADE);
    } else if head.list("te").any(|coding| coding.eq_ignore_ascii_case("trailers")) && !head.is_http_10 {
        put!(out, "Connection: TE\r\nTE: trailers\r\n");
    }

    let incoming = |name: &'static str, is_trusted: bool| {
        let fields = if is_trusted { head.fields } else { &[] };
        let named =
            fields.iter().filter(move |it| it.name.eq_ignore_ascii_case(name) && !hop.contains(name.as_bytes()));
        named.map(|field| field.value).filter(|value| !value.is_empty())
    };
    let scheme = |secure| if secure { "https" } else { "http" };
    put!(out, "X-Forwarded-For: ");
    incoming("x-forwarded-for", origin.trusted).for_each(|value| put!(out, value, ", "));
    let host = incoming("x-forwarded-host", origin.trusted).next().unwrap_or(head.host.as_bytes());
    put!(
        out,
        peer.text,
        "\r\nX-Forwarded-Host: ",
        host,
        "\r\nX-Forwarded-Proto: ",
        scheme(origin.secure),
        "\r\nForwarded: "
    );
    incoming("forwarded", origin.trusted).for_each(|value| put!(out, value, ", "));
    match peer.ip {
        IpAddr::V4(_) => put!(out, "for=", peer.text),
        IpAddr::V6(_) => put!(out, "for=\"[", peer.text, "]\""),
    }
    put!(out, ";host=\"", head.host, "\";proto=", scheme(peer.encrypted), "\r\nVia: ");
    incoming("via", true).for_each(|value| put!(out, value, ", "));
    put!(out, if head.is_http_10 { "1.0" } else { "1.1" }, " mutirao\r\nX-Request-ID: ", origin.request_id);
    put!(out, "\r\nX-Proxy-ID: ", proxy_id, "\r\n\r\n");
}
