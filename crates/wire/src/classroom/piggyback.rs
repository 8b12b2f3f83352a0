//! A variant of the 2026/1 classroom protocol in which tasks are piggybacked on heartbeat answers. See
//! docs/protocol/variants.md.

use crate::declaration::fields::LineFields;
use crate::{Body, Json, MAX_JSON_BYTES, ObjectWriter, ServerId};

/// A message of the protocol variant that piggybacks tasks on heartbeat answers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Piggyback {
    /// `HEARTBEAT` with this `WORKER_ID`, which asks for a task.
    Heartbeat(ServerId),
    /// `HEARTBEAT_ACK`, with its `DATA` if it has a task.
    Ack(Option<Json>),
    /// `RESULT` of the worker with this `WORKER_ID`. It gets no answer.
    Result(ServerId, Json),
}

impl Piggyback {
    /// Parses a message of this variant. Returns `None` for any other line, including one with keys that belong to
    /// another dialect.
    pub(crate) fn read(fields: &LineFields) -> Option<Piggyback> {
        let json = |key| fields.raw(key).filter(|raw| raw.len() <= MAX_JSON_BYTES).map(Json::trusted);
        if fields.has_key("HAS_TASK") && fields.text("TASK") == Some("HEARTBEAT_ACK") {
            return Some(Piggyback::Ack(if fields.flag("HAS_TASK")? { Some(json("DATA")?) } else { None }));
        }
        let number = || ServerId::new(fields.integer("WORKER_ID")?.to_string());
        let worker = fields.text("WORKER_ID").map_or_else(number, ServerId::new)?;
        let others = ["SERVER_UUID", "SERVER_ID", "WORKER_UUID", "RESPONSE", "JOB_ID", "KEY", "ID"];
        match fields.text("TASK").filter(|_| others.iter().all(|key| fields.is_absent(key)))? {
            "HEARTBEAT" => Some(Piggyback::Heartbeat(worker)),
            "RESULT" => Some(Piggyback::Result(worker, json("RESULT")?)),
            _ => None,
        }
    }

    /// Appends the line, including its newline. A heartbeat answer includes this node's id, `own`, as in every dialect.
    pub(crate) fn write(&self, own: Option<&ServerId>, out: &mut Vec<u8>) {
        let line = ObjectWriter::begin(out);
        match self {
            Piggyback::Heartbeat(worker) => line.text("WORKER_ID", worker.as_str()).text("TASK", "HEARTBEAT").end(),
            Piggyback::Ack(task) => {
                let line =
                    line.text("TASK", "HEARTBEAT_ACK").text("RESPONSE", "ALIVE").flag("HAS_TASK", task.is_some());
                line.json("DATA", task.as_ref().unwrap_or(&Json::null()))
                    .maybe("SERVER_ID", own.map(ServerId::as_str))
                    .end()
            }
            Piggyback::Result(worker, result) => {
                line.text("WORKER_ID", worker.as_str()).text("TASK", "RESULT").json("RESULT", result).end()
            }
        }
    }
}

impl From<Piggyback> for Body {
    fn from(line: Piggyback) -> Body {
        Body::Piggyback(Box::new(line))
    }
}
