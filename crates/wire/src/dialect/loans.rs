//! Messages about loans on one link: chooses their form, and joins a registration with the ALIVE that follows it.
//!
//! ```text
//!   a request, or an order to a worker, that names a form     that form
//!   an answer, or a later message on the link                 the form that the link used last
//!   the first message on a link                               2025/2 if the link was opened in that dialect, else envelopes,
//!                                                             which native nodes speak, too
//! ```

use super::Decoded;
use super::cycle::Form;
use crate::decode::Shape;
use crate::encode::{Object, encode, loans as forms};
use crate::time::Time;
use crate::{Body, Dialect, LoanForm, Message, REGISTER_WAIT, Registration};

impl LoanForm {
    /// The form that the shape of a line shows. `None` if the line is not about loans.
    pub(super) fn of(shape: Shape) -> Option<LoanForm> {
        match shape {
            Shape::Envelope | Shape::UpperPayload => Some(LoanForm::Envelope),
            Shape::UpperEnvelope => Some(LoanForm::UpperEnvelope),
            Shape::Older => Some(LoanForm::Older),
            Shape::Draft => Some(LoanForm::Draft),
            Shape::LowerOlder => Some(LoanForm::LowerOlder),
            Shape::LowerDraft => Some(LoanForm::LowerDraft),
            Shape::Plain | Shape::Id | Shape::Uuid | Shape::Native | Shape::Upper | Shape::Lower => None,
        }
    }

    /// The same form with upper-case keys. Envelopes stay as they are.
    fn raised(self) -> LoanForm {
        match self {
            LoanForm::LowerOlder => LoanForm::Older,
            LoanForm::LowerDraft => LoanForm::Draft,
            form => form,
        }
    }

    fn lowered(self) -> LoanForm {
        match self {
            LoanForm::Older => LoanForm::LowerOlder,
            LoanForm::Draft => LoanForm::LowerDraft,
            form => form,
        }
    }
}

/// What is known of a link when a message is written to it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    /// The form of the messages about loans on this link so far.
    pub(super) shown: Option<LoanForm>,
    /// The dialect in which this node opened the link, if it was known.
    pub(super) told: Option<Dialect>,
    /// The form of the worker cycle on this link.
    pub(super) cycle: Option<Form>,
}

impl Known {
    /// The form of a message, which may name one itself (`named`).
    fn form(self, named: Option<LoanForm>) -> LoanForm {
        match (named, self.shown) {
            (Some(LoanForm::Envelope), Some(LoanForm::UpperEnvelope)) => LoanForm::UpperEnvelope,
            (Some(named), _) => named,
            (None, Some(shown)) => shown,
            (None, None) if self.told == Some(Dialect::Gen2025_2) => LoanForm::Older,
            (None, None) => LoanForm::Envelope,
        }
    }

    /// The form of an order to a worker. The worker's own letter case counts more than that of the master that asked
    /// for the worker.
    fn form_of_order(self, named: Option<LoanForm>) -> LoanForm {
        match (self.form(named), self.shown, self.cycle) {
            (LoanForm::Older, Some(shown), _) if shown.raised() == LoanForm::Draft => shown,
            (LoanForm::UpperEnvelope, None, Some(Form::Lower)) => LoanForm::Envelope,
            (form, None, Some(Form::Upper)) => form.raised(),
            (form, ..) => form,
        }
    }

    /// Whether the other side writes 2025/2 in lower case.
    fn is_lower(self) -> bool {
        match self.shown {
            Some(shown) => shown != shown.raised(),
            None => self.cycle == Some(Form::Lower),
        }
    }
}

/// Appends a message about loans, or an answer whose form depends on such a message. Returns its form.
///
/// Returns `None`, and appends nothing, for any other message.
pub(super) fn render(message: &Message, known: Known, out: &mut Vec<u8>) -> Option<LoanForm> {
    let start = out.len();
    let found = render_raised(message, known, out)?;
    let form = if known.is_lower() { found.lowered() } else { found };
    match form {
        LoanForm::UpperEnvelope => recase(&mut out[start..], <[u8]>::make_ascii_uppercase, &["type"]),
        LoanForm::LowerOlder | LoanForm::LowerDraft => {
            recase(&mut out[start..], <[u8]>::make_ascii_lowercase, &["task", "response", "status", "worker"]);
        }
        _ => {}
    }
    Some(form)
}

/// Like [`render`], but writes 2025/2 always in upper case. Returns a lower-case form only if the message or the link
/// has named it.
fn render_raised(message: &Message, known: Known, out: &mut Vec<u8>) -> Option<LoanForm> {
    let id = message.id.as_ref();
    let form = match &message.body {
        Body::LoanRequest(asked) => known.form(asked.dialect),
        Body::LoanAnswer(_) | Body::Register(_) => known.form(None),
        // Only envelopes can hold native fields.
        Body::Move(order) if order.native.is_some() => known.form_of_order(Some(LoanForm::Envelope)),
        Body::Move(order) => known.form_of_order(order.dialect),
        Body::Returned(_) => known.form(Some(LoanForm::Envelope)),
        Body::Release(_) | Body::ReleaseAnswer(_) => LoanForm::Older,
        _ => return answer(message, known, out),
    };
    match (&message.body, form.raised()) {
        (Body::LoanRequest(asked), LoanForm::Older | LoanForm::Draft) => forms::older_request(asked, None, out),
        (Body::LoanRequest(asked), _) => forms::loan_request(asked, id, out),
        (Body::LoanAnswer(answer), LoanForm::Older) => forms::older_answer(answer, id, out),
        (Body::LoanAnswer(answer), LoanForm::Draft) => forms::draft_answer(answer, id, out),
        (Body::LoanAnswer(answer), _) => forms::loan_answer(answer, id, out),
        (Body::Move(order), LoanForm::Older) => forms::older_move(order, None, out),
        (Body::Move(order), LoanForm::Draft) => forms::draft_move(order, None, out),
        (Body::Move(order), _) => forms::worker_move(order, id, out),
        // In 2025/2, a borrowed worker sends an ALIVE that names its owner, and no registration.
        (Body::Register(registration), LoanForm::Older | LoanForm::Draft) => borrowed_alive(registration, out),
        (Body::Release(release), _) => forms::older_release(release, None, out),
        _ => encode(message, out),
    }
    Some(form)
}

/// Appends an answer to an envelope that is a line of the worker cycle.
///
/// An `ACK` has the request ID under the key of envelopes. The other answers have none.
fn answer(message: &Message, known: Known, out: &mut Vec<u8>) -> Option<LoanForm> {
    let form = known.shown.filter(|form| matches!(form, LoanForm::Envelope | LoanForm::UpperEnvelope))?;
    let id = message.id.as_ref()?;
    match &message.body {
        Body::StatusAck(ack) if ack.attempt.is_none() => {
            let mark = if form == LoanForm::UpperEnvelope { "REQUEST_ID" } else { "request_id" };
            let lower = known.cycle == Some(Form::Lower);
            let line = Object::begin(out);
            let line = if lower { line.text("status", "ack") } else { line.text("STATUS", "ACK") };
            let line = line.server(if lower { "worker_uuid" } else { "WORKER_UUID" }, ack.worker.as_ref());
            line.text(mark, id.as_str()).end();
        }
        Body::Query { .. } | Body::NoTask if known.cycle != Some(Form::Native) => {
            super::cycle::render(&Message::plain(message.body.clone()), known.cycle, out);
        }
        _ => return None,
    }
    Some(form)
}

fn borrowed_alive(registration: &Registration, out: &mut Vec<u8>) {
    let Registration { worker, home, owner, .. } = registration;
    let owner = owner.clone().or_else(|| home.as_ref().map(|home| home.to_string()));
    let line = Object::begin(out).text("WORKER", "ALIVE").worker_uuid(Some(worker));
    line.maybe("SERVER_UUID", owner.as_deref()).end();
}

/// Changes the letter case of all keys in a line, and of the values of the keys in `words`.
///
/// The line must be compact and have no escapes in its keys, as lines have that were just written.
pub(super) fn recase(line: &mut [u8], turn: fn(&mut [u8]), words: &[&str]) {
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
            turn(&mut line[begin..end]);
        }
        is_word = is_key && words.iter().any(|word| line[begin..end].eq_ignore_ascii_case(word.as_bytes()));
        at = (end + 1).min(line.len());
    }
}

/// Notes in a request for workers the form in which it came. The workers that are lent get their orders in the same
/// form.
pub(super) fn name_form(body: &mut Body, shape: Shape) {
    if let Body::LoanRequest(asked) = body {
        asked.dialect = LoanForm::of(shape).filter(|form| *form != LoanForm::Envelope);
    }
}

/// A registration that is held back, because an ALIVE may follow it.
#[derive(Debug)]
pub(super) struct Held {
    /// The registration. Once that was handed on: the message that came after it, which had to wait.
    decoded: Decoded,
    /// The time at which it is handed on, if nothing follows it.
    until: Time,
}

impl Held {
    /// Whether `decoded` is a registration, which must be held back.
    pub(super) fn is_due(decoded: &Decoded) -> bool {
        matches!(decoded, Decoded::Message(Message { body: Body::Register(_), .. }))
    }

    /// When [`give_up`] must hand on the registration.
    pub(super) fn until(&self) -> Time {
        self.until
    }
}

/// Takes the next message, and returns what to hand on now.
///
/// A registration is held back. An ALIVE of the same worker replaces it, and takes over its fields. Any other message
/// is handed on after it.
pub(super) fn look_ahead(held: &mut Option<Box<Held>>, mut decoded: Decoded, now: Time) -> Option<Decoded> {
    let first = give_up(held);
    let passes = match &first {
        None => !Held::is_due(&decoded),
        // If the connection is being closed, nobody could answer the registration any more.
        Some(first) => matches!(decoded, Decoded::Close(_)) || merge(first, &mut decoded),
    };
    if passes {
        return Some(decoded);
    }
    let until = if Held::is_due(&decoded) { now + REGISTER_WAIT } else { now };
    *held = Some(Box::new(Held { decoded, until }));
    first
}

/// The message that came after a registration, once the registration was handed on.
pub(super) fn after(held: &mut Option<Box<Held>>) -> Option<Decoded> {
    held.take_if(|held| !Held::is_due(&held.decoded)).map(|held| held.decoded)
}

/// Hands on a registration that nothing has followed.
pub(super) fn give_up(held: &mut Option<Box<Held>>) -> Option<Decoded> {
    held.take().map(|held| held.decoded).filter(Held::is_due)
}

/// Adds the fields of the registration in `first` to `second`, if that is an ALIVE of the same worker. Returns whether
/// it is.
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

    /// An edge, its clock, and what it has handed on.
    struct Link {
        edge: Edge,
        now: Time,
        heard: Vec<Decoded>,
        out: Vec<u8>,
    }

    impl Link {
        fn new(edge: Edge) -> Link {
            Link { edge, now: Time::ZERO, heard: Vec::new(), out: Vec::new() }
        }

        fn prepared() -> Prepared {
            Prepared::new(&id("ME"))
        }

        fn feed(&mut self, text: &str) -> &mut Link {
            let mut input = text.as_bytes();
            while let Some(decoded) = self.edge.poll(&Link::prepared(), &mut input, self.now, &mut self.out) {
                self.act(decoded);
            }
            self
        }

        fn act(&mut self, decoded: Decoded) {
            if let Decoded::Message(Message { id: mark, body: Body::Heartbeat(_) }) = &decoded {
                let answer = Body::HeartbeatAnswer(HeartbeatAnswer { server_id: id("ME"), presence: None });
                self.edge.render(&Message { id: mark.clone(), body: answer }, &mut self.out);
            }
            self.heard.push(decoded);
        }

        fn wait(&mut self, millis: u64) -> &mut Link {
            self.now = self.now + Duration::from_millis(millis);
            while let Some(decoded) = self.edge.expire(&Link::prepared(), self.now, &mut self.out) {
                self.act(decoded);
            }
            self
        }

        fn finish(&mut self) -> &mut Link {
            while let Some(decoded) = self.edge.finish(&Link::prepared(), self.now, &mut self.out) {
                self.act(decoded);
            }
            self
        }

        fn say(&mut self, mark: Option<&str>, body: Body) -> String {
            self.out.clear();
            self.edge.render(&Message { id: mark.and_then(RequestId::new), body }, &mut self.out);
            let said = String::from_utf8(std::mem::take(&mut self.out)).unwrap();
            said.strip_suffix('\n').map(str::to_owned).unwrap_or(said)
        }

        /// What the edge has handed on, in short.
        fn words(&mut self) -> Vec<String> {
            let word = |decoded: Decoded| match decoded {
                Decoded::Message(Message { body: Body::WorkerAlive(alive), .. }) => {
                    format!("ALIVE of {:?}", alive.owner.as_deref().unwrap_or_default())
                }
                Decoded::Message(message) => format!("{:?}", message.body).split(['(', ' ']).next().unwrap().to_owned(),
                other => format!("{other:?}").split(['(', ' ']).next().unwrap().to_owned(),
            };
            std::mem::take(&mut self.heard).into_iter().map(word).collect()
        }
    }

    const REGISTER: &str = r#"{"type":"register_temporary_worker","request_id":"r","payload":{"worker_id":"W","original_master_address":"10.0.0.2:8000"}}"#;
    const ALIVE: &str = r#"{"WORKER":"ALIVE","WORKER_UUID":"W"}"#;
    const BARE: &str = r#"{"TASK":"HEARTBEAT"}"#;

    #[test]
    fn an_edge_without_loans_owns_nothing_for_them() {
        assert!(size_of::<Edge>() <= 96, "{}", size_of::<Edge>());
    }

    #[test]
    fn alive_right_behind_a_registration_takes_its_place_and_what_it_said() {
        for pause in [0, 249] {
            let mut link = Link::new(Edge::inbound());
            link.feed(&format!("{REGISTER}\n"));
            assert_eq!(link.heard, [], "it waits");
            assert_eq!(link.edge.deadline(), Some(Time::ZERO + REGISTER_WAIT));
            assert!(link.edge.heap_bytes() > 0);
            link.wait(pause).feed(&format!("{ALIVE}\n"));
            assert_eq!(link.words(), [r#"ALIVE of "10.0.0.2:8000""#]);
            assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        }
        let named = REGISTER.replace(r#""}}"#, r#"","original_master_id":"B","worker_address":"10.0.0.3:9"}}"#);
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{named}\n{ALIVE}\n"));
        let Some(Decoded::Message(Message { body: Body::WorkerAlive(alive), .. })) = link.heard.first() else {
            panic!()
        };
        assert_eq!(alive.owner.as_deref(), Some("B"));
        assert_eq!(alive.listens.as_ref().map(|at| at.port), Some(9));
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{named}\n{}\n", ALIVE.replace("}", r#","SERVER_UUID":"C"}"#)));
        assert_eq!(link.words(), [r#"ALIVE of "C""#], "what it says itself goes before");
        // The last line may have no newline.
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n{ALIVE}")).wait(99);
        assert_eq!(link.heard, []);
        link.wait(1);
        assert_eq!(link.words(), [r#"ALIVE of "10.0.0.2:8000""#]);
    }

    #[test]
    fn a_registration_that_nothing_follows_is_handed_on_and_so_is_what_is_no_part_of_it() {
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(link.words(), ["Register"]);
        assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        link.feed(&format!("{ALIVE}\n"));
        assert_eq!(link.words(), [r#"ALIVE of """#], "too late");

        link.feed(&format!("{REGISTER}\n")).finish();
        assert_eq!(link.words(), ["Register"], "the stream has ended");
        let other = ALIVE.replace("\"W\"", "\"V\"");
        link.feed(&format!("{REGISTER}\n{other}\n"));
        assert_eq!(link.words(), ["Register", r#"ALIVE of """#], "another worker");
        link.feed(&format!("{REGISTER}\n{REGISTER}\n{ALIVE}\n"));
        assert_eq!(link.words(), ["Register", r#"ALIVE of "10.0.0.2:8000""#]);
        link.feed(&format!("{REGISTER}\n{BARE}\n{BARE}\n"));
        assert_eq!(link.words(), ["Register", "Heartbeat"], "its answer comes before that of the heartbeat");
        assert_eq!(link.edge.take_heartbeats(), 1, "the next is answered at the edge again");
        link.feed(&format!("{REGISTER}\nx\n"));
        assert_eq!(link.words(), ["Register", "Refused"], "and before an error");
        link.feed(&format!("{REGISTER}\n{{\"type\":\"x\"}}\n"));
        assert_eq!(link.words(), ["Register", "Ignored"]);
        let long = "x".repeat(crate::MAX_LINE_BYTES + 1);
        link.feed(&format!("{REGISTER}\n{long}\n"));
        assert_eq!(link.words(), ["Close"]);
        assert_eq!((link.edge.deadline(), link.edge.heap_bytes()), (None, 0));
        let mut ours = Link::new(Edge::outbound(None));
        ours.feed(&format!("{REGISTER}\n"));
        assert_eq!(ours.words(), ["Stray"], "on a link that this node opened");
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

    fn order(kind: MoveKind, dialect: Option<LoanForm>) -> Body {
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
        for (line, mark, yes, no) in [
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
            let mut link = Link::new(Edge::inbound());
            link.feed(&format!("{line}\n"));
            assert_eq!(link.words(), ["LoanRequest"], "{line}");
            assert_eq!((link.say(mark, accept()).as_str(), link.say(mark, reject()).as_str()), (yes, no));
        }
    }

    #[test]
    fn a_request_that_cannot_be_read_is_refused_in_the_form_in_which_it_came() {
        for (line, mark, refusal) in [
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
            let mut link = Link::new(Edge::inbound());
            link.feed(&format!(
                "{line}
"
            ));
            let Some(Decoded::Ignored { refusal: Some(answer), .. }) = link.heard.first() else {
                panic!("{line}: {:?}", link.heard)
            };
            assert_eq!(answer.id.as_ref().map(RequestId::as_str), mark, "{line}");
            let body = answer.body.clone();
            assert_eq!(link.say(mark, body), refusal, "{line}");
            let mut ours = Link::new(Edge::outbound(None));
            ours.feed(&format!("{line}\n"));
            assert_eq!(
                (ours.words(), ours.out.len()),
                (vec!["Stray".to_owned()], 0),
                "nobody answers on a link of his own"
            );
        }
        let mut link = Link::new(Edge::inbound());
        for line in [
            r#"{"type":"request_help","type":"x"}"#,
            r#"{"type":"notify_worker_returned"}"#,
            r#"{"TASK":"COMMAND_RELEASE"}"#,
        ] {
            link.feed(&format!("{line}\n"));
        }
        assert_eq!(link.heard.len(), 3);
        assert!(
            link.heard.iter().all(|heard| matches!(heard, Decoded::Ignored { refusal: None, .. })),
            "{:?}",
            link.heard
        );
    }

    #[test]
    fn an_answer_that_cannot_be_read_is_told_from_what_is_none() {
        let mut link = Link::new(Edge::outbound(None));
        let mut wrong = |line: &str| {
            link.feed(&format!("{line}\n"));
            match link.heard.pop() {
                Some(Decoded::Stray { wrong, .. }) => wrong,
                other => panic!("{line}: {other:?}"),
            }
        };
        for (line, why) in [
            (r#"{"type":"response_accepted","request_id":"r","payload":{}}"#, "workers_offered"),
            (r#"{"type":"response_rejected","payload":{"reason":7.5,"reason":1}}"#, "twice"),
            (r#"{"RESPONSE":"AVAILABLE"}"#, "WORKERS_UUID"),
            (r#"{"response":"available","workers_uuid":7}"#, "WORKERS_UUID"),
            ("sorry", "no JSON object"),
            ("[]", "no JSON object"),
        ] {
            assert!(wrong(line).is_some_and(|found| found.contains(why)), "{line}: {:?}", wrong(line));
        }
        for line in [r#"{"type":"hello"}"#, r#"{"TASK":"DANCE"}"#, r#"{"WORKER":"ALIVE"}"#] {
            assert_eq!(wrong(line), None, "{line}");
        }
    }

    #[test]
    fn who_speaks_first_does_so_in_the_form_that_it_was_told() {
        let older = r#"{"TASK":"WORKER_REQUEST","REQUESTOR_INFO":{"ip":"10.0.0.1","port":8000,"needed":2},"WORKERS_NEEDED":2,"SERVER_UUID":"A"}"#;
        let envelope = r#"{"type":"request_help","request_id":"r","payload":{"master_id":"A","current_load":150,"capacity":100,"workers_needed":2,"master_address":"10.0.0.1:8000","master_host":"10.0.0.1","master_port":8000,"host":"10.0.0.1","port":8000,"master_uuid":"A","MASTER_ID":"A","CURRENT_LOAD":150,"CAPACITY":100,"WORKERS_NEEDED":2,"MASTER_ADDRESS":"10.0.0.1:8000"}}"#;
        let old = Some(Dialect::Gen2025_2);
        let new = Some(Dialect::Gen2026_1);
        let older_form = Some(LoanForm::Older);
        let newer_form = Some(LoanForm::Envelope);
        for (told, named, said) in [
            (None, None, envelope),
            (Some(Dialect::Native), None, envelope),
            (old, None, older),
            (old, newer_form, envelope),
            (new, older_form, older),
            (None, older_form, older),
        ] {
            assert_eq!(Link::new(Edge::outbound(told)).say(Some("r"), request(named)), said, "{told:?} {named:?}");
        }
        // If the envelope gets no answer, the same link is asked in the other form. The form of the answer is
        // remembered.
        let mut link = Link::new(Edge::outbound(None));
        assert_eq!(link.say(Some("r"), request(None)), envelope);
        assert_eq!(link.say(Some("r"), request(older_form)), older);
        assert_eq!(link.edge.spoken(), None);
        link.feed("{\"SERVER_UUID\":\"B\",\"RESPONSE\":\"UNAVAILABLE\"}\n");
        assert_eq!((link.words(), link.edge.spoken()), (vec!["LoanAnswer".to_owned()], old));
        assert_eq!(link.say(Some("r"), request(None)), older);
        let release = Release { master: Some(id("A")), workers: vec![id("W")] };
        let said = Link::new(Edge::outbound(None)).say(Some("r"), Body::Release(Box::new(release)));
        assert_eq!(said, r#"{"SERVER_UUID":"A","TASK":"COMMAND_RELEASE","WORKERS_UUID":["W"]}"#);
        let completed = ReleaseAnswer { master: Some(id("B")), workers: vec![id("W")], completed: true };
        let said = Link::new(Edge::outbound(None)).say(None, Body::ReleaseAnswer(Box::new(completed)));
        assert_eq!(said, r#"{"SERVER_UUID":"B","RESPONSE":"RELEASE_COMPLETED","WORKERS_UUID":["W"]}"#);
    }

    #[test]
    fn an_order_has_the_form_that_it_names_or_that_its_worker_has_shown() {
        let redirect = r#"{"type":"command_redirect","request_id":"r","payload":{"new_master_address":"10.0.0.1:8000","new_master_host":"10.0.0.1","new_master_port":8000,"new_master_id":"A","new_master_uuid":"A","NEW_MASTER_ADDRESS":"10.0.0.1:8000","NEW_MASTER_HOST":"10.0.0.1","NEW_MASTER_PORT":8000}}"#;
        let release = r#"{"type":"command_release","request_id":"r","payload":{"original_master_address":"10.0.0.1:8000","return_to_master_host":"10.0.0.1","return_to_master_port":8000,"original_master_id":"A","original_master_uuid":"A","ORIGINAL_MASTER_ADDRESS":"10.0.0.1:8000","RETURN_TO_MASTER_HOST":"10.0.0.1","RETURN_TO_MASTER_PORT":8000}}"#;
        let old = Some(LoanForm::Older);
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{ALIVE}\n"));
        let mut say = |kind, dialect| link.say(Some("r"), order(kind, dialect));
        assert_eq!(
            say(MoveKind::Redirect, old),
            r#"{"TASK":"REDIRECT","SERVER_REDIRECT":{"ip":"10.0.0.1","port":8000}}"#
        );
        assert_eq!(say(MoveKind::Return, old), r#"{"TASK":"RETURN","SERVER_RETURN":{"ip":"10.0.0.1","port":8000}}"#);
        // A master that has used the form of the drafts gets its orders in that form.
        for lower in [false, true] {
            let mut link = Link::new(Edge::inbound());
            let ask = r#"{"TASK":"WORKER_REQUEST","WORKERS_NEEDED":5}"#;
            link.feed(&format!("{}\n{ALIVE}\n", if lower { ask.to_ascii_lowercase() } else { ask.to_owned() }));
            let mut said = |kind| {
                let said = link.say(Some("r"), order(kind, old));
                let Ok(Message { body: Body::Move(read), .. }) = decode(said.as_bytes()) else { panic!("{said}") };
                let Body::Move(order) = order(kind, old) else { panic!() };
                assert_eq!((read.kind, read.target), (kind, order.target), "{said}");
                said
            };
            let go = said(MoveKind::Redirect);
            let back = said(MoveKind::Return);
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
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{ALIVE}\n"));
        assert_eq!(link.say(Some("r"), order(MoveKind::Redirect, None)), redirect);
        assert_eq!(link.say(Some("r"), order(MoveKind::Return, Some(LoanForm::Envelope))), release);
        let mut upper = Link::new(Edge::inbound());
        upper.feed("{\"TYPE\":\"REGISTER_TEMPORARY_WORKER\",\"PAYLOAD\":{\"WORKER_ID\":\"W\"}}\n").wait(250);
        assert!(upper.say(Some("r"), order(MoveKind::Return, None)).starts_with(
            r#"{"TYPE":"COMMAND_RELEASE","REQUEST_ID":"r","PAYLOAD":{"ORIGINAL_MASTER_ADDRESS":"10.0.0.1:8000""#
        ));
        // Native fields are never lost.
        let native = NativeMove {
            owner: id("B"),
            epoch: Epoch { generation: 0, counter: 7 },
            loan_id: None,
            lease: None,
            stay: None,
            grace: None,
        };
        let Body::Move(order) = order(MoveKind::Redirect, old) else { panic!() };
        let said = link.say(None, Body::Move(Box::new(WorkerMove { native: Some(native), ..*order })));
        assert!(
            said.starts_with(r#"{"type":"command_redirect","SERVER_ID":"A","OWNER":"B","EPOCH":[0,7],"payload""#),
            "{said}"
        );
    }

    #[test]
    fn an_acknowledgement_bears_the_mark_as_envelopes_do() {
        let ack = || Body::StatusAck(Box::new(StatusAck { worker: Some(id("W")), attempt: None }));
        let mut link = Link::new(Edge::inbound());
        link.feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(link.say(Some("r"), ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W","request_id":"r"}"#);
        assert_eq!(link.say(Some("r"), Body::NoTask), r#"{"TASK":"NO_TASK"}"#);
        assert_eq!(link.say(None, ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W"}"#);
        let mut upper = Link::new(Edge::inbound());
        upper.feed("{\"TYPE\":\"NOTIFY_WORKER_RETURNED\",\"REQUEST_ID\":\"r\",\"PAYLOAD\":{\"WORKER_ID\":\"W\"}}\n");
        assert_eq!(upper.say(Some("r"), ack()), r#"{"STATUS":"ACK","WORKER_UUID":"W","REQUEST_ID":"r"}"#);
        let mut lower = Link::new(Edge::inbound());
        lower.feed("{\"worker\":\"alive\",\"worker_uuid\":\"W\"}\n").feed(&format!("{REGISTER}\n")).wait(250);
        assert_eq!(lower.say(Some("r"), ack()), r#"{"status":"ack","worker_uuid":"W","request_id":"r"}"#);
        // On a link without envelopes, the request ID has the native key.
        assert_eq!(Link::new(Edge::inbound()).say(Some("r"), ack()), r#"{"STATUS":"ACK","ID":"r","WORKER_UUID":"W"}"#);
    }

    #[test]
    fn who_may_say_what_on_which_link() {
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
                let mut link = Link::new(edge());
                (link.feed(&format!("{line}\n")).words() == [*kind]).then_some(*kind)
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
        // No error answers any of these lines.
        for (_, line) in lines {
            for mut link in [Link::new(Edge::inbound()), Link::new(Edge::outbound(None)), Link::new(works())] {
                assert_eq!(link.feed(&format!("{line}\n")).out, b"", "{line}");
            }
        }
    }

    #[test]
    fn a_borrowed_worker_of_ours_says_whose_it_is_where_envelopes_are_not_known() {
        let registration = Registration {
            worker: id("W"),
            home: Some("10.0.0.2:8000".parse().unwrap()),
            owner: Some("B".to_owned()),
            listens: None,
            wants_ack: true,
        };
        let said =
            |told| Link::new(Edge::outbound(told)).say(Some("r"), Body::Register(Box::new(registration.clone())));
        assert_eq!(said(Some(Dialect::Gen2025_2)), r#"{"WORKER":"ALIVE","WORKER_UUID":"W","SERVER_UUID":"B"}"#);
        assert_eq!(
            said(None),
            r#"{"type":"register_temporary_worker","request_id":"r","payload":{"worker_id":"W","worker_uuid":"W","original_master_address":"10.0.0.2:8000","original_master_id":"B","WORKER_ID":"W","ORIGINAL_MASTER_ADDRESS":"10.0.0.2:8000"}}"#
        );
        // The answers of a foreign master to a registration are read as usual.
        let mut link = Link::new(Edge::outbound(None));
        link.say(Some("r"), Body::Register(Box::new(registration)));
        link.feed("{\"STATUS\":\"ACK\",\"WORKER_UUID\":\"W\",\"request_id\":\"r\"}\n{\"TASK\":\"QUERY\",\"USER\":1}\n{\"TASK\":\"NO_TASK\"}\n");
        assert_eq!(link.words(), ["StatusAck", "Query", "NoTask"]);
    }

    proptest! {
        #[test]
        fn an_order_and_a_registration_say_the_same_in_upper_case(order in worker_move(), comer in registration()) {
            for body in [Body::Move(Box::new(WorkerMove { registers: order.kind == MoveKind::Redirect, dialect: None, native: None, ..order })), Body::Register(Box::new(comer))] {
                let message = Message { id: RequestId::new("r\\\"x"), body };
                let mut out = Vec::new();
                let known = Known { shown: Some(LoanForm::UpperEnvelope), told: None, cycle: None };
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
