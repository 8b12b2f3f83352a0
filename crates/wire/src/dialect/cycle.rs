//! Encodes the worker cycle (the messages between a worker and its master) in the form that the peer understands:
//! native, official upper case, or lower case.
//!
//! A *form* (`CycleForm`) is one of these encodings. *Official* keys are those of the course's specification.
//!
//! ```text
//!   a worker, until the master answers        WORKER ALIVE with official keys, native fields and lower-case keys together
//!   a worker, from then on                    the form of the master's answer
//!   a master                                  the form in which the worker spoke
//! ```

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::Dialect;
use super::edge::LinkSide;
use crate::declaration::fields::is_known;
use crate::decode::LineShape;
use crate::encode::{ObjectWriter, encode};
use crate::{Body, Json, MAX_LINE_BYTES, Message, WorkerAlive, WorkerStatus};

/// The form of the worker cycle on one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CycleForm {
    /// With `SLOTS`, `JOB_ID` and the other fields that only native nodes use.
    Native,
    /// Only the official fields, with upper-case keys.
    Upper,
    /// Only the official fields, with lower-case keys.
    Lower,
    /// Tasks come with the answers to heartbeats, and results get no ACK.
    Piggyback,
    /// The minimal classroom dialect with `version` "1.0". It cannot give workers any work, and has its own error
    /// format.
    Version1,
}

/// How to treat a received message, given which side opened the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disposition {
    /// Pass the message to the core.
    Deliver,
    /// Ignore the message: it answers nothing that was asked on this link.
    Stray,
    /// Refuse the message with an error: it is a command, but the peer is not this node's master. Holds the task name.
    RefuseCommand(&'static str),
}

/// How to treat `body`, received on this `side` of a link.
pub(super) fn disposition(body: &Body, side: LinkSide) -> Disposition {
    use LinkSide::{Accepted, Opened, OpenedAsWorker};
    match (body, side) {
        // Messages from a master to its worker.
        (Body::Job(_), Accepted) => Disposition::RefuseCommand("JOB"),
        (Body::JobStop(_), Accepted) => Disposition::RefuseCommand("STOP"),
        (Body::JobNeeds(_), Accepted) => Disposition::RefuseCommand("NEEDS"),
        (Body::KeepAlive, Accepted) => Disposition::RefuseCommand("KEEPALIVE"),
        (Body::Job(_) | Body::JobStop(_) | Body::JobNeeds(_), Opened) => Disposition::Stray,
        (Body::NoTask | Body::StatusAck(_) | Body::OutputTaken(_), Accepted | Opened) => Disposition::Stray,
        (Body::ElectionAccepted { .. } | Body::WorkerWelcome(_), Accepted | Opened) => Disposition::Stray,
        // Messages from a worker to its master. The worker opens the link itself.
        (_, Opened | OpenedAsWorker) if is_worker_message(body) => Disposition::Stray,
        // Some masters give out work in reply to a heartbeat.
        (Body::Query { .. }, Opened) => Disposition::Deliver,
        // A third-party master may send loan requests and commands on any link; the core checks its authority. Answers
        // arrive on outbound links.
        (Body::LoanRequest(_) | Body::Returned(_), OpenedAsWorker) => Disposition::Stray,
        (Body::LoanAnswer(_), Accepted) => Disposition::Stray,
        // On a worker's link to its master, REDIRECT is a third-party master's command, not a query. That master would
        // not understand an answer.
        (Body::RedirectQuestion { .. }, OpenedAsWorker) => Disposition::Stray,
        _ => Disposition::Deliver,
    }
}

/// Whether this message is only ever sent by workers.
pub(super) fn is_worker_message(body: &Body) -> bool {
    matches!(
        body,
        Body::WorkerAlive(_)
            | Body::WorkerStatus(_)
            | Body::TaskRequest { .. }
            | Body::Pong { .. }
            | Body::ElectionAck { .. }
            | Body::Register(_)
    )
}

/// The form to use on a link that was opened with `dialect`. `None` if the dialect is not known.
pub(super) fn form_for_dialect(dialect: Option<Dialect>) -> Option<CycleForm> {
    match dialect? {
        Dialect::Native => Some(CycleForm::Native),
        Dialect::Seed | Dialect::Gen2025_2 | Dialect::Gen2026_1 => Some(CycleForm::Upper),
    }
}

/// Returns the link's encoding (`form`) after receiving `body`, whose line had the syntax `shape`. Some native lines
/// look exactly like upper-case third-party ones, so a native link changes form only on an ALIVE, which may come from a
/// different worker.
pub(super) fn infer_form(form: Option<CycleForm>, body: &Body, shape: LineShape) -> Option<CycleForm> {
    // All programs write election messages the same way, so they do not reveal the form.
    if matches!(body, Body::ElectionAck { .. } | Body::ElectionAccepted { .. }) {
        return form;
    }
    let found = match shape {
        LineShape::Native => CycleForm::Native,
        LineShape::Upper => CycleForm::Upper,
        LineShape::Lower => CycleForm::Lower,
        LineShape::Plain if matches!(body, Body::Piggyback(_)) => CycleForm::Piggyback,
        LineShape::Plain if matches!(body, Body::Version1(_)) => CycleForm::Version1,
        LineShape::Plain | LineShape::Id | LineShape::Uuid | LineShape::Loan(_) | LineShape::UpperPayload => {
            return form;
        }
    };
    if form == Some(CycleForm::Native) && !matches!(body, Body::WorkerAlive(_)) {
        return form;
    }
    Some(found)
}

/// Appends a message of the worker cycle in `form`. Any other message is written in native form.
pub(super) fn render(message: &Message, form: Option<CycleForm>, out: &mut Vec<u8>) {
    match (&message.body, form) {
        (Body::WorkerAlive(alive), None) => universal_alive(alive, message, out),
        (Body::WorkerAlive(alive), Some(CycleForm::Upper)) => {
            let line = ObjectWriter::begin(out).text("WORKER", "ALIVE").worker_uuid(Some(&alive.worker));
            line.maybe("SERVER_UUID", alive.owner.as_deref()).listens(alive, "WORKER_HOST", "WORKER_PORT").end();
        }
        // The master's form is unknown, so write a STATUS with both upper-case and lower-case keys. This happens with
        // masters that answer only one message per connection, so that every STATUS is the first line of a new one.
        (Body::WorkerStatus(status), None) if status.attempt.is_none() => {
            lower_status(official_status(status, out), status).end()
        }
        (Body::WorkerStatus(status), Some(CycleForm::Upper)) => official_status(status, out).end(),
        (Body::StatusAck(ack), Some(CycleForm::Upper)) => {
            ObjectWriter::begin(out)
                .text("STATUS", "ACK")
                .id(message.id.as_ref())
                .worker_uuid(ack.worker.as_ref())
                .end();
        }
        (Body::StatusAck(_), Some(CycleForm::Piggyback)) => {}
        (_, Some(CycleForm::Lower)) => render_lower_case(message, out),
        _ => encode(message, out),
    }
}

/// Appends a message with its keys in lower and in upper case, or only in upper case if it would otherwise be longer than
/// the 1024 bytes that many programs read.
pub(super) fn render_in_both_cases(message: &Message, out: &mut Vec<u8>) {
    let start = out.len();
    // The official keys come last, because a reader that ignores case usually keeps the last value.
    render_lower_case(message, out);
    let middle = out.len();
    encode(message, out);
    if out.len() - start > 1024 {
        out.drain(start..middle);
    } else {
        out.splice(middle - "}\n".len()..=middle, *b",");
    }
}

/// Appends an ALIVE that every program can parse, combining official keys, native fields and lower-case keys.
fn universal_alive(alive: &WorkerAlive, message: &Message, out: &mut Vec<u8>) {
    let line = ObjectWriter::begin(out).text("WORKER", "ALIVE").id(message.id.as_ref());
    let line = lower_alive(line.worker_alive(alive), alive);
    // The listening address comes last, since native masters do not need it. Without native fields, `worker_alive` has
    // already written it.
    match &alive.native {
        Some(_) => line.listens(&WorkerAlive { native: None, ..alive.clone() }, "WORKER_HOST", "WORKER_PORT").end(),
        None => line.end(),
    }
}

fn lower_alive<'o>(line: ObjectWriter<'o>, alive: &WorkerAlive) -> ObjectWriter<'o> {
    line.text("worker", "alive").text("worker_uuid", alive.worker.as_str()).maybe("server_uuid", alive.owner.as_deref())
}

fn official_status<'o>(status: &WorkerStatus, out: &'o mut Vec<u8>) -> ObjectWriter<'o> {
    let word = if status.ok { "OK" } else { "NOK" };
    let line = ObjectWriter::begin(out).text("STATUS", word).text("TASK", "QUERY").worker_uuid(status.worker.as_ref());
    add_result_fields(line, status.result.as_ref(), str::to_owned)
}

fn lower_status<'o>(line: ObjectWriter<'o>, status: &WorkerStatus) -> ObjectWriter<'o> {
    let line = line.text("status", if status.ok { "ok" } else { "nok" }).text("task", "query");
    line.maybe("worker_uuid", status.worker.as_ref().map(|id| id.as_str()))
}

/// Copies the fields of a job's result to the top level of a STATUS line, where third-party masters expect them.
/// Examples are `CPF` and `SALDO` in the course's exercise.
///
/// Only fields with upper-case names and scalar values are copied. Names that have another meaning in a STATUS are
/// skipped.
fn add_result_fields<'o>(
    mut line: ObjectWriter<'o>,
    result: Option<&Json>,
    name: impl Fn(&str) -> String,
) -> ObjectWriter<'o> {
    let Some(result) = result.filter(|result| result.as_str().trim_start().starts_with('{')) else { return line };
    let found: BTreeMap<String, &RawValue> = serde_json::from_str(result.as_str()).unwrap_or_default();
    for (key, value) in found {
        let plain = !value.get().starts_with(['{', '[']);
        let upper = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
        let written = name(&key);
        if !plain || key.is_empty() || !key.bytes().all(upper) || is_known(&key) || is_known(&written) {
            continue;
        }
        // Reserve space for the end of the line, and for the lower-case fields that may follow.
        if line.length() + written.len() + value.get().len() + 1024 > MAX_LINE_BYTES {
            break;
        }
        line = line.json(&written, &Json::trusted(value.get()));
    }
    line
}

/// Appends a message in lower case. A message without such a form is written in native form.
fn render_lower_case(message: &Message, out: &mut Vec<u8>) {
    let id = message.id.as_ref();
    let line = ObjectWriter::begin(out);
    let line = match &message.body {
        Body::WorkerAlive(alive) => lower_alive(line, alive).listens(alive, "worker_host", "worker_port"),
        Body::WorkerStatus(status) => {
            add_result_fields(lower_status(line, status), status.result.as_ref(), str::to_ascii_lowercase)
        }
        Body::StatusAck(ack) => line.text("status", "ack").id(id).server("worker_uuid", ack.worker.as_ref()),
        Body::Query { user } => line.text("task", "query").id(id).json("user", user),
        Body::NoTask => line.text("task", "no_task").id(id),
        Body::KeepAlive => line.text("task", "keepalive"),
        Body::Pong { worker } => line.text("status", "pong").server("worker_uuid", worker.as_ref()),
        Body::TaskRequest { worker } => line.text("task", "request").server("worker_uuid", worker.as_ref()),
        Body::ElectionAck { worker, selected } => {
            line.text("type", "election_ack").text("worker_uuid", worker.as_str()).text("selected_master", selected)
        }
        Body::ElectionAccepted { master } => {
            line.text("type", "election_ack").id(id).text("status", "accepted").text("master_name", master)
        }
        _ => return encode(message, out),
    };
    line.end();
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::StatusAck;
    use crate::dialect::{Decoded, Edge, Prepared};
    use crate::encode::tests::{json, worker_alive, worker_status};
    use crate::time::Time;
    use crate::{
        Attempt, JobId, JobOrder, NativeWorker, RequestId, ServerId, ServiceName, ServiceOffer, Watch, WorkerWelcome,
        decode,
    };

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    fn attempt() -> Attempt {
        Attempt { job_id: JobId::new("3fa9c1d2-7-42").unwrap(), attempt: 1 }
    }

    fn alive() -> Body {
        let services = vec![ServiceOffer { name: ServiceName::run(), methods: vec![], idempotent: vec![] }];
        let native = NativeWorker {
            protocol: crate::Protocol::OWN,
            name: "anna".to_owned(),
            slots: 4,
            resources: None,
            services,
            jobs: vec![attempt()],
            epoch: None,
            loan_id: None,
        };
        Body::WorkerAlive(Box::new(WorkerAlive {
            worker: id("W"),
            owner: None,
            listens: None,
            native: Some(Box::new(native)),
        }))
    }

    fn status(attempt: Option<Attempt>) -> Body {
        let result = Json::new(r#"{"CPF":"111","SALDO":25.0,"lower":1,"DEEP":{"a":1},"TASK":"x","USER":"y"}"#);
        let worker = Some(id("W"));
        let detail = None;
        Body::WorkerStatus(Box::new(WorkerStatus {
            worker,
            attempt,
            ok: true,
            result,
            detail,
            retry: true,
            cause: None,
        }))
    }

    fn ack() -> Body {
        Body::StatusAck(Box::new(StatusAck { worker: Some(id("W")), attempt: Some(attempt()) }))
    }

    fn query() -> Body {
        Body::Query { user: Json::new("[1, 2]").unwrap() }
    }

    fn welcome() -> Body {
        let server_id = id("M");
        let name = "m".to_owned();
        let timeout = Duration::from_secs(6);
        Body::WorkerWelcome(Box::new(WorkerWelcome {
            protocol: crate::Protocol::OWN,
            server_id,
            name,
            timeout,
            failover: vec![],
            drop: vec![],
            open: None,
            terms: None,
        }))
    }

    fn send(edge: &mut Edge, body: Body) -> String {
        let mut out = Vec::new();
        edge.render(&Message::plain(body), &mut out);
        String::from_utf8(out).unwrap()
    }

    fn receive(edge: &mut Edge, line: &str) -> Vec<Body> {
        let mut input = line.as_bytes();
        let mut bodies = Vec::new();
        while let Some(decoded) = edge.poll(&Prepared::new(&id("ME")), &mut input, Time::ZERO, &mut Vec::new()) {
            match decoded {
                Decoded::Message(message) => bodies.push(message.body),
                other => panic!("{line}: {other:?}"),
            }
        }
        bodies
    }

    const UNIVERSAL: &str = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\",\"NAME\":\"anna\",\"SLOTS\":4,\"WAIT\":true,\
                             \"SERVICES\":[\"run\"],\"JOBS\":[\"3fa9c1d2-7-42/1\"],\"PROTOCOL\":2,\
                             \"worker\":\"alive\",\"worker_uuid\":\"W\"}\n";

    #[test]
    fn a_worker_still_announces_itself_as_native_after_an_election() {
        let mut worker = Edge::outbound(None);
        let mut master = Edge::inbound();
        let election = Body::ElectionAck { worker: id("W"), selected: "m".to_owned() };
        let sent = send(&mut worker, election.clone());
        assert_eq!(receive(&mut master, &sent), [election]);
        let accepted = send(&mut master, Body::ElectionAccepted { master: "m".to_owned() });
        receive(&mut worker, &accepted);
        let request = send(&mut worker, alive());
        assert_eq!(receive(&mut master, &request), [alive()]);
        let welcomed = send(&mut master, welcome());
        assert_eq!(receive(&mut worker, &welcomed), [welcome()]);
    }

    #[test]
    fn a_worker_starts_in_the_universal_form_and_adopts_that_of_the_answer() {
        let official = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n";
        let native = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\",\"NAME\":\"anna\",\"SLOTS\":4,\"WAIT\":true,\
                      \"SERVICES\":[\"run\"],\"JOBS\":[\"3fa9c1d2-7-42/1\"],\"PROTOCOL\":2}\n";
        let lower = "{\"worker\":\"alive\",\"worker_uuid\":\"W\"}\n";
        let greeting = "{\"TASK\":\"WORKER\",\"RESPONSE\":\"OK\",\"SERVER_ID\":\"M\",\"NAME\":\"m\",\"TIMEOUT_MS\":6000,\
                        \"FAILOVER\":[],\"DROP\":[]}\n";
        for (answer, form) in [
            ("{\"TASK\":\"NO_TASK\"}\n", official),
            ("{\"TASK\": \"QUERY\", \"USER\": 1}\n", official),
            ("{\"STATUS\":\"ACK\"}\n", official),
            ("{\"TYPE\":\"ELECTION_ACK\",\"STATUS\":\"ACCEPTED\",\"MASTER_NAME\":\"M\"}\n", UNIVERSAL),
            ("{\"task\":\"no_task\"}\n", lower),
            ("{\"task\":\"query\",\"user\":1}\n", lower),
            (greeting, native),
        ] {
            let mut edge = Edge::outbound(None);
            assert_eq!(send(&mut edge, alive()), UNIVERSAL);
            assert_eq!(receive(&mut edge, answer).len(), 1, "{answer}");
            assert_eq!(send(&mut edge, alive()), form, "{answer}");
        }
        for (dialect, form) in [(Dialect::Native, native), (Dialect::Gen2025_2, official), (Dialect::Seed, official)] {
            assert_eq!(send(&mut Edge::outbound(Some(dialect)), alive()), form);
        }
        let owned = Body::WorkerAlive(Box::new(WorkerAlive {
            worker: id("W"),
            owner: Some("B".into()),
            listens: None,
            native: None,
        }));
        let expected = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\",\"SERVER_UUID\":\"B\",\"worker\":\"alive\",\
                        \"worker_uuid\":\"W\",\"server_uuid\":\"B\"}\n";
        assert_eq!(send(&mut Edge::outbound(None), owned), expected);
    }

    #[test]
    fn a_status_for_third_party_masters_has_only_fields_that_they_know() {
        let official = "{\"STATUS\":\"OK\",\"TASK\":\"QUERY\",\"WORKER_UUID\":\"W\",\"CPF\":\"111\",\"SALDO\":25.0}\n";
        let lower = "{\"status\":\"ok\",\"task\":\"query\",\"worker_uuid\":\"W\",\"cpf\":\"111\",\"saldo\":25.0}\n";
        let universal = "{\"STATUS\":\"OK\",\"TASK\":\"QUERY\",\"WORKER_UUID\":\"W\",\"CPF\":\"111\",\"SALDO\":25.0,\
                         \"status\":\"ok\",\"task\":\"query\",\"worker_uuid\":\"W\"}\n";
        let mut edge = Edge::outbound(None);
        assert_eq!(send(&mut edge, status(None)), universal, "on a new connection");
        receive(&mut edge, "{\"STATUS\":\"ACK\"}\n");
        assert_eq!(send(&mut edge, status(None)), official);
        let mut edge = Edge::outbound(None);
        send(&mut edge, alive());
        receive(&mut edge, "{\"task\":\"query\",\"user\":1}\n");
        assert_eq!(send(&mut edge, status(None)), lower);
        assert_eq!(
            send(&mut edge, Body::Pong { worker: Some(id("W")) }),
            "{\"status\":\"pong\",\"worker_uuid\":\"W\"}\n"
        );
        assert_eq!(send(&mut edge, Body::TaskRequest { worker: None }), "{\"task\":\"request\"}\n");
        let native = send(&mut Edge::outbound(None), status(Some(attempt())));
        let begin = "{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"W\",\"JOB_ID\":\"3fa9c1d2-7-42\",\"ATTEMPT\":1,\
                     \"RESULT\":{\"CPF\"";
        assert!(native.starts_with(begin), "{native}");
    }

    #[test]
    fn an_election_does_not_tell_a_native_master_from_another() {
        let mut edge = Edge::outbound(None);
        let first = send(&mut edge, alive());
        let accepted = "{\"TYPE\":\"ELECTION_ACK\",\"STATUS\":\"ACCEPTED\",\"MASTER_NAME\":\"M\"}\n";
        assert_eq!(receive(&mut edge, accepted).len(), 1);
        assert_eq!(send(&mut edge, alive()), first, "the next ALIVE still has the form that everybody reads");
    }

    #[test]
    fn a_master_answers_each_worker_in_its_own_form() {
        let lines =
            |edge: &mut Edge| [query(), Body::NoTask, ack(), Body::KeepAlive].map(|body| send(edge, body)).concat();
        let accepted = || Body::ElectionAccepted { master: "M".to_owned() };

        let mut upper = Edge::inbound();
        receive(&mut upper, "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n");
        let official = "{\"TASK\":\"QUERY\",\"USER\":[1, 2]}\n{\"TASK\":\"NO_TASK\"}\n\
                        {\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\"}\n{\"TASK\":\"KEEPALIVE\"}\n";
        assert_eq!(lines(&mut upper), official);
        assert_eq!(
            send(&mut upper, accepted()),
            "{\"TYPE\":\"ELECTION_ACK\",\"STATUS\":\"ACCEPTED\",\"MASTER_NAME\":\"M\"}\n"
        );

        let mut lower = Edge::inbound();
        receive(&mut lower, "{\"worker\":\"alive\",\"worker_uuid\":\"W\"}\n");
        let expected = "{\"task\":\"query\",\"user\":[1, 2]}\n{\"task\":\"no_task\"}\n\
                        {\"status\":\"ack\",\"worker_uuid\":\"W\"}\n{\"task\":\"keepalive\"}\n";
        assert_eq!(lines(&mut lower), expected);
        assert_eq!(
            send(&mut lower, accepted()),
            "{\"type\":\"election_ack\",\"status\":\"accepted\",\"master_name\":\"M\"}\n"
        );

        let mut native = Edge::inbound();
        assert_eq!(receive(&mut native, UNIVERSAL), [alive()], "our first line is native to ourselves");
        receive(&mut native, "{\"STATUS\":\"PONG\",\"WORKER_UUID\":\"W\"}\n");
        let native_ack = "{\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\",\"JOB_ID\":\"3fa9c1d2-7-42\",\"ATTEMPT\":1}\n";
        assert_eq!(send(&mut native, ack()), native_ack, "a line that is alike in both forms changes nothing");
        receive(&mut native, "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n");
        assert_eq!(lines(&mut native), official, "another worker");
    }

    #[test]
    fn two_native_edges_understand_each_other() {
        let mut ours = Edge::outbound(None);
        let mut theirs = Edge::inbound();
        let command = Body::Job(Arc::new(JobOrder {
            attempt: attempt(),
            call: true,
            service: ServiceName::run(),
            method: ServiceName::run(),
            params: Json::null(),
            timeout: Duration::from_secs(1),
            output: Watch::Text,
            files: None,
        }));
        for body in [alive(), welcome(), command, status(Some(attempt())), ack(), alive()] {
            let (speaker, hearer) =
                if is_worker_message(&body) { (&mut ours, &mut theirs) } else { (&mut theirs, &mut ours) };
            assert_eq!(receive(hearer, &send(speaker, body.clone())), [body]);
        }
    }

    fn form() -> impl Strategy<Value = Option<CycleForm>> {
        proptest::sample::select(vec![None, Some(CycleForm::Native), Some(CycleForm::Upper), Some(CycleForm::Lower)])
    }

    proptest! {
        #[test]
        fn a_worker_is_recognised_in_every_form(alive in worker_alive(), form in form(), has_id in any::<bool>()) {
            let message =
                Message { id: has_id.then(|| RequestId::new("1")).flatten(), body: Body::WorkerAlive(Box::new(alive.clone())) };
            let mut out = Vec::new();
            render(&message, form, &mut out);
            let native = alive.native.filter(|_| matches!(form, None | Some(CycleForm::Native)));
            let expected = Body::WorkerAlive(Box::new(WorkerAlive { native, ..alive }));
            prop_assert_eq!(decode(&out).map(|message| message.body), Ok(expected), "{}", String::from_utf8_lossy(&out));
        }

        #[test]
        fn a_status_is_recognised_in_every_form(status in worker_status(), result in json(), form in form()) {
            let status = WorkerStatus { result: Some(result), ..status };
            let mut out = Vec::new();
            render(&Message::plain(Body::WorkerStatus(Box::new(status.clone()))), form, &mut out);
            match decode(&out).map(|message| message.body) {
                Ok(Body::WorkerStatus(read)) => prop_assert_eq!((&read.worker, read.ok), (&status.worker, status.ok)),
                other => prop_assert!(false, "{other:?}"),
            }
        }
    }
}
