//! The checker as the neighbours and the collector of a master that lends and borrows.

use std::rc::Rc;
use std::slice::from_ref;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::MOMENT;
use super::catalogue::{IDENTITY, envelope, located, now_ms, number, own_master, pick, reply, text, worker_of};
use super::master::{dial, drain, enrol, register, submit};
use super::talk::{Call, PLACE, Talk, answer_plainly, arrival, is_refusal, payload, reason, same};
use crate::check::{Outcome, Run, differs, failed, not_applicable, not_reached, require, within};
use crate::socket::{Server, lock};

/// A little more than a lender refuses an asker after its last request.
const COOL_DOWN: Duration = Duration::from_millis(5500);
/// A little more than three samples of the queue.
const SAMPLES: Duration = Duration::from_millis(3500);

pub(super) fn new_loan(worker: &Value, home: &Value, target: &Value, epoch: u64) -> Value {
    let label = format!("{}_loan_{:06}", text(&home["node_label"]), epoch.div_ceil(2) % 1_000_000);
    json!({"loan_id": Uuid::new_v4(), "loan_label": label, "worker": pick(worker, IDENTITY, json!({})),
        "home_master": home, "target_master": target, "assignment_epoch": epoch})
}

pub(super) fn release(loan: &Value) -> Value {
    let order = pick(loan, PLACE, json!({"reason": "load_normalized"}));
    envelope("command_release", &loan["target_master"], &loan["worker"], order)
}

/// The payload of `notify_worker_returned`.
fn notice(loan: &Value) -> Value {
    let epoch = number(&loan["assignment_epoch"]) + 1;
    pick(loan, "loan_id loan_label worker", json!({"assignment_epoch": epoch, "loan_state": "closed"}))
}

#[derive(Default)]
struct Mood {
    /// The next request for help is left to the case.
    is_asked: bool,
    is_dead: bool,
    /// The payload of `loan_status` for its latest loan.
    status: Value,
}

/// A master that the checker plays. It answers in the background, between the cases too.
struct Neighbour {
    me: Value,
    server: Server,
    mood: Arc<Mutex<Mood>>,
}

impl Neighbour {
    fn open(run: &Run, index: usize) -> Outcome<Neighbour> {
        let shared = Arc::new(Mutex::new(Mood::default()));
        let (mood, ip) = (shared.clone(), run.connect()?.local().ip());
        let server = run.listen(run.options.neighbours.get(index).copied(), move |link, got| {
            let (mut mood, mut got) = (lock(&shared), got.clone());
            let is_known = got["payload"]["loan_id"] == mood.status["loan_id"];
            got["destination"] = own_master(index);
            match text(&got["type"]) {
                "request_help" if std::mem::take(&mut mood.is_asked) => return false,
                _ if mood.is_dead => link.close(),
                "get_loan_status" if is_known => link.send(&reply(&got, "loan_status", mood.status.clone())),
                "confirm_loan" if is_known && mood.status["loan_state"] == "committed" => {
                    link.send(&reply(&got, "loan_committed", pick(&mood.status, "loan loan_state", json!({}))));
                }
                _ => answer_plainly(link, &got),
            }
            got["version"].is_null() || got["type"] == "request_help" || text(&got["type"]).starts_with("task_")
        })?;
        let ip = Some(server.address.ip()).filter(|it| !it.is_unspecified()).unwrap_or(ip);
        Ok(Neighbour {
            me: located(&own_master(index), &Address::of((ip, server.address.port()).into())),
            server,
            mood,
        })
    }

    /// Both neighbours, if the master accepts the first.
    fn both(run: &Run) -> Outcome<Rc<[Neighbour; 2]>> {
        let both = run.keep(|| Ok([Neighbour::open(run, 0)?, Neighbour::open(run, 1)?]))?;
        both[0].introduce(run).map(|()| both)
    }

    fn introduce(&self, run: &Run) -> Outcome {
        let got = self.ask(run, "get_loan_status", json!({"loan_id": Uuid::new_v4()}))?;
        require(!reason(&got).contains("identity_conflict"), not_reached("ct-stranger").with(&self.me["node_label"]))?;
        same(&payload(&got, "loan_status")?, &json!({"loan_state": "unknown"}), "loan_state")
    }

    fn ask(&self, run: &Run, kind: &str, payload: Value) -> Outcome<Value> {
        dial(run, &self.me)?.ask(kind, payload)
    }

    fn hear(&self, run: &Run, kinds: &str, loan: &Value) -> Outcome<Call> {
        let is_about = |payload: &Value| payload.get("loan").unwrap_or(payload)["loan_id"] == loan["loan_id"];
        let is_it = |got: &Value| kinds.split('/').any(|kind| got["type"] == kind) && is_about(&got["payload"]);
        arrival(run, &self.server, run.options.wait, is_it)?.ok_or(failed("ct-not-sent").with(kinds))
    }

    /// Fills the master's queue, and waits until it asks for help.
    fn saturate(&self, run: &Run) -> Outcome<Call> {
        lock(&self.mood).is_asked = true;
        let call = submit(run, 40).map(|_| self.hear(run, "request_help", &Value::Null));
        lock(&self.mood).is_asked = false;
        call?.map_err(|_| not_reached("ct-never-asks"))
    }
}

fn ask_for_help(run: &Run, me: &Value, load: u64) -> Outcome<Value> {
    dial(run, me)?.ask("request_help", json!({"requester_master": me, "workers_needed": 1, "tasks_pending": load}))
}

/// Keeps the queue empty and the workers alive.
fn idle(workers: &[Talk], time: Duration) -> Outcome {
    within(time, || drain(workers).map(|_| sleep(MOMENT)).map(|()| None::<()>)).map(drop)
}

/// An offer of the checked master, to which the checker has added two idle workers.
pub(super) struct Lending<'a> {
    run: &'a Run,
    askers: Rc<[Neighbour; 2]>,
    workers: [Talk<'a>; 2],
    loan: Value,
    reserved: Duration,
}

impl<'a> Lending<'a> {
    pub(super) fn play(run: &'a Run, case: fn(&mut Self) -> Outcome) -> Outcome {
        let (askers, workers) = (Neighbour::both(run)?, [enrol(run, 0)?, enrol(run, 1)?]);
        let mut lending = Lending { run, askers, workers, loan: Value::Null, reserved: Duration::ZERO };
        let outcome = lending.offer().and_then(|()| case(&mut lending));
        lending.cancel(0, &lending.loan);
        outcome
    }

    fn cancel(&self, asker: usize, loan: &Value) {
        loan.get("loan_id").map(|id| self.askers[asker].ask(self.run, "cancel_loan", json!({"loan_id": id})));
    }

    fn offer(&mut self) -> Outcome {
        let (me, mut why) = (&self.askers[0].me, String::new());
        for (round, rest) in [Duration::ZERO, MOMENT, COOL_DOWN, COOL_DOWN].into_iter().enumerate() {
            idle(&self.workers, rest)?;
            let is_modest = round == 3 && why == "high_load";
            let got = ask_for_help(self.run, me, if is_modest { 1 } else { 20 })?;
            why = reason(&got);
            require(
                !why.contains("identity_conflict"),
                not_reached("ct-spelling").with(pick(me, "host port", json!({}))),
            )?;
            if got["type"] != "response_rejected" {
                let offer = payload(&got, "response_accepted")?;
                self.loan = offer["loan"].clone();
                self.reserved = Duration::from_millis(number(&offer["reservation_timeout_ms"]).min(60_000));
                require(!is_modest, failed("ct-askers-load"))?;
                require(self.loan["target_master"]["node_id"] == me["node_id"], failed("ct-target"))?;
                same(&self.loan["target_master"], me, "host port")?;
                announced(self.run, &self.loan["home_master"], &got)?;
                return self.lent().map_or(Ok(()), |it| same(&self.loan, &notice(&it.place), "assignment_epoch"));
            }
        }
        let is_stuck = !self.loan.is_null() && why.contains("workers");
        Err(if is_stuck { failed("ct-not-free") } else { not_reached("ct-no-offer") }.with(why))
    }

    /// The offered worker, unless it is one of the master's real ones.
    fn lent(&self) -> Option<&Talk<'a>> {
        self.workers.iter().find(|it| it.me["node_id"] == self.loan["worker"]["node_id"])
    }

    fn confirmation(&self) -> Value {
        envelope("confirm_loan", &self.askers[0].me, &self.workers[0].other, pick(&self.loan, PLACE, json!({})))
    }

    fn send(&self, request: &Value) -> Outcome<Value> {
        dial(self.run, &self.askers[0].me)?.exchange(request)
    }

    fn confirm(&self, request: &Value) -> Outcome {
        same(&payload(&self.send(request)?, "loan_committed")?, &json!({"loan": self.loan}), "loan")
    }

    fn is(&self, state: &str) -> Outcome {
        let got = self.askers[0].ask(self.run, "get_loan_status", pick(&self.loan, "loan_id", json!({})))?;
        same(&payload(&got, "loan_status")?, &json!({"loan_state": state}), "loan_state")
    }

    /// The rest of a committed loan. `away` runs while the worker is gone, which then registers at home `returns` times.
    fn travel(&self, returns: usize, away: impl FnOnce() -> Outcome) -> Outcome {
        let (run, loan) = (self.run, &self.loan);
        let mut home = Vec::new();
        if let Some(worker) = self.lent() {
            // Some masters give the order only when the worker calls.
            worker.link.send(&worker.message("task_request", worker.place.clone()));
            same(&worker.hear("command_redirect")?["payload"], &json!({"loan": loan}), "loan")?;
            worker.link.close();
            away().unwrap_or_else(|finding| run.note(finding));
            for _ in 0..returns {
                let (talk, got) = register(run, &worker.me, loan)?;
                same(&payload(&got, "registration_ack")?, &notice(loan), "assignment_epoch")?;
                home.push(talk);
            }
        } else {
            let (link, _) = self.askers[0].hear(run, "register_temporary_worker", loan)?;
            away().unwrap_or_else(|finding| run.note(finding));
            link.send(&release(loan));
        }
        let told = self.askers[0].hear(run, "notify_worker_returned", loan).map_err(|_| failed("ct-no-notice"))?;
        same(&told.1["payload"], &notice(loan), "loan_label worker assignment_epoch").and(self.is("closed"))
    }

    pub(super) fn whole(&mut self) -> Outcome {
        self.confirm(&self.confirmation())?;
        self.travel(1, || self.is("committed"))
    }

    pub(super) fn two_askers(&mut self) -> Outcome {
        self.askers[1].introduce(self.run)?;
        let got = ask_for_help(self.run, &self.askers[1].me, 20)?;
        self.cancel(1, &got["payload"]["loan"]);
        require(!is_refusal(&got), not_reached("ct-no-offer").with(reason(&got)))?;
        require(got["payload"]["loan"]["worker"] != self.loan["worker"], failed("ct-offered-twice"))
    }

    pub(super) fn expiry(&mut self) -> Outcome {
        idle(&self.workers, self.reserved + 6 * MOMENT)?;
        let order = self.lent().map_or(Ok(None), |it| it.wait(MOMENT, |got| got["type"] == "command_redirect"))?;
        let has_expired = reason(&self.send(&self.confirmation())?).contains("reservation_expired");
        require(has_expired && order.is_none(), failed("ct-no-expiry"))?;
        self.is("expired").and_then(|()| self.offer())
    }

    pub(super) fn lost_answer(&mut self) -> Outcome {
        self.run.connect()?.send(&self.confirmation());
        sleep(MOMENT);
        self.is("committed").or_else(|_| self.confirm(&self.confirmation()))?;
        self.travel(1, || self.is("committed"))
    }

    pub(super) fn old_epoch(&mut self) -> Outcome {
        let (mut stale, right) = (self.confirmation(), self.confirmation());
        stale["payload"]["assignment_epoch"] = json!(number(&self.loan["assignment_epoch"]).saturating_sub(1));
        require(is_refusal(&self.send(&stale)?), failed("ct-old-epoch"))?;
        self.confirm(&right)?;
        self.travel(1, || self.confirm(&right))
    }

    pub(super) fn repeated_return(&mut self) -> Outcome {
        self.lent().ok_or(not_reached("ct-not-alone"))?;
        self.confirm(&self.confirmation())?;
        lock(&self.askers[0].mood).is_dead = true;
        let outcome = self.travel(2, || Ok(()));
        lock(&self.askers[0].mood).is_dead = false;
        outcome?;
        self.workers = [enrol(self.run, 0)?, enrol(self.run, 1)?];
        self.offer()
    }

    pub(super) fn reported(&mut self) -> Outcome {
        self.confirm(&self.confirmation())?;
        self.travel(1, || {
            let during = report(self.run, &[], |it| lists(it, &self.loan, "committed"))?;
            require(number(&during["workers_lent"]) > 0, failed("ct-counts"))
        })
    }

    pub(super) fn spelling(&mut self) -> Outcome {
        require(self.askers[0].me["host"] == "127.0.0.1", not_applicable("ct-one-spelling"))?;
        let got = ask_for_help(self.run, &pick(&json!({"host": "localhost"}), "host", self.askers[0].me.clone()), 20)?;
        self.cancel(0, &got["payload"]["loan"]);
        require(!is_refusal(&got), differs("ct-spelling").with("localhost"))
    }
}

/// Checks how the sender of `message` describes itself.
fn announced(run: &Run, master: &Value, message: &Value) -> Outcome {
    let host = text(&master["host"]);
    let is_local = (host == "localhost" || host.starts_with("127.")) && !run.options.target.ip().is_loopback();
    require(!is_local && !["", "0.0.0.0", "::"].contains(&host), failed("ct-own-address").with(host))?;
    same(master, &message["source"], IDENTITY)
}

/// Empties the queue for three samples, because a master may ask only once for each saturation.
fn calm(run: &Run) -> Outcome<Rc<[Neighbour; 2]>> {
    let (both, worker) = (Neighbour::both(run)?, [enrol(run, 0)?]);
    require(!run.options.neighbours.is_empty(), not_reached("ct-stranger").with(&both[0].me["node_label"]))?;
    drain(&worker).and_then(|_| idle(&worker, SAMPLES)).map(|()| both)
}

pub(super) fn thresholds(run: &Run) -> Outcome {
    let (both, start) = (calm(run)?, Instant::now());
    let ((link, request), took) = (both[0].saturate(run)?, start.elapsed());
    answer_plainly(&link, &request);
    drain(&[enrol(run, 0)?])?;
    require(took > SAMPLES / 2, differs("ct-hasty").with(took.as_millis()))
}

pub(super) fn recovery(run: &Run) -> Outcome {
    let (link, request) = calm(run)?[0].saturate(run)?;
    answer_plainly(&link, &request);
    let both = calm(run)?;
    let (link, _) = both[0].saturate(run)?;
    lock(&both[0].mood).is_dead = true;
    link.close();
    let works_on = enrol(run, 0).and_then(|worker| idle(&[worker], 4 * MOMENT));
    lock(&both[0].mood).is_dead = false;
    works_on.and_then(|()| borrow(run, Twist::None))
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Twist {
    None,
    LostAnswer,
    EarlyWorker,
    Reported,
}

pub(super) fn borrow(run: &Run, twist: Twist) -> Outcome {
    let lender = &calm(run)?[0];
    let before = (twist == Twist::Reported).then(|| report(run, &[], |_| true)).transpose()?;
    let (link, request) = lender.saturate(run)?;
    let (asker, worker) = (&request["payload"]["requester_master"], worker_of(&lender.me, 0));
    announced(run, asker, &request)?;
    // The master may remember this worker from an earlier check, so the epoch grows with the clock.
    let loan = new_loan(&worker, &lender.me, asker, now_ms() / 1000 % 1_000_000_000 * 2 + 1);
    let set = |state| lock(&lender.mood).status = pick(&loan, "loan_id", json!({"loan": loan, "loan_state": state}));
    let arrive = |guest: &Talk| guest.ask("register_temporary_worker", json!({"loan": loan}));
    let answer = |request: &Value, kind, body| pick(request, "request_id", envelope(kind, &lender.me, asker, body));
    set("offered");
    link.send(&answer(&request, "response_accepted", json!({"loan": loan, "reservation_timeout_ms": 15000})));
    let (link, confirmation) = lender.hear(run, "confirm_loan", &loan)?;
    same(&confirmation["payload"], &loan, PLACE)?;
    if twist == Twist::EarlyWorker && arrive(&dial(run, &worker)?).is_ok_and(|got| !is_refusal(&got)) {
        run.note(failed("ct-early-worker"));
    }
    set("committed");
    if twist == Twist::LostAnswer {
        link.close();
        lender.hear(run, "get_loan_status/confirm_loan", &loan)?;
    } else {
        link.send(&answer(&confirmation, "loan_committed", json!({"loan": loan, "loan_state": "committed"})));
    }
    sleep(MOMENT);
    let mut guest = dial(run, &worker)?;
    guest.place = loan.clone();
    let outcome = arrive(&guest).and_then(|welcome| stay(&guest, &welcome, before));
    guest.link.close();
    set("closed");
    let told = lender.ask(run, "notify_worker_returned", notice(&loan));
    outcome.and_then(|()| same(&payload(&told?, "return_ack")?, &loan, "loan_id"))
}

/// A borrowed worker, from the answer to its registration until its release. `before` is a report from before the loan.
fn stay(guest: &Talk, welcome: &Value, before: Option<Value>) -> Outcome {
    let (run, loan, mut done) = (guest.run, &guest.place, 0);
    require(!is_refusal(welcome), failed("ct-guest-refused").with(reason(welcome)))?;
    same(&payload(welcome, "registration_ack")?, loan, "assignment_epoch")?;
    if let Some(before) = before {
        let during = report(run, from_ref(guest), |it| lists(it, loan, "active")).map_err(|it| it.blocks())?;
        let has_grown = number(&during["workers_owned"]) > number(&before["workers_owned"]);
        require(number(&during["workers_received"]) > 0 && !has_grown, failed("ct-counts"))?;
    }
    let order = within(run.options.wait, || {
        // A request that crosses the release may be refused.
        let worked = drain(from_ref(guest)).map(|ids| done += ids.len());
        guest.wait(MOMENT, |got| got["type"] == "command_release")?.map_or(worked.map(|()| None), |it| Ok(Some(it)))
    });
    same(&order?.ok_or(failed("ct-no-release"))?["payload"], loan, PLACE)?;
    require(done > 0, not_reached("ct-not-alone"))
}

pub(super) struct Collector(Server);

pub(super) fn collector(run: &Run) -> Outcome<Rc<Collector>> {
    let at = run.options.supervisor.ok_or(not_reached("ct-no-report"))?;
    run.keep(|| run.listen(Some(at), |_, _| false).map(Collector))
}

/// The payload of the next report that `fits`. Keeps the workers alive meanwhile.
pub(super) fn report(run: &Run, workers: &[Talk], fits: impl Fn(&Value) -> bool) -> Outcome<Value> {
    let (collector, mut missing) = (collector(run)?, not_reached("ct-no-report"));
    std::iter::from_fn(|| collector.0.next(Duration::ZERO)).take(10_000).for_each(drop);
    let found = within(run.options.wait, || {
        workers.iter().try_for_each(Talk::beat)?;
        let got = arrival(run, &collector.0, 8 * MOMENT, |got| got["type"] == "performance_report")?;
        Ok(got.inspect(|_| missing = failed("ct-unlisted")).map(|it| it.1["payload"].clone()).filter(&fits))
    });
    found?.ok_or(missing)
}

fn lists(report: &Value, loan: &Value, state: &str) -> bool {
    let mut loans = report["loans"].as_array().into_iter().flatten();
    loans.any(|it| it["loan_id"] == loan["loan_id"] && it["loan_state"] == state)
}
