//! Chooses the form (the generation and letter case) in which each link's loan messages are written. Also merges a
//! borrowed worker's `register_temporary_worker`, its *registration*, with the ALIVE that follows it.
//!
//! ```text
//!   a request or move command that specifies a form           that form
//!   an answer, or a later message on the link                 the form that the link used last
//!   the first message on a link                               2025/2 if the link was opened in that dialect, else envelopes,
//!                                                             which native nodes speak, too
//! ```

use super::Decoded;
use super::cycle::CycleForm;
use crate::decode::LineShape;
use crate::encode::{ObjectWriter, encode, loans as forms};
use crate::time::Time;
use crate::{Body, Dialect, LoanForm, Message, REGISTER_WAIT, Registration};

impl LoanForm {
    /// The format of loan messages that a received line's syntax implies. `None` if the line is not a loan message.
    pub(super) fn from_shape(shape: LineShape) -> Option<LoanForm> {
        match shape {
            LineShape::Loan(form) => Some(form),
            LineShape::UpperPayload => Some(LoanForm::Envelope),
            _ => None,
        }
    }

    /// The same form with upper-case keys. Envelopes stay as they are.
    fn to_upper(self) -> LoanForm {
        match self {
            LoanForm::LowerOlder => LoanForm::Older,
            LoanForm::LowerDraft => LoanForm::Draft,
            form => form,
        }
    }

    pub(crate) fn to_lower(self) -> LoanForm {
        match self {
            LoanForm::Older => LoanForm::LowerOlder,
            LoanForm::Draft => LoanForm::LowerDraft,
            form => form,
        }
    }
}

/// The message forms that a link is known to use, from which the form of an outgoing message is chosen.
#[derive(Clone, Copy, Debug)]
pub(super) struct KnownForms {
    /// The form of the loan messages seen on this link so far.
    pub(super) observed: Option<LoanForm>,
    /// The dialect in which this node opened the link, if it was known.
    pub(super) opened_as: Option<Dialect>,
    /// The form of the worker cycle on this link.
    pub(super) cycle: Option<CycleForm>,
}

impl KnownForms {
    /// Chooses the form of an outgoing message. `named` is the form that the message itself specifies, if any.
    fn form(self, named: Option<LoanForm>) -> LoanForm {
        match (named, self.observed) {
            (Some(LoanForm::Envelope), Some(LoanForm::UpperEnvelope)) => LoanForm::UpperEnvelope,
            (Some(named), _) => named,
            (None, Some(observed)) => observed,
            (None, None) if self.opened_as == Some(Dialect::Gen2025_2) => LoanForm::Older,
            (None, None) => LoanForm::Envelope,
        }
    }

    /// Chooses the form of a move command to a worker. `named` is the form in which the borrower asked, if any. If the
    /// worker uses another letter case, the worker's case wins.
    fn form_of_command(self, named: Option<LoanForm>) -> LoanForm {
        match (self.form(named), self.observed, self.cycle) {
            (LoanForm::Older, Some(observed), _) if observed.to_upper() == LoanForm::Draft => observed,
            (LoanForm::UpperEnvelope, None, Some(CycleForm::Lower)) => LoanForm::Envelope,
            (form, None, Some(CycleForm::Upper)) => form.to_upper(),
            (form, ..) => form,
        }
    }

    /// Whether the other side writes 2025/2 in lower case.
    fn is_lower(self) -> bool {
        match self.observed {
            Some(observed) => observed != observed.to_upper(),
            None => self.cycle == Some(CycleForm::Lower),
        }
    }
}

/// Appends a loan message, or an answer to a 2026/1 envelope such as a borrowed worker's registration. Returns the form
/// used.
///
/// Returns `None`, and appends nothing, for any other message.
pub(super) fn render(message: &Message, known: KnownForms, out: &mut Vec<u8>) -> Option<LoanForm> {
    let start = out.len();
    let found = render_upper(message, known, out)?;
    let form = if known.is_lower() { found.to_lower() } else { found };
    match form {
        LoanForm::UpperEnvelope => recase(&mut out[start..], <[u8]>::make_ascii_uppercase, &["type"]),
        LoanForm::LowerOlder | LoanForm::LowerDraft => {
            recase(&mut out[start..], <[u8]>::make_ascii_lowercase, &["task", "response", "status", "worker"]);
        }
        _ => {}
    }
    Some(form)
}

/// The first step of [`render`]: writes the message in its generation's standard letter case, which `render` then
/// converts. The returned form is lower-case only if the message or the link specifies that.
fn render_upper(message: &Message, known: KnownForms, out: &mut Vec<u8>) -> Option<LoanForm> {
    let id = message.id.as_ref();
    let form = match &message.body {
        Body::LoanRequest(request) => known.form(request.dialect),
        Body::LoanAnswer(_) | Body::Register(_) => known.form(None),
        // Only envelopes can hold native fields.
        Body::Move(command) if command.native.is_some() => known.form_of_command(Some(LoanForm::Envelope)),
        Body::Move(command) => known.form_of_command(command.dialect),
        Body::Returned(_) => known.form(Some(LoanForm::Envelope)),
        Body::Release(_) | Body::ReleaseAnswer(_) => LoanForm::Older,
        _ => return render_cycle_answer(message, known, out),
    };
    match (&message.body, form.to_upper()) {
        (Body::LoanRequest(request), LoanForm::Older | LoanForm::Draft) => forms::gen2025_request(request, None, out),
        (Body::LoanRequest(request), _) => forms::loan_request(request, id, out),
        (Body::LoanAnswer(answer), LoanForm::Older) => forms::gen2025_answer(answer, id, out),
        (Body::LoanAnswer(answer), LoanForm::Draft) => forms::draft_answer(answer, id, out),
        (Body::LoanAnswer(answer), _) => forms::loan_answer(answer, id, out),
        (Body::Move(command), LoanForm::Older) => forms::gen2025_move(command, None, out),
        (Body::Move(command), LoanForm::Draft) => forms::draft_move(command, None, out),
        (Body::Move(command), _) => forms::worker_move(command, id, out),
        // In 2025/2, a borrowed worker sends an ALIVE that names its owner, and no registration.
        (Body::Register(registration), LoanForm::Older | LoanForm::Draft) => borrowed_alive(registration, out),
        (Body::Release(release), _) => forms::gen2025_release(release, None, out),
        _ => encode(message, out),
    }
    Some(form)
}

/// Appends an `ACK`, `QUERY` or `NO_TASK` that answers a 2026/1 envelope, such as a borrowed worker's registration.
///
/// An `ACK` echoes the request id as `request_id`, in the envelope's letter case. The other answers omit the id.
fn render_cycle_answer(message: &Message, known: KnownForms, out: &mut Vec<u8>) -> Option<LoanForm> {
    let form = known.observed.filter(|form| matches!(form, LoanForm::Envelope | LoanForm::UpperEnvelope))?;
    let id = message.id.as_ref()?;
    match &message.body {
        Body::StatusAck(ack) if ack.attempt.is_none() => {
            let request_id_key = if form == LoanForm::UpperEnvelope { "REQUEST_ID" } else { "request_id" };
            let lower = known.cycle == Some(CycleForm::Lower);
            let line = ObjectWriter::begin(out);
            let line = if lower { line.text("status", "ack") } else { line.text("STATUS", "ACK") };
            let line = line.server(if lower { "worker_uuid" } else { "WORKER_UUID" }, ack.worker.as_ref());
            line.text(request_id_key, id.as_str()).end();
        }
        Body::Query { .. } | Body::NoTask if known.cycle != Some(CycleForm::Native) => {
            super::cycle::render(&Message::plain(message.body.clone()), known.cycle, out);
        }
        _ => return None,
    }
    Some(form)
}

fn borrowed_alive(registration: &Registration, out: &mut Vec<u8>) {
    let Registration { worker, home, owner, .. } = registration;
    let owner = owner.clone().or_else(|| home.as_ref().map(|home| home.to_string()));
    let line = ObjectWriter::begin(out).text("WORKER", "ALIVE").worker_uuid(Some(worker));
    line.maybe("SERVER_UUID", owner.as_deref()).end();
}

/// Changes the letter case of all keys in a line, and of the values of the keys in `words`.
///
/// The line must be compact and have no escapes in its keys, which is true of the encoder's output.
pub(super) fn recase(line: &mut [u8], convert: fn(&mut [u8]), words: &[&str]) {
    let mut at = 0;
    let mut is_word = false;
    while let Some(begin) = line[at..].iter().position(|byte| *byte == b'"').map(|quote| at + quote + 1) {
        let mut end = begin;
        while line.get(end).is_some_and(|byte| *byte != b'"') {
            end += if line[end] == b'\\' { 2 } else { 1 };
        }
        let end = end.min(line.len());
        let is_key = line.get(end + 1) == Some(&b':');
        if is_key || is_word {
            convert(&mut line[begin..end]);
        }
        is_word = is_key && words.iter().any(|word| line[begin..end].eq_ignore_ascii_case(word.as_bytes()));
        at = (end + 1).min(line.len());
    }
}

/// Records in a loan request the form in which it arrived. The lent workers get their move commands in the same form.
pub(super) fn record_request_form(body: &mut Body, shape: LineShape) {
    if let Body::LoanRequest(request) = body {
        request.dialect = LoanForm::from_shape(shape).filter(|form| *form != LoanForm::Envelope);
    }
}

/// A borrowed worker's `register_temporary_worker`, held back so that it can be merged with an ALIVE that may follow.
#[derive(Debug)]
pub(super) struct HeldRegistration {
    /// The registration or, once that has been delivered, the deferred message that followed it.
    decoded: Decoded,
    /// The time at which `decoded` is delivered if nothing follows it.
    until: Time,
}

impl HeldRegistration {
    /// Whether `decoded` is a registration, which must be held back.
    pub(super) fn is_registration(decoded: &Decoded) -> bool {
        matches!(decoded, Decoded::Message(Message { body: Body::Register(_), .. }))
    }

    /// The deadline for delivering the registration with [`take_registration`].
    pub(super) fn until(&self) -> Time {
        self.until
    }
}

/// Takes the next message, and returns the one to deliver now, if any.
///
/// A registration is held back. An ALIVE from the same worker replaces it and inherits its fields. Any other message is
/// delivered after the registration.
pub(super) fn look_ahead(held: &mut Option<Box<HeldRegistration>>, mut decoded: Decoded, now: Time) -> Option<Decoded> {
    let first = take_registration(held);
    let passes = match &first {
        None => !HeldRegistration::is_registration(&decoded),
        // Drop the registration if the connection is closing, since it can no longer be answered.
        Some(first) => matches!(decoded, Decoded::Close(_)) || merge(first, &mut decoded),
    };
    if passes {
        return Some(decoded);
    }
    let until = if HeldRegistration::is_registration(&decoded) { now + REGISTER_WAIT } else { now };
    *held = Some(Box::new(HeldRegistration { decoded, until }));
    first
}

/// Takes the message that followed a registration, once the registration has been delivered.
pub(super) fn take_deferred(held: &mut Option<Box<HeldRegistration>>) -> Option<Decoded> {
    held.take_if(|held| !HeldRegistration::is_registration(&held.decoded)).map(|held| held.decoded)
}

/// Takes a held registration that nothing has followed.
pub(super) fn take_registration(held: &mut Option<Box<HeldRegistration>>) -> Option<Decoded> {
    held.take().map(|held| held.decoded).filter(HeldRegistration::is_registration)
}

/// Merges the registration `first` into `second`, if that is an ALIVE from the same worker. Returns whether it did.
fn merge(first: &Decoded, second: &mut Decoded) -> bool {
    let Decoded::Message(Message { body: Body::Register(registration), .. }) = first else { return false };
    let Decoded::Message(Message { body: Body::WorkerAlive(alive), .. }) = second else { return false };
    if alive.worker != registration.worker {
        return false;
    }
    let home = || registration.home.as_ref().map(|home| home.to_string());
    alive.owner = alive.owner.take().or_else(|| registration.owner.clone()).or_else(home);
    alive.listens = alive.listens.take().or_else(|| registration.listens.clone().map(Into::into));
    true
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::dialect::{Decoded, Edge, Prepared};
    use crate::encode::tests::loans::{registration, worker_move};
    use crate::{
        Epoch, HeartbeatAnswer, LoanAnswer, LoanRequest, MoveKind, NativeMove, OfferedWorker, Release, ReleaseAnswer,
        RequestId, Returned, ServerId, StatusAck, WorkerMove, decode,
    };

    fn id(text: &str) -> ServerId {
        ServerId::new(text).unwrap()
    }

    /// A codec with a virtual clock, and the results that it has delivered.
    struct LoanHarness {
        edge: Edge,
        now: Time,
        delivered: Vec<Decoded>,
        out: Vec<u8>,
    }

    impl LoanHarness {
        fn new(edge: Edge) -> LoanHarness {
            LoanHarness { edge, now: Time::ZERO, delivered: Vec::new(), out: Vec::new() }
        }

        fn prepared() -> Prepared {
            Prepared::new(&id("ME"))
        }

        fn feed(&mut self, text: &str) -> &mut LoanHarness {
            let mut input = text.as_bytes();
            while let Some(decoded) = self.edge.poll(&LoanHarness::prepared(), &mut input, self.now, &mut self.out) {
                self.handle(decoded);
            }
            self
        }

        fn handle(&mut self, decoded: Decoded) {
            if let Decoded::Message(Message { id: request_id, body: Body::Heartbeat(_) }) = &decoded {
                let answer =
                    Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id("ME"), presence: None, details: None });
                self.edge.render(&Message { id: request_id.clone(), body: answer }, &mut self.out);
            }
            self.delivered.push(decoded);
        }

        fn wait(&mut self, millis: u64) -> &mut LoanHarness {
            self.now = self.now + Duration::from_millis(millis);
            while let Some(decoded) = self.edge.expire(&LoanHarness::prepared(), self.now, &mut self.out) {
                self.handle(decoded);
            }
            self
        }

        fn finish(&mut self) -> &mut LoanHarness {
            while let Some(decoded) = self.edge.finish(&LoanHarness::prepared(), self.now, &mut self.out) {
                self.handle(decoded);
            }
            self
        }

        fn send(&mut self, request_id: Option<&str>, body: Body) -> String {
            self.out.clear();
            self.edge.render(&Message { id: request_id.and_then(RequestId::new), body }, &mut self.out);
            let output = String::from_utf8(std::mem::take(&mut self.out)).unwrap();
            output.strip_suffix('\n').map(str::to_owned).unwrap_or(output)
        }

        /// Takes the delivered results, summarised as short strings.
        fn take_summary(&mut self) -> Vec<String> {
            let word = |decoded: Decoded| match decoded {
                Decoded::Message(Message { body: Body::WorkerAlive(alive), .. }) => {
                    format!("ALIVE of {:?}", alive.owner.as_deref().unwrap_or_default())
                }
                Decoded::Message(message) => format!("{:?}", message.body).split(['(', ' ']).next().unwrap().to_owned(),
                other => format!("{other:?}").split(['(', ' ']).next().unwrap().to_owned(),
            };
            std::mem::take(&mut self.delivered).into_iter().map(word).collect()
        }
    }

    const REGISTER: &str = r#"{"type":"register_temporary_worker","request_id":"r","payload":{"worker_id":"W","original_master_address":"10.0.0.2:8000"}}"#;
    const ALIVE: &str = r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#;
    const BARE: &str = r#"{"TASK":"HEARTBEAT"}"#;

    #[test]
    fn a_codec_without_loans_allocates_nothing_for_them() {
        assert!(size_of::<Edge>() <= 96, "{}", size_of::<Edge>());
    }

    #[test]
    fn an_alive_right_after_a_registration_replaces_it_and_inherits_its_fields() {
        for pause in [0, 249] {
            let mut link = LoanHarness::new(Edge::inbound());
            link.feed(&format!("{REGISTER}\n"));
            assert_eq!(link.delivered, [], "it waits");
            assert_eq!(link.edge.deadline(), Some(Time::ZERO + REGISTER_WAIT));
            assert!(link.edge.heap_bytes() > 0);
            link.wait(pause).feed(&format!("{ALIVE}\n"));
            assert_eq!(link.take_summary(), [r#"ALIVE of "10.0.0.2:8000""#]);
            assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        }
        let named = REGISTER.replace(r#""}}"#, r#"","original_master_id":"B","worker_address":"10.0.0.3:9"}}"#);
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{named}\n{ALIVE}\n"));
        let Some(Decoded::Message(Message { body: Body::WorkerAlive(alive), .. })) = link.delivered.first() else {
            panic!()
        };
        assert_eq!(alive.owner.as_deref(), Some("B"));
        assert_eq!(alive.listens.as_ref().map(|at| at.port), Some(9));
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{named}\n{}\n", ALIVE.replace("}", r#","SERVER_UUID":"C"}"#)));
        assert_eq!(link.take_summary(), [r#"ALIVE of "C""#], "what it says itself goes before");
        // The last line may have no newline.
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n{ALIVE}")).wait(99);
        assert_eq!(link.delivered, []);
        link.wait(1);
        assert_eq!(link.take_summary(), [r#"ALIVE of "10.0.0.2:8000""#]);
    }

    #[test]
    fn a_lone_registration_is_delivered_and_so_are_unrelated_messages() {
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(link.take_summary(), ["Register"]);
        assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        link.feed(&format!("{ALIVE}\n"));
        assert_eq!(link.take_summary(), [r#"ALIVE of """#], "too late");

        link.feed(&format!("{REGISTER}\n")).finish();
        assert_eq!(link.take_summary(), ["Register"], "the stream has ended");
        let other = ALIVE.replace("\"W\"", "\"V\"");
        link.feed(&format!("{REGISTER}\n{other}\n"));
        assert_eq!(link.take_summary(), ["Register", r#"ALIVE of """#], "another worker");
        link.feed(&format!("{REGISTER}\n{REGISTER}\n{ALIVE}\n"));
        assert_eq!(link.take_summary(), ["Register", r#"ALIVE of "10.0.0.2:8000""#]);
        link.feed(&format!("{REGISTER}\n{BARE}\n{BARE}\n"));
        assert_eq!(link.take_summary(), ["Register", "Heartbeat"], "its answer comes before that of the heartbeat");
        assert_eq!(link.edge.take_heartbeats(), 1, "the next is answered at the edge again");
        link.feed(&format!("{REGISTER}\nx\n"));
        assert_eq!(link.take_summary(), ["Register", "Refused"], "and before an error");
        link.feed(&format!("{REGISTER}\n{{\"type\":\"x\"}}\n"));
        assert_eq!(link.take_summary(), ["Register", "Ignored"]);
        let long = "x".repeat(crate::MAX_LINE_BYTES + 1);
        link.feed(&format!("{REGISTER}\n{long}\n"));
        assert_eq!(link.take_summary(), ["Close"]);
        assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        let mut ours = LoanHarness::new(Edge::outbound(None));
        ours.feed(&format!("{REGISTER}\n"));
        assert_eq!(ours.take_summary(), ["Stray"], "on a link that this node opened");
    }

    fn request(dialect: Option<LoanForm>) -> Body {
        Body::LoanRequest(Box::new(LoanRequest {
            master: Some(id("A")),
            name: None,
            address: Some("10.0.0.1:8000".parse().unwrap()),
            port: None,
            load: 150,
            capacity: 100,
            needed: 2,
            dialect,
            native: None,
        }))
    }

    fn accept() -> Body {
        let workers = vec![OfferedWorker { worker: id("W"), address: None, terms: None }];
        Body::LoanAnswer(Box::new(LoanAnswer::Accepted { master: Some(id("B")), offered: 1, workers, dialect: None }))
    }

    fn reject() -> Body {
        Body::LoanAnswer(Box::new(LoanAnswer::Rejected { master: Some(id("B")), reason: "high_load".to_owned() }))
    }

    fn move_command(kind: MoveKind, dialect: Option<LoanForm>) -> Body {
        let target = Some("10.0.0.1:8000".parse().unwrap());
        let target_id = Some(id("A"));
        let target_name = None;
        Body::Move(Box::new(WorkerMove {
            kind,
            target,
            target_id,
            target_name,
            dialect,
            registers: false,
            native: None,
        }))
    }

    #[test]
    fn a_request_is_answered_in_the_form_in_which_it_came() {
        for (line, request_id, yes, no) in [
            (
                r#"{"type":"request_help","request_id":"r","payload":{"master_id":"A"}}"#,
                Some("r"),
                r#"{"type":"response_accepted","request_id":"r","payload":{"master_id":"B","master_uuid":"B","workers_offered":1,"worker_details":[{"id":"W","worker_uuid":"W"}]}}"#,
                r#"{"type":"response_rejected","request_id":"r","payload":{"master_id":"B","master_uuid":"B","reason":"high_load"}}"#,
            ),
            (
                r#"{"TYPE":"REQUEST_HELP","REQUEST_ID":"r\"x\"","PAYLOAD":{"MASTER_ID":"A"}}"#,
                Some("r\"x\""),
                r#"{"TYPE":"RESPONSE_ACCEPTED","REQUEST_ID":"r\"x\"","PAYLOAD":{"MASTER_ID":"B","MASTER_UUID":"B","WORKERS_OFFERED":1,"WORKER_DETAILS":[{"ID":"W","WORKER_UUID":"W"}]}}"#,
                r#"{"TYPE":"RESPONSE_REJECTED","REQUEST_ID":"r\"x\"","PAYLOAD":{"MASTER_ID":"B","MASTER_UUID":"B","REASON":"high_load"}}"#,
            ),
            (
                r#"{"TASK":"WORKER_REQUEST","REQUESTOR_INFO":{"ip":"10.0.0.1","port":8000}}"#,
                None,
                r#"{"SERVER_UUID":"B","RESPONSE":"AVAILABLE","WORKERS_UUID":["W"]}"#,
                r#"{"SERVER_UUID":"B","RESPONSE":"UNAVAILABLE"}"#,
            ),
            (
                r#"{"TASK":"WORKER_REQUEST","WORKERS_NEEDED":5}"#,
                None,
                r#"{"TASK":"WORKER_RESPONSE","STATUS":"ACK","MASTER_UUID":"B","WORKERS":["W"]}"#,
                r#"{"TASK":"WORKER_RESPONSE","STATUS":"NACK","MASTER_UUID":"B"}"#,
            ),
            (
                r#"{"task":"worker_request","requestor_info":{"ip":"10.0.0.1","port":8000}}"#,
                None,
                r#"{"server_uuid":"B","response":"available","workers_uuid":["W"]}"#,
                r#"{"server_uuid":"B","response":"unavailable"}"#,
            ),
            (
                r#"{"task":"worker_request","workers_needed":5}"#,
                None,
                r#"{"task":"worker_response","status":"ack","master_uuid":"B","workers":["W"]}"#,
                r#"{"task":"worker_response","status":"nack","master_uuid":"B"}"#,
            ),
        ] {
            let mut link = LoanHarness::new(Edge::inbound());
            link.feed(&format!("{line}\n"));
            assert_eq!(link.take_summary(), ["LoanRequest"], "{line}");
            assert_eq!((link.send(request_id, accept()).as_str(), link.send(request_id, reject()).as_str()), (yes, no));
        }
    }

    #[test]
    fn a_request_that_cannot_be_read_is_refused_in_the_form_in_which_it_came() {
        for (line, request_id, refusal) in [
            (
                r#"{"type":"request_help","request_id":"r","payload":{"master_id":[]}}"#,
                Some("r"),
                r#"{"type":"response_rejected","request_id":"r","payload":{"reason":"refused"}}"#,
            ),
            (
                r#"{"TYPE":"REQUEST_HELP","REQUEST_ID":7,"PAYLOAD":{"WORKERS_NEEDED":1.5}}"#,
                Some("7"),
                r#"{"TYPE":"RESPONSE_REJECTED","REQUEST_ID":"7","PAYLOAD":{"REASON":"refused"}}"#,
            ),
            (
                r#"{"type":"request_help","payload":7}"#,
                None,
                r#"{"type":"response_rejected","payload":{"reason":"refused"}}"#,
            ),
            (r#"{"TASK":"WORKER_REQUEST","REQUESTOR_INFO":7}"#, None, r#"{"RESPONSE":"UNAVAILABLE"}"#),
            (
                r#"{"TASK":"WORKER_REQUEST","WORKERS_NEEDED":1,"WORKERS_NEEDED":2}"#,
                None,
                r#"{"RESPONSE":"UNAVAILABLE"}"#,
            ),
            (r#"{"task":"worker_request"}"#, None, r#"{"response":"unavailable"}"#),
        ] {
            let mut link = LoanHarness::new(Edge::inbound());
            link.feed(&format!(
                "{line}
"
            ));
            let Some(Decoded::Ignored { refusal: Some(answer), .. }) = link.delivered.first() else {
                panic!("{line}: {:?}", link.delivered)
            };
            assert_eq!(answer.id.as_ref().map(RequestId::as_str), request_id, "{line}");
            let body = answer.body.clone();
            assert_eq!(link.send(request_id, body), refusal, "{line}");
            let mut ours = LoanHarness::new(Edge::outbound(None));
            ours.feed(&format!("{line}\n"));
            assert_eq!(
                (ours.take_summary(), ours.out.len()),
                (vec!["Stray".to_owned()], 0),
                "nobody answers on a link of his own"
            );
        }
        let mut link = LoanHarness::new(Edge::inbound());
        for line in [
            r#"{"type":"request_help","type":"x"}"#,
            r#"{"type":"notify_worker_returned"}"#,
            r#"{"TASK":"COMMAND_RELEASE"}"#,
        ] {
            link.feed(&format!("{line}\n"));
        }
        assert_eq!(link.delivered.len(), 3);
        assert!(
            link.delivered.iter().all(|delivered| matches!(delivered, Decoded::Ignored { refusal: None, .. })),
            "{:?}",
            link.delivered
        );
    }

    #[test]
    fn an_unreadable_answer_is_distinguished_from_a_non_answer() {
        let mut link = LoanHarness::new(Edge::outbound(None));
        let mut wrong = |line: &str| {
            link.feed(&format!("{line}\n"));
            match link.delivered.pop() {
                Some(Decoded::Stray { wrong, .. }) => wrong,
                other => panic!("{line}: {other:?}"),
            }
        };
        for (line, why) in [
            (r#"{"type":"response_accepted","request_id":"r","payload":{}}"#, "workers_offered"),
            (r#"{"type":"response_rejected","payload":{"reason":7.5,"reason":1}}"#, "twice"),
            (r#"{"RESPONSE":"AVAILABLE"}"#, "WORKERS_UUID"),
            (r#"{"response":"available","workers_uuid":7}"#, "WORKERS_UUID"),
            ("sorry", "not a JSON object"),
            ("[]", "not a JSON object"),
        ] {
            assert!(wrong(line).is_some_and(|found| found.contains(why)), "{line}: {:?}", wrong(line));
        }
        for line in [r#"{"type":"hello"}"#, r#"{"TASK":"DANCE"}"#, r#"{"WORKER":"ALIVE"}"#] {
            assert_eq!(wrong(line), None, "{line}");
        }
    }

    #[test]
    fn the_first_message_uses_the_configured_form() {
        let older = r#"{"TASK":"WORKER_REQUEST","REQUESTOR_INFO":{"ip":"10.0.0.1","port":8000,"needed":2},"WORKERS_NEEDED":2,"SERVER_UUID":"A"}"#;
        let envelope = r#"{"type":"request_help","request_id":"r","payload":{"master_id":"A","current_load":150,"capacity":100,"workers_needed":2,"master_address":"10.0.0.1:8000","master_host":"10.0.0.1","master_port":8000,"host":"10.0.0.1","port":8000,"master_uuid":"A","MASTER_ID":"A","CURRENT_LOAD":150,"CAPACITY":100,"WORKERS_NEEDED":2,"MASTER_ADDRESS":"10.0.0.1:8000"}}"#;
        let old = Some(Dialect::Gen2025_2);
        let new = Some(Dialect::Gen2026_1);
        let older_form = Some(LoanForm::Older);
        let newer_form = Some(LoanForm::Envelope);
        for (opened_as, named, output) in [
            (None, None, envelope),
            (Some(Dialect::Native), None, envelope),
            (old, None, older),
            (old, newer_form, envelope),
            (new, older_form, older),
            (None, older_form, older),
        ] {
            assert_eq!(
                LoanHarness::new(Edge::outbound(opened_as)).send(Some("r"), request(named)),
                output,
                "{opened_as:?} {named:?}"
            );
        }
        // If the envelope gets no answer, the request is repeated on the same link in the other form. The form of the
        // answer is remembered.
        let mut link = LoanHarness::new(Edge::outbound(None));
        assert_eq!(link.send(Some("r"), request(None)), envelope);
        assert_eq!(link.send(Some("r"), request(older_form)), older);
        assert_eq!(link.edge.spoken(), None);
        link.feed("{\"SERVER_UUID\":\"B\",\"RESPONSE\":\"UNAVAILABLE\"}\n");
        assert_eq!((link.take_summary(), link.edge.spoken()), (vec!["LoanAnswer".to_owned()], old));
        assert_eq!(link.send(Some("r"), request(None)), older);
        let release = Release { master: Some(id("A")), workers: vec![id("W")] };
        let output = LoanHarness::new(Edge::outbound(None)).send(Some("r"), Body::Release(Box::new(release)));
        assert_eq!(output, r#"{"SERVER_UUID":"A","TASK":"COMMAND_RELEASE","WORKERS_UUID":["W"]}"#);
        let completed = ReleaseAnswer { master: Some(id("B")), workers: vec![id("W")], completed: true };
        let output = LoanHarness::new(Edge::outbound(None)).send(None, Body::ReleaseAnswer(Box::new(completed)));
        assert_eq!(output, r#"{"SERVER_UUID":"B","RESPONSE":"RELEASE_COMPLETED","WORKERS_UUID":["W"]}"#);
    }

    #[test]
    fn a_move_command_uses_its_own_form_or_that_of_the_worker() {
        let redirect = r#"{"type":"command_redirect","request_id":"r","payload":{"new_master_address":"10.0.0.1:8000","new_master_host":"10.0.0.1","new_master_port":8000,"new_master_id":"A","new_master_uuid":"A","NEW_MASTER_ADDRESS":"10.0.0.1:8000","NEW_MASTER_HOST":"10.0.0.1","NEW_MASTER_PORT":8000}}"#;
        let release = r#"{"type":"command_release","request_id":"r","payload":{"original_master_address":"10.0.0.1:8000","return_to_master_host":"10.0.0.1","return_to_master_port":8000,"original_master_id":"A","original_master_uuid":"A","ORIGINAL_MASTER_ADDRESS":"10.0.0.1:8000","RETURN_TO_MASTER_HOST":"10.0.0.1","RETURN_TO_MASTER_PORT":8000}}"#;
        let old = Some(LoanForm::Older);
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{ALIVE}\n"));
        let mut send = |kind, dialect| link.send(Some("r"), move_command(kind, dialect));
        assert_eq!(
            send(MoveKind::Redirect, old),
            r#"{"TASK":"REDIRECT","SERVER_REDIRECT":{"ip":"10.0.0.1","port":8000}}"#
        );
        assert_eq!(send(MoveKind::Return, old), r#"{"TASK":"RETURN","SERVER_RETURN":{"ip":"10.0.0.1","port":8000}}"#);
        // A master that has used the draft form gets its commands in that form.
        for lower in [false, true] {
            let mut link = LoanHarness::new(Edge::inbound());
            let ask = r#"{"TASK":"WORKER_REQUEST","WORKERS_NEEDED":5}"#;
            link.feed(&format!("{}\n{ALIVE}\n", if lower { ask.to_ascii_lowercase() } else { ask.to_owned() }));
            let mut output_for = |kind| {
                let output_for = link.send(Some("r"), move_command(kind, old));
                let Ok(Message { body: Body::Move(read), .. }) = decode(output_for.as_bytes()) else {
                    panic!("{output_for}")
                };
                let Body::Move(command) = move_command(kind, old) else { panic!() };
                assert_eq!((read.kind, read.target), (kind, command.target), "{output_for}");
                output_for
            };
            let go = output_for(MoveKind::Redirect);
            let back = output_for(MoveKind::Return);
            if lower {
                assert_eq!(
                    go,
                    r#"{"task":"redirect","target_master":{"ip":"10.0.0.1","port":8000},"failover_list":[]}"#
                );
            } else {
                let expected =
                    r#"{"TASK":"REDIRECT","TARGET_MASTER":{"IP":"10.0.0.1","PORT":8000},"FAILOVER_LIST":[]}"#;
                assert_eq!(go, expected);
                let to = r#"{"IP":"10.0.0.1","PORT":8000}"#;
                assert_eq!(back, format!(r#"{{"TASK":"RETURN","TARGET_MASTER":{to},"HOME_MASTER":{to}}}"#));
            }
        }
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{ALIVE}\n"));
        assert_eq!(link.send(Some("r"), move_command(MoveKind::Redirect, None)), redirect);
        assert_eq!(link.send(Some("r"), move_command(MoveKind::Return, Some(LoanForm::Envelope))), release);
        let mut upper = LoanHarness::new(Edge::inbound());
        upper.feed("{\"TYPE\":\"REGISTER_TEMPORARY_WORKER\",\"PAYLOAD\":{\"WORKER_ID\":\"W\"}}\n").wait(250);
        assert!(upper.send(Some("r"), move_command(MoveKind::Return, None)).starts_with(
            r#"{"TYPE":"COMMAND_RELEASE","REQUEST_ID":"r","PAYLOAD":{"ORIGINAL_MASTER_ADDRESS":"10.0.0.1:8000""#
        ));
        // A command with native fields keeps them, whichever form the link uses.
        let native = NativeMove {
            owner: id("B"),
            epoch: Epoch { generation: 0, counter: 7 },
            loan_id: None,
            lease: None,
            stay: None,
            grace: None,
        };
        let Body::Move(command) = move_command(MoveKind::Redirect, old) else { panic!() };
        let output_for = link.send(None, Body::Move(Box::new(WorkerMove { native: Some(native), ..*command })));
        assert!(
            output_for.starts_with(r#"{"type":"command_redirect","SERVER_ID":"A","OWNER":"B","EPOCH":[0,7],"payload""#),
            "{output_for}"
        );
    }

    #[test]
    fn an_ack_carries_the_request_id_under_the_envelope_key() {
        let ack = || Body::StatusAck(Box::new(StatusAck { worker: Some(id("W")), attempt: None }));
        let mut link = LoanHarness::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(link.send(Some("r"), ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W","request_id":"r"}"#);
        assert_eq!(link.send(Some("r"), Body::NoTask), r#"{"TASK":"NO_TASK"}"#);
        assert_eq!(link.send(None, ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W"}"#);
        let mut upper = LoanHarness::new(Edge::inbound());
        upper.feed("{\"TYPE\":\"NOTIFY_WORKER_RETURNED\",\"REQUEST_ID\":\"r\",\"PAYLOAD\":{\"WORKER_ID\":\"W\"}}\n");
        assert_eq!(upper.send(Some("r"), ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W","REQUEST_ID":"r"}"#);
        let mut lower = LoanHarness::new(Edge::inbound());
        lower.feed("{\"worker\":\"alive\",\"worker_uuid\":\"W\"}\n").feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(lower.send(Some("r"), ack()), r#"{"status":"ack","worker_uuid":"W","request_id":"r"}"#);
        // On a link that has seen no 2026/1 envelope, the request ID is written as `ID` instead of `request_id`.
        assert_eq!(
            LoanHarness::new(Edge::inbound()).send(Some("r"), ack()),
            r#"{"STATUS":"ACK","ID":"r","WORKER_UUID":"W"}"#
        );
    }

    #[test]
    fn loan_messages_are_accepted_according_to_link_direction() {
        let lines = [
            ("LoanRequest", r#"{"type":"request_help","payload":{"master_id":"A"}}"#),
            ("LoanAnswer", r#"{"type":"response_rejected","payload":{"reason":"refused"}}"#),
            ("Move", r#"{"TASK":"REDIRECT","SERVER_REDIRECT":{"ip":"10.0.0.1","port":1}}"#),
            ("Release", r#"{"TASK":"COMMAND_RELEASE","WORKERS_UUID":["W"]}"#),
            ("ReleaseAnswer", r#"{"RESPONSE":"RELEASE_COMPLETED","WORKERS_UUID":["W"]}"#),
            ("Returned", r#"{"type":"notify_worker_returned","payload":{"worker_id":"W"}}"#),
            ("StatusAck", r#"{"STATUS":"ACK","request_id":"r"}"#),
            ("Loans", r#"{"TASK":"LOANS"}"#),
        ];
        let hears = |edge: fn() -> Edge| -> Vec<&str> {
            let understood = |(kind, line): &(&'static str, &str)| {
                let mut link = LoanHarness::new(edge());
                (link.feed(&format!("{line}\n")).take_summary() == [*kind]).then_some(*kind)
            };
            lines.iter().filter_map(understood).collect()
        };
        assert_eq!(hears(Edge::inbound), ["LoanRequest", "Move", "Release", "ReleaseAnswer", "Returned", "Loans"]);
        let all = ["LoanRequest", "LoanAnswer", "Move", "Release", "ReleaseAnswer", "Returned", "StatusAck", "Loans"];
        assert_eq!(hears(|| Edge::outbound(None)), [&all[..6], &all[7..]].concat());
        let works = || {
            let mut edge = Edge::outbound(None);
            let worker = id("W");
            let home = None;
            let owner = None;
            let listens = None;
            let registration = Registration { worker, home, owner, listens, wants_ack: false };
            edge.render(&Message::plain(Body::Register(Box::new(registration))), &mut Vec::new());
            edge
        };
        assert_eq!(hears(works), ["LoanAnswer", "Move", "Release", "ReleaseAnswer", "StatusAck", "Loans"]);
        let told = || {
            let mut edge = Edge::outbound(None);
            let returned = Returned { worker: id("W"), loan_id: None };
            edge.render(&Message::plain(Body::Returned(Box::new(returned))), &mut Vec::new());
            edge
        };
        assert_eq!(hears(told), all);
        // None of these lines is answered with an error.
        for (_, line) in lines {
            for mut link in
                [LoanHarness::new(Edge::inbound()), LoanHarness::new(Edge::outbound(None)), LoanHarness::new(works())]
            {
                assert_eq!(link.feed(&format!("{line}\n")).out, b"", "{line}");
            }
        }
    }

    #[test]
    fn a_lent_worker_names_its_lender_in_dialects_without_envelopes() {
        let registration = Registration {
            worker: id("W"),
            home: Some("10.0.0.2:8000".parse().unwrap()),
            owner: Some("B".to_owned()),
            listens: None,
            wants_ack: true,
        };
        let output = |opened_as| {
            LoanHarness::new(Edge::outbound(opened_as)).send(Some("r"), Body::Register(Box::new(registration.clone())))
        };
        assert_eq!(output(Some(Dialect::Gen2025_2)), r#"{"WORKER":"ALIVE","WORKER_UUID":"W","SERVER_UUID":"B"}"#);
        assert_eq!(
            output(None),
            r#"{"type":"register_temporary_worker","request_id":"r","payload":{"worker_id":"W","worker_uuid":"W","original_master_address":"10.0.0.2:8000","original_master_id":"B","WORKER_ID":"W","ORIGINAL_MASTER_ADDRESS":"10.0.0.2:8000"}}"#
        );
        // The answers of a third-party master to a registration are read as usual.
        let mut link = LoanHarness::new(Edge::outbound(None));
        link.send(Some("r"), Body::Register(Box::new(registration)));
        link.feed("{\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\",\"request_id\":\"r\"}\n{\"TASK\":\"QUERY\",\"USER\":1}\n{\"TASK\":\"NO_TASK\"}\n");
        assert_eq!(link.take_summary(), ["StatusAck", "Query", "NoTask"]);
    }

    proptest! {
        #[test]
        fn move_commands_and_registrations_round_trip_in_upper_case(command in worker_move(), registered in registration()) {
            for body in [Body::Move(Box::new(WorkerMove { registers: command.kind == MoveKind::Redirect, dialect: None, native: None, ..command })), Body::Register(Box::new(registered))] {
                let message = Message { id: RequestId::new("r\\\"x"), body };
                let mut out = Vec::new();
                let known = KnownForms { observed: Some(LoanForm::UpperEnvelope), opened_as: None, cycle: None };
                render(&message, known, &mut out);
                prop_assert!(out.starts_with(br#"{"TYPE":""#), "{}", String::from_utf8_lossy(&out));
                prop_assert_eq!(decode(&out), Ok(message), "{}", String::from_utf8_lossy(&out));
            }
        }

        #[test]
        fn no_line_makes_it_panic(mut line in proptest::collection::vec(any::<u8>(), 0..60)) {
            recase(&mut line, <[u8]>::make_ascii_uppercase, &["type"]);
        }
    }
}
