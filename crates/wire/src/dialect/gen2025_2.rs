//! Encodes the heartbeats and heartbeat answers of generation 2025/2, in which `SERVER_UUID` comes first. Generation
//! 2026/1 uses the same format.

use crate::encode::ObjectWriter;
use crate::{Heartbeat, RequestId, ServerId};

/// Appends a heartbeat. A worker's heartbeat may also include its listening address.
pub(super) fn heartbeat(server_id: &ServerId, heartbeat: &Heartbeat, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).text("SERVER_UUID", server_id.as_str()).text("TASK", "HEARTBEAT");
    line.worker_listens(heartbeat).end();
}

/// Appends the heartbeat of a worker without `SERVER_UUID`.
pub(super) fn worker_heartbeat(heartbeat: &Heartbeat, out: &mut Vec<u8>) {
    ObjectWriter::begin(out).text("TASK", "HEARTBEAT").worker_listens(heartbeat).end();
}

impl Heartbeat {
    pub(super) fn names_only_worker(&self) -> bool {
        self.sender.is_none() && self.listens.is_some() && self.presence.is_some()
    }
}

/// Appends the answer to a heartbeat. It repeats the request ID, if there is one.
pub(super) fn heartbeat_answer(server_id: &ServerId, id: Option<&RequestId>, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).text("SERVER_UUID", server_id.as_str()).text("TASK", "HEARTBEAT");
    line.text("RESPONSE", "ALIVE").id(id).end();
}
