//! A TCP relay that passes on every byte as it arrives, and the end of each direction by itself.
//!
//! A line is recorded before its end is passed on, so an answer never precedes its request.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::Sender;
use mutirao_wire::{Address, quote};

use super::{Data, Direction, Event, MAX_LINE, Record, connect, is_pause, parse};

/// Text without a newline is recorded after this much silence.
const PAUSE: Duration = Duration::from_millis(500);

/// Where clients give their name.
const NAMES: [&str; 5] =
    ["/WORKER_UUID", "/worker_uuid", "/source/node_label", "/payload/master_id", "/payload/worker_id"];

struct Connection {
    number: u64,
    client: OnceLock<String>,
    started: Instant,
    records: Sender<Record>,
}

/// Relays each connection of `listener` to `to`, until the process ends.
pub fn serve(listener: &TcpListener, to: &Address, records: &Sender<Record>) {
    let started = Instant::now();
    for (client, number) in listener.incoming().zip(1..) {
        let connection = Connection { number, client: OnceLock::new(), started, records: records.clone() };
        let to = to.clone();
        if client.and_then(|client| thread::Builder::new().spawn(move || connection.relay(&client, &to))).is_err() {
            // Out of files or threads, until other connections end.
            thread::sleep(PAUSE);
        }
    }
}

impl Connection {
    fn record(&self, event: Event) {
        let _ = self.records.send(Record { t: self.started.elapsed().as_millis() as f64 / 1e3, event });
    }

    fn names(&self, dir: Direction) -> [String; 2] {
        dir.order([self.client.get().map_or("client", String::as_str), "server"]).map(str::to_owned)
    }

    fn relay(&self, client: &TcpStream, to: &Address) -> io::Result<()> {
        let refused = Event::Refused { conn: self.number, from: "client".to_owned(), to: to.to_string() };
        let server = connect(to, Duration::from_secs(5)).inspect_err(|_| self.record(refused))?;
        for stream in [client, &server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(PAUSE))?;
        }
        thread::scope(|scope| {
            thread::Builder::new().spawn_scoped(scope, || self.copy(&server, client, Direction::ToClient))?;
            self.copy(client, &server, Direction::ToServer);
            Ok(())
        })
    }

    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream, dir: Direction) {
        let ends = [source, sink].map(|stream| stream.peer_addr().ok().map(|address| address.to_string()));
        let mut buffer = [0; 16_384];
        let mut line = Vec::new();
        loop {
            match source.read(&mut buffer) {
                Err(error) if is_pause(&error) => self.flush(&mut line, dir, &ends),
                Ok(0) | Err(_) => break,
                Ok(count) => {
                    for piece in buffer[..count].split_inclusive(|byte| *byte == b'\n') {
                        line.extend(piece);
                        // Some programs answer an object that has no newline.
                        let whole = || piece.ends_with(b"}") && parse(&String::from_utf8_lossy(&line)).is_some();
                        if piece.ends_with(b"\n") || line.len() >= MAX_LINE || whole() {
                            self.flush(&mut line, dir, &ends);
                        }
                    }
                    if sink.write_all(&buffer[..count]).is_err() {
                        return self.flush(&mut line, dir, &ends);
                    }
                }
            }
        }
        self.flush(&mut line, dir, &ends);
        let [by, _] = self.names(dir);
        self.record(Event::Close { conn: self.number, by });
        let _ = sink.shutdown(Shutdown::Write);
    }

    fn flush(&self, line: &mut Vec<u8>, dir: Direction, ends: &[Option<String>; 2]) {
        if line.is_empty() {
            return;
        }
        let line = std::mem::take(line);
        let raw = String::from_utf8_lossy(&line).into_owned();
        let json = parse(&raw);
        let base64 = (raw.as_bytes() != line).then(|| BASE64_STANDARD.encode(&line));
        let name = NAMES.iter().find_map(|path| json.as_ref()?.pointer(path)?.as_str()).map(|name| quote(name, 40));
        if let Some(name) = name.filter(|name| dir == Direction::ToServer && !["", "server"].contains(&&**name)) {
            let _ = self.client.set(name);
        }
        let [from, to] = self.names(dir);
        let [src, dst] = ends.clone();
        self.record(Event::Data(Data { conn: self.number, dir, from, to, src, dst, raw, base64, json }));
    }
}
