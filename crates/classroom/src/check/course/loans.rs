//! Conformance tests for loans in protocol generation 2026/2. The checker acts as the neighbours of the master under
//! test, and as the collector of its reports.
//!
//! A case *covers* another if it also does that case's checks, during the same loan, to save time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::slice::from_ref;
use std::sync::{Arc, Mutex};
use std::thread::sleep;
use std::time::{Duration, Instant};

use mutirao_wire::Address;
use serde_json::{Value, json};
use uuid::Uuid;

use super::SHORT_DELAY;
use super::catalogue::{
    IDENTITY, checker_master, copy_keys, envelope, now_ms, number, reply, text, with_address, worker_of,
};
use super::connection::{
    ASSIGNMENT_KEYS, EnvelopeConn, IncomingMessage, answer_by_default, await_message, is_refusal, note_invalid,
    payload, reason, require_equal,
};
use super::master::{checked_master, connect, drain, register, register_free_worker, register_worker, submit};
use crate::check::{
    CaseOutcome, CheckRun, SPEC_TIMEOUT, differs, failed, not_applicable, not_reached, poll_until, require,
};
use crate::socket::{JsonListener, LoggedChannel, ReceivedLine, TranscriptEvent, lock};

/// Slightly longer than a lender's cool-down: the time after a request for help during which it refuses further
/// requests from the same master.
const COOL_DOWN: Duration = Duration::from_millis(5500);
/// Slightly longer than a master takes to sample its queue three times.
const SAMPLING_TIME: Duration = Duration::from_millis(3500);
/// The maximum number of performance reports buffered for waiting cases.
const MAX_REPORTS: usize = 1000;

pub(super) fn new_loan(worker: &Value, home: &Value, target: &Value, epoch: u64) -> Value {
    let label = format!("{}_loan_{:06}", text(&home["node_label"]), epoch.div_ceil(2) % 1_000_000);
    json!({"loan_id": Uuid::new_v4(), "loan_label": label, "worker": copy_keys(worker, IDENTITY, json!({})),
        "home_master": home, "target_master": target, "assignment_epoch": epoch})
}

pub(super) fn release(loan: &Value) -> Value {
    let command = copy_keys(loan, ASSIGNMENT_KEYS, json!({"reason": "load_normalized"}));
    envelope("command_release", &loan["target_master"], &loan["worker"], command)
}

/// The payload of `notify_worker_returned`.
fn return_notice(loan: &Value) -> Value {
    let epoch = number(&loan["assignment_epoch"]) + 1;
    copy_keys(loan, "loan_id loan_label worker", json!({"assignment_epoch": epoch, "loan_state": "closed"}))
}

#[derive(Default)]
struct FakeNeighbourState {
    /// Whether the next request for help is passed to the running case instead of being answered automatically.
    defers_request: bool,
    is_dead: bool,
    /// When the latest request for help arrived.
    asked_at: Option<Instant>,
    /// The `loan_status` payload for this neighbour's latest loan.
    status: Value,
}

/// A fake neighbouring master. It answers in the background, even between cases.
struct FakeNeighbour {
    me: Value,
    server: JsonListener,
    behaviour: Arc<Mutex<FakeNeighbourState>>,
    /// When this neighbour last asked the checked master for help.
    last_request: Cell<Option<Instant>>,
}

impl FakeNeighbour {
    fn open(run: &CheckRun, index: usize) -> CaseOutcome<FakeNeighbour> {
        let shared = Arc::new(Mutex::new(FakeNeighbourState::default()));
        let behaviour = shared.clone();
        let ip = run.connect()?.local().ip();
        let server = run.listen(run.options.neighbours.get(index).copied(), move |link, got| {
            let mut behaviour = lock(&shared);
            let mut got = got.clone();
            let is_known = got["payload"]["loan_id"] == behaviour.status["loan_id"];
            got["destination"] = checker_master(index);
            if got["type"] == "request_help" {
                behaviour.asked_at = Some(Instant::now());
            }
            match text(&got["type"]) {
                "request_help" if std::mem::take(&mut behaviour.defers_request) => return false,
                _ if behaviour.is_dead => link.close(),
                "get_loan_status" if is_known => link.send(&reply(&got, "loan_status", behaviour.status.clone())),
                "confirm_loan" if is_known && behaviour.status["loan_state"] == "committed" => {
                    link.send(&reply(
                        &got,
                        "loan_committed",
                        copy_keys(&behaviour.status, "loan loan_state", json!({})),
                    ));
                }
                _ => answer_by_default(link, &got),
            }
            got["version"].is_null() || got["type"] == "request_help" || text(&got["type"]).starts_with("task_")
        })?;
        let ip = Some(server.address.ip()).filter(|it| !it.is_unspecified()).unwrap_or(ip);
        Ok(FakeNeighbour {
            me: with_address(&checker_master(index), &Address::of((ip, server.address.port()).into())),
            server,
            behaviour,
            last_request: Cell::default(),
        })
    }

    /// Returns the two fake neighbours. Fails if the master under test does not accept the first.
    fn both(run: &CheckRun) -> CaseOutcome<Rc<[FakeNeighbour; 2]>> {
        let both = run.fixture(|| Ok([FakeNeighbour::open(run, 0)?, FakeNeighbour::open(run, 1)?]))?;
        both[0].introduce(run).map(|()| both)
    }

    fn introduce(&self, run: &CheckRun) -> CaseOutcome {
        let got = self.ask(run, "get_loan_status", json!({"loan_id": Uuid::new_v4()}))?;
        require(!reason(&got).contains("identity_conflict"), not_reached("ct-stranger").with(&self.me["node_label"]))?;
        require_equal(&payload(&got, "loan_status")?, &json!({"loan_state": "unknown"}), "loan_state")
    }

    fn ask(&self, run: &CheckRun, kind: &str, payload: Value) -> CaseOutcome<Value> {
        connect(run, &self.me)?.ask(kind, payload)
    }

    fn receive(&self, run: &CheckRun, kinds: &str, loan: &Value) -> CaseOutcome<IncomingMessage> {
        let is_about = |payload: &Value| payload.get("loan").unwrap_or(payload)["loan_id"] == loan["loan_id"];
        let is_wanted = |got: &Value| kinds.split('/').any(|kind| got["type"] == kind) && is_about(&got["payload"]);
        await_message(run, &self.server, run.wait_limit(), is_wanted)?.ok_or(failed("ct-not-sent").with(kinds))
    }

    /// Fills the master's queue, and waits until it asks for help.
    fn saturate(&self, run: &CheckRun) -> CaseOutcome<IncomingMessage> {
        lock(&self.behaviour).defers_request = true;
        // Stop submitting once the request arrives: a slow master may ask before it has accepted all tasks, and its
        // request soon times out.
        let incoming = submit(run, 40, || lock(&self.behaviour).defers_request)
            .map(|_| self.receive(run, "request_help", &Value::Null));
        lock(&self.behaviour).defers_request = false;
        incoming?.map_err(|_| not_reached("ct-never-asks"))
    }

    /// Sends a request for help, with `me` as the requester's identity and address.
    fn ask_for_help(&self, run: &CheckRun, me: &Value, load: u64) -> CaseOutcome<Value> {
        self.last_request.set(Some(Instant::now()));
        self.ask(run, "request_help", json!({"requester_master": me, "workers_needed": 1, "tasks_pending": load}))
    }

    /// Cancels `loan`, if it has a loan id.
    fn cancel(&self, run: &CheckRun, loan: &Value) {
        loan.get("loan_id").map(|id| self.ask(run, "cancel_loan", json!({"loan_id": id})));
    }
}

/// Keeps the master's queue empty and the workers alive for `time`.
fn idle(workers: &[EnvelopeConn], time: Duration) -> CaseOutcome {
    poll_until(time, || drain(workers).map(|_| sleep(SHORT_DELAY)).map(|()| None::<()>)).map(drop)
}

/// Lets other cases run for as long as `may_begin` returns true. `worker` is reserved meanwhile, so that they do not
/// use it.
fn yield_to_other_cases(run: &CheckRun, worker: &Value, may_begin: impl Fn() -> bool) -> CaseOutcome {
    let known = checked_master(run)?;
    known.reserved_workers.borrow_mut().push(worker["node_id"].clone());
    let mut outcome = Ok(());
    while outcome.is_ok() && run.can_yield() && may_begin() {
        outcome = run.yield_now();
    }
    known.reserved_workers.borrow_mut().pop();
    outcome
}

/// The state of a lending case: the checker has registered two idle workers with the master, and has received a loan
/// offer from it.
pub(super) struct LendingCase<'a> {
    run: &'a CheckRun,
    requesters: Rc<[FakeNeighbour; 2]>,
    /// The index of the requester that received the offer.
    requester_index: usize,
    workers: [EnvelopeConn<'a>; 2],
    loan: Value,
    expires: Instant,
}

impl<'a> LendingCase<'a> {
    pub(super) fn play(run: &'a CheckRun, case: fn(&mut Self) -> CaseOutcome) -> CaseOutcome {
        let requesters = FakeNeighbour::both(run)?;
        let known = checked_master(run)?;
        known.refusal.borrow().clone().map_or(Ok(()), Err)?;
        let workers = [register_free_worker(run, 0)?, register_free_worker(run, 1)?];
        let mut lending =
            LendingCase { run, requesters, requester_index: 0, workers, loan: Value::Null, expires: Instant::now() };
        let offer = lending.offer().inspect_err(|finding| {
            if ["ct-no-offer", "ct-askers-load"].contains(&finding.key) && !run.is_shared() {
                known.refusal.replace(Some(finding.clone()));
            }
        });
        let outcome = offer.and_then(|()| case(&mut lending));
        lending.requester().cancel(run, &lending.loan);
        outcome
    }

    fn requester(&self) -> &FakeNeighbour {
        &self.requesters[self.requester_index]
    }

    /// Obtains a loan offer. The two neighbours alternate, because a lender refuses a requester for a while after its
    /// last request.
    fn offer(&mut self) -> CaseOutcome {
        let requesters = self.requesters.clone();
        let is_due = self.run.options.neighbours.len() > 1 && requesters[1].last_request < requesters[0].last_request;
        self.requester_index = usize::from(is_due && requesters[1].introduce(self.run).is_ok());
        let me = &requesters[self.requester_index].me;
        let mut why = String::new();
        for (round, rest) in [Duration::ZERO, SHORT_DELAY, COOL_DOWN, COOL_DOWN].into_iter().enumerate() {
            idle(&self.workers, rest)?;
            let reports_low_load = round == 3 && why == "high_load";
            let got = self.requester().ask_for_help(self.run, me, if reports_low_load { 1 } else { 20 })?;
            why = reason(&got);
            require(
                !why.contains("identity_conflict"),
                not_reached("ct-spelling").with(copy_keys(me, "host port", json!({}))),
            )?;
            if got["type"] != "response_rejected" {
                let offer = payload(&got, "response_accepted")?;
                self.loan = offer["loan"].clone();
                let reserved = Duration::from_millis(number(&offer["reservation_timeout_ms"]).min(60_000));
                self.expires = Instant::now() + reserved;
                require(!reports_low_load, failed("ct-askers-load"))?;
                require(self.loan["target_master"]["node_id"] == me["node_id"], failed("ct-target"))?;
                require_equal(&self.loan["target_master"], me, "host port")?;
                check_announced_address(self.run, &self.loan["home_master"], &got)?;
                self.connect_offered_worker()?;
                return self.offered_worker().map_or(Ok(()), |it| {
                    require_equal(&self.loan, &return_notice(&it.assignment), "assignment_epoch")
                });
            }
        }
        let is_stuck = !self.loan.is_null() && why.contains("workers");
        Err(if is_stuck { failed("ct-not-free") } else { not_reached("ct-no-offer") }.with(why))
    }

    /// Reconnects the offered worker if it is a fake worker that the master remembers from an earlier case.
    fn connect_offered_worker(&mut self) -> CaseOutcome {
        let known = checked_master(self.run)?;
        let worker = &self.loan["worker"];
        require(!known.reserved_workers.borrow().contains(&worker["node_id"]), failed("ct-offered-twice"))?;
        if let Some(number) = known.number_of(worker).filter(|_| self.offered_worker().is_none()) {
            self.workers[1] = register_worker(self.run, number)?;
        }
        Ok(())
    }

    /// The connection of the offered worker. `None` if the master has offered one of its real workers.
    fn offered_worker(&self) -> Option<&EnvelopeConn<'a>> {
        self.workers.iter().find(|it| it.me["node_id"] == self.loan["worker"]["node_id"])
    }

    fn confirmation(&self) -> Value {
        envelope(
            "confirm_loan",
            &self.requester().me,
            &self.workers[0].peer,
            copy_keys(&self.loan, ASSIGNMENT_KEYS, json!({})),
        )
    }

    fn send(&self, request: &Value) -> CaseOutcome<Value> {
        connect(self.run, &self.requester().me)?.exchange(request)
    }

    fn confirm(&self, request: &Value) -> CaseOutcome {
        require_equal(&payload(&self.send(request)?, "loan_committed")?, &json!({"loan": self.loan}), "loan")
    }

    fn expect_state(&self, state: &str) -> CaseOutcome {
        let got = self.requester().ask(self.run, "get_loan_status", copy_keys(&self.loan, "loan_id", json!({})))?;
        require_equal(&payload(&got, "loan_status")?, &json!({"loan_state": state}), "loan_state")
    }

    /// Runs a committed loan to its end. `away` is called while the worker is lent. Afterwards the worker registers
    /// with its home master `returns` times.
    fn complete_loan(&self, returns: usize, away: impl FnOnce() -> CaseOutcome) -> CaseOutcome {
        let run = self.run;
        let loan = &self.loan;
        let mut home = Vec::new();
        let absence;
        if let Some(worker) = self.offered_worker() {
            // Some masters only send the redirect when the worker asks for work.
            worker.link.send(&worker.message("task_request", worker.assignment.clone()));
            require_equal(&worker.receive("command_redirect")?["payload"], &json!({"loan": loan}), "loan")?;
            worker.link.close();
            absence = away();
            for _ in 0..returns {
                let (conn, got) = register(run, &worker.me, loan)?;
                require_equal(&payload(&got, "registration_ack")?, &return_notice(loan), "assignment_epoch")?;
                home.push(conn);
            }
        } else {
            let (link, _) = self.requester().receive(run, "register_temporary_worker", loan)?;
            absence = away();
            link.send(&release(loan));
        }
        let notified =
            self.requester().receive(run, "notify_worker_returned", loan).map_err(|_| failed("ct-no-notice"))?;
        require_equal(&notified.1["payload"], &return_notice(loan), "loan_label worker assignment_epoch")
            .and(self.expect_state("closed"))
            .and(absence)
    }

    pub(super) fn full_loan(&mut self) -> CaseOutcome {
        self.full_loan_with(|| Ok(()))
    }

    /// Runs a complete loan. If this loan also serves case CT_12, it includes that case's stale and duplicate
    /// confirmations. `away` is called while the worker is lent.
    fn full_loan_with(&self, away: impl FnOnce() -> CaseOutcome) -> CaseOutcome {
        let tests_bad_confirmations = self.run.covers("CT_12-LEND");
        let is_plain = self.run.covers("CT_08-LEND");
        let right = self.confirmation();
        if tests_bad_confirmations {
            let mut stale = self.confirmation();
            stale["payload"]["assignment_epoch"] = json!(number(&self.loan["assignment_epoch"]).saturating_sub(1));
            require(is_refusal(&self.send(&stale)?), failed("ct-old-epoch"))?;
        }
        self.confirm(&right)?;
        self.complete_loan(1, || {
            self.expect_state("committed")?;
            if tests_bad_confirmations {
                self.confirm(&right)?;
            }
            away()
        })?;
        pass_covered_cases(self.run, [(is_plain, "CT_08-LEND"), (tests_bad_confirmations, "CT_12-LEND")]);
        Ok(())
    }

    pub(super) fn two_requesters(&mut self) -> CaseOutcome {
        let second = &self.requesters[1 - self.requester_index];
        second.introduce(self.run)?;
        let got = second.ask_for_help(self.run, &second.me, 20)?;
        second.cancel(self.run, &got["payload"]["loan"]);
        require(!is_refusal(&got), not_reached("ct-answer").with(format!("response_rejected -> {}", reason(&got))))?;
        require(got["payload"]["loan"]["worker"] != self.loan["worker"], failed("ct-offered-twice"))
    }

    pub(super) fn expiry(&mut self) -> CaseOutcome {
        let run = self.run;
        let start = Instant::now();
        let reserved = self.workers.iter().position(|it| it.me["node_id"] == self.loan["worker"]["node_id"]);
        if let Some(at) = reserved.filter(|_| run.can_yield()) {
            let other = checked_master(run)?.number_of(&self.workers[1 - at].me).unwrap_or_default();
            self.workers[1 - at].link.close();
            // While CT_13 has yet to run, only start other cases well before the offer expires. Once it has expired,
            // another lending case might be offered the same worker.
            let may_begin = || Instant::now() + 4 * SHORT_DELAY < self.expires || !run.is_queued("CT_13");
            self.workers[at].keep_alive_during(|| yield_to_other_cases(run, &self.loan["worker"], may_begin))?;
            // The lender needs a cool-down before its next offer, so run a borrowing case in the meantime.
            run.prefer("CT_14-BORROW CT_11-BORROW");
            self.workers[1 - at] = register_worker(run, other)?;
        }
        idle(&self.workers, (self.expires + 6 * SHORT_DELAY).saturating_duration_since(Instant::now()))?;
        let heartbeat = self.workers[reserved.unwrap_or(0)].wait(Duration::ZERO, |got| got["type"] == "heartbeat")?;
        checked_master(run)?.listened.replace((start.elapsed(), heartbeat));
        let command = self
            .offered_worker()
            .map_or(Ok(None), |it| it.wait(SHORT_DELAY, |got| got["type"] == "command_redirect"))?;
        let has_expired = reason(&self.send(&self.confirmation())?).contains("reservation_expired");
        require(has_expired && command.is_none(), failed("ct-no-expiry"))?;
        self.expect_state("expired")?;
        self.offer()?;
        if run.covers("CT_09") {
            run.finish_covered("CT_09", self.two_requesters());
        }
        Ok(())
    }

    fn confirm_ignoring_answer(&self) -> CaseOutcome {
        self.run.connect()?.send(&self.confirmation());
        sleep(SHORT_DELAY);
        self.expect_state("committed").or_else(|_| self.confirm(&self.confirmation()))
    }

    pub(super) fn lost_answer(&mut self) -> CaseOutcome {
        self.confirm_ignoring_answer()?;
        self.complete_loan(1, || self.expect_state("committed"))
    }

    pub(super) fn repeated_return(&mut self) -> CaseOutcome {
        self.offered_worker().ok_or(not_reached("ct-not-alone"))?;
        let loses_answer = self.run.covers("CT_11-LEND");
        if loses_answer { self.confirm_ignoring_answer() } else { self.confirm(&self.confirmation()) }?;
        lock(&self.requester().behaviour).is_dead = true;
        let outcome = self.complete_loan(2, || if loses_answer { self.expect_state("committed") } else { Ok(()) });
        lock(&self.requester().behaviour).is_dead = false;
        outcome?;
        pass_covered_cases(self.run, [(loses_answer, "CT_11-LEND")]);
        self.workers = [register_free_worker(self.run, 0)?, register_free_worker(self.run, 1)?];
        self.offer()
    }

    pub(super) fn reported(&mut self) -> CaseOutcome {
        self.full_loan_with(|| {
            if self.offered_worker().is_some() && self.run.can_yield() {
                for worker in &self.workers {
                    worker.link.close();
                }
                yield_to_other_cases(self.run, &self.loan["worker"], || true)?;
            }
            // Wait for a report that lists only this loan. If the master had also borrowed a worker, the check could
            // not tell whether it has swapped the lent and borrowed counts.
            let has_one_loan = |report: &Value| loans(report).filter(|it| it["loan_state"] != "offered").count() == 1;
            let fits =
                |it: &Value| lists_loan(it, &self.loan, "committed") && (has_one_loan(it) || !self.run.is_shared());
            require(number(&report(self.run, &[], fits)?["workers_lent"]) > 0, failed("ct-counts"))
        })
    }
}

/// Marks as passed each case whose flag is true, meaning that the current case has done its checks too.
fn pass_covered_cases(run: &CheckRun, cases: impl IntoIterator<Item = (bool, &'static str)>) {
    cases.into_iter().filter(|(is_played, _)| *is_played).for_each(|(_, id)| run.finish_covered(id, Ok(())));
}

pub(super) fn host_spelling(run: &CheckRun) -> CaseOutcome {
    let requester = &FakeNeighbour::both(run)?[0];
    require(requester.me["host"] == "127.0.0.1", not_applicable("ct-one-spelling"))?;
    let ask = |host: &str| {
        let got = requester.ask_for_help(run, &copy_keys(&json!({"host": host}), "host", requester.me.clone()), 20)?;
        requester.cancel(run, &got["payload"]["loan"]);
        Ok(got)
    };
    let usual = ask("127.0.0.1")?;
    require(!reason(&usual).contains("identity_conflict"), not_reached("ct-spelling").with("127.0.0.1"))?;
    if is_refusal(&usual) {
        payload(&usual, "response_accepted").map_err(|finding| finding.into_not_reached())?;
    }
    require(!is_refusal(&ask("localhost")?), differs("ct-spelling").with("localhost"))
}

/// Checks that the announced `master` has a usable address, and matches the sender of `message`.
fn check_announced_address(run: &CheckRun, master: &Value, message: &Value) -> CaseOutcome {
    let host = text(&master["host"]);
    let is_local = (host == "localhost" || host.starts_with("127.")) && !run.options.target.ip().is_loopback();
    require(!is_local && !["", "0.0.0.0", "::"].contains(&host), failed("ct-own-address").with(host))?;
    require_equal(master, &message["source"], IDENTITY)
}

/// Keeps the queue empty for three load samples, because a master may ask for help only once each time it becomes
/// saturated.
fn wait_until_unsaturated(run: &CheckRun) -> CaseOutcome<Rc<[FakeNeighbour; 2]>> {
    let both = FakeNeighbour::both(run)?;
    require(!run.options.neighbours.is_empty(), not_reached("ct-stranger").with(&both[0].me["node_label"]))?;
    drain(&[register_free_worker(run, 0)?])?;
    // If this case runs alone, the master may have been saturated until now, so wait for the whole sampling time.
    let emptied = checked_master(run)?.emptied_at.get().or_else(|| (!run.is_shared()).then(Instant::now));
    let rest = || emptied.map_or(Duration::ZERO, |at| SAMPLING_TIME.saturating_sub(at.elapsed()));
    while !rest().is_zero() && run.can_yield() {
        run.yield_now()?;
    }
    if !rest().is_zero() {
        idle(&[register_free_worker(run, 0)?], rest())?;
    }
    Ok(both)
}

/// Saturates an idle master so that it asks the first neighbour for help. Can also do the check of case CT_07: that the
/// master does not ask too soon.
fn first_request(run: &CheckRun) -> CaseOutcome<IncomingMessage> {
    let is_timed = run.covers("CT_07");
    let both = wait_until_unsaturated(run)?;
    let start = Instant::now();
    let incoming = both[0].saturate(run)?;
    let took = start.elapsed();
    if is_timed {
        run.finish_covered("CT_07", require(took > SAMPLING_TIME / 2, differs("ct-hasty").with(took.as_millis())));
    }
    Ok(incoming)
}

pub(super) fn thresholds(run: &CheckRun) -> CaseOutcome {
    let (link, request) = first_request(run)?;
    answer_by_default(&link, &request);
    drain(&[register_free_worker(run, 0)?]).map(drop)
}

/// Checks that the master can still borrow after its first neighbour has died and a request has been refused. The
/// refusal comes from the second neighbour if the master asks it, and otherwise from the first, once it is back.
pub(super) fn recovery(run: &CheckRun) -> CaseOutcome {
    let both = FakeNeighbour::both(run)?;
    let start = Some(Instant::now());
    let (link, _) = first_request(run)?;
    lock(&both[0].behaviour).is_dead = true;
    link.close();
    sleep(SHORT_DELAY);
    let still_serves = register_free_worker(run, 0).and_then(|worker| idle(&[worker], 3 * SHORT_DELAY));
    lock(&both[0].behaviour).is_dead = false;
    still_serves?;
    if lock(&both[1].behaviour).asked_at < start {
        let (link, request) = wait_until_unsaturated(run)?[0].saturate(run)?;
        answer_by_default(&link, &request);
    }
    borrow(run, BorrowVariant::None)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum BorrowVariant {
    None,
    LostAnswer,
    Reported,
}

/// Lends one worker to the checked master. The same loan can also serve another case: CT_12 (a worker that arrives
/// early) with `BorrowVariant::None`, or CT_11 (a lost answer) with the other variants.
pub(super) fn borrow(run: &CheckRun, variant: BorrowVariant) -> CaseOutcome {
    let is_plain = variant == BorrowVariant::None && run.covers("CT_08-BORROW");
    let is_early = variant == BorrowVariant::None && run.covers("CT_12-BORROW");
    let loses_answer = variant != BorrowVariant::None && run.covers("CT_11-BORROW");
    let is_reported = variant == BorrowVariant::Reported;
    let lender = &wait_until_unsaturated(run)?[0];
    let before = (is_reported && !run.is_shared()).then(|| next_report(run)).transpose()?;
    let (link, request) = lender.saturate(run)?;
    let requester = &request["payload"]["requester_master"];
    // Use a worker that the master has not seen before, because a known one could not increase its worker count.
    let worker = worker_of(&lender.me, usize::from(is_reported) + usize::from(before.is_some()));
    check_announced_address(run, requester, &request)?;
    // The master may remember this worker from an earlier check, so derive an increasing epoch from the clock.
    let loan = new_loan(&worker, &lender.me, requester, now_ms() / 1000 % 1_000_000_000 * 2 + 1);
    let set = |state| {
        lock(&lender.behaviour).status = copy_keys(&loan, "loan_id", json!({"loan": loan, "loan_state": state}))
    };
    let arrive = |guest: &EnvelopeConn| guest.ask("register_temporary_worker", json!({"loan": loan}));
    let answer =
        |request: &Value, kind, body| copy_keys(request, "request_id", envelope(kind, &lender.me, requester, body));
    let waited = lock(&lender.behaviour).asked_at.map(|at| at.elapsed()).unwrap_or_default();
    require(waited < SPEC_TIMEOUT / 2, not_reached("machine-busy").with("request_help"))?;
    set("offered");
    link.send(&answer(&request, "response_accepted", json!({"loan": loan, "reservation_timeout_ms": 15000})));
    let (link, confirmation) = lender.receive(run, "confirm_loan", &loan)?;
    require_equal(&confirmation["payload"], &loan, ASSIGNMENT_KEYS)?;
    let is_taken_early = is_early && arrive(&connect(run, &worker)?).is_ok_and(|got| !is_refusal(&got));
    if is_taken_early {
        run.finish_covered("CT_12-BORROW", Err(failed("ct-early-worker")));
    }
    set("committed");
    if loses_answer {
        link.close();
        lender.receive(run, "get_loan_status/confirm_loan", &loan)?;
    } else {
        link.send(&answer(&confirmation, "loan_committed", json!({"loan": loan, "loan_state": "committed"})));
    }
    sleep(SHORT_DELAY);
    let mut guest = connect(run, &worker)?;
    guest.assignment = loan.clone();
    let outcome = arrive(&guest).and_then(|welcome| run_borrowed_worker(&guest, &welcome, is_reported, before));
    guest.link.close();
    set("closed");
    let notified = lender.ask(run, "notify_worker_returned", return_notice(&loan));
    outcome.and_then(|()| require_equal(&payload(&notified?, "return_ack")?, &loan, "loan_id"))?;
    let is_refused_early = is_early && !is_taken_early;
    pass_covered_cases(
        run,
        [(is_plain, "CT_08-BORROW"), (loses_answer, "CT_11-BORROW"), (is_refused_early, "CT_12-BORROW")],
    );
    Ok(())
}

/// Acts as a borrowed worker until the master releases it. `welcome` is the answer to its registration. If
/// `is_reported`, also checks the worker counts in the master's performance report, against the earlier report `before`
/// if there is one.
fn run_borrowed_worker(guest: &EnvelopeConn, welcome: &Value, is_reported: bool, before: Option<Value>) -> CaseOutcome {
    let run = guest.run;
    let loan = &guest.assignment;
    let mut done = 0;
    let refusal = failed("ct-guest-refused").with(reason(welcome));
    // The case that checks performance reports uses a worker that is not in the checker's manifest, so the master may
    // refuse it.
    require(!is_refusal(welcome), if is_reported { refusal.into_not_reached() } else { refusal })?;
    require_equal(&payload(welcome, "registration_ack")?, loan, "assignment_epoch")?;
    if is_reported {
        let during =
            report(run, from_ref(guest), |it| lists_loan(it, loan, "active")).map_err(|it| it.into_not_reached())?;
        let count = |name: &str| number(&during[format!("workers_{name}")]);
        // Without an earlier report to compare with, only check that the worker counts add up.
        let all: u64 = ["active_here", "reserved", "lent", "unavailable"].into_iter().map(count).sum();
        let adds_up = count("owned") + count("received") == all;
        let is_right = before.map_or(adds_up, |before| count("owned") <= number(&before["workers_owned"]));
        require(count("received") > 0 && is_right, failed("ct-counts"))?;
    }
    let command = poll_until(run.wait_limit(), || {
        // The master may refuse a task request that arrives just as it releases the worker.
        let worked = drain(from_ref(guest)).map(|ids| done += ids.len());
        guest
            .wait(SHORT_DELAY, |got| got["type"] == "command_release")?
            .map_or(worked.map(|()| None), |it| Ok(Some(it)))
    });
    require_equal(&command?.ok_or(failed("ct-no-release"))?["payload"], loan, ASSIGNMENT_KEYS)?;
    // The release shows that the master is no longer saturated.
    checked_master(run)?.emptied_at.set(None);
    require(done > 0, not_reached("ct-not-alone"))
}

pub(super) struct ReportCollector {
    server: JsonListener,
    /// The reports received so far. They are buffered because several cases may need the same one.
    reports: RefCell<Vec<(LoggedChannel, Value)>>,
}

impl ReportCollector {
    fn keep(&self, channel: LoggedChannel, report: Value) {
        let mut reports = self.reports.borrow_mut();
        if reports.len() == MAX_REPORTS {
            reports.remove(0);
        }
        reports.push((channel, report));
    }

    /// Buffers the reports that arrived while no case was listening.
    fn catch_up(&self) {
        for (link, received) in std::iter::from_fn(|| self.server.next(Duration::ZERO)).take(10_000) {
            match received {
                ReceivedLine::Object(got) if got["type"] == "performance_report" => self.keep(link.channel, got),
                _ => {}
            }
        }
    }
}

pub(super) fn collector(run: &CheckRun) -> CaseOutcome<Rc<ReportCollector>> {
    let at = run.options.supervisor.ok_or(not_reached("ct-no-report"))?;
    run.fixture(|| Ok(ReportCollector { server: run.listen(Some(at), |_, _| false)?, reports: RefCell::default() }))
}

/// Discards the buffered reports, waits for a new one, and returns its payload.
fn next_report(run: &CheckRun) -> CaseOutcome<Value> {
    let collector = collector(run)?;
    collector.catch_up();
    collector.reports.take();
    report(run, &[], |_| true)
}

/// Returns the payload of a buffered or new report that satisfies `fits`. Keeps the workers alive while waiting.
pub(super) fn report(run: &CheckRun, workers: &[EnvelopeConn], fits: impl Fn(&Value) -> bool) -> CaseOutcome<Value> {
    let collector = collector(run)?;
    collector.catch_up();
    if let Some((channel, got)) = collector.reports.borrow().iter().rfind(|it| fits(&it.1["payload"])) {
        run.log.add(*channel, TranscriptEvent::Received, &format!("{got}\n"));
        note_invalid(run, got);
        return Ok(got["payload"].clone());
    }
    let mut missing = not_reached("ct-no-report");
    let found = poll_until(run.wait_limit(), || {
        workers.iter().try_for_each(EnvelopeConn::check_heartbeat)?;
        let got = await_message(run, &collector.server, 8 * SHORT_DELAY, |got| got["type"] == "performance_report")?;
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

fn lists_loan(report: &Value, loan: &Value, state: &str) -> bool {
    loans(report).any(|it| it["loan_id"] == loan["loan_id"] && it["loan_state"] == state)
}
