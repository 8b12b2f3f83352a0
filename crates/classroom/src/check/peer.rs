//! The cases of loans before 2026/2. The checker is the neighbour of the checked master, and also the workers that
//! move.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread::sleep;

use serde_json::json;

use super::caller::Caller;
use super::dialect::{NAME, Style, ack, address, compare, field, kind, routine, text, usable};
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
    has_lent: Cell<bool>,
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
                "alive" if registers.load(SeqCst) => link.send(&Style::Official.release(id.clone(), home)),
                "alive" => link.send(&Style::Older.release(id.clone(), home)),
                _ => routine(link, message),
            }
            false
        };
        let given = &run.options.neighbours;
        let servers = (0..given.len().max(1)).map(|at| run.listen(given.get(at).copied(), reflex.clone()));
        let servers = servers.collect::<Outcome<_>>()?;
        Ok(Desk { servers, attended, asked_at, has_lent: Cell::default(), unannounced: RefCell::default() })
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
    fn request(&self, run: &Run, limit: Duration) -> Outcome<(Link, Value)> {
        require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
        self.until(Duration::ZERO, |_, _| false);
        self.attended.store(true, SeqCst);
        let request = self.next("help", "", limit);
        self.attended.store(false, SeqCst);
        request.ok_or(not_reached("never-asks"))
    }
}

/// The answer to a request for help: this worker, or a refusal.
fn offer(request: &Value, worker: Option<&Caller>) -> Value {
    let style = if field(request, "type").is_null() { Style::Older } else { Style::of(request) };
    let id = field(request, "request_id").clone();
    let Some(Caller { id: worker, port: Some(port), .. }) = worker else {
        let older = json!({"SERVER_UUID": NAME, "RESPONSE": "UNAVAILABLE"});
        return style.loan("response_rejected", id, json!({"reason": "no_workers_available"}), older);
    };
    let payload = json!({"workers_offered": 1, "worker_details": [{"id": worker, "worker_uuid": worker, "address": port.address}]});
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
    let moved_on = desk.until(run.options.wait + PLAN_TIMEOUT, |link, heard| match heard {
        Heard::Object(message) => kind(message) == "help" && (alone || link.channel.address != first.channel.address),
        _ => alone && link.channel == first.channel,
    });
    first.close();
    // With nobody else to ask, a master that has given up may look like one that still waits.
    require(moved_on.is_some() || !alone, not_reached("one-neighbour"))?;
    if moved_on.is_some() { Ok(()) } else { run.mistake_of_2026("waits-for-ever") }
}

pub(super) fn stays_quiet(run: &Run) -> Outcome {
    require(!run.options.neighbours.is_empty(), not_reached("needs-neighbour"))?;
    let desk = desk(run)?;
    let mut worker = Caller::worker(run, 1)?;
    worker.work(|_| false).map_err(Finding::blocks)?;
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
fn request(run: &Run, workers: usize, load: u32) -> Outcome<(Caller<'_>, String)> {
    let asker = Caller::client(run)?;
    let id = run.uuid();
    asker.link.send(&run.style.get().help(id.clone(), desk(run)?.address(run), workers, load));
    Ok((asker, id))
}

fn response<'a>(run: &Run, (mut asker, id): (Caller<'a>, String)) -> Outcome<(Caller<'a>, Value)> {
    let answer = asker.hear(ANSWERS, run.options.timeout)?;
    require(run.style.get() == Style::Older || text(&answer, "request_id") == id, failed("wrong-request-id").with(id))?;
    Ok((asker, answer))
}

pub(super) fn refuses(run: &Run) -> Outcome {
    let (_, answer) = response(run, request(run, detect::loans(run)?, 150)?)?;
    require(kind(&answer) == "rejected", not_reached("not-loaded"))?;
    let reason = text(&answer, "reason");
    require(run.style.get() == Style::Older || reason == "high_load", not_reached("other-reason").with(reason))
}

pub(super) fn two_requests(run: &Run) -> Outcome {
    let workers = detect::loans(run)?;
    [request(run, workers, 150)?, request(run, workers, 150)?]
        .into_iter()
        .try_for_each(|asked| response(run, asked).map(drop))
}

/// A worker that belongs to the checker as a neighbour.
pub(super) fn guest(run: &Run) -> Outcome<Caller<'_>> {
    let mut worker = Caller::worker(run, 0)?;
    worker.id = run.uuid();
    worker.borrowed = true;
    Ok(worker)
}

fn register(run: &Run, worker: &mut Caller) -> Outcome {
    if run.style.get() == Style::Older {
        return Ok(());
    }
    let home = desk(run)?.address(run);
    let payload = json!({"worker_id": worker.id, "original_master_address": home, "original_master_id": NAME,
        "worker_address": worker.port.as_ref().map(|port| port.address), "worker_uuid": worker.id});
    let message = json!({"type": "register_temporary_worker", "request_id": run.uuid(), "payload": payload,
        "WORKER_UUID": worker.id, "ORIGINAL_MASTER_HOST": home.ip(), "ORIGINAL_MASTER_PORT": home.port()});
    let mut answer = worker.ask(message, &["ack", "idle", "task", "release", ""]).unwrap_or_default();
    if answer.is_null() {
        run.note(differs("register-unanswered"));
        answer = worker.poll()?;
    }
    if answer.is_null() {
        answer = worker.reconnect().and_then(|()| worker.poll())?;
    }
    require(!answer.is_null(), failed("register-unanswered"))?;
    worker.inbox.splice(..0, matches!(kind(&answer), "task" | "release").then_some(answer));
    Ok(())
}

pub(super) fn registered(run: &Run) -> Outcome<Caller<'_>> {
    let mut worker = detect::loans(run).map_err(Finding::blocks).and_then(|_| guest(run))?;
    register(run, &mut worker).map(|()| worker).map_err(|finding| {
        // The registration is not the cause if a local worker fares no better.
        if Caller::is_served(run) {
            finding
        } else {
            not_reached(if run.served.get() { "no-task-answer" } else { "no-workers" })
        }
    })
}

pub(super) fn employs(run: &Run) -> Outcome {
    let mut worker = registered(run).map_err(Finding::blocks)?;
    let task = worker.task()?;
    worker.finish(&task, "OK")
}

pub(super) fn releases(run: &Run) -> Outcome {
    detect::loans(run).map_err(Finding::blocks)?;
    let desk = desk(run)?;
    let wait = run.options.wait;
    let loaded = !run.options.neighbours.is_empty() && kind(&Caller::worker(run, 1)?.work(|_| true)?) == "task";
    let request = desk.request(run, if loaded { wait } else { Duration::ZERO });
    let mut worker = guest(run)?;
    let asked = request.map(|(link, request)| link.send(&offer(&request, Some(&worker)))).is_ok();
    // A master need not know what to do with a worker that it has not asked for.
    let blame = |key| if asked && !run.is_lenient() { failed(key) } else { not_reached(key) };
    sleep(MOMENT);
    register(run, &mut worker).map_err(Finding::blocks)?;
    let order = within(if asked { wait } else { wait / 3 }, || {
        sleep(MOMENT);
        Ok(Some(worker.work(|_| false)?).filter(|order| matches!(kind(order), "release" | "redirect")))
    });
    let order = order?.ok_or(blame("no-release"))?;
    let to = address(&order, "original_master return_to_master server_return server_redirect home_master");
    // Some masters serve workers one port higher.
    let steps = [0, u16::from(run.is_lenient())];
    let mut ports = desk.servers.iter().flat_map(|server| steps.map(|step| server.address.port().wrapping_add(step)));
    require(to.is_some_and(|to| ports.any(|port| port == to.port)), blame("wrong-way-home").with(desk.address(run)))?;
    if let Ok(task) = worker.hear(&["task"], MOMENT) {
        // Only on one connection is it known which came first.
        if !worker.dialled {
            run.note(differs("task-after-release"));
        }
        let _ = worker.finish(&task, "OK");
    }
    worker.link.close();
    let limit = if asked { wait } else { run.options.timeout / 2 };
    let (_, notice) = desk.next("returned", &worker.id, limit).ok_or(blame("no-notice"))?;
    compare(run, &notice);
    Ok(())
}

/// Keeps the crew idle, and asks for workers until the master accepts: it may have a cool-down.
fn borrow<'a>(run: &'a Run, crew: &mut [Caller], count: usize) -> Outcome<(Caller<'a>, Value)> {
    let mut reason = String::new();
    let mut busy = 0;
    let accepted = within(run.options.wait, || {
        for worker in crew.iter_mut() {
            busy += usize::from(kind(&worker.work(|_| true).map_err(Finding::blocks)?) == "task" && !reason.is_empty());
            worker.work(|_| false)?;
        }
        sleep(MOMENT);
        let (asker, answer) = response(run, request(run, count, 150)?)?;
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
        None if kind(&response(run, request(run, count, 1)?)?.1) == "accepted" => Err(failed("load-of-asker")),
        None => Err(failed("never-lends").with(reason)),
    }
}

/// Borrows workers and brings them home, with or without a notice. Returns the ids of those that moved.
pub(super) fn loan(run: &Run, count: usize, notify: bool) -> Outcome<Vec<String>> {
    let desk = detect::loans(run).and_then(|_| desk(run))?;
    let style = run.style.get();
    master::serves_many(run)?;
    let mut crew = (1..=CREW).map(|number| Caller::worker(run, number)).collect::<Outcome<Vec<_>>>()?;
    if master::living(run).is_ok() && style != Style::Older && !run.wants_no_name.get() {
        // Some masters learn a worker's port only from its heartbeat.
        for worker in crew.iter_mut() {
            drop(worker.ask(worker.signed("TASK", "HEARTBEAT"), &["heartbeat"]));
        }
    }
    let (mut asker, answer) = borrow(run, &mut crew, count)?;
    let details = field(&answer, "worker_details workers_uuid workers").as_array().into_iter().flatten();
    let offered: Vec<_> =
        details.filter_map(|one| one.as_str().or(field(one, "id worker_id worker_uuid").as_str())).collect();
    if offered.iter().any(|id| id.eq_ignore_ascii_case(NAME)) {
        run.note(failed("heartbeat-as-worker"));
    }
    let mut moved = Vec::new();
    let mut away = Vec::new();
    let mut first_move = None;
    within(run.options.wait, || {
        sleep(MOMENT);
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
            match address(&order, "new_master server_redirect target_master") {
                Some(to) if to.port == desk.address(run).port() => {}
                Some(to) => run.note(differs("guessed-address").with(to)),
                None => run.note(failed("empty-redirect")),
            }
            worker.link.close();
            moved.push(worker.id.clone());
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
    let stayed = crew.iter().any(|worker| offered.contains(&worker.id.as_str())) || offered.is_empty();
    require(!moved.is_empty(), if stayed { failed("no-redirect") } else { not_reached("other-workers") })?;
    if moved.len() < count.min(2) && notify {
        run.note(differs("fewer-workers"));
    }
    desk.has_lent.set(true);
    // One of several workers comes home without a notice for S3-CT08, which saves that case a loan and the pause before
    // it.
    let spared = usize::from(moved.len() > 1 && run.is_queued("S3-CT08"));
    let announced = if notify { moved.len() - spared } else { 0 };
    desk.unannounced.borrow_mut().extend_from_slice(&moved[announced..]);
    for id in &moved[..announced] {
        let older = json!({"SERVER_UUID": NAME, "TASK": "COMMAND_RELEASE", "WORKERS_UUID": [id]});
        let notice =
            style.loan("notify_worker_returned", run.uuid(), json!({"worker_id": id, "worker_uuid": id}), older);
        let link = run.connect()?;
        link.send(&notice);
        link.receive(MOMENT);
    }
    for mut worker in away {
        worker.inbox.clear();
        worker.reconnect().and_then(|()| worker.work(|_| false))?;
    }
    Ok(moved)
}

/// The workers come home without a notice. One of them must be lent again, at the latest when all have had their turn.
pub(super) fn dead_borrower(run: &Run) -> Outcome {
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
