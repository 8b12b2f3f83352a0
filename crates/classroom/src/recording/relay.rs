//! A recording TCP relay. It forwards every byte as it arrives, and closes each direction separately.
//!
//! A line is recorded before its last bytes are forwarded, so an answer never precedes its request in the recording.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::Sender;
use mutirao_wire::{Address, quote};

use super::{MAX_LINE, RecordedData, TrafficDirection, TrafficEvent, TrafficRecord, connect, is_would_block, parse};

/// An incomplete line is recorded once the connection has been idle for this long.
const FLUSH_DELAY: Duration = Duration::from_millis(500);

/// JSON pointers to the fields in which clients give their name.
const NAMES: [&str; 5] =
    ["/WORKER_UUID", "/worker_uuid", "/source/node_label", "/payload/master_id", "/payload/worker_id"];

struct RecordedConnection {
    number: u64,
    client: OnceLock<String>,
    started: Instant,
    records: Sender<TrafficRecord>,
}

/// Relays each connection of `listener` to `to`, until the process ends.
pub fn serve(listener: &TcpListener, to: &Address, records: &Sender<TrafficRecord>) {
    let started = Instant::now();
    for (client, number) in listener.incoming().zip(1..) {
        let connection = RecordedConnection { number, client: OnceLock::new(), started, records: records.clone() };
        let to = to.clone();
        if client.and_then(|client| thread::Builder::new().spawn(move || connection.relay(&client, &to))).is_err() {
            // Out of file descriptors or threads. Wait for other connections to close.
            thread::sleep(FLUSH_DELAY);
        }
    }
}

impl RecordedConnection {
    fn record(&self, event: TrafficEvent) {
        let _ = self.records.send(TrafficRecord { t: self.started.elapsed().as_millis() as f64 / 1e3, event });
    }

    fn names(&self, dir: TrafficDirection) -> [String; 2] {
        dir.order([self.client.get().map_or("client", String::as_str), "server"]).map(str::to_owned)
    }

    fn relay(&self, client: &TcpStream, to: &Address) -> io::Result<()> {
        let refused = TrafficEvent::Refused { conn: self.number, from: "client".to_owned(), to: to.to_string() };
        let server = connect(to, Duration::from_secs(5)).inspect_err(|_| self.record(refused))?;
        for stream in [client, &server] {
            stream.set_nodelay(true)?;
            stream.set_read_timeout(Some(FLUSH_DELAY))?;
        }
        thread::scope(|scope| {
            thread::Builder::new().spawn_scoped(scope, || self.copy(&server, client, TrafficDirection::ToClient))?;
            self.copy(client, &server, TrafficDirection::ToServer);
            Ok(())
        })
    }

    fn copy(&self, mut source: &TcpStream, mut sink: &TcpStream, dir: TrafficDirection) {
        let ends = [source, sink].map(|stream| stream.peer_addr().ok().map(|address| address.to_string()));
        let mut buffer = [0; 16_384];
        let mut line = Vec::new();
        loop {
            match source.read(&mut buffer) {
                Err(error) if is_would_block(&error) => self.flush(&mut line, dir, &ends),
                Ok(0) | Err(_) => break,
                Ok(count) => {
                    for piece in buffer[..count].split_inclusive(|byte| *byte == b'\n') {
                        line.extend(piece);
                        // Treat a complete JSON object as a line even without a newline, because some programs reply
                        // without waiting for the newline.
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
        self.record(TrafficEvent::Close { conn: self.number, by });
        let _ = sink.shutdown(Shutdown::Write);
    }

    fn flush(&self, line: &mut Vec<u8>, dir: TrafficDirection, ends: &[Option<String>; 2]) {
        if line.is_empty() {
            return;
        }
        let line = std::mem::take(line);
        let raw = String::from_utf8_lossy(&line).into_owned();
        let json = parse(&raw);
        let base64 = (raw.as_bytes() != line).then(|| BASE64_STANDARD.encode(&line));
        let name = NAMES.iter().find_map(|path| json.as_ref()?.pointer(path)?.as_str()).map(|name| quote(name, 40));
        if let Some(name) = name.filter(|name| dir == TrafficDirection::ToServer && !["", "server"].contains(&&**name))
        {
            let _ = self.client.set(name);
        }
        let [from, to] = self.names(dir);
        let [src, dst] = ends.clone();
        self.record(TrafficEvent::Data(RecordedData { conn: self.number, dir, from, to, src, dst, raw, base64, json }));
    }
}
