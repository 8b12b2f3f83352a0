//! Turns what passes through a relay into the records of a recording.

use std::net::{SocketAddr, TcpListener};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use base64::prelude::{BASE64_STANDARD, Engine};
use crossbeam_channel::Sender;
use mutirao_wire::{Address, quote};

use super::{RecordedData, TrafficEvent, TrafficRecord, parse};
use crate::relay::{self, RelayEvent, TrafficDirection};

/// JSON pointers to the fields in which clients give their name.
const NAMES: [&str; 5] =
    ["/WORKER_UUID", "/worker_uuid", "/source/node_label", "/payload/master_id", "/payload/worker_id"];

struct RecordedConnection {
    number: u64,
    target: Address,
    client: OnceLock<String>,
    /// The addresses of the client and the server.
    ends: OnceLock<[SocketAddr; 2]>,
    started: Instant,
    records: Sender<TrafficRecord>,
}

/// Relays each connection of `listener` to `to` and records it, until the process ends.
pub fn serve(listener: &TcpListener, to: &Address, records: Sender<TrafficRecord>) {
    let started = Instant::now();
    let next_number = AtomicU64::new(1);
    let target = to.clone();
    relay::serve(listener, to, move || {
        let connection = RecordedConnection {
            number: next_number.fetch_add(1, Ordering::Relaxed),
            target: target.clone(),
            client: OnceLock::new(),
            ends: OnceLock::new(),
            started,
            records: records.clone(),
        };
        Box::new(move |event| connection.record(&event))
    });
}

impl RecordedConnection {
    fn record(&self, event: &RelayEvent<'_>) {
        let conn = self.number;
        let event = match *event {
            RelayEvent::Connected { client, server, .. } => {
                self.ends.get_or_init(|| [client, server]);
                return;
            }
            RelayEvent::Refused => {
                TrafficEvent::Refused { conn, from: "client".to_owned(), to: self.target.to_string() }
            }
            RelayEvent::Line(dir, line) => TrafficEvent::Data(self.data(dir, line)),
            RelayEvent::Closed(dir) => {
                let [by, _] = self.names(dir);
                TrafficEvent::Close { conn, by }
            }
        };
        let _ = self.records.send(TrafficRecord { t: self.started.elapsed().as_millis() as f64 / 1e3, event });
    }

    fn names(&self, dir: TrafficDirection) -> [String; 2] {
        dir.order([self.client.get().map_or("client", String::as_str), "server"]).map(str::to_owned)
    }

    fn data(&self, dir: TrafficDirection, line: &[u8]) -> RecordedData {
        let raw = String::from_utf8_lossy(line).into_owned();
        let json = parse(&raw);
        let base64 = (raw.as_bytes() != line).then(|| BASE64_STANDARD.encode(line));
        let name = NAMES.iter().find_map(|path| json.as_ref()?.pointer(path)?.as_str()).map(|name| quote(name, 40));
        if let Some(name) = name.filter(|name| dir == TrafficDirection::ToServer && !["", "server"].contains(&&**name))
        {
            let _ = self.client.set(name);
        }
        let [from, to] = self.names(dir);
        let [src, dst] =
            self.ends.get().map(|ends| dir.order(*ends).map(|end| Some(end.to_string()))).unwrap_or_default();
        RecordedData { conn: self.number, dir, from, to, src, dst, raw, base64, json }
    }
}
