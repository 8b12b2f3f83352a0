//! Types for option values such as durations, percentages, peers and hosts. Each can be read from the command line and
//! from TOML.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use mutirao_wire::time::parse_duration;
use mutirao_wire::{
    Address, DISCOVERY_PORT, Dialect, Durability, Host, InvalidInput, MAX_NAME_BYTES, Permille, is_valid_name,
};
use serde::Deserialize;
use serde::de::value::SeqAccessDeserializer;
use serde::de::{self, Deserializer, Unexpected, Visitor};

/// The longest duration that an option accepts. Anything longer is probably a typo.
const MAX_SECONDS: f64 = 366.0 * 86_400.0;

/// A parser for a whole number in `range`. Its error states the range in words, which that of clap does not.
pub fn whole_number<T>(range: RangeInclusive<T>) -> impl Fn(&str) -> Result<T, InvalidInput> + Clone
where
    T: FromStr + PartialOrd + fmt::Display + Clone,
{
    move |text| match text.parse() {
        Ok(number) if range.contains(&number) => Ok(number),
        _ => Err(format!("expected a whole number from {} to {}", range.start(), range.end()).into()),
    }
}

/// A duration: `2`, `2.5` (seconds), `500ms`, `2s`, `5min`, `1h` or `7d`; in TOML also a plain number of seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurationArg(pub Duration);

impl FromStr for DurationArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<DurationArg, InvalidInput> {
        DurationArg::from_seconds(parse_duration(text).ok_or(DurationArg::EXPECTED)?.as_secs_f64())
    }
}

impl DurationArg {
    /// The error message for an invalid duration.
    pub const EXPECTED: &str = "expected seconds such as 2 or 0.5, or a number with ms, s, min, h or d such as 500ms";

    /// Returns a parser for durations from `min` to `max`. `expected` describes that range in error messages.
    pub fn within(
        min: Duration,
        max: Duration,
        expected: &'static str,
    ) -> impl Fn(&str) -> Result<DurationArg, InvalidInput> + Clone {
        move |text| {
            let duration: DurationArg = text.parse()?;
            if (min..=max).contains(&duration.0) {
                Ok(duration)
            } else {
                Err(format!("{duration}: expected {expected}").into())
            }
        }
    }

    fn from_seconds(seconds: f64) -> Result<DurationArg, InvalidInput> {
        if !(0.0..=MAX_SECONDS).contains(&seconds) {
            return Err("expected a duration from 0 to one year".into());
        }
        // Round to microseconds, the resolution of the core's clock.
        Ok(DurationArg(Duration::from_micros((seconds * 1e6).round() as u64)))
    }
}

impl fmt::Display for DurationArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} s", self.0.as_secs_f64())
    }
}

/// The time limit of an attempt: a [`DurationArg`], or `none` for the longest limit that nodes accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JobTimeout(pub DurationArg);

impl FromStr for JobTimeout {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<JobTimeout, InvalidInput> {
        if text.eq_ignore_ascii_case("none") {
            return Ok(JobTimeout(DurationArg(mutirao_wire::MAX_JOB_TIME)));
        }
        text.parse().map(JobTimeout).map_err(|expected| format!("{expected}, or none").into())
    }
}

/// A percentage from 0 to 100, rounded to one decimal: `70`, `62.5`, `70%`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Percent(pub Permille);

impl FromStr for Percent {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<Percent, InvalidInput> {
        let plain = text.strip_suffix('%').unwrap_or(text).trim_end();
        plain.parse().map_err(|_| Percent::EXPECTED.into()).and_then(Percent::from_number)
    }
}

impl Percent {
    const EXPECTED: &str = "expected a percentage from 0 to 100, such as 70 or 62.5%";

    fn from_number(percent: f64) -> Result<Percent, InvalidInput> {
        if !(0.0..=100.0).contains(&percent) {
            return Err(Percent::EXPECTED.into());
        }
        Ok(Percent(Permille::new((percent * 10.0).round() as u64)))
    }
}

/// Parses an address to connect to, which must not be a wildcard.
fn parse_remote_address(text: &str) -> Result<Address, InvalidInput> {
    let address = Address::parse_user_input(text).map_err(|error| error.to_string())?;
    if address.is_wildcard() {
        return Err(
            format!("`{address}` is only for listening, not for connecting; expected the address of a host").into()
        );
    }
    Ok(address)
}

/// A value of `--peer`: `HOST:PORT` or `PORT`, optionally followed by `,dialect=NAME` and `,workers=PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerArg {
    /// The address to connect to.
    pub address: Address,
    /// The peer's protocol dialect, if the operator specified one.
    pub dialect: Option<Dialect>,
    /// Whether the operator said that the peer uses protocol generation 2026/2. This is separate from `dialect`,
    /// because 2026/2 messages are not translated as those of dialects are.
    pub speaks_course: bool,
    /// The peer's separate port for workers (1 to 65535), if it has one.
    pub workers: Option<u16>,
}

impl PeerArg {
    /// Creates a peer with only an address, and no `dialect` or `workers` setting.
    pub fn new(address: Address) -> PeerArg {
        PeerArg { address, dialect: None, speaks_course: false, workers: None }
    }
}

impl FromStr for PeerArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<PeerArg, InvalidInput> {
        let mut parts = text.split(',');
        let address = parse_remote_address(parts.next().unwrap_or_default())?;
        let names = || Dialect::ALL.map(Dialect::as_str).join(", ");
        let mut peer = PeerArg::new(address);
        for hint in parts {
            let is_duplicate = match hint.split_once('=') {
                Some(("dialect", "2026-2")) => std::mem::replace(&mut peer.speaks_course, true),
                Some(("dialect", name)) => {
                    let dialect = Dialect::parse(name)
                        .ok_or_else(|| format!("unknown dialect `{name}`; expected one of {}, 2026-2", names()))?;
                    peer.dialect.replace(dialect).is_some()
                }
                Some(("workers", port)) => {
                    let number = port.parse().ok().filter(|port| *port != 0);
                    let number = number.ok_or_else(|| format!("workers=`{port}`: expected a port, 1 to 65535"))?;
                    peer.workers.replace(number).is_some()
                }
                _ => return Err(format!("`,{hint}` is unknown; expected ,dialect=NAME or ,workers=PORT").into()),
            };
            if is_duplicate || peer.speaks_course && peer.dialect.is_some() {
                return Err(format!("`,{hint}`: given twice; expected once").into());
            }
        }
        Ok(peer)
    }
}

/// Zero or more peers in a single option value, separated by spaces or commas, as in `NODE_PEER`.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PeerListArg(pub Vec<PeerArg>);

impl FromStr for PeerListArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<PeerListArg, InvalidInput> {
        let mut peers: Vec<String> = Vec::new();
        for word in text.split_whitespace() {
            for (at, part) in word.split(',').enumerate() {
                // A part that is an address starts another peer. Any other part, such as `dialect=NAME`, is a setting
                // of the preceding peer.
                match peers.last_mut() {
                    Some(peer) if at > 0 && Address::parse_user_input(part).is_err() => *peer += &format!(",{part}"),
                    _ => peers.push(part.to_owned()),
                }
            }
        }
        peers.iter().map(|peer| peer.trim_end_matches(',').parse()).collect::<Result<_, _>>().map(PeerListArg)
    }
}

/// Address to listen on: an IP address, or `localhost`, which is 127.0.0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BindHost(pub IpAddr);

impl FromStr for BindHost {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<BindHost, InvalidInput> {
        if text.eq_ignore_ascii_case("localhost") {
            return Ok(BindHost(IpAddr::V4(Ipv4Addr::LOCALHOST)));
        }
        match text.parse() {
            Ok(Host::Ip(ip)) => Ok(BindHost(ip)),
            _ => Err("expected an IP address of this machine, such as 127.0.0.1 or ::1, or localhost".into()),
        }
    }
}

/// The address that this node advertises to other nodes: `HOST` or `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvertiseArg {
    pub host: Host,
    /// The port; `None` for the port that the node listens on.
    pub port: Option<u16>,
}

impl FromStr for AdvertiseArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<AdvertiseArg, InvalidInput> {
        let (host, port) = match (text.parse::<Address>(), text.parse::<Host>()) {
            (Ok(address), _) => (address.host, Some(address.port)),
            (Err(_), Ok(host)) => (host, None),
            (Err(_), Err(_)) => {
                return Err("expected HOST or HOST:PORT, such as node-a.lab or 192.168.1.7:9101".into());
            }
        };
        if matches!(host, Host::Ip(ip) if ip.is_unspecified()) {
            return Err(
                format!("{host} is only for listening, not for connecting; expected the address of a host").into()
            );
        }
        Ok(AdvertiseArg { host, port })
    }
}

/// `--supervisor`: `HOST:PORT`, `tcp://HOST:PORT`, `tls://HOST:PORT` or `http://HOST:PORT[/PATH]`. Port 443 without a
/// scheme means TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SupervisorArg {
    /// The address to connect to.
    pub address: Address,
    pub tls: bool,
    /// The request path, if the scheme is HTTP.
    pub path: Option<String>,
}

impl FromStr for SupervisorArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<SupervisorArg, InvalidInput> {
        let (explicit_tls, address) = match text.split_once("://") {
            None => (None, text),
            Some(("http", rest)) => {
                let (address, path) = rest.split_once('/').unwrap_or((rest, ""));
                if !path.bytes().all(|byte| byte.is_ascii_graphic()) {
                    return Err("the path has spaces or special characters; write them as %XX".into());
                }
                return Ok(SupervisorArg {
                    address: parse_remote_address(address)?,
                    tls: false,
                    path: Some(format!("/{path}")),
                });
            }
            Some(("tcp", address)) => (Some(false), address),
            Some(("tls", address)) => (Some(true), address),
            Some((scheme, _)) => {
                return Err(format!(
                    "`{scheme}://` is unknown; expected HOST:PORT, tcp://HOST:PORT, tls://HOST:PORT or http://HOST:PORT"
                )
                .into());
            }
        };
        let address = parse_remote_address(address)?;
        let tls = explicit_tls.unwrap_or(address.port == 443);
        Ok(SupervisorArg { address, tls, path: None })
    }
}

/// `--collector`: `HOST:PORT`, or `none`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CollectorArg(pub Option<Address>);

impl FromStr for CollectorArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<CollectorArg, InvalidInput> {
        (text != "none").then(|| parse_remote_address(text)).transpose().map(CollectorArg)
    }
}

/// A student team in the course, such as `grupo_07`. The bare number is accepted too.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLabel(pub String);

impl FromStr for GroupLabel {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<GroupLabel, InvalidInput> {
        let number = text.strip_prefix("grupo_").unwrap_or(text);
        let is_valid = (1..=4).contains(&number.len()) && number.bytes().all(|byte| byte.is_ascii_digit());
        is_valid
            .then(|| GroupLabel(format!("grupo_{number:0>2}")))
            .ok_or_else(|| "expected a group such as grupo_07 or 7".into())
    }
}

/// Name of a node or a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameArg(pub String);

impl FromStr for NameArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<NameArg, InvalidInput> {
        if !is_valid_name(text) {
            return Err(format!("expected 1 to {MAX_NAME_BYTES} bytes without control characters").into());
        }
        Ok(NameArg(text.to_owned()))
    }
}

/// A number of bytes: `65536`, or with a unit K, M, G or T in powers of 1024: `512M`, `2G`, `1.5GiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteSizeArg(pub u64);

impl FromStr for ByteSizeArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<ByteSizeArg, InvalidInput> {
        let expected =
            || InvalidInput::from("expected bytes such as 1048576, or a number with K, M, G or T such as 512M or 2G");
        let digits = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
        let (number, unit) = text.split_at(digits);
        let unit = unit.to_ascii_uppercase();
        let shift = match unit.strip_suffix("IB").or(unit.strip_suffix('B')).unwrap_or(&unit) {
            "" => 0,
            "K" => 10,
            "M" => 20,
            "G" => 30,
            "T" => 40,
            _ => return Err(expected()),
        };
        // Whole numbers are exact; fractions may be rounded to a byte.
        if let Ok(number) = number.parse::<u64>() {
            return number.checked_mul(1 << shift).map(ByteSizeArg).ok_or_else(expected);
        }
        let number: f64 = number.parse().map_err(|_| expected())?;
        ByteSizeArg::from_number(number * f64::from(1_u32 << (shift / 2)).powi(2))
    }
}

impl ByteSizeArg {
    fn from_number(number: f64) -> Result<ByteSizeArg, InvalidInput> {
        if (0.0..9e15).contains(&number) {
            Ok(ByteSizeArg(number.round() as u64))
        } else {
            Err("expected a number of bytes from 0 to 9 million GB".into())
        }
    }
}

/// The value of `--durability`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DurabilityArg(pub Durability);

impl FromStr for DurabilityArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<DurabilityArg, InvalidInput> {
        Durability::parse(text).map(DurabilityArg).ok_or_else(|| "expected fsync, os or memory".into())
    }
}

/// `--discovery`: a UDP port, or whether discovery is on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiscoveryArg(pub Option<u16>);

impl FromStr for DiscoveryArg {
    type Err = InvalidInput;

    fn from_str(text: &str) -> Result<DiscoveryArg, InvalidInput> {
        match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(DiscoveryArg(Some(DISCOVERY_PORT))),
            "false" | "no" | "off" => Ok(DiscoveryArg(None)),
            port => match port.parse() {
                Ok(port @ 1..) => Ok(DiscoveryArg(Some(port))),
                _ => Err("expected a UDP port from 1 to 65535, true or false".into()),
            },
        }
    }
}

/// The error message for an invalid port.
const PORT_ERROR: &str = "expected a port from 0 to 65535, such as 9101";

/// Parses a port from the command line.
pub fn parse_port(text: &str) -> Result<u16, InvalidInput> {
    text.parse().map_err(|_| PORT_ERROR.into())
}

pub fn parse_jobs(text: &str) -> Result<u64, InvalidInput> {
    text.parse().map_err(|_| "expected a whole number of jobs, such as 100".into())
}

pub fn parse_count(text: &str) -> Result<u32, InvalidInput> {
    text.parse().map_err(|_| "expected a whole number, such as 4".into())
}

/// Reads a port from TOML.
pub fn port<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u16>, D::Error> {
    let number = i64::deserialize(deserializer)?;
    let port = u16::try_from(number).map_err(|_| de::Error::custom(PORT_ERROR))?;
    Ok(Some(port))
}

/// Reads the peers from TOML: one string, or a list of strings.
pub fn peers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<PeerListArg>>, D::Error> {
    struct PeerListVisitor;
    impl<'de> Visitor<'de> for PeerListVisitor {
        type Value = Vec<PeerListArg>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a peer such as \"127.0.0.1:9102\", or a list of them")
        }
        fn visit_str<E: de::Error>(self, text: &str) -> Result<Vec<PeerListArg>, E> {
            text.parse().map(|peers| vec![peers]).map_err(E::custom)
        }
        fn visit_seq<A: de::SeqAccess<'de>>(self, list: A) -> Result<Vec<PeerListArg>, A::Error> {
            Vec::deserialize(SeqAccessDeserializer::new(list))
        }
    }
    deserializer.deserialize_any(PeerListVisitor).map(Some)
}

/// Implements `Deserialize` for values that are strings in TOML.
macro_rules! from_toml_string {
    ($($kind:ident),*) => {$(
        impl<'de> Deserialize<'de> for $kind {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$kind, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
            }
        }
    )*};
}
from_toml_string!(BindHost, AdvertiseArg, NameArg, PeerListArg, DurabilityArg, SupervisorArg, CollectorArg);

#[derive(Deserialize)]
#[serde(untagged, expecting = "a string, a number, true or false")]
enum TomlScalar {
    Flag(bool),
    Number(f64),
    Text(String),
}

/// Implements `Deserialize` for types that TOML may give as a string, a number or a boolean.
macro_rules! from_toml_value {
    ($kind:ident, $what:literal, $from_number:expr, $from_flag:expr) => {
        impl<'de> Deserialize<'de> for $kind {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$kind, D::Error> {
                match TomlScalar::deserialize(deserializer)? {
                    TomlScalar::Text(text) => text.parse().map_err(de::Error::custom),
                    TomlScalar::Number(number) => $from_number(number).map_err(de::Error::custom),
                    TomlScalar::Flag(flag) => {
                        $from_flag(flag).ok_or_else(|| de::Error::invalid_type(Unexpected::Bool(flag), &$what))
                    }
                }
            }
        }
    };
}
from_toml_value!(DurationArg, "seconds, or a string such as \"500ms\"", DurationArg::from_seconds, |_| None);
from_toml_value!(JobTimeout, "seconds or a string", |number| DurationArg::from_seconds(number).map(JobTimeout), |_| {
    None
});
from_toml_value!(GroupLabel, "a group", |number: f64| number.to_string().parse::<GroupLabel>(), |_| None);
from_toml_value!(ByteSizeArg, "bytes, or a string such as \"512M\"", ByteSizeArg::from_number, |_| None);
from_toml_value!(Percent, "a percentage from 0 to 100", Percent::from_number, |_| None);
from_toml_value!(
    DiscoveryArg,
    "a UDP port, true or false",
    |port: f64| port.to_string().parse::<DiscoveryArg>(),
    |on: bool| Some(DiscoveryArg(on.then_some(DISCOVERY_PORT)))
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_take_durations_of_up_to_a_year_in_whole_microseconds() {
        let micros = |text: &str| text.parse::<DurationArg>().map(|duration| duration.0.as_micros());
        assert_eq!(
            ["1.5s", "5min", "7d", "0.0000016"].map(micros),
            [1_500_000, 300_000_000, 604_800_000_000, 2].map(Ok)
        );
        assert_eq!(micros("367d").unwrap_err().to_string(), "expected a duration from 0 to one year");
        assert_eq!(micros("2 days").unwrap_err().to_string(), DurationArg::EXPECTED);
    }

    #[test]
    fn bytes_are_powers_of_1024() {
        let bytes = |text: &str| text.parse::<ByteSizeArg>().map(|bytes| bytes.0);
        assert_eq!(bytes("65536"), Ok(65_536));
        assert_eq!(bytes("512M"), Ok(512 << 20));
        assert_eq!(bytes("2g"), Ok(2 << 30));
        assert_eq!(bytes("1.5GiB"), Ok(3 << 29));
        assert_eq!(bytes("0.5K"), Ok(512));
        assert_eq!(bytes("1.5M"), Ok(3 << 19));
        assert_eq!(bytes("1TB"), Ok(1 << 40));
        for text in ["", "M", "-1", "1X", "1 G", "99999999999999999999", "18446744073709551615K", "1.2.3"] {
            assert!(bytes(text).is_err(), "{text}");
        }
    }

    #[test]
    fn discovery_is_a_port_or_a_boolean() {
        let port = |text: &str| text.parse::<DiscoveryArg>().map(|discovery| discovery.0);
        assert_eq!((port("true"), port("OFF"), port("6000")), (Ok(Some(5000)), Ok(None), Ok(Some(6000))));
        assert!(port("0").is_err() && port("65536").is_err() && port("").is_err());
    }

    #[test]
    fn percentages_have_one_decimal() {
        assert_eq!("70".parse(), Ok(Percent(Permille::new(700))));
        assert_eq!("62.5%".parse(), Ok(Percent(Permille::new(625))));
        assert_eq!("0".parse(), Ok(Percent(Permille::new(0))));
        for text in ["", "-1", "100.1", "x", "NaN"] {
            assert!(text.parse::<Percent>().is_err(), "{text}");
        }
    }

    #[test]
    fn peers_are_addresses_with_an_optional_dialect() {
        let peer: PeerArg = "localhost:9102,dialect=2025-2".parse().unwrap();
        assert_eq!((peer.address.to_string().as_str(), peer.dialect), ("localhost:9102", Some(Dialect::Gen2025_2)));
        assert_eq!("[::1]:9102".parse::<PeerArg>().unwrap().dialect, None);
        let error = |text: &str| text.parse::<PeerArg>().unwrap_err().to_string();
        assert!(error("localhost").contains("has no port"));
        assert!(error("a:1,dialect=latin").contains("native, seed, 2025-2, 2026-1"));
        assert!(error("a:1,tongue=seed").contains("expected ,dialect=NAME or ,workers=PORT"));
        let peer: PeerArg = "lab:9101,workers=9102,dialect=2025-2".parse().unwrap();
        assert_eq!((peer.dialect, peer.workers), (Some(Dialect::Gen2025_2), Some(9102)));
        assert!(error("a:1,workers=0").contains("1 to 65535") && error("a:1,workers=x").contains("1 to 65535"));
        assert!(error("a:1,workers=5,workers=6").contains("expected once"));
        assert!(error("0.0.0.0:9102").contains("only for listening"));
        assert_eq!(" a:1  b:2 ".parse::<PeerListArg>().unwrap().0.len(), 2);
        assert_eq!("".parse::<PeerListArg>().unwrap().0.len(), 0);
        let several: PeerListArg = "a:1,b:2,dialect=seed, c:3,workers=4,d:5,".parse().unwrap();
        let shown = several.0.iter().map(|peer| (peer.address.to_string(), peer.dialect.is_some(), peer.workers));
        let peer = |address: &str, dialect, workers| (address.to_owned(), dialect, workers);
        let expected =
            [peer("a:1", false, None), peer("b:2", true, None), peer("c:3", false, Some(4)), peer("d:5", false, None)];
        assert!(shown.eq(expected));
        assert_eq!("9102,workers=1,9103".parse::<PeerListArg>(), "127.0.0.1:9102,workers=1 127.0.0.1:9103".parse());
        assert!("a:1,b".parse::<PeerListArg>().unwrap_err().to_string().contains("`,b` is unknown"));
    }

    #[test]
    fn a_supervisor_address_uses_tls_depending_on_its_port_or_scheme() {
        let read = |text: &str| text.parse::<SupervisorArg>().map(|it| (it.address.to_string(), it.tls));
        assert_eq!(read("lab:8000"), Ok(("lab:8000".to_owned(), false)));
        assert_eq!(read("lab:443"), Ok(("lab:443".to_owned(), true)));
        assert_eq!(read("tcp://lab:443"), Ok(("lab:443".to_owned(), false)));
        assert_eq!(read("tls://[::1]:8443"), Ok(("[::1]:8443".to_owned(), true)));
        assert!(read("https://lab:443").unwrap_err().to_string().contains("tls://HOST:PORT"));
        assert!(read("lab").unwrap_err().to_string().contains("has no port"));
        assert!(read("tls://0.0.0.0:443").unwrap_err().to_string().contains("only for listening"));
        assert!(read("").is_err() && read("tls://").is_err());
    }

    #[test]
    fn bind_hosts_are_ip_addresses_or_localhost() {
        let ip = |text: &str| text.parse::<BindHost>().unwrap().0.to_string();
        assert_eq!(ip("localhost"), "127.0.0.1");
        assert_eq!(ip("::1"), "::1");
        assert_eq!(ip("[::1]"), "::1");
        assert!("node-a.lab".parse::<BindHost>().unwrap_err().to_string().contains("or localhost"));
    }

    #[test]
    fn an_advertised_host_may_come_without_its_port() {
        let read = |text: &str| text.parse::<AdvertiseArg>().map(|it| (it.host.to_string(), it.port));
        assert_eq!(read("node-a.lab"), Ok(("node-a.lab".to_owned(), None)));
        assert_eq!(read("192.168.1.7:9101"), Ok(("192.168.1.7".to_owned(), Some(9101))));
        assert_eq!(read("fe80::1"), Ok(("fe80::1".to_owned(), None)));
        assert_eq!(read("[fe80::1]:9"), Ok(("fe80::1".to_owned(), Some(9))));
        assert!(read("0.0.0.0").is_err() && read("a b").is_err() && read("a:0").is_err());
    }
}
