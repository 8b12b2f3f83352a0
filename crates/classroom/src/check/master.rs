//! The cases for a master before 2026/2. Those that need a full queue come first, and those that need an empty one
//! last.

use std::thread::sleep;

use mutirao_sorted::SortedSet;
use serde_json::{Value, json};

use super::Role::{Master, Peer};
use super::caller::Caller;
use super::dialect::{NAME, address, compare, field, kind, text, usable};
use super::*;
use crate::socket::Udp;

pub(super) const CASES: &[Case] = &[
    case("S1", SINCE_SEED, Master, heartbeats),
    case("R-SPLIT", SINCE_SEED, Master, |run| framed(run, "split-line", 1, |line| line.replacen(':', "\0:", 1))),
    case("R-JOINED", SINCE_SEED, Master, |run| framed(run, "joined-lines", 2, |line| line.repeat(2))),
    case("R-LONG", SINCE_SEED, Master, |run| framed(run, "split-line", 1, |line| insert(line, &" ".repeat(9000)))),
    case("R-EXTRA", SINCE_SEED, Master, |run| framed(run, "unknown-key", 1, |line| insert(line, r#""X":["é"],"#))),
    case("R-REUSE", SINCE_SEED, Master, |run| beat(run, &mut living(run)?)),
    case("R-SILENCE", SINCE_SEED, Master, silence),
    case("R-RECONNECT", SINCE_SEED, Master, reconnect),
    case("R-HEARTBEAT", &[Generation::Seed, Generation::G2025_2], Peer, peer::sends_heartbeats),
    case("S21-CT01", ONLY_2026_1, Master, discovery),
    case("S4", ONLY_2026_1, Master, supervisor),
    case("S3-CT02", SINCE_2025_2, Peer, peer::refuses),
    case("S3-CT03", ONLY_2026_1, Peer, peer::two_requests),
    case("S3-CT07", SINCE_2025_2, Peer, peer::silent_neighbour),
    case("S2-CT01", SINCE_2025_2, Master, |run| gives_task(run, Caller::worker(run, 1)?)),
    case("S2-CT04", SINCE_2025_2, Master, |run| confirms(run, "OK").map(drop)),
    case("S2-CT05", SINCE_2025_2, Master, |run| confirms(run, "NOK").map(drop)),
    case("R-DUPLICATE", SINCE_2025_2, Master, duplicate),
    case("S3-CT04", SINCE_2025_2, Peer, |run| guest::registered(run)?.work(|_| true).map(drop)),
    case("S3-CT05", SINCE_2025_2, Peer, guest::employs),
    case("S2-CT02", SINCE_2025_2, Master, |run| gives_task(run, guest::borrowed(run)?)),
    case("R-LOST-TASK", SINCE_2025_2, Master, lost_task),
    case("S3-CT06", SINCE_2025_2, Peer, guest::releases),
    case("S2-CT03", SINCE_2025_2, Master, empty_queue),
    case("S3-CT01", SINCE_2025_2, Peer, peer::lends),
    case("S3-CT08", SINCE_2025_2, Peer, peer::dead_borrower),
    case("R-IDLE", SINCE_2025_2, Peer, peer::stays_quiet),
    // These may end a fragile program.
    case("S3-CT09", ONLY_2026_1, Peer, ignores_unknown),
    case("R-CASE", SINCE_SEED, Master, |run| survives(run, r#"{"Task":"Heartbeat"}"#, "closes-on-error")),
    case("R-MISSING", SINCE_SEED, Master, |run| survives(run, r#"{"WORKER":"ALIVE"}"#, "closes-on-error")),
    case("R-GARBAGE", SINCE_SEED, Master, |run| survives(run, "this is not JSON", "closes-on-error")),
];

pub(super) fn unknown_type(run: &Run) -> Value {
    json!({"type": "not_in_the_plan", "request_id": run.uuid(), "payload": {}})
}

/// The heartbeat of the plan.
fn official_heartbeat(run: &Run) -> Value {
    match run.generation() {
        Generation::Seed => json!({"TASK": "HEARTBEAT"}),
        _ => run.style.get().write(json!({"SERVER_UUID": NAME, "TASK": "HEARTBEAT"})),
    }
}

/// A heartbeat that the master answers.
pub(super) fn heartbeat(run: &Run) -> Value {
    if run.wants_no_name.get() { run.style.get().write(json!({"TASK": "HEARTBEAT"})) } else { official_heartbeat(run) }
}

fn beat(run: &Run, caller: &mut Caller) -> Outcome {
    caller.ask(heartbeat(run), &["heartbeat"]).map(drop)
}

/// A connection on which a heartbeat has been answered.
pub(super) fn living(run: &Run) -> Outcome<Caller<'_>> {
    let mut caller = run.beating()?;
    beat(run, &mut caller).map_err(Finding::blocks)?;
    run.has_beaten.set(true);
    Ok(caller)
}

fn heartbeats(run: &Run) -> Outcome {
    let ask = |message| run.beating()?.ask(message, &["heartbeat"]);
    let answers_nameless = || ask(json!({"TASK": "HEARTBEAT"})).is_ok();
    let answer = ask(official_heartbeat(run)).map_err(|finding| match finding.key {
        "closed" | "no-answer" if run.generation() != Generation::Seed && answers_nameless() => {
            run.wants_no_name.set(true);
            differs("heartbeat-refused")
        }
        "closed" | "no-answer" if run.is_lenient() && run.options.worker_port.is_none() && Caller::is_served(run) => {
            failed("workers-only")
        }
        _ => finding,
    })?;
    let key = if run.generation() == Generation::Seed { "SERVER_ID" } else { "SERVER_UUID" };
    if text(&answer, "response") != "alive" {
        let named = ask(json!({"SERVER_UUID": field(&answer, key), "TASK": "HEARTBEAT"}))?;
        require(text(&named, "response") == "alive", failed("wrong-answer").with(answer))?;
        return Err(differs("heartbeat-refused"));
    }
    let is_id = |(name, value): (&String, &Value)| {
        let is_given = value.is_number() || value.as_str().is_some_and(|id| !id.is_empty());
        is_given && ["id", "name", "master", "server"].iter().any(|part| name.to_lowercase().contains(part))
    };
    let objects = [&answer, field(&answer, "payload")].into_iter().filter_map(Value::as_object);
    require(objects.flatten().any(is_id), failed("missing-key").with(key))?;
    require(answer[key] != NAME, differs("echoed-id"))?;
    require(answer[key].is_string(), differs("other-keys").with(key))?;
    require(answer["RESPONSE"] == "ALIVE", differs("other-keys").with("RESPONSE=ALIVE"))
}

fn insert(line: &str, text: &str) -> String {
    format!("{{{text}{}", &line[1..])
}

/// Sends a heartbeat in another shape, in which NUL stands for a pause.
fn framed(run: &Run, mistake: &'static str, answers: usize, shape: fn(&str) -> String) -> Outcome {
    living(run)?;
    run.log.take();
    let mut caller = run.beating()?;
    caller.seat.link.send_raw(&shape(&format!("{}\n", heartbeat(run))));
    for count in 0..answers {
        let cause = |end: Finding| {
            if count > 0 && end.key == "closed" { differs("one-per-connection") } else { failed(mistake) }
        };
        caller.hear(&["heartbeat"], run.repeated_wait()).map_err(cause)?;
    }
    Ok(())
}

fn silence(run: &Run) -> Outcome {
    living(run)?;
    let silent = [run.beating()?, run.beating()?];
    silent[1].seat.link.send_raw("{");
    let mut caller = run.beating()?;
    caller.seat.link.send(&heartbeat(run));
    let is_answered = caller.hear(&["heartbeat"], run.repeated_wait()).is_ok();
    run.serves_many.set(Some(is_answered));
    require(is_answered, failed("one-at-a-time"))
}

/// The precondition of the cases in which several workers keep their connections open.
pub(super) fn serves_many(run: &Run) -> Outcome {
    let is_same_port = run.options.for_workers() == run.heartbeat_port.get();
    if run.serves_many.get().is_none() && is_same_port && living(run).is_ok() {
        let _silent = run.beating()?;
        run.serves_many.set(Some(living(run).is_ok()));
        run.log.take();
    }
    require(run.serves_many.get() != Some(false) || !is_same_port, not_reached("one-at-a-time"))
}

fn reconnect(run: &Run) -> Outcome {
    let mut caller = living(run)?;
    caller.seat.link.send_raw("{\"TASK\":");
    caller.reconnect()?;
    beat(run, &mut caller)
}

/// The program must outlive `line`. No plan demands that of the connection, so its end is only the `habit`.
fn survives(run: &Run, line: &str, habit: &'static str) -> Outcome {
    let lasts = |mut caller: Caller| {
        caller.seat.link.send(&heartbeat(run));
        caller.hear(&["heartbeat"], run.options.timeout).is_ok()
    };
    let keeps_connections = lasts(living(run)?);
    run.log.take();
    let caller = run.beating()?;
    caller.seat.link.send_raw(&format!("{line}\n"));
    caller.seat.link.receive(MOMENT);
    let lasted = lasts(caller);
    living(run).map_err(|_| failed("crashed"))?;
    require(lasted, differs(if keeps_connections { habit } else { "one-per-connection" }))
}

/// An envelope goes to the port for masters, which need not answer heartbeats.
fn ignores_unknown(run: &Run) -> Outcome {
    if run.heartbeat_port.get() == run.options.target {
        return survives(run, &unknown_type(run).to_string(), "unknown-type");
    }
    detect::loans(run).map_err(Finding::blocks)?;
    let link = run.connect()?;
    link.send(&unknown_type(run));
    link.receive(MOMENT);
    drop(link);
    let silence = peer::sounds_out(run).and_then(Result::err).filter(health::is_unanswered);
    require(silence.is_none(), failed("crashed"))
}

fn gives_task(run: &Run, mut worker: Caller) -> Outcome {
    let answer = worker.task().or_else(|cause| {
        if !worker.is_borrowed()
            || cause.key == "not-loaded"
            || kind(&Caller::worker(run, 1)?.work(|_| true)?) != "task"
        {
            return Err(cause);
        }
        // The local worker has just got a task, so the queue is probably not the cause.
        let is_silent = |again: Finding| again.key == "no-task-answer";
        let blame =
            |silent| if silent { run.unless_guessed(failed("no-answer")) } else { not_reached("guest-unserved") };
        worker.task().map_err(is_silent).map_err(blame)
    })?;
    // The confirmation has cases of its own.
    let _ = worker.finish(&answer, "OK");
    require(!field(&answer, "user").is_null(), failed("missing-key").with("USER"))
}

fn confirms<'a>(run: &'a Run, status: &str) -> Outcome<(Caller<'a>, Value)> {
    let mut worker = Caller::worker(run, 1)?;
    let task = worker.task().map_err(Finding::blocks)?;
    worker.finish(&task, status).map(|()| (worker, task))
}

fn duplicate(run: &Run) -> Outcome {
    let (mut worker, task) = confirms(run, "OK").map_err(Finding::blocks)?;
    worker.report_late(&task);
    worker.work(|_| true).map(drop)
}

/// Many masters draw USER from a few names, and some make up new tasks all the time. So two workers keep their tasks
/// until the queue is empty, and only then die.
fn lost_task(run: &Run) -> Outcome {
    serves_many(run)?;
    guest::arrives(run);
    let start = Instant::now();
    let mut victims = [Caller::worker(run, 2)?, Caller::worker(run, 3)?];
    let mut held = vec![victims[0].task().map_err(Finding::blocks)?];
    held.extend(victims[1].task());
    let count =
        |tasks: &[Value], like: &Value| tasks.iter().filter(|it| field(it, "user") == field(like, "user")).count();
    run.crew.take_finished();
    // The guest of S3-CT06 works first, so that the load falls during its loan.
    Caller::worker(run, 1)?.drain()?;
    let before = run.crew.take_finished();
    // The master may have given up on the silent workers already.
    let timed_out = before.iter().any(|(at, task)| *at > start + 8 * MOMENT && count(&held, task) > 0);
    let before: Vec<_> = before.into_iter().map(|(_, task)| task).collect();
    victims.into_iter().for_each(Caller::die);
    let mut after = Vec::new();
    let collect = |after: &mut Vec<Value>, pause| {
        let known = after.len();
        sleep(pause);
        Caller::worker(run, 1)?.drain()?;
        after.extend(run.crew.take_finished().into_iter().map(|(_, task)| task));
        Ok(after.len() - known)
    };
    let missing = |after: &[Value]| held.iter().find(|task| count(after, task) < count(&held, task));
    let name = |task: &Value| (text(task, "task_id id"), text(task, "user"));
    // A task with a name of its own is recognised whichever of our workers gets it, so other cases may run meanwhile.
    let are_named = before.len() >= 6 && before.iter().map(name).collect::<SortedSet<_>>().len() == before.len();
    let last_batch = within(run.options.wait, || {
        let batch = collect(&mut after, MOMENT)?;
        if missing(&after).is_none() {
            return collect(&mut after, 4 * MOMENT).map(|_| Some(batch));
        }
        if are_named && run.has_company() {
            run.meanwhile()?;
        }
        Ok(None)
    })?;
    if let Some(task) = missing(&after) {
        run.crew.abandoned.replace((2..).zip(held.clone()).collect());
        // A master may hand out the head of its queue until somebody has done it.
        let repeats_head = count(&held, task) == 2 && count(&before, task) == 1 && count(&before[..1], task) == 1;
        return Err(if timed_out || repeats_head {
            not_reached("tasks-alike")
        } else {
            failed("task-lost").with(field(task, "user"))
        });
    }
    let names: SortedSet<_> = before.iter().chain(&after).map(name).collect();
    let are_unique = names.len() == before.len() + after.len() && names.len() >= 6;
    let are_the_same = are_unique && held.iter().all(|task| after.iter().any(|it| name(it) == name(task)));
    let came_alone = held.len() == 2 && last_batch == Some(2) && after.len() == 2;
    require(are_the_same || came_alone, not_reached("tasks-alike"))
}

fn empty_queue(run: &Run) -> Outcome {
    let answer = Caller::worker(run, 1)?.drain()?;
    if answer.is_null() {
        // Silence is also all that a master without sprint 2 says.
        require(run.served.get() || !run.is_lenient(), not_reached("no-workers"))?;
        return run.mistake_of_2026("silent-when-idle");
    }
    require(kind(&answer) == "idle", not_reached("wrong-answer").with(answer))
}

fn discovery(run: &Run) -> Outcome {
    let port = run.options.discovery.ok_or(not_reached("needs-discovery"))?;
    let local = (run.ip.get(), 0).into();
    let id = run.uuid();
    let udp = Udp::bind(local, &run.log).map_err(|error| cannot_listen(local, &error))?;
    let searches = [json!({"TYPE": "DISCOVERY", "WORKER_UUID": id}), json!({"TASK": "FIND_MASTER", "WORKER_UUID": id})];
    let reply = searches.into_iter().find_map(|search| {
        udp.send(&run.style.get().write(search), (run.options.target.ip(), port).into());
        udp.receive(run.options.timeout)
    });
    let (reply, _) = reply.ok_or(failed("no-discovery").with(port))?;
    compare(run, &reply);
    let elected = address(&reply, "master").ok_or(failed("missing-key").with("MASTER_IP, MASTER_PORT"))?;
    usable(run, &elected)?;
    require(field(&reply, "task").is_null(), differs("other-message").with(field(&reply, "task")))?;
    // The choice goes to the port of the reply, as the first line of a worker.
    let mut worker = Caller::worker(run, 1)?;
    let choice =
        json!({"TYPE": "ELECTION_ACK", "WORKER_UUID": worker.seat.id, "SELECTED_MASTER": field(&reply, "master_name")});
    if elected.port != run.options.for_workers().port() {
        let at = SocketAddr::new(run.options.target.ip(), elected.port);
        let link =
            Link::connect(at, run.options.timeout, &run.log).map_err(|_| failed("own-address").with(&elected))?;
        worker = Caller::client(run, link);
    }
    let answer = worker.ask(choice, &["elected"])?;
    // Some masters read only the choice on that connection.
    worker.renew()?;
    require(text(&answer, "status") == "accepted", failed("wrong-answer").with(answer))
}

/// The objects of a report, and the keys of each.
const REPORT: &str = ": server_uuid hostname role task timestamp message_id payload_version
/system: uptime_seconds load_average_1m load_average_5m cpu/usage_percent cpu/count_logical cpu/count_physical
/system/memory: total_mb available_mb percent_used memory_used
/system/disk: total_gb free_gb percent_used
/farm_state/workers: total_registered workers_utilization workers_alive workers_idle workers_borrowed workers_received
/farm_state/workers: workers_failed workers_home workers_available_capacity borrowed_workers
/farm_state/tasks: tasks_pending tasks_running tasks_completed tasks_failed oldest_task_age_s
/config_thresholds: max_task warn_cpu_percent warn_memory_percent release_task
/.: neighbors";

fn supervisor(run: &Run) -> Outcome {
    let at = run.options.supervisor.ok_or(not_reached("needs-supervisor"))?;
    let server = run.listen(Some(at), |_, _| false)?;
    let waiting = || (0..2000).map_while(|_| server.next(Duration::ZERO)).find(|(_, heard)| *heard != Heard::Closed);
    let report = within(run.options.wait, || match waiting().map(|(_, heard)| heard) {
        Some(Heard::Garbage(line)) if line.contains(" HTTP/1.") => Err(differs("http-report")),
        Some(Heard::Garbage(line)) if line.starts_with('\x16') => Err(not_reached("needs-supervisor")),
        None => run.meanwhile().map(|_| None),
        Some(heard) => object(heard).map(Some),
    });
    let report = report?.ok_or(failed("no-report").with(at))?;
    let find = |path: &str| report["performance"].pointer(path).or(report.pointer(path));
    let mut missing = Vec::new();
    for (object, keys) in REPORT.lines().filter_map(|line| line.split_once(": ")) {
        for path in keys.split(' ').map(|key| format!("{object}/{key}").replace("/.", "")) {
            let official = if object.is_empty() { path.clone() } else { format!("/performance{path}") };
            if find(&path).or(find(&path.replace("message", "mensage").replace("received", "recieved"))).is_none() {
                missing.push(path[1..].to_owned());
            } else if report.pointer(&official).is_none() {
                run.note(differs("other-keys").with(&official[1..]));
            }
        }
    }
    require(missing.is_empty(), failed("missing-key").with(missing.join(", ")))?;
    peer::hysteresis(find("/config_thresholds").unwrap_or(&report))
}
