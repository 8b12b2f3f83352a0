//! Allocates free TCP ports for tests.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

use socket2::{Domain, Socket, Type};

/// The range of test ports. It lies below the ephemeral range (from 32768 on Linux), so that an outgoing connection
/// cannot take the port of a node that is about to start. It is also below 28000, where the ports of `mutirao demo`
/// begin.
const FIRST: u16 = 10_000;
const COUNT: u16 = 17_000;

static NEXT: AtomicU16 = AtomicU16::new(0);

/// Returns a port that is currently free, and that is not given to any other test in this process.
pub(crate) fn free_port() -> u16 {
    // Start at a per-process offset, so that concurrent test binaries rarely collide.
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

/// Whether a port can be bound. The probe socket does not listen: a process that another test forks meanwhile holds a
/// copy of it until `exec`, and a listening copy would keep the port taken and accept connections.
fn is_free(port: u16) -> bool {
    let probe = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
    // On Windows this option would allow a port that is in use.
    probe.set_reuse_address(cfg!(unix)).expect("a socket takes this option");
    probe.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).is_ok()
}

/// Replaces each port from 9101 to 9199 in `text` with a free one, using the same replacement for all occurrences.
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
