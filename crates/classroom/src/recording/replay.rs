//! Plays one side of the connections between two recorded programs, in the recorded order, against a live program.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use mutirao_wire::Address;

use super::differences::{Finding, Ids};
use super::{Direction, Event, MAX_LINE, Record, clipped, connect, is_pause, kind, parse, parties, shown};

/// How long to wait for lines beyond the recorded ones.
const LINGER: Duration = Duration::from_millis(200);

/// The side to play.
pub enum Side {
    /// Connects to this server.
    Client(Address),
    /// Takes these connections, and waits for the first without a limit.
    Server(Receiver<TcpStream>),
}

/// How to play.
pub struct Replay {
    pub side: Side,
    /// How much longer than in the recording the live program may take; above zero.
    pub timeout: Duration,
    /// Whether to keep the recorded pauses.
    pub pace: bool,
    /// Whether notes count as differences.
    pub strict: bool,
}

/// A line, or without bytes the end of one direction.
pub struct Step {
    t: f64,
    conn: u64,
    dir: Direction,
    bytes: Vec<u8>,
}

/// The first client and server that fit `names`, and their steps on the connections `only`, or all. The error lists the
/// choices.
pub fn script(records: &[Record], names: [Option<&str>; 2], only: &[u64]) -> Result<(String, Vec<Step>), String> {
    let mut parties = parties(records);
    let title = |pair: &[&str; 2]| clipped(&pair.join(" -> "), 90);
    let choices: BTreeSet<String> = parties.values().map(title).collect();
    parties.retain(|conn, _| only.is_empty() || only.contains(conn));
    let pair =
        parties.values().find(|pair| pair.iter().zip(names).all(|(is, name)| name.is_none_or(|name| name == *is)));
    let pair =
        pair.ok_or_else(|| format!("no such connection; the recording has these clients and servers: {choices:?}"))?;
    let mut steps = Vec::<Step>::new();
    let mut last = BTreeMap::new();
    for Record { t, event } in records {
        let (conn, dir, bytes) = match event {
            Event::Data(data) => (data.conn, data.dir, data.bytes()),
            Event::Close { conn, by } if by == pair[1] => (*conn, Direction::ToClient, Vec::new()),
            Event::Close { conn, .. } => (*conn, Direction::ToServer, Vec::new()),
            _ => continue,
        };
        match last.get(&conn).map(|index: &usize| &mut steps[*index]) {
            _ if parties.get(&conn) != Some(pair) => {}
            Some(step) if step.dir == dir && !step.bytes.ends_with(b"\n") && !bytes.is_empty() => {
                step.bytes.extend(bytes)
            }
            _ => {
                last.insert(conn, steps.len());
                steps.push(Step { t: *t, conn, dir, bytes });
            }
        }
    }
    Ok((title(pair), steps))
}

impl Replay {
    /// Plays the steps, tells each to `say`, and counts the differences. Fails where the conversation cannot go on.
    pub fn play(&self, steps: &[Step], mut say: impl FnMut(&str)) -> Result<usize, String> {
        let mut links = BTreeMap::new();
        let mut ids = Ids::default();
        let mut differences = 0;
        let ends: BTreeMap<u64, usize> = steps.iter().map(|step| step.conn).zip(0..).collect();
        for (index, Step { t, conn, dir, bytes }) in steps.iter().enumerate() {
            let pause = Duration::from_secs_f64((t - steps[index.saturating_sub(1)].t).clamp(0.0, 60.0));
            let ours = (*dir == Direction::ToServer) == matches!(self.side, Side::Client(_));
            if ours && self.pace {
                std::thread::sleep(pause);
            }
            let failed =
                |why: String| format!("stopped at step {} of {}, on connection {conn}: {why}", index + 1, steps.len());
            let link = match links.entry(conn) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(self.open(index == 0, pause).map_err(failed)?),
            };
            let raw = String::from_utf8_lossy(bytes);
            let mut found = Vec::new();
            if ours && bytes.is_empty() {
                let _ = link.get_ref().shutdown(Shutdown::Write);
            } else if ours {
                let changed = ids.translate(&raw);
                say(&format!("#{conn} > {}", shown(changed.as_deref().unwrap_or(&raw))));
                let sent = link.get_ref().write_all(changed.as_ref().map_or(bytes, |line| line.as_bytes()));
                sent.map_err(|error| failed(format!("cannot send: {error}")))?;
            } else if !bytes.is_empty() {
                let live = next_line(link, &raw, self.timeout + pause);
                let live = live.map_err(|why| failed(format!("{why}; expected {}", shown(&raw))))?;
                say(&format!("#{conn} < {}", shown(&live)));
                found = ids.compare(&raw, &live);
            }
            if ends[conn] == index {
                let more = next_line(link, "\n", LINGER);
                found.extend(more.map(|line| Finding::Note(format!("after the recorded end: {}", shown(&line)))));
                links.remove(conn);
            }
            for finding in found {
                let counts = self.strict || matches!(finding, Finding::Difference(_));
                let (Finding::Difference(text) | Finding::Note(text)) = finding;
                differences += usize::from(counts);
                say(&format!("    {}: {}", if counts { "DIFFERS" } else { "note" }, clipped(&text, 1200)));
            }
        }
        Ok(differences)
    }

    fn open(&self, first: bool, pause: Duration) -> Result<BufReader<TcpStream>, String> {
        let wait = if first { Duration::MAX } else { self.timeout + pause };
        let stream = match &self.side {
            Side::Client(to) => {
                connect(to, self.timeout).map_err(|error| format!("cannot connect to {to}: {error}"))?
            }
            Side::Server(callers) => callers.recv_timeout(wait).map_err(|_| "the client did not connect again")?,
        };
        let set = stream.set_read_timeout(Some(LINGER)).and(stream.set_write_timeout(Some(self.timeout)));
        set.and(stream.set_nodelay(true)).map(|()| BufReader::new(stream)).map_err(|error| error.to_string())
    }
}

/// The next line, or what has come of it in time. Heartbeats follow the program's own clock, so unexpected ones are
/// skipped.
fn next_line(link: &mut BufReader<TcpStream>, recorded: &str, within: Duration) -> Result<String, String> {
    let started = Instant::now();
    let mut line = Vec::new();
    let mut byte = [0];
    let text = |line: &[u8]| String::from_utf8_lossy(line).into_owned();
    let skips = !kind(recorded).to_lowercase().contains("heartbeat");
    let mut why = format!("nothing came for {:.1} s", within.as_secs_f64());
    while !line.ends_with(b"\n") && line.len() < recorded.len() + MAX_LINE && started.elapsed() < within {
        match link.read(&mut byte) {
            Ok(1) if byte == *b"\n" && skips && kind(&text(&line)).eq_ignore_ascii_case("heartbeat") => line.clear(),
            Ok(1) => line.extend(byte),
            Err(_) if !recorded.ends_with('\n') && parse(&text(&line)).is_some() => break,
            Err(error) if is_pause(&error) => {}
            _ => {
                why = "the program closed the connection".to_owned();
                break;
            }
        }
    }
    if line.is_empty() { Err(why) } else { Ok(text(&line)) }
}
