//! Writes what workers and masters say to each other, in native form.

use super::object::Object;
use crate::{Address, Heartbeat, Listens, RequestId, ServerId, StatusAck, WorkerAlive, WorkerStatus};

/// Appends the result of an attempt or of a query.
pub(super) fn worker_status(status: &WorkerStatus, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = Object::begin(out).text("STATUS", if status.ok { "OK" } else { "NOK" });
    let line = line.text("TASK", if status.attempt.is_some() { "JOB" } else { "QUERY" });
    let mut line = line.id(id).worker_uuid(status.worker.as_ref());
    if let Some(attempt) = &status.attempt {
        line = line.all(attempt);
    }
    if !status.retry {
        line = line.flag("RETRY", false);
    }
    if let Some(result) = &status.result {
        line = line.json("RESULT", result);
    }
    match &status.detail {
        Some(detail) => line.sentence("DETAIL", detail).end(),
        None => line.end(),
    }
}

/// Appends the confirmation that a STATUS was received.
pub(super) fn ack(ack: &StatusAck, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = Object::begin(out).constant("STATUS", "ACK").id(id).worker_uuid(ack.worker.as_ref());
    match &ack.attempt {
        Some(attempt) => line.all(attempt).end(),
        None => line.end(),
    }
}

impl<'o> Object<'o> {
    #[inline(always)]
    pub(crate) fn worker_uuid(self, worker: Option<&ServerId>) -> Object<'o> {
        self.server("WORKER_UUID", worker)
    }

    /// The ID of a master or a worker, left out if `None`.
    #[inline(always)]
    pub(crate) fn server(self, key: &str, id: Option<&ServerId>) -> Object<'o> {
        self.maybe(key, id.map(ServerId::as_str))
    }

    /// An address as two fields.
    pub(crate) fn host_and_port(self, host: &str, port: &str, address: &Address) -> Object<'o> {
        self.text(host, &address.host.to_string()).number(port, u64::from(address.port))
    }

    /// The fields of `WORKER` `ALIVE`.
    pub(crate) fn worker_alive(self, alive: &WorkerAlive) -> Object<'o> {
        let line = self.worker_uuid(Some(&alive.worker)).maybe("SERVER_UUID", alive.owner.as_deref());
        match &alive.native {
            Some(native) => line.all(native),
            None => line.listens(alive, "WORKER_HOST", "WORKER_PORT"),
        }
    }

    /// Where a foreign worker listens. One family of masters reads the port under `port`, whatever form its other keys
    /// have.
    pub(crate) fn listens(self, alive: &WorkerAlive, host: &str, port: &str) -> Object<'o> {
        match &alive.listens {
            Some(listens) if alive.native.is_none() => {
                let name = listens.host.as_ref().map(|host| host.to_string());
                let line = self.maybe(host, name.as_deref()).number(port, u64::from(listens.port));
                line.number("port", u64::from(listens.port))
            }
            _ => self,
        }
    }

    /// The worker's ID and where the worker listens, for its heartbeat to a master that is foreign or not known.
    ///
    /// Some masters know their workers only by these fields.
    pub(crate) fn worker_listens(self, heartbeat: &Heartbeat) -> Object<'o> {
        let Some((worker, Listens { host: Some(host), port })) = heartbeat.listens.as_deref() else { return self };
        let address = Address { host: host.clone(), port: *port };
        self.worker_uuid(Some(worker)).host_and_port("WORKER_HOST", "WORKER_PORT", &address)
    }
}
