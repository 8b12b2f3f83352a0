//! Replays one side of a recorded exchange against a live program, in the recorded order.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};
use std::io::{self, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use mutirao_wire::{Address, InvalidInput};

use super::differences::{IdMapping, ReplayFinding};
use super::{
    MAX_LINE, TrafficDirection, TrafficEvent, TrafficRecord, clipped, connect, display_line, endpoints, is_would_block,
    kind, parse,
};

/// How long to wait for unexpected lines after the recording ends.
const LINGER: Duration = Duration::from_millis(200);

/// Which side of the recording is replayed.
pub enum ReplaySide {
    /// Connects to this server.
    Client(Address),
    /// Uses the accepted connections from this channel, waiting indefinitely for the first.
    Server(Receiver<TcpStream>),
}

/// The options of a replay.
pub struct ReplayOptions {
    pub side: ReplaySide,
    /// How much slower than the recording the live program may be. Must be greater than zero.
    pub timeout: Duration,
    /// Whether to keep the recorded pauses.
    pub keeps_timing: bool,
    /// Whether possibly harmless deviations, normally printed as notes, count as differences.
    pub strict: bool,
}

/// A recorded line or, if `bytes` is empty, the end of one direction.
pub struct ReplayStep {
    t: f64,
    conn: u64,
    dir: TrafficDirection,
    bytes: Vec<u8>,
}

/// Extracts the steps to replay: the traffic of the first client/server pair that matches `names`. Returns a title and
/// the steps. If `only` is not empty, only the connections with those numbers are used. If no pair matches, the error
/// lists the recorded pairs.
pub fn script(
    records: &[TrafficRecord],
    names: [Option<&str>; 2],
    only: &[u64],
) -> Result<(String, Vec<ReplayStep>), InvalidInput> {
    let mut parties = endpoints(records);
    let title = |pair: &[&str; 2]| clipped(&pair.join(" -> "), 90);
    let choices: BTreeSet<String> = parties.values().map(title).collect();
    parties.retain(|conn, _| only.is_empty() || only.contains(conn));
    let pair =
        parties.values().find(|pair| pair.iter().zip(names).all(|(is, name)| name.is_none_or(|name| name == *is)));
    let pair =
        pair.ok_or_else(|| format!("no such connection; the recording has these clients and servers: {choices:?}"))?;
    let mut steps = Vec::<ReplayStep>::new();
    let mut last = BTreeMap::new();
    for TrafficRecord { t, event } in records {
        let (conn, dir, bytes) = match event {
            TrafficEvent::Data(data) => (data.conn, data.dir, data.bytes()),
            TrafficEvent::Close { conn, by } if by == pair[1] => (*conn, TrafficDirection::ToClient, Vec::new()),
            TrafficEvent::Close { conn, .. } => (*conn, TrafficDirection::ToServer, Vec::new()),
            _ => continue,
        };
        match last.get(&conn).map(|index: &usize| &mut steps[*index]) {
            _ if parties.get(&conn) != Some(pair) => {}
            Some(step) if step.dir == dir && !step.bytes.ends_with(b"\n") && !bytes.is_empty() => {
                step.bytes.extend(bytes)
            }
            _ => {
                last.insert(conn, steps.len());
                steps.push(ReplayStep { t: *t, conn, dir, bytes });
            }
        }
    }
    Ok((title(pair), steps))
}

impl ReplayOptions {
    /// Plays the steps, passes each to `print`, and counts the differences. Fails if the conversation cannot continue.
    pub fn play(&self, steps: &[ReplayStep], mut print: impl FnMut(&str)) -> io::Result<usize> {
        let mut links = BTreeMap::new();
        let mut ids = IdMapping::default();
        let mut differences = 0;
        let ends: BTreeMap<u64, usize> = steps.iter().map(|step| step.conn).zip(0..).collect();
        for (index, ReplayStep { t, conn, dir, bytes }) in steps.iter().enumerate() {
            let pause = Duration::from_secs_f64((t - steps[index.saturating_sub(1)].t).clamp(0.0, 60.0));
            let ours = (*dir == TrafficDirection::ToServer) == matches!(self.side, ReplaySide::Client(_));
            if ours && self.keeps_timing {
                std::thread::sleep(pause);
            }
            let failed = |why: String| {
                io::Error::other(format!(
                    "stopped at step {} of {}, on connection {conn}: {why}",
                    index + 1,
                    steps.len()
                ))
            };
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
                print(&format!("#{conn} > {}", display_line(changed.as_deref().unwrap_or(&raw))));
                let sent = link.get_ref().write_all(changed.as_ref().map_or(bytes, |line| line.as_bytes()));
                sent.map_err(|error| failed(format!("cannot send: {error}")))?;
            } else if !bytes.is_empty() {
                let live = next_line(link, &raw, self.timeout + pause);
                let live = live.map_err(|why| failed(format!("{why}; expected {}", display_line(&raw))))?;
                print(&format!("#{conn} < {}", display_line(&live)));
                found = ids.compare(&raw, &live);
            }
            if ends[conn] == index {
                let more = next_line(link, "\n", LINGER);
                found.extend(more.map(|line| {
                    ReplayFinding::Note(format!("extra line after the end of the recording: {}", display_line(&line)))
                }));
                links.remove(conn);
            }
            for finding in found {
                let counts = self.strict || matches!(finding, ReplayFinding::Difference(_));
                let (ReplayFinding::Difference(text) | ReplayFinding::Note(text)) = finding;
                differences += usize::from(counts);
                print(&format!("    {}: {}", if counts { "DIFFERS" } else { "note" }, clipped(&text, 1200)));
            }
        }
        Ok(differences)
    }

    fn open(&self, first: bool, pause: Duration) -> Result<BufReader<TcpStream>, String> {
        let wait = if first { Duration::MAX } else { self.timeout + pause };
        let stream = match &self.side {
            ReplaySide::Client(to) => {
                connect(to, self.timeout).map_err(|error| format!("cannot connect to {to}: {error}"))?
            }
            ReplaySide::Server(callers) => callers
                .recv_timeout(wait)
                .map_err(|_| "the client did not open the next recorded connection in time")?,
        };
        let set = stream.set_read_timeout(Some(LINGER)).and(stream.set_write_timeout(Some(self.timeout)));
        set.and(stream.set_nodelay(true)).map(|()| BufReader::new(stream)).map_err(|error| error.to_string())
    }
}

/// Reads the next line, or as much of it as arrives in time. Unexpected heartbeats are skipped, because their timing is
/// up to the program.
fn next_line(link: &mut BufReader<TcpStream>, recorded: &str, within: Duration) -> Result<String, String> {
    let started = Instant::now();
    let mut line = Vec::new();
    let mut byte = [0];
    let text = |line: &[u8]| String::from_utf8_lossy(line).into_owned();
    let skips = !kind(recorded).to_lowercase().contains("heartbeat");
    let mut why = format!("nothing was received for {:.1} s", within.as_secs_f64());
    while !line.ends_with(b"\n") && line.len() < recorded.len() + MAX_LINE && started.elapsed() < within {
        match link.read(&mut byte) {
            Ok(1) if byte == *b"\n" && skips && kind(&text(&line)).eq_ignore_ascii_case("heartbeat") => line.clear(),
            Ok(1) => line.extend(byte),
            Err(_) if !recorded.ends_with('\n') && parse(&text(&line)).is_some() => break,
            Err(error) if is_would_block(&error) => {}
            _ => {
                why = "the program closed the connection".to_owned();
                break;
            }
        }
    }
    if line.is_empty() { Err(why) } else { Ok(text(&line)) }
}
