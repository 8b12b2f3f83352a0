//! The checker as the neighbours and the collector of a master that lends and borrows.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::slice::from_ref;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::MOMENT;
use super::catalogue::{
    IDENTITY, envelope, located, now_ms, number, own_master, pick, reply, text, validate, worker_of,
};
use super::master::{dial, drain, enrol, enrol_number, known, register, submit};
use super::talk::{Call, PLACE, Talk, answer_plainly, arrival, is_refusal, payload, reason, same};
use crate::check::{Outcome, PLAN_TIMEOUT, Run, differs, failed, not_applicable, not_reached, require, within};
use crate::socket::{Channel, Event, Heard, Server, lock};

/// A little more than a lender refuses an asker after its last request.
const COOL_DOWN: Duration = Duration::from_millis(5500);
/// A little more than three samples of the queue.
const SAMPLES: Duration = Duration::from_millis(3500);
/// How many reports are kept for the cases that wait.
const MAX_REPORTS: usize = 1000;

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
    /// When the latest request for help came.
    asked_at: Option<Instant>,
    /// The payload of `loan_status` for its latest loan.
    status: Value,
}

/// A master that the checker plays. It answers in the background, between the cases too.
struct Neighbour {
    me: Value,
    server: Server,
    mood: Arc<Mutex<Mood>>,
    /// When it last asked the checked master for help.
    has_asked: Cell<Option<Instant>>,
}

impl Neighbour {
    fn open(run: &Run, index: usize) -> Outcome<Neighbour> {
        let shared = Arc::new(Mutex::new(Mood::default()));
        let mood = shared.clone();
        let ip = run.connect()?.local().ip();
        let server = run.listen(run.options.neighbours.get(index).copied(), move |link, got| {
            let mut mood = lock(&shared);
            let mut got = got.clone();
            let is_known = got["payload"]["loan_id"] == mood.status["loan_id"];
            got["destination"] = own_master(index);
            if got["type"] == "request_help" {
                mood.asked_at = Some(Instant::now());
            }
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
            has_asked: Cell::default(),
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
        arrival(run, &self.server, run.patience(), is_it)?.ok_or(failed("ct-not-sent").with(kinds))
    }

    /// Fills the master's queue, and waits until it asks for help.
    fn saturate(&self, run: &Run) -> Outcome<Call> {
        lock(&self.mood).is_asked = true;
        // A slow master may ask before it has taken all tasks, and does not wait long for the answer.
        let call = submit(run, 40, || lock(&self.mood).is_asked).map(|_| self.hear(run, "request_help", &Value::Null));
        lock(&self.mood).is_asked = false;
        call?.map_err(|_| not_reached("ct-never-asks"))
    }

    /// Asks for help, under the address of `me`.
    fn ask_for_help(&self, run: &Run, me: &Value, load: u64) -> Outcome<Value> {
        self.has_asked.set(Some(Instant::now()));
        self.ask(run, "request_help", json!({"requester_master": me, "workers_needed": 1, "tasks_pending": load}))
    }

    /// Cancels the loan, if it is one.
    fn cancel(&self, run: &Run, loan: &Value) {
        loan.get("loan_id").map(|id| self.ask(run, "cancel_loan", json!({"loan_id": id})));
    }
}

/// Keeps the queue empty and the workers alive.
fn idle(workers: &[Talk], time: Duration) -> Outcome {
    within(time, || drain(workers).map(|_| sleep(MOMENT)).map(|()| None::<()>)).map(drop)
}

/// Lets other cases run as long as they `may_begin`. They leave this worker alone.
fn make_way(run: &Run, worker: &Value, may_begin: impl Fn() -> bool) -> Outcome {
    let known = known(run)?;
    known.held.borrow_mut().push(worker["node_id"].clone());
    let mut outcome = Ok(());
    while outcome.is_ok() && run.has_company() && may_begin() {
        outcome = run.meanwhile();
    }
    known.held.borrow_mut().pop();
    outcome
}

/// An offer of the checked master, to which the checker has added two idle workers.
pub(super) struct Lending<'a> {
    run: &'a Run,
    askers: Rc<[Neighbour; 2]>,
    /// The index of the asker that has got the offer.
    turn: usize,
    workers: [Talk<'a>; 2],
    loan: Value,
    expires: Instant,
}

impl<'a> Lending<'a> {
    pub(super) fn play(run: &'a Run, case: fn(&mut Self) -> Outcome) -> Outcome {
        let askers = Neighbour::both(run)?;
        let known = known(run)?;
        known.refusal.borrow().clone().map_or(Ok(()), Err)?;
        let workers = [enrol(run, 0)?, enrol(run, 1)?];
        let mut lending = Lending { run, askers, turn: 0, workers, loan: Value::Null, expires: Instant::now() };
        let offer = lending.offer().inspect_err(|finding| {
            if ["ct-no-offer", "ct-askers-load"].contains(&finding.key) && !run.is_shared() {
                known.refusal.replace(Some(finding.clone()));
            }
        });
        let outcome = offer.and_then(|()| case(&mut lending));
        lending.asker().cancel(run, &lending.loan);
        outcome
    }

    fn asker(&self) -> &Neighbour {
        &self.askers[self.turn]
    }

    /// Gets an offer. The neighbours take turns, because a lender refuses each for a while after its last request.
    fn offer(&mut self) -> Outcome {
        let askers = self.askers.clone();
        let is_due = self.run.options.neighbours.len() > 1 && askers[1].has_asked < askers[0].has_asked;
        self.turn = usize::from(is_due && askers[1].introduce(self.run).is_ok());
        let me = &askers[self.turn].me;
        let mut why = String::new();
        for (round, rest) in [Duration::ZERO, MOMENT, COOL_DOWN, COOL_DOWN].into_iter().enumerate() {
            idle(&self.workers, rest)?;
            let is_modest = round == 3 && why == "high_load";
            let got = self.asker().ask_for_help(self.run, me, if is_modest { 1 } else { 20 })?;
            why = reason(&got);
            require(
                !why.contains("identity_conflict"),
                not_reached("ct-spelling").with(pick(me, "host port", json!({}))),
            )?;
            if got["type"] != "response_rejected" {
                let offer = payload(&got, "response_accepted")?;
                self.loan = offer["loan"].clone();
                let reserved = Duration::from_millis(number(&offer["reservation_timeout_ms"]).min(60_000));
                self.expires = Instant::now() + reserved;
                require(!is_modest, failed("ct-askers-load"))?;
                require(self.loan["target_master"]["node_id"] == me["node_id"], failed("ct-target"))?;
                same(&self.loan["target_master"], me, "host port")?;
                announced(self.run, &self.loan["home_master"], &got)?;
                self.fetch_offered()?;
                return self.lent().map_or(Ok(()), |it| same(&self.loan, &notice(&it.place), "assignment_epoch"));
            }
        }
        let is_stuck = !self.loan.is_null() && why.contains("workers");
        Err(if is_stuck { failed("ct-not-free") } else { not_reached("ct-no-offer") }.with(why))
    }

    /// Connects the offered worker, if it is one of an earlier case that the master has not forgotten.
    fn fetch_offered(&mut self) -> Outcome {
        let known = known(self.run)?;
        let worker = &self.loan["worker"];
        require(!known.held.borrow().contains(&worker["node_id"]), failed("ct-offered-twice"))?;
        if let Some(number) = known.number_of(worker).filter(|_| self.lent().is_none()) {
            self.workers[1] = enrol_number(self.run, number)?;
        }
        Ok(())
    }

    /// The offered worker, unless it is one of the master's real ones.
    fn lent(&self) -> Option<&Talk<'a>> {
        self.workers.iter().find(|it| it.me["node_id"] == self.loan["worker"]["node_id"])
    }

    fn confirmation(&self) -> Value {
        envelope("confirm_loan", &self.asker().me, &self.workers[0].other, pick(&self.loan, PLACE, json!({})))
    }

    fn send(&self, request: &Value) -> Outcome<Value> {
        dial(self.run, &self.asker().me)?.exchange(request)
    }

    fn confirm(&self, request: &Value) -> Outcome {
        same(&payload(&self.send(request)?, "loan_committed")?, &json!({"loan": self.loan}), "loan")
    }

    fn is(&self, state: &str) -> Outcome {
        let got = self.asker().ask(self.run, "get_loan_status", pick(&self.loan, "loan_id", json!({})))?;
        same(&payload(&got, "loan_status")?, &json!({"loan_state": state}), "loan_state")
    }

    /// The rest of a committed loan. `away` runs while the worker is gone, which then registers at home `returns`
    /// times.
    fn travel(&self, returns: usize, away: impl FnOnce() -> Outcome) -> Outcome {
        let run = self.run;
        let loan = &self.loan;
        let mut home = Vec::new();
        let absence;
        if let Some(worker) = self.lent() {
            // Some masters give the order only when the worker calls.
            worker.link.send(&worker.message("task_request", worker.place.clone()));
            same(&worker.hear("command_redirect")?["payload"], &json!({"loan": loan}), "loan")?;
            worker.link.close();
            absence = away();
            for _ in 0..returns {
                let (talk, got) = register(run, &worker.me, loan)?;
                same(&payload(&got, "registration_ack")?, &notice(loan), "assignment_epoch")?;
                home.push(talk);
            }
        } else {
            let (link, _) = self.asker().hear(run, "register_temporary_worker", loan)?;
            absence = away();
            link.send(&release(loan));
        }
        let told = self.asker().hear(run, "notify_worker_returned", loan).map_err(|_| failed("ct-no-notice"))?;
        same(&told.1["payload"], &notice(loan), "loan_label worker assignment_epoch")
            .and(self.is("closed"))
            .and(absence)
    }

    pub(super) fn whole(&mut self) -> Outcome {
        self.whole_with(|| Ok(()))
    }

    /// A whole loan, with the wrong and the repeated confirmation of CT_12. `away` runs while the worker is gone.
    fn whole_with(&self, away: impl FnOnce() -> Outcome) -> Outcome {
        let is_twisted = self.run.also("CT_12-LEND");
        let is_plain = self.run.also("CT_08-LEND");
        let right = self.confirmation();
        if is_twisted {
            let mut stale = self.confirmation();
            stale["payload"]["assignment_epoch"] = json!(number(&self.loan["assignment_epoch"]).saturating_sub(1));
            require(is_refusal(&self.send(&stale)?), failed("ct-old-epoch"))?;
        }
        self.confirm(&right)?;
        self.travel(1, || {
            self.is("committed")?;
            if is_twisted {
                self.confirm(&right)?;
            }
            away()
        })?;
        settle_all(self.run, [(is_plain, "CT_08-LEND"), (is_twisted, "CT_12-LEND")]);
        Ok(())
    }

    pub(super) fn two_askers(&mut self) -> Outcome {
        let second = &self.askers[1 - self.turn];
        second.introduce(self.run)?;
        let got = second.ask_for_help(self.run, &second.me, 20)?;
        second.cancel(self.run, &got["payload"]["loan"]);
        require(!is_refusal(&got), not_reached("ct-answer").with(format!("response_rejected -> {}", reason(&got))))?;
        require(got["payload"]["loan"]["worker"] != self.loan["worker"], failed("ct-offered-twice"))
    }

    pub(super) fn expiry(&mut self) -> Outcome {
        let run = self.run;
        let start = Instant::now();
        let reserved = self.workers.iter().position(|it| it.me["node_id"] == self.loan["worker"]["node_id"]);
        if let Some(at) = reserved.filter(|_| run.has_company()) {
            let other = known(run)?.number_of(&self.workers[1 - at].me).unwrap_or_default();
            self.workers[1 - at].link.close();
            // Once the offer has expired, a case that lends might be offered the same worker.
            let may_begin = || Instant::now() + 4 * MOMENT < self.expires || !run.is_queued("CT_13");
            self.workers[at].unattended(|| make_way(run, &self.loan["worker"], may_begin))?;
            // The next offer needs a pause, which a case that borrows can fill.
            run.prefer("CT_14-BORROW CT_11-BORROW");
            self.workers[1 - at] = enrol_number(run, other)?;
        }
        idle(&self.workers, (self.expires + 6 * MOMENT).saturating_duration_since(Instant::now()))?;
        let heartbeat = self.workers[reserved.unwrap_or(0)].wait(Duration::ZERO, |got| got["type"] == "heartbeat")?;
        known(run)?.listened.replace((start.elapsed(), heartbeat));
        let order = self.lent().map_or(Ok(None), |it| it.wait(MOMENT, |got| got["type"] == "command_redirect"))?;
        let has_expired = reason(&self.send(&self.confirmation())?).contains("reservation_expired");
        require(has_expired && order.is_none(), failed("ct-no-expiry"))?;
        self.is("expired")?;
        self.offer()?;
        if run.also("CT_09") {
            run.settle("CT_09", self.two_askers());
        }
        Ok(())
    }

    fn confirm_unheard(&self) -> Outcome {
        self.run.connect()?.send(&self.confirmation());
        sleep(MOMENT);
        self.is("committed").or_else(|_| self.confirm(&self.confirmation()))
    }

    pub(super) fn lost_answer(&mut self) -> Outcome {
        self.confirm_unheard()?;
        self.travel(1, || self.is("committed"))
    }

    pub(super) fn repeated_return(&mut self) -> Outcome {
        self.lent().ok_or(not_reached("ct-not-alone"))?;
        let is_unheard = self.run.also("CT_11-LEND");
        if is_unheard { self.confirm_unheard() } else { self.confirm(&self.confirmation()) }?;
        lock(&self.asker().mood).is_dead = true;
        let outcome = self.travel(2, || if is_unheard { self.is("committed") } else { Ok(()) });
        lock(&self.asker().mood).is_dead = false;
        outcome?;
        settle_all(self.run, [(is_unheard, "CT_11-LEND")]);
        self.workers = [enrol(self.run, 0)?, enrol(self.run, 1)?];
        self.offer()
    }

    pub(super) fn reported(&mut self) -> Outcome {
        self.whole_with(|| {
            if self.lent().is_some() && self.run.has_company() {
                for worker in &self.workers {
                    worker.link.close();
                }
                make_way(self.run, &self.loan["worker"], || true)?;
            }
            // With a borrowed worker in the same report, nobody could tell whether the two counts are mixed up.
            let has_one_loan = |report: &Value| loans(report).filter(|it| it["loan_state"] != "offered").count() == 1;
            let fits = |it: &Value| lists(it, &self.loan, "committed") && (has_one_loan(it) || !self.run.is_shared());
            require(number(&report(self.run, &[], fits)?["workers_lent"]) > 0, failed("ct-counts"))
        })
    }
}

/// Lets those cases pass that were played along.
fn settle_all(run: &Run, cases: impl IntoIterator<Item = (bool, &'static str)>) {
    cases.into_iter().filter(|(is_played, _)| *is_played).for_each(|(_, id)| run.settle(id, Ok(())));
}

pub(super) fn spelling(run: &Run) -> Outcome {
    let asker = &Neighbour::both(run)?[0];
    require(asker.me["host"] == "127.0.0.1", not_applicable("ct-one-spelling"))?;
    let ask = |host: &str| {
        let got = asker.ask_for_help(run, &pick(&json!({"host": host}), "host", asker.me.clone()), 20)?;
        asker.cancel(run, &got["payload"]["loan"]);
        Ok(got)
    };
    let usual = ask("127.0.0.1")?;
    require(!reason(&usual).contains("identity_conflict"), not_reached("ct-spelling").with("127.0.0.1"))?;
    if is_refusal(&usual) {
        payload(&usual, "response_accepted").map_err(|finding| finding.blocks())?;
    }
    require(!is_refusal(&ask("localhost")?), differs("ct-spelling").with("localhost"))
}

/// Checks how the sender of `message` describes itself.
fn announced(run: &Run, master: &Value, message: &Value) -> Outcome {
    let host = text(&master["host"]);
    let is_local = (host == "localhost" || host.starts_with("127.")) && !run.options.target.ip().is_loopback();
    require(!is_local && !["", "0.0.0.0", "::"].contains(&host), failed("ct-own-address").with(host))?;
    same(master, &message["source"], IDENTITY)
}

/// Keeps the queue empty for three samples, because a master may ask only once for each saturation.
fn calm(run: &Run) -> Outcome<Rc<[Neighbour; 2]>> {
    let both = Neighbour::both(run)?;
    require(!run.options.neighbours.is_empty(), not_reached("ct-stranger").with(&both[0].me["node_label"]))?;
    drain(&[enrol(run, 0)?])?;
    // A case that runs alone does not trust that the master was calm before it.
    let emptied = known(run)?.emptied.get().or_else(|| (!run.is_shared()).then(Instant::now));
    let rest = || emptied.map_or(Duration::ZERO, |at| SAMPLES.saturating_sub(at.elapsed()));
    while !rest().is_zero() && run.has_company() {
        run.meanwhile()?;
    }
    if !rest().is_zero() {
        idle(&[enrol(run, 0)?], rest())?;
    }
    Ok(both)
}

/// Lets a calm master ask the first neighbour for help. The time until it does so settles CT_07.
fn first_request(run: &Run) -> Outcome<Call> {
    let is_timed = run.also("CT_07");
    let both = calm(run)?;
    let start = Instant::now();
    let call = both[0].saturate(run)?;
    let took = start.elapsed();
    if is_timed {
        run.settle("CT_07", require(took > SAMPLES / 2, differs("ct-hasty").with(took.as_millis())));
    }
    Ok(call)
}

pub(super) fn thresholds(run: &Run) -> Outcome {
    let (link, request) = first_request(run)?;
    answer_plainly(&link, &request);
    drain(&[enrol(run, 0)?]).map(drop)
}

/// The first neighbour dies. The refusal comes from the second, if the master asks it too, and else from the first.
pub(super) fn recovery(run: &Run) -> Outcome {
    let both = Neighbour::both(run)?;
    let start = Some(Instant::now());
    let (link, _) = first_request(run)?;
    lock(&both[0].mood).is_dead = true;
    link.close();
    sleep(MOMENT);
    let works_on = enrol(run, 0).and_then(|worker| idle(&[worker], 3 * MOMENT));
    lock(&both[0].mood).is_dead = false;
    works_on?;
    if lock(&both[1].mood).asked_at < start {
        let (link, request) = calm(run)?[0].saturate(run)?;
        answer_plainly(&link, &request);
    }
    borrow(run, Twist::None)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Twist {
    None,
    LostAnswer,
    Reported,
}

/// One loan to the checked master. A plain one can have the early worker of CT_12, and a reported one the lost answer
/// of CT_11.
pub(super) fn borrow(run: &Run, twist: Twist) -> Outcome {
    let is_plain = twist == Twist::None && run.also("CT_08-BORROW");
    let is_early = twist == Twist::None && run.also("CT_12-BORROW");
    let is_unheard = twist != Twist::None && run.also("CT_11-BORROW");
    let is_reported = twist == Twist::Reported;
    let lender = &calm(run)?[0];
    let before = (is_reported && !run.is_shared()).then(|| next_report(run)).transpose()?;
    let (link, request) = lender.saturate(run)?;
    let asker = &request["payload"]["requester_master"];
    // Only a guest that is new to the master can raise its count of workers.
    let worker = worker_of(&lender.me, usize::from(is_reported) + usize::from(before.is_some()));
    announced(run, asker, &request)?;
    // The master may remember this worker from an earlier check, so the epoch grows with the clock.
    let loan = new_loan(&worker, &lender.me, asker, now_ms() / 1000 % 1_000_000_000 * 2 + 1);
    let set = |state| lock(&lender.mood).status = pick(&loan, "loan_id", json!({"loan": loan, "loan_state": state}));
    let arrive = |guest: &Talk| guest.ask("register_temporary_worker", json!({"loan": loan}));
    let answer = |request: &Value, kind, body| pick(request, "request_id", envelope(kind, &lender.me, asker, body));
    let waited = lock(&lender.mood).asked_at.map(|at| at.elapsed()).unwrap_or_default();
    require(waited < PLAN_TIMEOUT / 2, not_reached("machine-busy").with("request_help"))?;
    set("offered");
    link.send(&answer(&request, "response_accepted", json!({"loan": loan, "reservation_timeout_ms": 15000})));
    let (link, confirmation) = lender.hear(run, "confirm_loan", &loan)?;
    same(&confirmation["payload"], &loan, PLACE)?;
    let is_taken_early = is_early && arrive(&dial(run, &worker)?).is_ok_and(|got| !is_refusal(&got));
    if is_taken_early {
        run.settle("CT_12-BORROW", Err(failed("ct-early-worker")));
    }
    set("committed");
    if is_unheard {
        link.close();
        lender.hear(run, "get_loan_status/confirm_loan", &loan)?;
    } else {
        link.send(&answer(&confirmation, "loan_committed", json!({"loan": loan, "loan_state": "committed"})));
    }
    sleep(MOMENT);
    let mut guest = dial(run, &worker)?;
    guest.place = loan.clone();
    let outcome = arrive(&guest).and_then(|welcome| stay(&guest, &welcome, is_reported, before));
    guest.link.close();
    set("closed");
    let told = lender.ask(run, "notify_worker_returned", notice(&loan));
    outcome.and_then(|()| same(&payload(&told?, "return_ack")?, &loan, "loan_id"))?;
    let is_refused_early = is_early && !is_taken_early;
    settle_all(run, [(is_plain, "CT_08-BORROW"), (is_unheard, "CT_11-BORROW"), (is_refused_early, "CT_12-BORROW")]);
    Ok(())
}

/// A borrowed worker, from the answer to its registration until its release. `before` is a report from before the loan.
fn stay(guest: &Talk, welcome: &Value, is_reported: bool, before: Option<Value>) -> Outcome {
    let run = guest.run;
    let loan = &guest.place;
    let mut done = 0;
    let refusal = failed("ct-guest-refused").with(reason(welcome));
    // The guest of a reported loan is not in the checker's manifest.
    require(!is_refusal(welcome), if is_reported { refusal.blocks() } else { refusal })?;
    same(&payload(welcome, "registration_ack")?, loan, "assignment_epoch")?;
    if is_reported {
        let during = report(run, from_ref(guest), |it| lists(it, loan, "active")).map_err(|it| it.blocks())?;
        let count = |name: &str| number(&during[format!("workers_{name}")]);
        // Without an earlier report, it is enough that the other counts add up to the owned workers.
        let all: u64 = ["active_here", "reserved", "lent", "unavailable"].into_iter().map(count).sum();
        let adds_up = count("owned") + count("received") == all;
        let is_right = before.map_or(adds_up, |before| count("owned") <= number(&before["workers_owned"]));
        require(count("received") > 0 && is_right, failed("ct-counts"))?;
    }
    let order = within(run.patience(), || {
        // A request that crosses the release may be refused.
        let worked = drain(from_ref(guest)).map(|ids| done += ids.len());
        guest.wait(MOMENT, |got| got["type"] == "command_release")?.map_or(worked.map(|()| None), |it| Ok(Some(it)))
    });
    same(&order?.ok_or(failed("ct-no-release"))?["payload"], loan, PLACE)?;
    // The release shows that the master is calm.
    known(run)?.emptied.set(None);
    require(done > 0, not_reached("ct-not-alone"))
}

pub(super) struct Collector {
    server: Server,
    /// The reports so far, since several cases may wait for the same one.
    reports: RefCell<Vec<(Channel, Value)>>,
}

impl Collector {
    fn keep(&self, channel: Channel, report: Value) {
        let mut reports = self.reports.borrow_mut();
        if reports.len() == MAX_REPORTS {
            reports.remove(0);
        }
        reports.push((channel, report));
    }

    /// Keeps the reports that have come while no case was listening.
    fn catch_up(&self) {
        for (link, heard) in std::iter::from_fn(|| self.server.next(Duration::ZERO)).take(10_000) {
            match heard {
                Heard::Object(got) if got["type"] == "performance_report" => self.keep(link.channel, got),
                _ => {}
            }
        }
    }
}

pub(super) fn collector(run: &Run) -> Outcome<Rc<Collector>> {
    let at = run.options.supervisor.ok_or(not_reached("ct-no-report"))?;
    run.keep(|| Ok(Collector { server: run.listen(Some(at), |_, _| false)?, reports: RefCell::default() }))
}

/// The payload of a report that the master has yet to send.
fn next_report(run: &Run) -> Outcome<Value> {
    let collector = collector(run)?;
    collector.catch_up();
    collector.reports.take();
    report(run, &[], |_| true)
}

/// The payload of a report that `fits`, which may have come earlier. Keeps the workers alive while it waits.
pub(super) fn report(run: &Run, workers: &[Talk], fits: impl Fn(&Value) -> bool) -> Outcome<Value> {
    let collector = collector(run)?;
    collector.catch_up();
    if let Some((channel, got)) = collector.reports.borrow().iter().rfind(|it| fits(&it.1["payload"])) {
        run.log.add(*channel, Event::Received, &format!("{got}\n"));
        for finding in validate(got) {
            run.note(finding);
        }
        return Ok(got["payload"].clone());
    }
    let mut missing = not_reached("ct-no-report");
    let found = within(run.patience(), || {
        workers.iter().try_for_each(Talk::beat)?;
        let got = arrival(run, &collector.server, 8 * MOMENT, |got| got["type"] == "performance_report")?;
        let Some((link, got)) = got else { return Ok(None) };
        missing = failed("ct-unlisted");
        collector.keep(link.channel, got.clone());
        Ok(Some(got["payload"].clone()).filter(&fits))
    });
    found?.ok_or(missing)
}

fn loans(report: &Value) -> impl Iterator<Item = &Value> {
    report["loans"].as_array().into_iter().flatten()
}

fn lists(report: &Value, loan: &Value, state: &str) -> bool {
    loans(report).any(|it| it["loan_id"] == loan["loan_id"] && it["loan_state"] == state)
}
