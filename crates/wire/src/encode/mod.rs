//! Encodes messages as lines in native form: compact JSON with `TASK`, `RESPONSE` and `ID` first, and the other fields
//! in a fixed order.
//!
//! - `object`: writes JSON.
//! - `report`: writes the report to the course's supervisor, which is not a message.
//! - `nodes`, `jobs`, `farm`, `loans`: hand-written encoders for messages that `declare!` does not generate.

mod farm;
mod jobs;
pub(super) mod loans;
mod nodes;
mod object;
pub(crate) mod query;
mod report;
#[cfg(test)]
pub(super) mod tests;

pub use object::{ObjectWriter, push_number};
pub(super) use object::{push_decimal, push_text, push_thousandths};
pub use report::{ReportNames, encode_named_report, encode_report};

use super::message::{declared_message, write_declared};
use super::{Body, LoanAnswer, LoanForm, Message, Proof, RequestId};
use crate::declaration::declare::{Declared, TaggedEnum};

/// The loan message format of generation 2025/2, which has no `type` and `payload` envelope.
const GEN2025: Option<LoanForm> = Some(LoanForm::Older);

/// Appends `message` as a line in native form, newline included.
///
/// If the line would exceed [`super::MAX_LINE_BYTES`], a paginated list is cut after the last entry that fits, and
/// `MORE` is set. Human-readable texts are truncated too, without any marker.
pub fn encode(message: &Message, out: &mut Vec<u8>) {
    let body = &message.body;
    let id = message.id.as_ref();
    match body {
        Body::Heartbeat(heartbeat) => request("HEARTBEAT", id, out).heartbeat(heartbeat).end(),
        Body::HeartbeatAnswer(answer) => {
            let line = response("HEARTBEAT", "ALIVE", id, out);
            match &answer.presence {
                Some(presence) => line.flatten(presence).end(),
                None => {
                    let name = answer.details.as_ref().and_then(|details| details.name.as_deref());
                    line.text("SERVER_ID", answer.server_id.as_str()).maybe("NAME", name).end()
                }
            }
        }
        Body::Event(event) => write_request("EVENTS", event, id, out),
        Body::Error(error) => response(&error.task, "ERROR", id, out).error(error).end(),

        Body::Usage(task) => request(task.as_str(), id, out).end(),
        Body::UsageAnswer(task) => response(task.as_str(), "OK", id, out).usage(*task).end(),
        Body::JobAnswer(answer) => {
            let line = ObjectWriter::begin(out).text("TASK", answer.task.as_str());
            line.constant("RESPONSE", "OK").id(id).flatten(&**answer).end();
        }
        Body::JobOutput(output) => request("RESULT", id, out).text("EVENT", "OUTPUT").flatten(output).end(),
        Body::Progress(progress) => request("RESULT", id, out).text("EVENT", "PROGRESS").flatten(progress).end(),
        Body::OutputTaken(taken) => request("RESULT", id, out).text("EVENT", "TAKEN").flatten(taken).end(),
        Body::Redirect(redirect) => response(&redirect.task, "REDIRECT", id, out).flatten(redirect).end(),

        Body::WorkerAlive(alive) => line("WORKER", "ALIVE", id, out).worker_alive(alive).end(),
        Body::WorkerWelcome(welcome) => write_answer("WORKER", welcome, id, out),
        Body::TaskRequest { worker } => request("REQUEST", id, out).worker_uuid(worker.as_ref()).end(),
        Body::Query { user } => request("QUERY", id, out).json("USER", user).end(),
        Body::QueryWith(params) => {
            let start = out.len();
            encode(&Message { id: id.cloned(), body: query::plain(params) }, out);
            query::add_other_keys(params, start, out);
        }
        Body::NoTask => request("NO_TASK", id, out).end(),
        Body::Job(order) => ObjectWriter::begin(out).constant("TASK", "JOB").id(id).flatten(&**order).end(),
        Body::JobNeeds(needs) => write_request("NEEDS", needs, id, out),
        Body::JobStop(stop) => write_request("STOP", stop, id, out),
        Body::WorkerStatus(status) => farm::worker_status(status, id, out),
        Body::StatusAck(ack) => farm::ack(ack, id, out),
        Body::KeepAlive => request("KEEPALIVE", id, out).end(),
        Body::Pong { worker } => line("STATUS", "PONG", id, out).worker_uuid(worker.as_ref()).end(),
        Body::ElectionAck { worker, selected } => {
            let line = line("TYPE", "ELECTION_ACK", id, out).worker_uuid(Some(worker));
            line.text("SELECTED_MASTER", selected).end();
        }
        Body::ElectionAccepted { master } => {
            let line = line("TYPE", "ELECTION_ACK", id, out).text("STATUS", "ACCEPTED");
            line.text("MASTER_NAME", master).end();
        }

        Body::Login(token) => request("HELLO", id, out).text("TOKEN", token.expose()).end(),
        Body::Proof(proof) => {
            let line = match &**proof {
                Proof::Challenge { .. } => request("HELLO", id, out).number("PROTOCOL", crate::Protocol::OWN.0.into()),
                Proof::Response { .. } => request("HELLO", id, out),
                Proof::Counter { .. } => response("HELLO", "OK", id, out),
                Proof::Proved => response("HELLO", "OK", id, out).flag("PROVED", true),
            };
            proof.write_fields(line).end();
        }
        Body::LoanRequest(loan) if loan.dialect == GEN2025 => loans::gen2025_request(loan, id, out),
        Body::LoanRequest(loan) => loans::loan_request(loan, id, out),
        Body::LoanAnswer(answer) if matches!(**answer, LoanAnswer::Accepted { dialect: GEN2025, .. }) => {
            loans::gen2025_answer(answer, id, out);
        }
        Body::LoanAnswer(answer) => loans::loan_answer(answer, id, out),
        Body::Move(command) if command.dialect == GEN2025 => loans::gen2025_move(command, id, out),
        Body::Move(command) => loans::worker_move(command, id, out),
        Body::Register(registration) => loans::register(registration, id, out),
        Body::Release(release) => loans::gen2025_release(release, id, out),
        Body::ReleaseAnswer(answer) => loans::gen2025_release_answer(answer, id, out),
        Body::Returned(returned) => loans::worker_returned(returned, id, out),

        Body::Course(envelope) => out.extend((envelope.line() + "\n").bytes()),
        Body::Version1(line) => out.extend(line.as_str().bytes().chain(*b"\n")),
        Body::Piggyback(line) => line.write(None, out),
        Body::PeerLoad(load) => response("LOAD", "OK", id, out).flatten(&(**load).clone().unwrap_or_default()).end(),
        declared_message!() => write_declared(body, id, out),
    }
}

/// Appends a request whose fields are defined with `declare!`. It is monomorphised for each type, so that writing the
/// keys is inlined.
pub(super) fn write_request<T: Declared>(task: &str, fields: &T, id: Option<&RequestId>, out: &mut Vec<u8>) {
    request(task, id, out).flatten(fields).end();
}

/// Appends an answer with `RESPONSE` `OK`, and fields defined with `declare!`.
pub(super) fn write_answer<T: Declared>(task: &str, fields: &T, id: Option<&RequestId>, out: &mut Vec<u8>) {
    response(task, "OK", id, out).flatten(fields).end();
}

/// Begins a request.
pub(super) fn request<'o>(task: &str, id: Option<&RequestId>, out: &'o mut Vec<u8>) -> ObjectWriter<'o> {
    line("TASK", task, id, out)
}

/// Begins an answer.
pub(super) fn response<'o>(
    task: &str,
    response: &str,
    id: Option<&RequestId>,
    out: &'o mut Vec<u8>,
) -> ObjectWriter<'o> {
    ObjectWriter::begin(out).text("TASK", task).text("RESPONSE", response).id(id)
}

/// Starts a message: writes its first field, `key` with the value `word`, and then the request `ID`, if any.
fn line<'o>(key: &str, word: &str, id: Option<&RequestId>, out: &'o mut Vec<u8>) -> ObjectWriter<'o> {
    ObjectWriter::begin(out).text(key, word).id(id)
}
