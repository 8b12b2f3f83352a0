//! A master or worker to develop against. It sends only the official messages of one generation, prints every line, and
//! misbehaves on request.
//!
//! `classic` plays the generations up to 2026/1. For 2026/2, `relay` puts a real node behind the same kind of
//! connection.

mod classic;
mod relay;

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};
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

use super::check::Generation;
use super::socket::lock;

/// The course's time limit for an answer.
const PATIENCE: Duration = Duration::from_secs(5);
const MAX_LINE: u64 = 1 << 16;

#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Rudeness {
    Split,
    Join,
    Duplicate,
    Fields,
    Drop,
}

/// The options of `node class partner`, which describes them.
pub struct Plan {
    pub generation: Generation,
    /// Where a master listens, or the master of a worker.
    pub home: Address,
    pub name: Option<String>,
    pub peers: Vec<Address>,
    pub tasks: u32,
    pub work: Duration,
    pub slow: Duration,
    pub rude: Vec<Rudeness>,
    pub seed: u64,
    pub die_after: u64,
}

struct Partner {
    plan: Plan,
    started: Instant,
    sent: AtomicU64,
    end: Sender<io::Result<()>>,
}

/// Plays a master on `listener`, or else a worker, until `stop` or the planned death. The caller must then end the
/// process, which closes the connections.
pub fn run(plan: Plan, listener: Option<TcpListener>, stop: &Receiver<()>) -> io::Result<()> {
    let (end, ended) = unbounded();
    let partner = Arc::new(Partner { plan, started: Instant::now(), sent: AtomicU64::new(0), end });
    let mut children = relay::Children::default();
    match listener {
        _ if partner.plan.generation == Generation::G2026_2 => children.start(partner, listener)?,
        Some(listener) => classic::master(partner, listener),
        None => drop(thread::spawn(move || classic::worker(&partner))),
    }
    select! { recv(stop) -> _ => Ok(()), recv(ended) -> end => end.unwrap_or(Ok(())) }
}

/// Gives each connection a thread.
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

impl Partner {
    fn print(&self, mark: &str, who: impl std::fmt::Display, text: &str) {
        let line = printable(&format!("{:7.3} {mark} {who} {}", self.started.elapsed().as_secs_f64(), text.trim_end()));
        if writeln!(io::stdout(), "{line}").is_err() {
            let _ = self.end.send(Ok(()));
        }
    }

    fn dial(&self, to: &Address) -> io::Result<TcpStream> {
        let next = |last: io::Result<_>, at| last.or_else(|_| TcpStream::connect_timeout(&at, PATIENCE));
        let stream =
            to.to_string().to_socket_addrs().and_then(|all| all.fold(Err(io::ErrorKind::NotFound.into()), next));
        stream.inspect_err(|error| self.print("--", to, &format!("cannot connect: {error}")))
    }

    /// The next line. Fails at the end of the connection, and if the line lacks its newline.
    fn receive(&self, from: &mut BufReader<TcpStream>) -> io::Result<Vec<u8>> {
        let who = from.get_ref().peer_addr()?;
        let mut line = Vec::new();
        let read = from.take(MAX_LINE).read_until(b'\n', &mut line);
        let text = String::from_utf8_lossy(&line);
        match read {
            _ if line.ends_with(b"\n") => self.print("<-", who, &text),
            _ if !line.is_empty() => {
                self.print("--", who, &format!("ignored, because no newline follows within 64 KiB: {text}"))
            }
            Err(_) => self.print("--", who, "no answer"),
            Ok(_) => {}
        }
        if line.ends_with(b"\n") { Ok(line) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }

    /// Sends a message. What happens to the n-th one depends only on the seed.
    fn send(&self, mut to: &TcpStream, mut message: Value) -> io::Result<()> {
        sleep(self.plan.slow);
        let who = to.peer_addr()?;
        let number = self.sent.fetch_add(1, Ordering::Relaxed) + 1;
        let dice = Uuid::new_v5(&Uuid::from_u64_pair(self.plan.seed, number), b"").into_bytes();
        let is = |kind, one_in: u8| self.plan.rude.contains(&kind) && dice[kind as usize].is_multiple_of(one_in);
        if number > self.plan.die_after || (number < self.plan.die_after && is(Rudeness::Drop, 16)) {
            self.print("--", who, "drops the connection on purpose");
            return to.shutdown(Shutdown::Both).and(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        let mut text = String::new();
        if is(Rudeness::Join, 4) {
            let mut odd = if message["version"].is_null() { json!({}) } else { message.clone() };
            odd["type"] = json!("small_talk");
            odd["payload"] = json!({});
            odd["request_id"] = json!(Uuid::new_v4());
            odd["message_id"] = json!(Uuid::new_v4());
            text = format!("{odd}\n");
        }
        if is(Rudeness::Fields, 4) {
            message["mood"] = json!("mutirão");
        }
        // Nobody could tell a repeated ALIVE or QUERY from a new one.
        let repeatable =
            message["request_id"].is_string() || message["TASK"] == "HEARTBEAT" || message["STATUS"] == "OK";
        text += &format!("{message}\n").repeat(1 + usize::from(repeatable && is(Rudeness::Duplicate, 4)));
        text.lines().for_each(|line| self.print("->", who, line));
        let mut rest = text.as_bytes();
        let _ = to.set_nodelay(true);
        if is(Rudeness::Split, 4) {
            rest = &rest[to.write(&rest[..=usize::from(dice[15]) % (rest.len() - 1)]).unwrap_or(0)..];
            sleep(Duration::from_millis(50));
        }
        let written = to.write_all(rest);
        if number == self.plan.die_after {
            self.print("--", who, "dies on purpose");
            let _ = self.end.send(Ok(()));
        }
        written
    }
}

/// The address in `{"ip" or "host", "port"}` or `"HOST:PORT"`.
fn address(value: &Value) -> Option<Address> {
    match value["ip"].as_str().or(value["host"].as_str()) {
        Some(host) if host.contains(':') => format!("[{host}]:{}", value["port"]).parse().ok(),
        Some(host) => format!("{host}:{}", value["port"]).parse().ok(),
        None => value.as_str()?.parse().ok(),
    }
}
