//! Writes the messages between workers and masters in native form.

use super::object::ObjectWriter;
use crate::cause::{Cause, CauseCodes};
use crate::{Address, Heartbeat, Listens, RequestId, ServerId, StatusAck, WorkerAlive, WorkerStatus};

/// Appends a worker's STATUS line, with the result of a job's attempt or of a classroom `QUERY`.
pub(super) fn worker_status(status: &WorkerStatus, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).text("STATUS", if status.ok { "OK" } else { "NOK" });
    let line = line.text("TASK", if status.attempt.is_some() { "JOB" } else { "QUERY" });
    let mut line = line.id(id).worker_uuid(status.worker.as_ref());
    if let Some(attempt) = &status.attempt {
        line = line.flatten(attempt);
    }
    if !status.retry {
        line = line.flag("RETRY", false);
    }
    if let Some(result) = &status.result {
        line = line.json("RESULT", result);
    }
    if let Some(detail) = &status.detail {
        line = line.message_text("DETAIL", detail);
    }
    match status.cause {
        // A program that knows only the general code must not count the attempt as failed.
        exact @ Some(Cause::TimeUp | Cause::Outlasted) => {
            line.flatten(&CauseCodes { exact, ..Cause::HandedBack.into() }).end()
        }
        cause => line.maybe("CAUSE", cause.map(Cause::as_str)).end(),
    }
}

/// Appends the confirmation that a STATUS was received.
pub(super) fn ack(ack: &StatusAck, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).constant("STATUS", "ACK").id(id).worker_uuid(ack.worker.as_ref());
    match &ack.attempt {
        Some(attempt) => line.flatten(attempt).end(),
        None => line.end(),
    }
}

impl<'o> ObjectWriter<'o> {
    #[inline(always)]
    pub(crate) fn worker_uuid(self, worker: Option<&ServerId>) -> ObjectWriter<'o> {
        self.server("WORKER_UUID", worker)
    }

    /// Writes a master or worker id, unless it is `None`.
    #[inline(always)]
    pub(crate) fn server(self, key: &str, id: Option<&ServerId>) -> ObjectWriter<'o> {
        self.maybe(key, id.map(ServerId::as_str))
    }

    /// Writes an address as separate host and port fields.
    pub(crate) fn host_and_port(self, host: &str, port: &str, address: &Address) -> ObjectWriter<'o> {
        self.text(host, &address.host.to_string()).number(port, u64::from(address.port))
    }

    /// Writes the fields of `WORKER` `ALIVE`.
    pub(crate) fn worker_alive(self, alive: &WorkerAlive) -> ObjectWriter<'o> {
        let line = self.worker_uuid(Some(&alive.worker)).maybe("SERVER_UUID", alive.owner.as_deref());
        match &alive.native {
            Some(native) => line.flatten(native),
            None => line.listens(alive, "WORKER_HOST", "WORKER_PORT"),
        }
    }

    /// Writes a third-party worker's listening address under the keys `host` and `port`. Also repeats the port under
    /// the literal key `"port"`, the only one that some masters read.
    pub(crate) fn listens(self, alive: &WorkerAlive, host: &str, port: &str) -> ObjectWriter<'o> {
        match &alive.listens {
            Some(listens) if alive.native.is_none() => {
                let name = listens.host.as_ref().map(|host| host.to_string());
                let line = self.maybe(host, name.as_deref()).number(port, u64::from(listens.port));
                line.number("port", u64::from(listens.port))
            }
            _ => self,
        }
    }

    /// Writes the worker's ID and listening address into its heartbeat, for a master that is third-party or of unknown
    /// dialect.
    ///
    /// Some masters identify their workers only by these fields.
    pub(crate) fn worker_listens(self, heartbeat: &Heartbeat) -> ObjectWriter<'o> {
        let Some((worker, Listens { host: Some(host), port })) = heartbeat.listens.as_deref() else { return self };
        let address = Address { host: host.clone(), port: *port };
        self.worker_uuid(Some(worker)).host_and_port("WORKER_HOST", "WORKER_PORT", &address)
    }
}
