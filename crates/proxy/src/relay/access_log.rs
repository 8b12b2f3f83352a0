//! The access log, with one line of JSON per request. A separate thread writes it, so a stalled reader causes dropped
//! lines rather than blocked requests.

use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::Once;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;
use std::time::Duration;

use serde::Serialize;

/// The maximum number of line batches queued for the writer thread.
const MAX_BATCHES: usize = 4096;

/// How long to wait for the log to be flushed at shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// One line of the access log. The query string is omitted, because it often contains credentials.
#[derive(Serialize)]
pub(super) struct AccessLogEntry<'a> {
    /// When the request ended, in milliseconds since 1970.
    pub(super) time_ms: u128,
    pub(super) request_id: &'a str,
    pub(super) client: IpAddr,
    #[serde(flatten)]
    pub(super) request: Option<&'a LoggedRequest>,
    /// The response status, or 499 if the client disconnected before the response.
    pub(super) status: u16,
    pub(super) bytes: u64,
    pub(super) duration_ms: f64,
    pub(super) backend: Option<&'a str>,
    pub(super) retries: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) error: Option<&'a str>,
}

#[derive(Serialize)]
pub(super) struct LoggedRequest {
    method: String,
    host: String,
    path: String,
}

impl LoggedRequest {
    pub(super) fn of(head: &mutirao_http_framing::Head<'_>) -> LoggedRequest {
        LoggedRequest { method: head.method.into(), host: head.host.into(), path: head.path.into() }
    }
}

impl<'a> AccessLogEntry<'a> {
    /// Creates an entry with the current time and no backend.
    pub(super) fn new(
        request_id: &'a str,
        client: IpAddr,
        request: Option<&'a LoggedRequest>,
        status: u16,
    ) -> AccessLogEntry<'a> {
        let time_ms = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        AccessLogEntry {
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

enum LogCommand {
    Write(Vec<u8>),
    Flush(SyncSender<()>),
}

pub(super) struct AccessLog(SyncSender<LogCommand>);

impl AccessLog {
    pub(super) fn start() -> io::Result<AccessLog> {
        let (sender, commands) = sync_channel(MAX_BATCHES);
        thread::Builder::new().name("access log".into()).spawn(move || {
            for command in commands {
                match command {
                    LogCommand::Write(lines) => {
                        if let Err(error) = io::stdout().write_all(&lines) {
                            warn_of_loss(&error.to_string());
                        }
                    }
                    LogCommand::Flush(done) => drop(done),
                }
            }
        })?;
        Ok(AccessLog(sender))
    }

    pub(super) fn write(&self, lines: Vec<u8>) {
        if self.0.try_send(LogCommand::Write(lines)).is_err() {
            warn_of_loss("standard output is not read fast enough");
        }
    }

    /// Waits briefly until everything is written.
    pub(super) fn flush(&self) {
        let (done, confirmation) = sync_channel(0);
        if self.0.try_send(LogCommand::Flush(done)).is_ok() {
            let _ = confirmation.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Warns that lines of the access log are being lost. It warns only once, because the cause would repeat with every
/// request.
fn warn_of_loss(cause: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| log::warn!("lines of the access log are lost: {cause}; further losses are not reported"));
}
