//! The checker as the neighbour of a master before 2026/2, and the cases in which that master lends. The checker also
//! plays the workers that move.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::sleep;

use serde_json::json;

use super::caller::Caller;
use super::dialect::{Keys, NAME, Style, ack, address, compare, destination, field, kind, routine, text, usable};
use super::*;
use crate::socket::{TICK, lock};

const ANSWERS: &[&str] = &["accepted", "rejected"];
/// The checker's own workers: two to be lent, and one that a master may keep.
const CREW: u8 = 3;

/// The ports of the checker as a neighbour. They refuse requests for help, and send real workers straight home.
pub(super) struct Desk {
    servers: Vec<Server>,
    /// Whether a case answers requests for help itself.
    attended: Arc<AtomicBool>,
    /// When the master last asked for help, or else when the ports were opened.
    asked_at: Arc<Mutex<Instant>>,
    /// Whether a request has come to a case that waited for one, once a case has waited.
    pub(super) has_been_asked: Cell<Option<bool>>,
    has_lent: Cell<bool>,
    /// The workers that the master has promised, until it is told of their return.
    promised: RefCell<Vec<String>>,
    /// The workers that have come home from a loan without a notice.
    unannounced: RefCell<Vec<String>>,
}

pub(super) fn desk(run: &Run) -> Outcome<Rc<Desk>> {
    run.keep(|| {
        let attended = Arc::new(AtomicBool::new(false));
        let home = run.options.for_workers();
        let id = run.uuid();
        let left_to_case = attended.clone();
        let registers = Arc::new(AtomicBool::new(false));
        let asked_at = Arc::new(Mutex::new(Instant::now()));
        let latest = asked_at.clone();
        let reflex = move |link: &Link, message: &Value| {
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
                    link.send(&Style::Official.release(Keys::OfTeams, id.clone(), home))
                }
                "alive" => link.send(&Style::Older.release(Keys::OfTeams, id.clone(), home)),
                _ => routine(link, message),
            }
            false
        };
        let given = &run.options.neighbours;
        let servers = (0..given.len().max(1)).map(|at| run.listen(given.get(at).copied(), reflex.clone()));
        let servers = servers.collect::<Outcome<_>>()?;
        Ok(Desk {
            servers,
            attended,
            asked_at,
            has_been_asked: Cell::default(),
            has_lent: Cell::default(),
            promised: RefCell::default(),
            unannounced: RefCell::default(),
        })
    })
}

impl Desk {
    pub(super) fn address(&self, run: &Run) -> SocketAddr {
        run.reachable(self.servers[0].address)
    }

    fn until(&self, limit: Duration, wanted: impl Fn(&Link, &Heard) -> bool) -> Option<(Link, Value)> {
        let waiting =
            |server: &Server| (0..2000).map_while(|_| server.next(TICK)).find(|(link, heard)| wanted(link, heard));
        let (link, heard) = within(limit, || Ok(self.servers.iter().find_map(waiting))).ok()??;
        Some((link, object(heard).unwrap_or_default()))
    }

    /// The next message of this kind that mentions `word`.
    pub(super) fn next(&self, wanted: &str, word: &str, limit: Duration) -> Option<(Link, Value)> {
        let fits = |message: &Value| kind(message) == wanted && message.to_string().to_lowercase().contains(word);
        self.until(limit, |_, heard| matches!(heard, Heard::Object(message) if fits(message)))
    }

    /// Waits for a new request for help, and leaves it unanswered.
    pub(super) fn request(&self, run: &Run, limit: Duration) -> Outcome<(Link, Value)> {
        require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
        self.until(Duration::ZERO, |_, _| false);
        self.attended.store(true, SeqCst);
        let request = self.next("help", "", limit);
        self.attended.store(false, SeqCst);
        if !limit.is_zero() {
            self.has_been_asked.set(Some(request.is_some()));
        }
        request.ok_or(not_reached("never-asks"))
    }
}

/// The answer to a request for help: the worker with this id and address, or a refusal.
pub(super) fn offer(request: &Value, worker: Option<(&str, SocketAddr, Keys)>) -> Value {
    let style = if field(request, "type").is_null() { Style::of(request).older() } else { Style::of(request) };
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

pub(super) fn hysteresis(limits: &Value) -> Outcome {
    match ["release_task release_threshold", "max_task saturation_threshold"].map(|keys| field(limits, keys).as_f64()) {
        [Some(low), Some(high)] if low >= high => Err(failed("no-hysteresis").with(format!("{low} >= {high}"))),
        _ => Ok(()),
    }
}

pub(super) fn sends_heartbeats(run: &Run) -> Outcome {
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    require(desk(run)?.next("heartbeat", "", run.options.wait).is_some(), failed("no-heartbeat"))
}

pub(super) fn silent_neighbour(run: &Run) -> Outcome {
    let desk = desk(run)?;
    let (first, request) = desk.request(run, run.options.wait)?;
    compare(run, &request);
    hysteresis(&request)?;
    match address(&request, "master requestor_info target reply payload") {
        Some(own) => usable(run, &own)?,
        None => run.note(differs("no-address")),
    }
    let alone = desk.servers.len() == 1;
    // The next request may be the last for a long time, so it is kept for S3-CT06.
    let wants_loan = run.is_queued("S3-CT06");
    desk.attended.store(wants_loan, SeqCst);
    let moved_on = desk.until(run.options.wait + PLAN_TIMEOUT, |link, heard| match heard {
        Heard::Object(message) => kind(message) == "help" && (alone || link.channel.address != first.channel.address),
        _ => alone && link.channel == first.channel,
    });
    desk.attended.store(false, SeqCst);
    let next = moved_on.as_ref().filter(|(_, message)| wants_loan && kind(message) == "help");
    next.map_or(Ok(()), |(link, request)| guest::accept(run, link, request))?;
    if next.is_none_or(|(link, _)| link.channel != first.channel) {
        first.close();
    }
    // With nobody else to ask, a master that has given up may look like one that still waits.
    require(moved_on.is_some() || !alone, not_reached("one-neighbour"))?;
    if moved_on.is_some() { Ok(()) } else { run.mistake_of_2026("waits-for-ever") }
}

pub(super) fn stays_quiet(run: &Run) -> Outcome {
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    let desk = desk(run)?;
    let mut worker = Caller::worker(run, 1)?;
    worker.drain().map_err(Finding::blocks)?;
    // A master may need a while to notice that its queue is empty. The quiet during earlier cases counts too.
    let empty_since = run.empty_since.get().unwrap_or_else(Instant::now);
    let quiet = within(run.options.wait, || {
        sleep(MOMENT);
        Ok((empty_since.max(*lock(&desk.asked_at)).elapsed() >= run.options.timeout).then_some(()))
    })?;
    require(quiet.is_some() || kind(&worker.work(|_| true)?) != "task", not_reached("never-empty"))?;
    require(quiet.is_some(), failed("asks-when-idle"))
}

/// Sends a request for help, and returns its id.
fn request(run: &Run, workers: usize, load: u32, keys: Keys) -> Outcome<(Caller<'_>, String)> {
    let asker = Caller::client(run, run.connect()?);
    let id = run.uuid();
    let help = run.style.get().help(keys, id.clone(), desk(run)?.address(run), workers, load);
    let is_bare = keys == Keys::OfPlan && run.wants_no_address.get();
    asker.seat.link.send(&if is_bare { dialect::without_address(help) } else { help });
    Ok((asker, id))
}

fn response<'a>(run: &Run, (mut asker, id): (Caller<'a>, String)) -> Outcome<(Caller<'a>, Value)> {
    let answer = asker.hear(ANSWERS, run.options.timeout)?;
    let mut promised = desk(run)?.promised.take();
    promised.retain(|id| !offered(&answer).contains(id));
    promised.extend(offered(&answer));
    promised.truncate(4 * usize::from(CREW));
    desk(run)?.promised.replace(promised);
    require(run.style.get().is_older() || text(&answer, "request_id") == id, failed("wrong-request-id").with(id))?;
    Ok((asker, answer))
}

pub(super) fn refuses(run: &Run) -> Outcome {
    let workers = detect::loans(run)?;
    let ask = |keys| response(run, request(run, workers, 150, keys)?).map(|(_, answer)| answer);
    let mut answer = ask(run.keys())?;
    // A master may refuse a stranger without an address before it looks at its load.
    if kind(&answer) == "rejected" && text(&answer, "reason") != "high_load" && keys_to_borrow(run) != run.keys() {
        answer = ask(Keys::OfTeams)?;
    }
    require(kind(&answer) == "rejected", not_reached("not-loaded"))?;
    let reason = text(&answer, "reason");
    require(run.style.get().is_older() || reason == "high_load", not_reached("other-reason").with(reason))
}

pub(super) fn two_requests(run: &Run) -> Outcome {
    let workers = detect::loans(run)?;
    [request(run, workers, 150, run.keys())?, request(run, workers, 150, run.keys())?]
        .into_iter()
        .try_for_each(|asked| response(run, asked).map(drop))
}

/// Asks for as few workers as possible and returns the answer, if the master has answered such a request before.
pub(super) fn sounds_out(run: &Run) -> Option<Outcome<Value>> {
    let asked = request(run, detect::known_loans(run)?, 150, run.keys.get());
    Some(asked.and_then(|asked| response(run, asked)).map(|(_, answer)| answer))
}

/// Whether a worker that goes to this port comes to the checker as its owner.
pub(super) fn is_home(run: &Run, port: u16) -> bool {
    // Some masters serve workers one port higher.
    let fits = |server: &Server| port.wrapping_sub(server.address.port()) <= u16::from(run.is_lenient());
    desk(run).is_ok_and(|desk| desk.servers.iter().any(fits))
}

/// Tells the master that this worker has been sent home.
fn notify(run: &Run, id: &str) -> Outcome {
    let payload = run.keys().payload(json!({"worker_id": id}), json!({"worker_uuid": id}));
    let older = json!({"SERVER_UUID": NAME, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id]});
    let link = run.connect()?;
    link.send(&run.style.get().loan("notify_worker_returned", run.uuid(), payload, older));
    link.receive(MOMENT);
    desk(run)?.promised.borrow_mut().retain(|promised| promised != id);
    Ok(())
}

/// Gives back every worker that the master has promised, and of whose return it has not been told.
pub(super) fn end_loans(run: &Run) -> Outcome {
    if detect::known_loans(run).is_none() {
        return Ok(());
    }
    desk(run)?.unannounced.take();
    desk(run)?.promised.take().iter().try_for_each(|id| notify(run, id))
}

/// The ids of the workers in an answer to a request for help.
fn offered(answer: &Value) -> Vec<String> {
    let details = field(answer, "worker_details workers_uuid workers").as_array().into_iter().flatten();
    let ids = details.filter_map(|one| one.as_str().or(field(one, "id worker_id worker_uuid").as_str()));
    ids.map(str::to_owned).collect()
}

/// The keys of a request that is meant to move workers. A master that does not know the checker as a neighbour gets its
/// address in every spelling.
fn keys_to_borrow(run: &Run) -> Keys {
    let is_unknown = run.options.neighbours.is_empty() && !run.style.get().is_older();
    let keys = run.keys();
    if is_unknown { Keys::OfTeams } else { keys }
}

/// Keeps the crew idle, and asks for workers until the master accepts: it may have a cool-down.
fn borrow<'a>(run: &'a Run, crew: &mut [Caller], count: usize) -> Outcome<(Caller<'a>, Value)> {
    let mut reason = String::new();
    let mut busy = 0;
    let accepted = run.awaits(run.options.wait / 3, || {
        for worker in crew.iter_mut() {
            busy += usize::from(kind(&worker.work(|_| true).map_err(Finding::blocks)?) == "task" && !reason.is_empty());
            worker.work(|_| false)?;
        }
        sleep(MOMENT);
        let (asker, answer) = response(run, request(run, count, 150, keys_to_borrow(run))?)?;
        reason = text(&answer, "reason");
        Ok((kind(&answer) == "accepted").then_some((asker, answer)))
    })?;
    match accepted {
        Some(accepted) => Ok(accepted),
        None if busy > 1 => Err(not_reached("never-empty")),
        None if reason != "high_load" && reason != "no_workers_available" => {
            Err(not_reached(if desk(run)?.has_lent.get() { "refused-again" } else { "refused" }))
        }
        None if desk(run)?.has_lent.get() => Err(failed("still-lent")),
        None if kind(&response(run, request(run, count, 1, keys_to_borrow(run))?)?.1) == "accepted" => {
            Err(failed("load-of-asker"))
        }
        None => Err(failed("never-lends").with(reason)),
    }
}

/// Borrows workers and brings them home, with or without a notice. Returns the ids of those that moved.
fn loan(run: &Run, count: usize, tells: bool) -> Outcome<Vec<String>> {
    let desk = detect::loans(run).and_then(|_| desk(run))?;
    let style = run.style.get();
    master::serves_many(run)?;
    // A master may not lend while it has guests.
    crew::tend(run)?;
    crew::dismiss(run, [crew::VISITOR, crew::GUEST]);
    let mut crew = (1..=CREW).map(|number| Caller::worker(run, number)).collect::<Outcome<Vec<_>>>()?;
    let is_same_port = run.heartbeat_port.get() == run.options.for_workers();
    if master::living(run).is_ok() && !style.is_older() && !run.wants_no_name.get() && is_same_port {
        // Some masters learn of a worker, or of its port, only from its heartbeat.
        for worker in crew.iter_mut() {
            let heartbeat = worker.located(json!({"SERVER_UUID": worker.seat.id, "TASK": "HEARTBEAT"}));
            drop(worker.ask(heartbeat, &["heartbeat"]));
        }
    }
    let (mut asker, answer) = borrow(run, &mut crew, count)?;
    let offered = offered(&answer);
    if offered.iter().any(|id| id.eq_ignore_ascii_case(NAME)) {
        run.note(failed("heartbeat-as-worker"));
    }
    let mut moved = Vec::new();
    let mut away = Vec::new();
    let mut first_move = None;
    let mut asked_at = Instant::now();
    // An order may have gone into a connection that an earlier case has ended. Each such one is lent only once.
    let mut dead_links = run.crew.dead_links.get();
    run.awaits(run.options.timeout + MOMENT * 8, || {
        sleep(MOMENT);
        if moved.is_empty() && dead_links > 0 && asked_at.elapsed() > MOMENT * 6 {
            dead_links -= 1;
            let _ = response(run, request(run, count, 150, keys_to_borrow(run))?);
            asked_at = Instant::now();
        }
        require(asker.hear(&["redirect"], Duration::ZERO).is_err(), failed("redirect-to-master"))?;
        for mut worker in std::mem::take(&mut crew) {
            let order = worker.hear(&["redirect"], TICK).or_else(|_| worker.poll_once())?;
            if kind(&order) == "task" {
                worker.finish(&order, "OK").map_err(Finding::blocks)?;
            }
            if kind(&order) != "redirect" {
                crew.push(worker);
                continue;
            }
            match destination(&order) {
                Some(to) if to.port == desk.address(run).port() => {}
                Some(to) => run.note(differs("guessed-address").with(to)),
                None => run.note(failed("empty-redirect")),
            }
            worker.hang_up();
            moved.push(worker.seat.id.clone());
            away.push(worker);
        }
        let real = desk.next("alive", "", Duration::ZERO);
        moved.extend(real.and_then(|(_, alive)| field(&alive, "worker_uuid").as_str().map(str::to_owned)));
        // A master may also offer a worker of an earlier case, which never moves.
        let is_late = !moved.is_empty() && first_move.get_or_insert_with(Instant::now).elapsed() > run.options.timeout;
        let are_gone = !moved.is_empty() && offered.iter().all(|id| moved.iter().any(|gone| gone == id));
        Ok((are_gone || is_late).then_some(()))
    })?;
    drop(asker);
    let stayed = crew.iter().any(|worker| offered.contains(&worker.seat.id)) || offered.is_empty();
    require(!moved.is_empty(), if stayed { failed("no-redirect") } else { not_reached("other-workers") })?;
    let has_said_count = !style.is_older() || run.keys.get() == Keys::OfTeams;
    if moved.len() < count.min(2) && tells && has_said_count {
        run.note(differs("fewer-workers"));
    }
    desk.has_lent.set(true);
    // One of several workers comes home without a notice for S3-CT08, which saves that case a loan and the pause before
    // it.
    let spared = usize::from(moved.len() > 1 && run.is_queued("S3-CT08"));
    let announced = if tells { moved.len() - spared } else { 0 };
    desk.unannounced.borrow_mut().extend_from_slice(&moved[announced..]);
    moved[..announced].iter().try_for_each(|id| notify(run, id))?;
    for mut worker in away {
        worker.seat.inbox.clear();
        worker.reconnect().and_then(|()| worker.work(|_| false))?;
    }
    Ok(moved)
}

pub(super) fn lends(run: &Run) -> Outcome {
    // Only a second run can meet workers that were lent before, which is the matter of S3-CT08.
    loan(run, 2, true).map(drop).map_err(|end| if end.key == "still-lent" { end.blocks() } else { end })
}

/// The workers come home without a notice. One of them must be lent again, at the latest when all have had their turn.
pub(super) fn dead_borrower(run: &Run) -> Outcome {
    // After a loan that went wrong, the master may rightly count workers as lent.
    if let Some(cause) = run.failure_of("S3-CT01") {
        return Err(cause.blocks());
    }
    for _ in 0..=CREW {
        let returned = desk(run)?.unannounced.borrow().clone();
        let moved =
            loan(run, CREW.into(), false).map_err(|end| if end.key == "still-lent" { end } else { end.blocks() })?;
        // A master may try another spelling for a worker that seems not to have arrived. S3-CT01 judges the usual one.
        run.notes.borrow_mut().retain(|note| note.key != "other-keys");
        if moved.iter().any(|id| returned.contains(id)) {
            return Ok(());
        }
    }
    Err(not_reached("other-workers"))
}
