//! Free TCP ports.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

use socket2::{Domain, Socket, Type};

/// Listeners stay below the range from which systems take the ports of outgoing connections (32768 on Linux), so
/// that no connection of a test takes the port of a node that is about to start.
/// They also stay below 28000, where `node demo` chooses its ports.
const FIRST: u16 = 10_000;
const COUNT: u16 = 17_000;

static NEXT: AtomicU16 = AtomicU16::new(0);

/// A port on which nobody listens now, and that no other test of this program gets.
pub(crate) fn free_port() -> u16 {
    // Test programs that run at the same time begin at different places.
    let offset = std::process::id().wrapping_mul(2_654_435_761) % u32::from(COUNT);
    for _ in 0..COUNT {
        let step = u32::from(NEXT.fetch_add(1, Ordering::Relaxed));
        let port = FIRST + u16::try_from((offset + step) % u32::from(COUNT)).expect("a remainder of a u16");
        if is_free(port) {
            return port;
        }
    }
    panic!("no free port from {FIRST} on");
}

/// The probe does not listen. A process that another test starts meanwhile holds a copy of it until its `exec`, and a
/// copy that listened would keep the port taken and accept connections.
fn is_free(port: u16) -> bool {
    let probe = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    // On Windows this option would allow a port that is in use.
    probe.set_reuse_address(cfg!(unix)).expect("a socket takes this option");
    probe.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).is_ok()
}

/// The text with the ports 9101 to 9199 replaced by free ones, the same everywhere.
pub(crate) fn with_free_ports(text: &str) -> String {
    let mut ports = BTreeMap::new();
    let mut result = String::new();
    let mut rest = text;
    while let Some(at) = rest.find("91") {
        let (before, tail) = rest.split_at(at);
        let digits = tail.bytes().take_while(u8::is_ascii_digit).count();
        let alone = digits == 4 && !before.ends_with(|letter: char| letter.is_ascii_alphanumeric() || letter == '.');
        result += before;
        let (word, after) = tail.split_at(digits.max(2));
        match alone {
            true => result += &ports.entry(word.to_owned()).or_insert_with(free_port).to_string(),
            false => result += word,
        }
        rest = after;
    }
    result + rest
}
