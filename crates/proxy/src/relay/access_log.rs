//! Prints a line of JSON for each request. A thread does the writing, so a reader that stalls costs lines, not
//! requests.

use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::Once;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use serde::Serialize;

/// Batches of lines that may wait for the writer.
const MAX_BATCHES: usize = 4096;

/// The time that the last lines get when the proxy stops.
const FLUSH_TIME: Duration = Duration::from_secs(2);

/// One line. The query is left out, because it often holds credentials.
#[derive(Serialize)]
pub(super) struct Entry<'a> {
    /// When the request ended, in milliseconds since 1970.
    pub(super) time_ms: u128,
    pub(super) request_id: &'a str,
    pub(super) client: IpAddr,
    #[serde(flatten)]
    pub(super) request: Option<&'a Request>,
    /// 499 if the client left before the response.
    pub(super) status: u16,
    pub(super) bytes: u64,
    pub(super) duration_ms: f64,
    pub(super) backend: Option<&'a str>,
    pub(super) retries: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<&'a str>,
}

#[derive(Serialize)]
pub(super) struct Request {
    method: String,
    host: String,
    path: String,
}

impl Request {
    pub(super) fn of(head: &mutirao_http_framing::Head<'_>) -> Request {
        Request { method: head.method.into(), host: head.host.into(), path: head.path.into() }
    }
}

impl<'a> Entry<'a> {
    /// The entry of a request that ends now and has reached no backend.
    pub(super) fn new(request_id: &'a str, client: IpAddr, request: Option<&'a Request>, status: u16) -> Entry<'a> {
        let time_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        Entry {
            time_ms,
            request_id,
            client,
            request,
            status,
            bytes: 0,
            duration_ms: 0.0,
            backend: None,
            retries: 0,
            error: None,
        }
    }

    pub(super) fn write(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(&mut *out, self).expect("an entry is plain data");
        out.push(b'\n');
    }
}

enum Order {
    Write(Vec<u8>),
    Confirm(SyncSender<()>),
}

pub(super) struct AccessLog(SyncSender<Order>);

impl AccessLog {
    pub(super) fn start() -> io::Result<AccessLog> {
        let (sender, orders) = sync_channel(MAX_BATCHES);
        thread::Builder::new().name("access log".into()).spawn(move || {
            for order in orders {
                match order {
                    Order::Write(lines) => {
                        if let Err(error) = io::stdout().write_all(&lines) {
                            warn_of_loss(&error.to_string());
                        }
                    }
                    Order::Confirm(done) => drop(done),
                }
            }
        })?;
        Ok(AccessLog(sender))
    }

    pub(super) fn write(&self, lines: Vec<u8>) {
        if self.0.try_send(Order::Write(lines)).is_err() {
            warn_of_loss("standard output is not read fast enough");
        }
    }

    /// Waits briefly until everything is written.
    pub(super) fn flush(&self) {
        let (done, confirmation) = sync_channel(0);
        if self.0.try_send(Order::Confirm(done)).is_ok() {
            let _ = confirmation.recv_timeout(FLUSH_TIME);
        }
    }
}

/// Warns once, because the cause would repeat with every request.
fn warn_of_loss(cause: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| log::warn!("lines of the access log are lost: {cause}; further losses are not reported"));
}
