//! The practice partner: a master or worker that students can develop against. It sends only the official messages of
//! one protocol generation, prints every line, and can be told to misbehave.
//!
//! `classic` implements the generations up to 2026/1. For 2026/2, `relay` runs a real node behind a proxy that prints
//! and misbehaves in the same way.

mod classic;
mod relay;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, select, unbounded};
use mutirao_wire::Address;
use mutirao_wire::text::printable;
use serde_json::{Value, json};
use uuid::Uuid;

use super::check::CheckedGeneration;
use super::recording;
use super::socket::lock;

/// The response timeout in the course's specification.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_LINE: u64 = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Misbehaviour {
    Split,
    Join,
    Duplicate,
    Fields,
    Drop,
}

/// The options of `mutirao class partner`. See its `--help` for details.
pub struct PartnerOptions {
    pub generation: CheckedGeneration,
    /// The listening address of a master or, for a worker, the address of its master.
    pub home: Address,
    pub name: Option<String>,
    pub peers: Vec<Address>,
    pub tasks: u32,
    pub work: Duration,
    pub slow: Duration,
    pub misbehaviours: Vec<Misbehaviour>,
    pub seed: u64,
    pub die_after: u64,
}

struct PracticePartner {
    options: PartnerOptions,
    started: Instant,
    sent: AtomicU64,
    end: Sender<io::Result<()>>,
}

/// Runs as a master on `listener`, or as a worker if there is none, until `stop` fires or `die_after` messages have
/// been sent. The caller must then exit the process to close the connections.
pub fn run(options: PartnerOptions, listener: Option<TcpListener>, stop: &Receiver<()>) -> io::Result<()> {
    let (end, ended) = unbounded();
    let partner = Arc::new(PracticePartner { options, started: Instant::now(), sent: AtomicU64::new(0), end });
    let mut children = relay::ChildNodes::default();
    match listener {
        _ if partner.options.generation == CheckedGeneration::G2026_2 => children.start(partner, listener)?,
        Some(listener) => classic::master(partner, listener),
        None => drop(thread::spawn(move || classic::worker(&partner))),
    }
    select! { recv(stop) -> _ => Ok(()), recv(ended) -> end => end.unwrap_or(Ok(())) }
}

/// Accepts connections in the background, and handles each on its own thread.
fn serve(listener: TcpListener, each: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) {
    thread::spawn(move || {
        for stream in listener.incoming() {
            let each = each.clone();
            if stream.and_then(|stream| thread::Builder::new().spawn(move || each(stream))).is_err() {
                sleep(Duration::from_millis(100));
            }
        }
    });
}

impl PracticePartner {
    fn print(&self, mark: &str, peer: impl std::fmt::Display, text: &str) {
        let line =
            printable(&format!("{:7.3} {mark} {peer} {}", self.started.elapsed().as_secs_f64(), text.trim_end()));
        if writeln!(io::stdout(), "{line}").is_err() {
            let _ = self.end.send(Ok(()));
        }
    }

    fn connect(&self, to: &Address) -> io::Result<TcpStream> {
        recording::connect(to, ANSWER_TIMEOUT)
            .inspect_err(|error| self.print("--", to, &format!("cannot connect: {error}")))
    }

    /// Reads and prints the next line. Fails at EOF, or if the line is not terminated by a newline.
    fn receive(&self, from: &mut BufReader<TcpStream>) -> io::Result<Vec<u8>> {
        let peer = from.get_ref().peer_addr()?;
        let mut line = Vec::new();
        let read = from.take(MAX_LINE).read_until(b'\n', &mut line);
        let text = String::from_utf8_lossy(&line);
        match read {
            _ if line.ends_with(b"\n") => self.print("<-", peer, &text),
            _ if !line.is_empty() => {
                self.print("--", peer, &format!("ignored, because no newline follows within 64 KiB: {text}"))
            }
            Err(_) => self.print("--", peer, "no answer"),
            Ok(_) => {}
        }
        if line.ends_with(b"\n") { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Sends a message, possibly misbehaving. The fault applied to the n-th message depends only on the seed.
    fn send(&self, mut to: &TcpStream, mut message: Value) -> io::Result<()> {
        sleep(self.options.slow);
        let peer = to.peer_addr()?;
        let number = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let random = Uuid::new_v5(&Uuid::from_u64_pair(self.options.seed, number), b"").into_bytes();
        let is = |kind, one_in: u8| {
            self.options.misbehaviours.contains(&kind) && random[kind as usize].is_multiple_of(one_in)
        };
        if number > self.options.die_after || (number < self.options.die_after && is(Misbehaviour::Drop, 16)) {
            self.print("--", peer, "drops the connection on purpose");
            return to.shutdown(Shutdown::Both).and(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let mut text = String::new();
        if is(Misbehaviour::Join, 4) {
            let mut odd = if message["version"].is_null() { json!({}) } else { message.clone() };
            odd["type"] = json!("small_talk");
            odd["payload"] = json!({});
            odd["request_id"] = json!(Uuid::new_v4());
            odd["message_id"] = json!(Uuid::new_v4());
            text = format!("{odd}\n");
        }
        if is(Misbehaviour::Fields, 4) {
            message["mood"] = json!("mutirão");
        }
        // Never duplicate ALIVE or QUERY, because the receiver could not distinguish the duplicate from a new message.
        let repeatable =
            message["request_id"].is_string() || message["TASK"] == "HEARTBEAT" || message["STATUS"] == "OK";
        text += &format!("{message}\n").repeat(1 + usize::from(repeatable && is(Misbehaviour::Duplicate, 4)));
        text.lines().for_each(|line| self.print("->", peer, line));
        let mut rest = text.as_bytes();
        let _ = to.set_nodelay(true);
        if is(Misbehaviour::Split, 4) {
            rest = &rest[to.write(&rest[..=usize::from(random[15]) % (rest.len() - 1)]).unwrap_or(0)..];
            sleep(Duration::from_millis(50));
        }
        let written = to.write_all(rest);
        if number == self.options.die_after {
            self.print("--", peer, "dies on purpose");
            let _ = self.end.send(Ok(()));
        }
        written
    }
}

/// Parses an address given as `{"ip" or "host", "port"}` or `"HOST:PORT"`.
fn address(value: &Value) -> Option<Address> {
    match value["ip"].as_str().or(value["host"].as_str()) {
        Some(host) if host.contains(':') => format!("[{host}]:{}", value["port"]).parse().ok(),
        Some(host) => format!("{host}:{}", value["port"]).parse().ok(),
        None => value.as_str()?.parse().ok(),
    }
}
