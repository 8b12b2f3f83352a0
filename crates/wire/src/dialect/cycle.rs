//! Writes the worker cycle in the form that a link understands: native, official, or all in lower case.
//!
//! ```text
//!   a worker, until the master answers        WORKER ALIVE with official keys, native fields and lower-case keys together
//!   a worker, from then on                    the form of the master's answer
//!   a master                                  the form in which the worker spoke
//! ```

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use super::Dialect;
use crate::declaration::fields::is_known;
use crate::decode::Shape;
use crate::encode::{Object, encode};
use crate::{Body, Json, MAX_LINE_BYTES, Message, WorkerAlive, WorkerStatus};

/// The form of the worker cycle on one link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// With `SLOTS`, `JOB_ID` and the other fields that only native nodes use.
    Native,
    /// Only the official fields, with upper-case keys.
    Upper,
    /// Only the official fields, with lower-case keys.
    Lower,
    /// Tasks come with the answers to heartbeats, and results get no ACK.
    Piggyback,
    /// Version 1.0, which has no tasks, but errors of its own.
    Version1,
}

/// How to treat a received message, given which side opened the link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Meaning {
    /// Hand it to the core.
    Message,
    /// Ignore it: it answers nothing that was asked on this link.
    Stray,
    /// Refuse it with an error: it is an order, but the other side is not this node's master. Holds the name of the
    /// task.
    Order(&'static str),
}

/// How to treat `body` on a link that this node opened (`outbound`) or accepted. `works`: this node has spoken there as
/// a worker.
pub(super) fn meaning(body: &Body, outbound: bool, works: bool) -> Meaning {
    match (body, outbound, works) {
        // What a master says to its worker.
        (Body::Job(_) | Body::JobStop(_) | Body::KeepAlive | Body::NoTask | Body::StatusAck(_), true, true) => {
            Meaning::Message
        }
        (Body::JobNeeds(_), false, _) => Meaning::Order("NEEDS"),
        (Body::OutputTaken(_) | Body::JobNeeds(_), outbound, works) if !(outbound && works) => Meaning::Stray,
        (Body::ElectionAccepted { .. } | Body::WorkerWelcome(_) | Body::Query { .. }, true, true) => Meaning::Message,
        (Body::Job(_), false, _) => Meaning::Order("JOB"),
        (Body::JobStop(_), false, _) => Meaning::Order("STOP"),
        (Body::KeepAlive, true, false) => Meaning::Message,
        (Body::KeepAlive, false, _) => Meaning::Order("KEEPALIVE"),
        (Body::Job(_) | Body::JobStop(_) | Body::NoTask | Body::StatusAck(_), _, _) => Meaning::Stray,
        (Body::ElectionAccepted { .. } | Body::WorkerWelcome(_), _, _) => Meaning::Stray,
        // What a worker says to its master, and a client to any node. Both open the link themselves.
        (Body::WorkerAlive(_) | Body::WorkerStatus(_) | Body::TaskRequest { .. }, true, _) => Meaning::Stray,
        (Body::Pong { .. } | Body::ElectionAck { .. }, true, _) => Meaning::Stray,
        // Some masters give out work in reply to a heartbeat.
        (Body::Query { .. }, true, false) => Meaning::Message,
        // A foreign master may ask about loans and give orders on any link, and the core checks whether it may. Answers
        // come on links that this node opened.
        (Body::Register(_), true, _) | (Body::LoanRequest(_) | Body::Returned(_), true, true) => Meaning::Stray,
        (Body::LoanAnswer(_), false, _) => Meaning::Stray,
        // This is a foreign master's order to its worker. The master would not understand an answer.
        (Body::WhereTo { .. }, true, true) => Meaning::Stray,
        _ => Meaning::Message,
    }
}

/// Whether only a worker sends such a message.
pub(super) fn is_of_worker(body: &Body) -> bool {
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
pub(super) fn of_dialect(dialect: Option<Dialect>) -> Option<Form> {
    match dialect? {
        Dialect::Native => Some(Form::Native),
        Dialect::Seed | Dialect::Gen2025_2 | Dialect::Gen2026_1 => Some(Form::Upper),
    }
}

/// The form of a link after `body` came in `shape`. Some lines are the same in the native and the official form, so a
/// native link stays native. Only an ALIVE, which may be that of another worker, can change it.
pub(super) fn shown(form: Option<Form>, body: &Body, shape: Shape) -> Option<Form> {
    // An election is written alike by all programs, so it does not show the form.
    if matches!(body, Body::ElectionAck { .. } | Body::ElectionAccepted { .. }) {
        return form;
    }
    let found = match shape {
        Shape::Native => Form::Native,
        Shape::Upper => Form::Upper,
        Shape::Lower => Form::Lower,
        Shape::Plain if matches!(body, Body::Piggyback(_)) => Form::Piggyback,
        Shape::Plain if matches!(body, Body::Version1(_)) => Form::Version1,
        Shape::Plain | Shape::Id | Shape::Uuid => return form,
        Shape::Envelope | Shape::UpperEnvelope | Shape::UpperPayload => return form,
        Shape::Older | Shape::Draft | Shape::LowerOlder | Shape::LowerDraft => return form,
    };
    if form == Some(Form::Native) && !matches!(body, Body::WorkerAlive(_)) {
        return form;
    }
    Some(found)
}

/// Appends a message of the worker cycle in `form`. Any other message is written in native form.
pub(super) fn render(message: &Message, form: Option<Form>, out: &mut Vec<u8>) {
    match (&message.body, form) {
        (Body::Explained(explained), Some(Form::Upper | Form::Lower)) if is_of_worker(&explained.0) => {
            render(&Message { id: message.id.clone(), body: explained.0.clone() }, form, out);
        }
        (Body::WorkerAlive(alive), None) => universal_alive(alive, message, out),
        (Body::WorkerAlive(alive), Some(Form::Upper)) => {
            let line = Object::begin(out).text("WORKER", "ALIVE").worker_uuid(Some(&alive.worker));
            line.maybe("SERVER_UUID", alive.owner.as_deref()).listens(alive, "WORKER_HOST", "WORKER_PORT").end();
        }
        // A STATUS that every program reads. Some masters answer one message on each connection, so on a new one the
        // form is unknown again.
        (Body::WorkerStatus(status), None) if status.attempt.is_none() => {
            lower_status(official_status(status, out), status).end()
        }
        (Body::WorkerStatus(status), Some(Form::Upper)) => official_status(status, out).end(),
        (Body::StatusAck(ack), Some(Form::Upper)) => {
            Object::begin(out).text("STATUS", "ACK").id(message.id.as_ref()).worker_uuid(ack.worker.as_ref()).end();
        }
        (Body::StatusAck(_), Some(Form::Piggyback)) => {}
        (_, Some(Form::Lower)) => lower(message, out),
        _ => encode(message, out),
    }
}

/// Appends a message with its keys in lower and in upper case, or only in upper case if it would otherwise be longer than
/// the 1024 bytes that many programs read.
pub(super) fn render_in_both_cases(message: &Message, out: &mut Vec<u8>) {
    let start = out.len();
    // The official keys come last, because a reader that ignores case usually keeps the last value.
    lower(message, out);
    let middle = out.len();
    encode(message, out);
    if out.len() - start > 1024 {
        out.drain(start..middle);
    } else {
        out.splice(middle - "}\n".len()..=middle, *b",");
    }
}

/// Appends an ALIVE that every program reads: official keys, native fields and lower-case keys side by side.
fn universal_alive(alive: &WorkerAlive, message: &Message, out: &mut Vec<u8>) {
    let line = Object::begin(out).text("WORKER", "ALIVE").id(message.id.as_ref());
    let line = lower_alive(line.worker_alive(alive), alive);
    // Where the worker listens comes last, since native masters do not need it. Without native fields, `worker_alive`
    // has written it already.
    match &alive.native {
        Some(_) => line.listens(&WorkerAlive { native: None, ..alive.clone() }, "WORKER_HOST", "WORKER_PORT").end(),
        None => line.end(),
    }
}

fn lower_alive<'o>(line: Object<'o>, alive: &WorkerAlive) -> Object<'o> {
    line.text("worker", "alive").text("worker_uuid", alive.worker.as_str()).maybe("server_uuid", alive.owner.as_deref())
}

fn official_status<'o>(status: &WorkerStatus, out: &'o mut Vec<u8>) -> Object<'o> {
    let word = if status.ok { "OK" } else { "NOK" };
    let line = Object::begin(out).text("STATUS", word).text("TASK", "QUERY").worker_uuid(status.worker.as_ref());
    members(line, status.result.as_ref(), str::to_owned)
}

fn lower_status<'o>(line: Object<'o>, status: &WorkerStatus) -> Object<'o> {
    let line = line.text("status", if status.ok { "ok" } else { "nok" }).text("task", "query");
    line.maybe("worker_uuid", status.worker.as_ref().map(|id| id.as_str()))
}

/// Adds those members of a result that foreign masters understand, such as `CPF` and `SALDO`.
///
/// These are the members with upper-case names and plain values. Names that have another meaning in a STATUS are left
/// out.
fn members<'o>(mut line: Object<'o>, result: Option<&Json>, name: impl Fn(&str) -> String) -> Object<'o> {
    let Some(result) = result.filter(|result| result.as_str().trim_start().starts_with('{')) else { return line };
    let found: BTreeMap<String, &RawValue> = serde_json::from_str(result.as_str()).unwrap_or_default();
    for (key, value) in found {
        let plain = !value.get().starts_with(['{', '[']);
        let upper = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || byte == b'_';
        let written = name(&key);
        if !plain || key.is_empty() || !key.bytes().all(upper) || is_known(&key) || is_known(&written) {
            continue;
        }
        // Keep room for the end of the line, and for the lower-case fields that may follow.
        if line.length() + written.len() + value.get().len() + 1024 > MAX_LINE_BYTES {
            break;
        }
        line = line.json(&written, &Json::trusted(value.get()));
    }
    line
}

/// Appends a message in lower case. A message without such a form is written in native form.
fn lower(message: &Message, out: &mut Vec<u8>) {
    let id = message.id.as_ref();
    let line = Object::begin(out);
    let line = match &message.body {
        Body::WorkerAlive(alive) => lower_alive(line, alive).listens(alive, "worker_host", "worker_port"),
        Body::WorkerStatus(status) => {
            members(lower_status(line, status), status.result.as_ref(), str::to_ascii_lowercase)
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
            name: "anna".to_owned(),
            slots: 4,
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
        Body::WorkerStatus(Box::new(WorkerStatus { worker, attempt, ok: true, result, detail, retry: true }))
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
            server_id,
            name,
            timeout,
            failover: vec![],
            drop: vec![],
            open: None,
            terms: None,
        }))
    }

    fn say(edge: &mut Edge, body: Body) -> String {
        let mut out = Vec::new();
        edge.render(&Message::plain(body), &mut out);
        String::from_utf8(out).unwrap()
    }

    fn hear(edge: &mut Edge, line: &str) -> Vec<Body> {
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
                             \"SERVICES\":[\"run\"],\"JOBS\":[\"3fa9c1d2-7-42/1\"],\"worker\":\"alive\",\
                             \"worker_uuid\":\"W\"}\n";

    #[test]
    fn a_native_worker_that_was_accepted_after_its_election_still_says_that_it_is_native() {
        let mut worker = Edge::outbound(None);
        let mut master = Edge::inbound();
        let election = Body::ElectionAck { worker: id("W"), selected: "m".to_owned() };
        let told = say(&mut worker, election.clone());
        assert_eq!(hear(&mut master, &told), [election]);
        let accepted = say(&mut master, Body::ElectionAccepted { master: "m".to_owned() });
        hear(&mut worker, &accepted);
        let asked = say(&mut worker, alive());
        assert_eq!(hear(&mut master, &asked), [alive()]);
        let welcomed = say(&mut master, welcome());
        assert_eq!(hear(&mut worker, &welcomed), [welcome()]);
    }

    #[test]
    fn a_worker_begins_in_the_form_that_everybody_reads_and_goes_on_in_that_of_the_answer() {
        let official = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n";
        let native = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\",\"NAME\":\"anna\",\"SLOTS\":4,\"WAIT\":true,\
                      \"SERVICES\":[\"run\"],\"JOBS\":[\"3fa9c1d2-7-42/1\"]}\n";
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
            assert_eq!(say(&mut edge, alive()), UNIVERSAL);
            assert_eq!(hear(&mut edge, answer).len(), 1, "{answer}");
            assert_eq!(say(&mut edge, alive()), form, "{answer}");
        }
        for (dialect, form) in [(Dialect::Native, native), (Dialect::Gen2025_2, official), (Dialect::Seed, official)] {
            assert_eq!(say(&mut Edge::outbound(Some(dialect)), alive()), form);
        }
        let owned = Body::WorkerAlive(Box::new(WorkerAlive {
            worker: id("W"),
            owner: Some("B".into()),
            listens: None,
            native: None,
        }));
        let expected = "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\",\"SERVER_UUID\":\"B\",\"worker\":\"alive\",\
                        \"worker_uuid\":\"W\",\"server_uuid\":\"B\"}\n";
        assert_eq!(say(&mut Edge::outbound(None), owned), expected);
    }

    #[test]
    fn a_status_says_to_foreign_masters_what_they_know() {
        let official = "{\"STATUS\":\"OK\",\"TASK\":\"QUERY\",\"WORKER_UUID\":\"W\",\"CPF\":\"111\",\"SALDO\":25.0}\n";
        let lower = "{\"status\":\"ok\",\"task\":\"query\",\"worker_uuid\":\"W\",\"cpf\":\"111\",\"saldo\":25.0}\n";
        let universal = "{\"STATUS\":\"OK\",\"TASK\":\"QUERY\",\"WORKER_UUID\":\"W\",\"CPF\":\"111\",\"SALDO\":25.0,\
                         \"status\":\"ok\",\"task\":\"query\",\"worker_uuid\":\"W\"}\n";
        let mut edge = Edge::outbound(None);
        assert_eq!(say(&mut edge, status(None)), universal, "on a new connection");
        hear(&mut edge, "{\"STATUS\":\"ACK\"}\n");
        assert_eq!(say(&mut edge, status(None)), official);
        let mut edge = Edge::outbound(None);
        say(&mut edge, alive());
        hear(&mut edge, "{\"task\":\"query\",\"user\":1}\n");
        assert_eq!(say(&mut edge, status(None)), lower);
        assert_eq!(
            say(&mut edge, Body::Pong { worker: Some(id("W")) }),
            "{\"status\":\"pong\",\"worker_uuid\":\"W\"}\n"
        );
        assert_eq!(say(&mut edge, Body::TaskRequest { worker: None }), "{\"task\":\"request\"}\n");
        let native = say(&mut Edge::outbound(None), status(Some(attempt())));
        let begin = "{\"STATUS\":\"OK\",\"TASK\":\"JOB\",\"WORKER_UUID\":\"W\",\"JOB_ID\":\"3fa9c1d2-7-42\",\"ATTEMPT\":1,\
                     \"RESULT\":{\"CPF\"";
        assert!(native.starts_with(begin), "{native}");
    }

    #[test]
    fn an_election_does_not_tell_a_native_master_from_another() {
        let mut edge = Edge::outbound(None);
        let first = say(&mut edge, alive());
        let accepted = "{\"TYPE\":\"ELECTION_ACK\",\"STATUS\":\"ACCEPTED\",\"MASTER_NAME\":\"M\"}\n";
        assert_eq!(hear(&mut edge, accepted).len(), 1);
        assert_eq!(say(&mut edge, alive()), first, "the next ALIVE still has the form that everybody reads");
    }

    #[test]
    fn a_master_answers_each_worker_in_its_own_form() {
        let lines =
            |edge: &mut Edge| [query(), Body::NoTask, ack(), Body::KeepAlive].map(|body| say(edge, body)).concat();
        let accepted = || Body::ElectionAccepted { master: "M".to_owned() };

        let mut upper = Edge::inbound();
        hear(&mut upper, "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n");
        let official = "{\"TASK\":\"QUERY\",\"USER\":[1, 2]}\n{\"TASK\":\"NO_TASK\"}\n\
                        {\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\"}\n{\"TASK\":\"KEEPALIVE\"}\n";
        assert_eq!(lines(&mut upper), official);
        assert_eq!(
            say(&mut upper, accepted()),
            "{\"TYPE\":\"ELECTION_ACK\",\"STATUS\":\"ACCEPTED\",\"MASTER_NAME\":\"M\"}\n"
        );

        let mut lower = Edge::inbound();
        hear(&mut lower, "{\"worker\":\"alive\",\"worker_uuid\":\"W\"}\n");
        let expected = "{\"task\":\"query\",\"user\":[1, 2]}\n{\"task\":\"no_task\"}\n\
                        {\"status\":\"ack\",\"worker_uuid\":\"W\"}\n{\"task\":\"keepalive\"}\n";
        assert_eq!(lines(&mut lower), expected);
        assert_eq!(
            say(&mut lower, accepted()),
            "{\"type\":\"election_ack\",\"status\":\"accepted\",\"master_name\":\"M\"}\n"
        );

        let mut native = Edge::inbound();
        assert_eq!(hear(&mut native, UNIVERSAL), [alive()], "our first line is native to ourselves");
        hear(&mut native, "{\"STATUS\":\"PONG\",\"WORKER_UUID\":\"W\"}\n");
        let native_ack = "{\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\",\"JOB_ID\":\"3fa9c1d2-7-42\",\"ATTEMPT\":1}\n";
        assert_eq!(say(&mut native, ack()), native_ack, "a line that is alike in both forms changes nothing");
        hear(&mut native, "{\"WORKER\":\"ALIVE\",\"WORKER_UUID\":\"W\"}\n");
        assert_eq!(lines(&mut native), official, "another worker");
    }

    #[test]
    fn two_native_edges_understand_each_other() {
        let mut ours = Edge::outbound(None);
        let mut theirs = Edge::inbound();
        let order = Body::Job(Arc::new(JobOrder {
            attempt: attempt(),
            call: true,
            service: ServiceName::run(),
            method: ServiceName::run(),
            params: Json::null(),
            timeout: Duration::from_secs(1),
            output: Watch::Text,
        }));
        for body in [alive(), welcome(), order, status(Some(attempt())), ack(), alive()] {
            let (speaker, hearer) =
                if is_of_worker(&body) { (&mut ours, &mut theirs) } else { (&mut theirs, &mut ours) };
            assert_eq!(hear(hearer, &say(speaker, body.clone())), [body]);
        }
    }

    fn form() -> impl Strategy<Value = Option<Form>> {
        proptest::sample::select(vec![None, Some(Form::Native), Some(Form::Upper), Some(Form::Lower)])
    }

    proptest! {
        #[test]
        fn a_worker_is_recognised_in_every_form(alive in worker_alive(), form in form(), mark in any::<bool>()) {
            let message =
                Message { id: mark.then(|| RequestId::new("1")).flatten(), body: Body::WorkerAlive(Box::new(alive.clone())) };
            let mut out = Vec::new();
            render(&message, form, &mut out);
            let native = alive.native.filter(|_| matches!(form, None | Some(Form::Native)));
            let expected = Body::WorkerAlive(Box::new(WorkerAlive { native, ..alive }));
            prop_assert_eq!(decode(&out).map(|message| message.body), Ok(expected), "{}", String::from_utf8_lossy(&out));
        }

        #[test]
        fn so_is_its_status(status in worker_status(), result in json(), form in form()) {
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
