//! Conformance tests in which the master under test lends workers, for protocol generations before 2026/2. The checker
//! acts as its neighbour and as the workers being lent.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::sleep;

use serde_json::json;

use super::dialect::{
    KeySet, MessageStyle, NAME, ack, address, answer_routine, destination, field, kind, note_deviations,
    require_usable_address, text,
};
use super::fake_worker::FakeWorker;
use super::*;
use crate::socket::{POLL_INTERVAL, lock};

const ANSWERS: &[&str] = &["accepted", "rejected"];
/// The number of workers that the checker plays: two to be lent, and one that a master may keep.
const WORKER_COUNT: u8 = 3;

/// The listeners with which the checker acts as a neighbour. By default they refuse requests for help, and send real
/// workers straight back home.
pub(super) struct NeighbourPorts {
    servers: Vec<JsonListener>,
    /// Whether the running case answers requests for help, instead of the automatic refusal.
    case_answers: Arc<AtomicBool>,
    /// When the master last asked for help. Initially, when the listeners were opened.
    asked_at: Arc<Mutex<Instant>>,
    /// Whether a request for help arrived the last time a case waited for one. `None` until a case has waited.
    pub(super) has_been_asked: Cell<Option<bool>>,
    has_lent: Cell<bool>,
    /// The workers that the master has offered, and whose return it has not yet been notified of.
    promised: RefCell<Vec<String>>,
    /// The workers that have returned from a loan without the master being notified.
    unannounced: RefCell<Vec<String>>,
}

pub(super) fn neighbour_ports(run: &CheckRun) -> CaseOutcome<Rc<NeighbourPorts>> {
    run.fixture(|| {
        let case_answers = Arc::new(AtomicBool::new(false));
        let home = run.options.worker_address();
        let id = run.uuid();
        let left_to_case = case_answers.clone();
        let registers = Arc::new(AtomicBool::new(false));
        let asked_at = Arc::new(Mutex::new(Instant::now()));
        let latest = asked_at.clone();
        let auto_reply = move |link: &JsonLink, message: &Value| {
            if kind(message) == "help" {
                *lock(&latest) = Instant::now();
            }
            match kind(message) {
                "help" if !left_to_case.load(SeqCst) => link.send(&offer(message, None)),
                "register" => {
                    registers.store(true, SeqCst);
                    link.send(&ack(message));
                }
                "alive" if registers.load(SeqCst) => {
                    link.send(&MessageStyle::Official.release(KeySet::Extended, id.clone(), home))
                }
                "alive" => link.send(&MessageStyle::Older.release(KeySet::Extended, id.clone(), home)),
                _ => answer_routine(link, message),
            }
            false
        };
        let given = &run.options.neighbours;
        let servers = (0..given.len().max(1)).map(|at| run.listen(given.get(at).copied(), auto_reply.clone()));
        let servers = servers.collect::<CaseOutcome<_>>()?;
        Ok(NeighbourPorts {
            servers,
            case_answers,
            asked_at,
            has_been_asked: Cell::default(),
            has_lent: Cell::default(),
            promised: RefCell::default(),
            unannounced: RefCell::default(),
        })
    })
}

impl NeighbourPorts {
    pub(super) fn address(&self, run: &CheckRun) -> SocketAddr {
        run.reachable(self.servers[0].address)
    }

    fn wait_for(
        &self,
        limit: Duration,
        wanted: impl Fn(&JsonLink, &ReceivedLine) -> bool,
    ) -> Option<(JsonLink, Value)> {
        let waiting = |server: &JsonListener| {
            (0..2000).map_while(|_| server.next(POLL_INTERVAL)).find(|(link, received)| wanted(link, received))
        };
        let (link, received) = poll_until(limit, || Ok(self.servers.iter().find_map(waiting))).ok()??;
        Some((link, expect_object(received).unwrap_or_default()))
    }

    /// Waits for the next message of kind `wanted` that contains `word`.
    pub(super) fn next(&self, wanted: &str, word: &str, limit: Duration) -> Option<(JsonLink, Value)> {
        let fits = |message: &Value| kind(message) == wanted && message.to_string().to_lowercase().contains(word);
        self.wait_for(limit, |_, received| matches!(received, ReceivedLine::Object(message) if fits(message)))
    }

    /// Waits for a new request for help, and leaves it unanswered.
    pub(super) fn request(&self, run: &CheckRun, limit: Duration) -> CaseOutcome<(JsonLink, Value)> {
        require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
        self.wait_for(Duration::ZERO, |_, _| false);
        self.case_answers.store(true, SeqCst);
        let request = self.next("help", "", limit);
        self.case_answers.store(false, SeqCst);
        if !limit.is_zero() {
            self.has_been_asked.set(Some(request.is_some()));
        }
        request.ok_or(not_reached("never-asks"))
    }
}

/// Builds the answer to a request for help: an offer of `worker`, or a refusal if it is `None`.
pub(super) fn offer(request: &Value, worker: Option<(&str, SocketAddr, KeySet)>) -> Value {
    let style =
        if field(request, "type").is_null() { MessageStyle::of(request).older() } else { MessageStyle::of(request) };
    let id = field(request, "request_id").clone();
    let Some((worker, at, keys)) = worker else {
        let older = json!({"SERVER_UUID": NAME, "RESPONSE": "UNAVAILABLE"});
        return style.loan("response_rejected", id, json!({"reason": "no_workers_available"}), older);
    };
    let detail = keys.payload(json!({"id": worker, "address": at}), json!({"worker_uuid": worker}));
    let payload = keys.payload(json!({"workers_offered": 1, "worker_details": [detail]}), Value::Null);
    let older = json!({"SERVER_UUID": NAME, "RESPONSE": "AVAILABLE", "WORKERS_UUID": [worker]});
    style.loan("response_accepted", id, payload, older)
}

/// Expects the load at which the master returns workers to be below the load at which it asks for help.
pub(super) fn check_hysteresis(limits: &Value) -> CaseOutcome {
    match ["release_task release_threshold", "max_task saturation_threshold"].map(|keys| field(limits, keys).as_f64()) {
        [Some(low), Some(high)] if low >= high => Err(failed("no-hysteresis").with(format!("{low} >= {high}"))),
        _ => Ok(()),
    }
}

/// Expects the master to send a heartbeat to its neighbour.
pub(super) fn sends_heartbeats(run: &CheckRun) -> CaseOutcome {
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    require(neighbour_ports(run)?.next("heartbeat", "", run.options.wait).is_some(), failed("no-heartbeat"))
}

/// Leaves a request for help unanswered. Expects the master to time out and ask another neighbour or, if it has only
/// one, to ask again or disconnect.
pub(super) fn silent_neighbour(run: &CheckRun) -> CaseOutcome {
    let neighbour = neighbour_ports(run)?;
    let (first, request) = neighbour.request(run, run.options.wait)?;
    note_deviations(run, &request);
    check_hysteresis(&request)?;
    match address(&request, "master requestor_info target reply payload") {
        Some(own) => require_usable_address(run, &own)?,
        None => run.note(differs("no-address")),
    }
    let alone = neighbour.servers.len() == 1;
    // Case S3-CT06 needs a loan, and the master may not ask again for a long time. If that case has yet to run, accept
    // the master's next request now.
    let wants_loan = run.is_queued("S3-CT06");
    neighbour.case_answers.store(wants_loan, SeqCst);
    let moved_on = neighbour.wait_for(run.options.wait + SPEC_TIMEOUT, |link, received| match received {
        ReceivedLine::Object(message) => {
            kind(message) == "help" && (alone || link.channel.address != first.channel.address)
        }
        _ => alone && link.channel == first.channel,
    });
    neighbour.case_answers.store(false, SeqCst);
    let next = moved_on.as_ref().filter(|(_, message)| wants_loan && kind(message) == "help");
    next.map_or(Ok(()), |(link, request)| borrowing::accept(run, link, request))?;
    if next.is_none_or(|(link, _)| link.channel != first.channel) {
        first.close();
    }
    // With only one neighbour, a master that has timed out may be indistinguishable from one that is still waiting.
    require(moved_on.is_some() || !alone, not_reached("one-neighbour"))?;
    if moved_on.is_some() { Ok(()) } else { run.mistake_of_2026("waits-for-ever") }
}

/// Empties the master's queue, and expects it to stop asking for help.
pub(super) fn stays_quiet(run: &CheckRun) -> CaseOutcome {
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    let neighbour = neighbour_ports(run)?;
    let mut worker = FakeWorker::worker(run, 1)?;
    worker.drain().map_err(CaseFinding::into_not_reached)?;
    // A master may take a while to notice that its queue is empty. Time without requests during earlier cases also
    // counts.
    let empty_since = run.empty_since.get().unwrap_or_else(Instant::now);
    let quiet = poll_until(run.options.wait, || {
        sleep(SHORT_DELAY);
        Ok((empty_since.max(*lock(&neighbour.asked_at)).elapsed() >= run.options.timeout).then_some(()))
    })?;
    require(quiet.is_some() || kind(&worker.work(|_| true)?) != "task", not_reached("never-empty"))?;
    require(quiet.is_some(), failed("asks-when-idle"))
}

/// Sends a request for help, and returns its id.
fn request(run: &CheckRun, workers: usize, load: u32, keys: KeySet) -> CaseOutcome<(FakeWorker<'_>, String)> {
    let requester = FakeWorker::client(run, run.connect()?);
    let id = run.uuid();
    let help = run.style.get().help_request(keys, id.clone(), neighbour_ports(run)?.address(run), workers, load);
    let is_bare = keys == KeySet::Official && run.rejects_master_address.get();
    requester.state.link.send(&if is_bare { dialect::without_address(help) } else { help });
    Ok((requester, id))
}

fn response<'a>(run: &CheckRun, (mut requester, id): (FakeWorker<'a>, String)) -> CaseOutcome<(FakeWorker<'a>, Value)> {
    let answer = requester.receive(ANSWERS, run.options.timeout)?;
    let mut promised = neighbour_ports(run)?.promised.take();
    promised.retain(|id| !offered_ids(&answer).contains(id));
    promised.extend(offered_ids(&answer));
    promised.truncate(4 * usize::from(WORKER_COUNT));
    neighbour_ports(run)?.promised.replace(promised);
    require(run.style.get().is_older() || text(&answer, "request_id") == id, failed("wrong-request-id").with(id))?;
    Ok((requester, answer))
}

/// Asks a loaded master for workers, and expects a refusal with the reason `high_load`.
pub(super) fn refuses(run: &CheckRun) -> CaseOutcome {
    let workers = detect::loans(run)?;
    let ask = |keys| response(run, request(run, workers, 150, keys)?).map(|(_, answer)| answer);
    let mut answer = ask(run.keys())?;
    // A master may refuse an unknown requester without an address before it considers its load.
    if kind(&answer) == "rejected" && text(&answer, "reason") != "high_load" && keys_to_borrow(run) != run.keys() {
        answer = ask(KeySet::Extended)?;
    }
    require(kind(&answer) == "rejected", not_reached("not-loaded"))?;
    let reason = text(&answer, "reason");
    require(run.style.get().is_older() || reason == "high_load", not_reached("other-reason").with(reason))
}

/// Sends two requests for help at once, and expects each answer to carry the id of its request.
pub(super) fn two_requests(run: &CheckRun) -> CaseOutcome {
    let workers = detect::loans(run)?;
    [request(run, workers, 150, run.keys())?, request(run, workers, 150, run.keys())?]
        .into_iter()
        .try_for_each(|asked| response(run, asked).map(drop))
}

/// Requests the minimum number of workers, and returns the answer. `None` unless the master is known to support loans.
pub(super) fn probe_lending(run: &CheckRun) -> Option<CaseOutcome<Value>> {
    let asked = request(run, detect::known_loans(run)?, 150, run.keys.get());
    Some(asked.and_then(|asked| response(run, asked)).map(|(_, answer)| answer))
}

/// Whether this is a port at which the checker acts as a worker's home master.
pub(super) fn is_home(run: &CheckRun, port: u16) -> bool {
    // If the master may be of generation 2025/2, also accept the port plus one: some assume that a neighbour serves its
    // workers there.
    let fits = |server: &JsonListener| port.wrapping_sub(server.address.port()) <= u16::from(run.is_lenient());
    neighbour_ports(run).is_ok_and(|neighbour| neighbour.servers.iter().any(fits))
}

/// Tells the master that this worker has been sent home.
fn notify_return(run: &CheckRun, id: &str) -> CaseOutcome {
    let payload = run.keys().payload(json!({"worker_id": id}), json!({"worker_uuid": id}));
    let older = json!({"SERVER_UUID": NAME, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id]});
    let link = run.connect()?;
    link.send(&run.style.get().loan("notify_worker_returned", run.uuid(), payload, older));
    link.receive(SHORT_DELAY);
    neighbour_ports(run)?.promised.borrow_mut().retain(|promised| promised != id);
    Ok(())
}

/// Notifies the master of the return of every promised worker that is still outstanding.
pub(super) fn end_loans(run: &CheckRun) -> CaseOutcome {
    if detect::known_loans(run).is_none() {
        return Ok(());
    }
    neighbour_ports(run)?.unannounced.take();
    neighbour_ports(run)?.promised.take().iter().try_for_each(|id| notify_return(run, id))
}

/// The ids of the workers in an answer to a request for help.
fn offered_ids(answer: &Value) -> Vec<String> {
    let details = field(answer, "worker_details workers_uuid workers").as_array().into_iter().flatten();
    let ids = details.filter_map(|one| one.as_str().or(field(one, "id worker_id worker_uuid").as_str()));
    ids.map(str::to_owned).collect()
}

/// Chooses the JSON keys for a request for help that is meant to be granted. If the checker is not a configured
/// neighbour, its address is sent under every known key.
fn keys_to_borrow(run: &CheckRun) -> KeySet {
    let is_unknown = run.options.neighbours.is_empty() && !run.style.get().is_older();
    let keys = run.keys();
    if is_unknown { KeySet::Extended } else { keys }
}

/// Keeps the fake workers idle, and asks for workers until the master accepts, since it may have a cool-down.
fn borrow<'a>(run: &'a CheckRun, pool: &mut [FakeWorker], count: usize) -> CaseOutcome<(FakeWorker<'a>, Value)> {
    let mut reason = String::new();
    let mut busy = 0;
    let accepted = run.await_master_action(run.options.wait / 3, || {
        for worker in pool.iter_mut() {
            busy += usize::from(
                kind(&worker.work(|_| true).map_err(CaseFinding::into_not_reached)?) == "task" && !reason.is_empty(),
            );
            worker.work(|_| false)?;
        }
        sleep(SHORT_DELAY);
        let (requester, answer) = response(run, request(run, count, 150, keys_to_borrow(run))?)?;
        reason = text(&answer, "reason");
        Ok((kind(&answer) == "accepted").then_some((requester, answer)))
    })?;
    match accepted {
        Some(accepted) => Ok(accepted),
        None if busy > 1 => Err(not_reached("never-empty")),
        None if reason != "high_load" && reason != "no_workers_available" => {
            Err(not_reached(if neighbour_ports(run)?.has_lent.get() { "refused-again" } else { "refused" }))
        }
        None if neighbour_ports(run)?.has_lent.get() => Err(failed("still-lent")),
        None if kind(&response(run, request(run, count, 1, keys_to_borrow(run))?)?.1) == "accepted" => {
            Err(failed("load-of-asker"))
        }
        None => Err(failed("never-lends").with(reason)),
    }
}

/// Borrows workers and returns them, notifying the master if `notifies` is set. Returns the ids of the workers that
/// moved.
fn loan(run: &CheckRun, count: usize, notifies: bool) -> CaseOutcome<Vec<String>> {
    let neighbour = detect::loans(run).and_then(|_| neighbour_ports(run))?;
    let style = run.style.get();
    master::require_concurrency(run)?;
    // Some masters refuse to lend while they have borrowed workers.
    worker_pool::serve_parked(run)?;
    worker_pool::disconnect_parked(run, [worker_pool::UNREGISTERED_GUEST, worker_pool::GUEST]);
    let mut pool = (1..=WORKER_COUNT).map(|number| FakeWorker::worker(run, number)).collect::<CaseOutcome<Vec<_>>>()?;
    let is_same_port = run.heartbeat_port.get() == run.options.worker_address();
    if master::live_connection(run).is_ok() && !style.is_older() && !run.needs_anonymous_heartbeat.get() && is_same_port
    {
        // Some masters learn of a worker, or of its port, only from its heartbeat.
        for worker in pool.iter_mut() {
            let heartbeat = worker.with_address(json!({"SERVER_UUID": worker.state.id, "TASK": "HEARTBEAT"}));
            drop(worker.ask(heartbeat, &["heartbeat"]));
        }
    }
    let (mut requester, answer) = borrow(run, &mut pool, count)?;
    let offered = offered_ids(&answer);
    if offered.iter().any(|id| id.eq_ignore_ascii_case(NAME)) {
        run.note(failed("heartbeat-as-worker"));
    }
    let mut moved = Vec::new();
    let mut away = Vec::new();
    let mut first_move = None;
    let mut asked_at = Instant::now();
    // The master may have lent a worker whose connection an earlier case closed, so that nobody got the redirect. It
    // lends each such worker only once, so repeat the request up to once per closed connection.
    let mut dead_links = run.pool.dead_links.get();
    run.await_master_action(run.options.timeout + SHORT_DELAY * 8, || {
        sleep(SHORT_DELAY);
        if moved.is_empty() && dead_links > 0 && asked_at.elapsed() > SHORT_DELAY * 6 {
            dead_links -= 1;
            let _ = response(run, request(run, count, 150, keys_to_borrow(run))?);
            asked_at = Instant::now();
        }
        require(requester.receive(&["redirect"], Duration::ZERO).is_err(), failed("redirect-to-master"))?;
        for mut worker in std::mem::take(&mut pool) {
            let command = worker.receive(&["redirect"], POLL_INTERVAL).or_else(|_| worker.poll_once())?;
            if kind(&command) == "task" {
                worker.finish(&command, "OK").map_err(CaseFinding::into_not_reached)?;
            }
            if kind(&command) != "redirect" {
                pool.push(worker);
                continue;
            }
            match destination(&command) {
                Some(to) if to.port == neighbour.address(run).port() => {}
                Some(to) => run.note(differs("guessed-address").with(to)),
                None => run.note(failed("empty-redirect")),
            }
            worker.disconnect();
            moved.push(worker.state.id.clone());
            away.push(worker);
        }
        let real = neighbour.next("alive", "", Duration::ZERO);
        moved.extend(real.and_then(|(_, alive)| field(&alive, "worker_uuid").as_str().map(str::to_owned)));
        // Don't wait forever for all offered workers: the master may have offered a stale one from an earlier case.
        let is_late = !moved.is_empty() && first_move.get_or_insert_with(Instant::now).elapsed() > run.options.timeout;
        let are_gone = !moved.is_empty() && offered.iter().all(|id| moved.iter().any(|gone| gone == id));
        Ok((are_gone || is_late).then_some(()))
    })?;
    drop(requester);
    let stayed = pool.iter().any(|worker| offered.contains(&worker.state.id)) || offered.is_empty();
    require(!moved.is_empty(), if stayed { failed("no-redirect") } else { not_reached("other-workers") })?;
    let has_sent_count = !style.is_older() || run.keys.get() == KeySet::Extended;
    if moved.len() < count.min(2) && notifies && has_sent_count {
        run.note(differs("fewer-workers"));
    }
    neighbour.has_lent.set(true);
    // If several workers moved, return one without notifying the master. Case S3-CT08 needs that, and then does not
    // have to make its own loan and wait for the cool-down.
    let unannounced_count = usize::from(moved.len() > 1 && run.is_queued("S3-CT08"));
    let announced = if notifies { moved.len() - unannounced_count } else { 0 };
    neighbour.unannounced.borrow_mut().extend_from_slice(&moved[announced..]);
    moved[..announced].iter().try_for_each(|id| notify_return(run, id))?;
    for mut worker in away {
        worker.state.inbox.clear();
        worker.reconnect().and_then(|()| worker.work(|_| false))?;
    }
    Ok(moved)
}

/// Asks for two workers, and expects the master to grant a loan and redirect the workers that it offers.
pub(super) fn lends(run: &CheckRun) -> CaseOutcome {
    // `still-lent` means that the master considers workers lent from an earlier loan, which happens only if this case
    // is rerun. S3-CT08 checks that, so it does not fail this case.
    loan(run, 2, true).map(drop).map_err(|end| if end.key == "still-lent" { end.into_not_reached() } else { end })
}

/// Returns workers without notifying the master, as if the borrower had died. Then borrows repeatedly: the master must
/// lend one of the returned workers again, at the latest after it has lent each worker once.
pub(super) fn dead_borrower(run: &CheckRun) -> CaseOutcome {
    // After a failed loan, the master may be right to still consider workers lent.
    if let Some(cause) = run.failure_of("S3-CT01") {
        return Err(cause.into_not_reached());
    }
    for _ in 0..=WORKER_COUNT {
        let returned = neighbour_ports(run)?.unannounced.borrow().clone();
        let moved = loan(run, WORKER_COUNT.into(), false)
            .map_err(|end| if end.key == "still-lent" { end } else { end.into_not_reached() })?;
        // Ignore non-standard JSON keys here: a master may resend a redirect with other keys if the worker seems not to
        // have arrived. S3-CT01 checks the keys that it normally uses.
        run.notes.borrow_mut().retain(|note| note.key != "other-keys");
        if moved.iter().any(|id| returned.contains(id)) {
            return Ok(());
        }
    }
    Err(not_reached("other-workers"))
}
