//! Addresses: a host (a name or an IP address) and a port.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::str::FromStr;

use super::MAX_HOST_BYTES;

/// Where a node can be reached: `host:port`, with IPv6 in brackets (`[::1]:9101`).
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Address {
    /// The host.
    pub host: Host,
    /// The TCP port, 1 to 65535.
    pub port: u16,
}

/// A host: an IP address or a name.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Host {
    /// An IPv4 or IPv6 address.
    Ip(IpAddr),
    /// A host name in lower case: 1 to 253 bytes of letters, digits, `-`, `_` and `.`.
    Name(String),
}

/// An error from parsing an address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AddressError {
    /// The text does not end with `:port`.
    #[error("`{0}` {reason}", reason = no_port_error_text(.0))]
    NoPort(String),
    /// The port is not a number from 1 to 65535.
    #[error("`{0}` {reason}", reason = url_error_text(.0).unwrap_or_else(|| "has a bad port; expected a number from 1 to 65535, such as in 127.0.0.1:9102".to_owned()))]
    BadPort(String),
    /// The host is empty or has characters that are not allowed in a host.
    #[error("`{0}` {reason}", reason = url_error_text(.0).unwrap_or_else(|| "has a bad host; expected a name, an IPv4 address, or an IPv6 address in brackets, such as lab-1:9102 or [::1]:9102".to_owned()))]
    BadHost(String),
}

fn no_port_error_text(text: &str) -> String {
    if is_number(text) {
        let port = text.parse().map_or(9102, std::num::NonZeroU16::get);
        return format!("has no host; expected host:port, such as 127.0.0.1:{port}");
    }
    let example = if text.parse::<Host>().is_ok() && !text.contains(':') { text } else { "127.0.0.1" };
    url_error_text(text)
        .unwrap_or_else(|| format!("has no port; expected host:port, such as {example}:9102 or [::1]:9102"))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The error text for a URL, such as `http://lab:9102/`, where an address is expected. `None` if the text is not a URL.
fn url_error_text(text: &str) -> Option<String> {
    let (scheme, rest) = text.split_once("://")?;
    let address = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let example =
        address.parse::<Address>().map_or_else(|_| "127.0.0.1:9102".to_owned(), |address| address.to_string());
    Some(format!("is a URL; expected host:port without {scheme}://, such as {example}"))
}

impl Address {
    /// Converts a socket address.
    pub fn of(socket: SocketAddr) -> Address {
        Address { host: Host::Ip(socket.ip().to_canonical()), port: socket.port() }
    }

    /// Parses an address typed by a user. Unlike in protocol messages, a port alone is accepted, and implies 127.0.0.1.
    #[doc(hidden)]
    pub fn parse_user_input(text: &str) -> Result<Address, AddressError> {
        if !is_number(text) {
            return text.parse();
        }
        format!("127.0.0.1:{text}").parse().map_err(|_| AddressError::BadPort(text.to_owned()))
    }

    /// The socket address. `None` if the host is a name.
    pub fn socket(&self) -> Option<SocketAddr> {
        match self.host {
            Host::Ip(ip) => Some(SocketAddr::new(ip, self.port)),
            Host::Name(_) => None,
        }
    }

    /// Whether the host is a loopback address or `localhost`.
    pub fn is_loopback(&self) -> bool {
        match &self.host {
            Host::Ip(ip) => ip.to_canonical().is_loopback(),
            Host::Name(name) => name == "localhost",
        }
    }

    /// Whether the address is `0.0.0.0` or `::`. A node can listen there, but nobody can connect to it.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host, Host::Ip(ip) if ip.is_unspecified())
    }

    /// Returns the address to connect to from this machine, replacing a wildcard with loopback.
    #[doc(hidden)]
    pub fn for_this_machine(&self) -> Address {
        match self.host {
            Host::Ip(IpAddr::V4(Ipv4Addr::UNSPECIFIED)) => Address::of((Ipv4Addr::LOCALHOST, self.port).into()),
            Host::Ip(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => Address::of((Ipv6Addr::LOCALHOST, self.port).into()),
            _ => self.clone(),
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Address, AddressError> {
        let (host, port) = text.rsplit_once(':').ok_or_else(|| AddressError::NoPort(text.to_owned()))?;
        // `::1` is a host without a port, not the host `:` at port 1.
        if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
            return Err(AddressError::NoPort(text.to_owned()));
        }
        let port = port.parse().ok().filter(|number| is_number(port) && *number != 0);
        let port = port.ok_or_else(|| AddressError::BadPort(text.to_owned()))?;
        let host = host.parse().map_err(|_| AddressError::BadHost(text.to_owned()))?;
        Ok(Address { host, port })
    }
}

impl FromStr for Host {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Host, AddressError> {
        let bare = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
        if let Some(bare) = bare {
            let ip = bare.parse().map_err(|_| AddressError::BadHost(text.to_owned()))?;
            return Ok(Host::Ip(IpAddr::V6(ip)));
        }
        if let Ok(ip) = text.parse::<IpAddr>() {
            return Ok(Host::Ip(ip));
        }
        let name_like = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        // A dotted number that is not an IPv4 address (`256.0.0.1`, `1.2.3`) is a typing error, not a name.
        let numeric = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        if text.is_empty() || text.len() > MAX_HOST_BYTES || numeric || !text.bytes().all(name_like) {
            return Err(AddressError::BadHost(text.to_owned()));
        }
        Ok(Host::Name(text.to_ascii_lowercase()))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Host::Ip(ip) => write!(f, "{ip}"),
            Host::Name(name) => f.write_str(name),
        }
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Ip(IpAddr::V6(ip)) => write!(f, "[{ip}]:{}", self.port),
            host => write!(f, "{host}:{}", self.port),
        }
    }
}

impl fmt::Debug for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_addresses_round_trip() {
        for text in ["127.0.0.1:9102", "[::1]:9102", "node-b.lab:1", "localhost:65535"] {
            assert_eq!(text.parse::<Address>().unwrap().to_string(), text);
        }
        assert_eq!("LocalHost:1".parse::<Address>().unwrap().to_string(), "localhost:1");
    }

    #[test]
    fn a_bare_port_means_localhost_only_in_user_input() {
        assert_eq!(Address::parse_user_input("9102"), "127.0.0.1:9102".parse());
        assert_eq!(Address::parse_user_input("lab:1"), "lab:1".parse());
        for text in ["0", "65536"] {
            assert_eq!(Address::parse_user_input(text), Err(AddressError::BadPort(text.to_owned())));
        }
        let error = "9103".parse::<Address>().unwrap_err().to_string();
        assert_eq!(error, "`9103` has no host; expected host:port, such as 127.0.0.1:9103");
    }

    #[test]
    fn bad_addresses_say_what_is_wrong() {
        let error = |text: &str| text.parse::<Address>().unwrap_err();
        assert!(matches!(error("127.0.0.1"), AddressError::NoPort(_)));
        assert!(matches!(error("::1"), AddressError::NoPort(_)));
        assert!(matches!(error("a:0"), AddressError::BadPort(_)));
        assert!(matches!(error("a:65536"), AddressError::BadPort(_)));
        assert!(matches!(error("a:+1"), AddressError::BadPort(_)));
        assert!(matches!(error("a:"), AddressError::BadPort(_)));
        assert!(matches!(error(":1"), AddressError::BadHost(_)));
        assert!(matches!(error("a b:1"), AddressError::BadHost(_)));
        assert!(matches!(error("256.0.0.1:1"), AddressError::BadHost(_)));
        assert!(matches!(error("[::g]:1"), AddressError::BadHost(_)));
        assert!(error("localhost").to_string().contains("has no port; expected host:port, such as localhost:9102"));
        for (link, address) in [
            ("http://lab:9101", "lab:9101"),
            ("http://lab:9101/jobs", "lab:9101"),
            ("tcp://[::1]:1", "[::1]:1"),
            ("https://lab", "127.0.0.1:9102"),
        ] {
            let error = error(link).to_string();
            assert!(error.contains("is a URL") && error.ends_with(&format!("such as {address}")), "{error}");
        }
    }
}
