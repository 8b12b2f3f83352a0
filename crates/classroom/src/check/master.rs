//! Conformance tests for a student's master, for protocol generations before 2026/2. Test cases that need a full task
//! queue come first, and cases that need an empty one last.

use std::collections::BTreeSet;
use std::thread::sleep;

use mutirao_wire::ServerId;
use serde_json::{Value, json};

use super::CheckedRole::{Master, Peer};
use super::dialect::{NAME, address, field, kind, note_deviations, require_usable_address, text};
use super::fake_worker::FakeWorker;
use super::*;
use crate::socket::JsonUdpSocket;

pub(super) const CASES: &[CheckCase] = &[
    case("S1", SINCE_SEED, Master, heartbeats),
    case("R-SPLIT", SINCE_SEED, Master, |run| check_framing(run, "split-line", 1, |line| line.replacen(':', "\0:", 1))),
    case("R-JOINED", SINCE_SEED, Master, |run| check_framing(run, "joined-lines", 2, |line| line.repeat(2))),
    case("R-LONG", SINCE_SEED, Master, |run| {
        check_framing(run, "split-line", 1, |line| insert(line, &" ".repeat(9000)))
    }),
    case("R-EXTRA", SINCE_SEED, Master, |run| {
        check_framing(run, "unknown-key", 1, |line| insert(line, r#""X":["é"],"#))
    }),
    case("R-REUSE", SINCE_SEED, Master, |run| check_heartbeat(run, &mut live_connection(run)?)),
    case("R-SILENCE", SINCE_SEED, Master, silence),
    case("R-RECONNECT", SINCE_SEED, Master, reconnect),
    case("R-HEARTBEAT", &[CheckedGeneration::Seed, CheckedGeneration::G2025_2], Peer, peer::sends_heartbeats),
    case("S21-CT01", ONLY_2026_1, Master, discovery),
    case("S4", ONLY_2026_1, Master, supervisor),
    case("S3-CT02", SINCE_2025_2, Peer, peer::refuses),
    case("S3-CT03", ONLY_2026_1, Peer, peer::two_requests),
    case("S3-CT07", SINCE_2025_2, Peer, peer::silent_neighbour),
    case("S2-CT01", SINCE_2025_2, Master, |run| gives_task(run, FakeWorker::worker(run, 1)?)),
    case("S2-CT04", SINCE_2025_2, Master, |run| acks_result(run, "OK").map(drop)),
    case("S2-CT05", SINCE_2025_2, Master, |run| acks_result(run, "NOK").map(drop)),
    case("R-DUPLICATE", SINCE_2025_2, Master, duplicate),
    case("S3-CT04", SINCE_2025_2, Peer, |run| borrowing::registered(run)?.work(|_| true).map(drop)),
    case("S3-CT05", SINCE_2025_2, Peer, borrowing::gives_guest_tasks),
    case("S2-CT02", SINCE_2025_2, Master, |run| gives_task(run, borrowing::borrowed(run)?)),
    case("R-LOST-TASK", SINCE_2025_2, Master, lost_task),
    case("S3-CT06", SINCE_2025_2, Peer, borrowing::releases),
    case("S2-CT03", SINCE_2025_2, Master, empty_queue),
    case("S3-CT01", SINCE_2025_2, Peer, peer::lends),
    case("S3-CT08", SINCE_2025_2, Peer, peer::dead_borrower),
    case("R-IDLE", SINCE_2025_2, Peer, peer::stays_quiet),
    // The following cases may crash a fragile program.
    case("S3-CT09", ONLY_2026_1, Peer, ignores_unknown),
    case("R-CASE", SINCE_SEED, Master, |run| survives(run, r#"{"Task":"Heartbeat"}"#, "closes-on-error")),
    case("R-MISSING", SINCE_SEED, Master, |run| survives(run, r#"{"WORKER":"ALIVE"}"#, "closes-on-error")),
    case("R-GARBAGE", SINCE_SEED, Master, |run| survives(run, "this is not JSON", "closes-on-error")),
];

pub(super) fn unknown_type(run: &CheckRun) -> Value {
    json!({"type": "not_in_the_plan", "request_id": run.uuid(), "payload": {}})
}

/// The heartbeat as the course specifies it.
fn official_heartbeat(run: &CheckRun) -> Value {
    run.style.get().write(match run.generation() {
        CheckedGeneration::Seed => json!({"TASK": "HEARTBEAT"}),
        _ => json!({"SERVER_UUID": NAME, "TASK": "HEARTBEAT"}),
    })
}

/// Builds a heartbeat in the form that this master answers.
pub(super) fn heartbeat(run: &CheckRun) -> Value {
    if run.needs_anonymous_heartbeat.get() {
        run.style.get().write(json!({"TASK": "HEARTBEAT"}))
    } else {
        official_heartbeat(run)
    }
}

fn check_heartbeat(run: &CheckRun, client: &mut FakeWorker) -> CaseOutcome {
    client.ask(heartbeat(run), &["heartbeat"]).map(drop)
}

/// Opens a connection, and verifies it with a heartbeat.
pub(super) fn live_connection(run: &CheckRun) -> CaseOutcome<FakeWorker<'_>> {
    let mut client = run.heartbeat_client()?;
    check_heartbeat(run, &mut client).map_err(CaseFinding::into_not_reached)?;
    run.has_answered_heartbeat.set(true);
    Ok(client)
}

fn heartbeats(run: &CheckRun) -> CaseOutcome {
    let ask = |message| run.heartbeat_client()?.ask(message, &["heartbeat"]);
    let answers_nameless = || ask(json!({"TASK": "HEARTBEAT"})).is_ok();
    let answer = ask(official_heartbeat(run)).map_err(|finding| match finding.key {
        "closed" | "no-answer" if run.generation() != CheckedGeneration::Seed && answers_nameless() => {
            run.needs_anonymous_heartbeat.set(true);
            differs("heartbeat-refused")
        }
        "closed" | "no-answer"
            if run.is_lenient() && run.options.worker_port.is_none() && FakeWorker::is_served(run) =>
        {
            failed("workers-only")
        }
        _ => finding,
    })?;
    let is_seed = run.generation() == CheckedGeneration::Seed;
    let key = if is_seed { "SERVER_ID" } else { "SERVER_UUID" };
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
    let id = field(&answer, key);
    // Other cases test whether a second connection is served.
    if let Ok(again) = ask(official_heartbeat(run))
        && field(&again, key) != id
    {
        let finding = if is_seed { failed("changing-id") } else { differs("changing-id") };
        return Err(finding.with(format!("{key} = {id}, {}", field(&again, key))));
    }
    require(answer[key] != NAME, differs("echoed-id"))?;
    // Bytes that are not UTF-8 have been replaced.
    let is_usable = |id: &str| ServerId::new(id).is_some() && !id.contains(char::REPLACEMENT_CHARACTER);
    require(id.is_null() || id.as_str().is_some_and(is_usable), differs("unusable-id").with(format!("{key} = {id}")))?;
    let is_exact = answer["TASK"] == "HEARTBEAT" && answer["RESPONSE"] == "ALIVE" && answer[key].is_string();
    require(is_exact || !is_seed, differs("load-unasked"))?;
    require(answer[key].is_string(), differs("other-keys").with(key))?;
    require(answer["RESPONSE"] == "ALIVE", differs("other-keys").with("RESPONSE=ALIVE"))
}

fn insert(line: &str, text: &str) -> String {
    format!("{{{text}{}", &line[1..])
}

/// Sends a heartbeat transformed by `shape`, and expects `answers` answers. A NUL in the text inserts a delay between
/// writes.
fn check_framing(run: &CheckRun, mistake: &'static str, answers: usize, shape: fn(&str) -> String) -> CaseOutcome {
    live_connection(run)?;
    run.log.take();
    let mut client = run.heartbeat_client()?;
    client.state.link.send_raw(&shape(&format!("{}\n", heartbeat(run))));
    for count in 0..answers {
        let cause = |end: CaseFinding| {
            if count > 0 && end.key == "closed" { differs("one-per-connection") } else { failed(mistake) }
        };
        client.receive(&["heartbeat"], run.repeated_wait()).map_err(cause)?;
    }
    Ok(())
}

fn silence(run: &CheckRun) -> CaseOutcome {
    live_connection(run)?;
    let silent = [run.heartbeat_client()?, run.heartbeat_client()?];
    silent[1].state.link.send_raw("{");
    let mut client = run.heartbeat_client()?;
    client.state.link.send(&heartbeat(run));
    let is_answered = client.receive(&["heartbeat"], run.repeated_wait()).is_ok();
    run.is_concurrent.set(Some(is_answered));
    require(is_answered, failed("one-at-a-time"))
}

/// Requires that the master serves several connections at once. Cases with several connected workers depend on this.
pub(super) fn require_concurrency(run: &CheckRun) -> CaseOutcome {
    let is_same_port = run.options.worker_address() == run.heartbeat_port.get();
    if run.is_concurrent.get().is_none() && is_same_port && live_connection(run).is_ok() {
        let _silent = run.heartbeat_client()?;
        run.is_concurrent.set(Some(live_connection(run).is_ok()));
        run.log.take();
    }
    require(run.is_concurrent.get() != Some(false) || !is_same_port, not_reached("one-at-a-time"))
}

fn reconnect(run: &CheckRun) -> CaseOutcome {
    let mut client = live_connection(run)?;
    client.state.link.send_raw("{\"TASK\":");
    client.reconnect()?;
    check_heartbeat(run, &mut client)
}

/// Checks that the program survives `line`. No specification requires it to keep the connection open, so closing it is
/// not a failure, only a difference with the finding key `deviation`.
fn survives(run: &CheckRun, line: &str, deviation: &'static str) -> CaseOutcome {
    let lasts = |mut client: FakeWorker| {
        client.state.link.send(&heartbeat(run));
        client.receive(&["heartbeat"], run.options.timeout).is_ok()
    };
    let keeps_connections = lasts(live_connection(run)?);
    run.log.take();
    let client = run.heartbeat_client()?;
    client.state.link.send_raw(&format!("{line}\n"));
    client.state.link.receive(SHORT_DELAY);
    let lasted = lasts(client);
    live_connection(run).map_err(|_| failed("crashed"))?;
    require(lasted, differs(if keeps_connections { deviation } else { "one-per-connection" }))
}

/// Checks that a message of unknown type is ignored. It is sent to the port that serves other masters. If heartbeats
/// use a different port, a request for help tests whether the master has survived.
fn ignores_unknown(run: &CheckRun) -> CaseOutcome {
    if run.heartbeat_port.get() == run.options.target {
        return survives(run, &unknown_type(run).to_string(), "unknown-type");
    }
    detect::loans(run).map_err(CaseFinding::into_not_reached)?;
    let link = run.connect()?;
    link.send(&unknown_type(run));
    link.receive(SHORT_DELAY);
    drop(link);
    let silence = peer::probe_lending(run).and_then(Result::err).filter(health::is_unanswered);
    require(silence.is_none(), failed("crashed"))
}

fn gives_task(run: &CheckRun, mut worker: FakeWorker) -> CaseOutcome {
    let answer = worker.task().or_else(|cause| {
        if !worker.is_borrowed()
            || cause.key == "not-loaded"
            || kind(&FakeWorker::worker(run, 1)?.work(|_| true)?) != "task"
        {
            return Err(cause);
        }
        // The local worker has just received a task, so an empty queue is probably not the cause.
        let is_silent = |again: CaseFinding| again.key == "no-task-answer";
        let blame =
            |silent| if silent { run.unless_guessed(failed("no-answer")) } else { not_reached("guest-unserved") };
        worker.task().map_err(is_silent).map_err(blame)
    })?;
    // Ignore errors: other cases test the acknowledgement.
    let _ = worker.finish(&answer, "OK");
    require(!field(&answer, "user").is_null(), failed("missing-key").with("USER"))
}

fn acks_result<'a>(run: &'a CheckRun, status: &str) -> CaseOutcome<(FakeWorker<'a>, Value)> {
    let mut worker = FakeWorker::worker(run, 1)?;
    let task = worker.task().map_err(CaseFinding::into_not_reached)?;
    worker.finish(&task, status).map(|()| (worker, task))
}

fn duplicate(run: &CheckRun) -> CaseOutcome {
    let (mut worker, task) = acks_result(run, "OK").map_err(CaseFinding::into_not_reached)?;
    worker.report_late(&task);
    worker.work(|_| true).map(drop)
}

/// Checks that the tasks of dead workers are requeued. A requeued task is hard to recognise: many masters draw USER
/// from a few names, and some generate new tasks all the time. So two workers hold their tasks until the queue is
/// empty, and only then die.
fn lost_task(run: &CheckRun) -> CaseOutcome {
    require_concurrency(run)?;
    borrowing::ensure_registered(run);
    let start = Instant::now();
    let mut victims = [FakeWorker::worker(run, 2)?, FakeWorker::worker(run, 3)?];
    let mut held = vec![victims[0].task().map_err(CaseFinding::into_not_reached)?];
    held.extend(victims[1].task());
    let count =
        |tasks: &[Value], like: &Value| tasks.iter().filter(|it| field(it, "user") == field(like, "user")).count();
    run.pool.take_finished();
    // Draining gives tasks to the borrowed worker first. Case S3-CT06 needs the load to drop while that worker is on
    // loan.
    FakeWorker::worker(run, 1)?.drain()?;
    let before = run.pool.take_finished();
    // If a held task was handed out again during the drain, the master has already timed out the two workers, and has
    // nothing left to requeue.
    let timed_out = before.iter().any(|(at, task)| *at > start + 8 * SHORT_DELAY && count(&held, task) > 0);
    let before: Vec<_> = before.into_iter().map(|(_, task)| task).collect();
    victims.into_iter().for_each(FakeWorker::kill);
    let mut after = Vec::new();
    let collect = |after: &mut Vec<Value>, pause| {
        let known = after.len();
        sleep(pause);
        FakeWorker::worker(run, 1)?.drain()?;
        after.extend(run.pool.take_finished().into_iter().map(|(_, task)| task));
        Ok(after.len() - known)
    };
    let missing = |after: &[Value]| held.iter().find(|task| count(after, task) < count(&held, task));
    let name = |task: &Value| (text(task, "task_id id"), text(task, "user"));
    // If tasks have unique names, a requeued one is recognised at any fake worker, so other cases can run in the
    // meantime.
    let are_named = before.len() >= 6 && before.iter().map(name).collect::<BTreeSet<_>>().len() == before.len();
    let last_batch = poll_until(run.options.wait, || {
        let batch = collect(&mut after, SHORT_DELAY)?;
        if missing(&after).is_none() {
            return collect(&mut after, 4 * SHORT_DELAY).map(|_| Some(batch));
        }
        if are_named && run.can_yield() {
            run.yield_now()?;
        }
        Ok(None)
    })?;
    if let Some(task) = missing(&after) {
        run.pool.abandoned.replace((2..).zip(held.clone()).collect());
        // Some masters keep handing out the first task in the queue until it is completed.
        let repeats_head = count(&held, task) == 2 && count(&before, task) == 1 && count(&before[..1], task) == 1;
        return Err(if timed_out || repeats_head {
            not_reached("tasks-alike")
        } else {
            failed("task-lost").with(field(task, "user"))
        });
    }
    let names: BTreeSet<_> = before.iter().chain(&after).map(name).collect();
    let are_unique = names.len() == before.len() + after.len() && names.len() >= 6;
    let are_the_same = are_unique && held.iter().all(|task| after.iter().any(|it| name(it) == name(task)));
    let came_alone = held.len() == 2 && last_batch == Some(2) && after.len() == 2;
    require(are_the_same || came_alone, not_reached("tasks-alike"))
}

fn empty_queue(run: &CheckRun) -> CaseOutcome {
    let answer = FakeWorker::worker(run, 1)?.drain()?;
    if answer.is_null() {
        // A master that does not serve workers yet (sprint 2 of the assignment) is silent too. Report silence on an
        // empty queue only if this master is expected to serve workers.
        require(run.has_served_worker.get() || !run.is_lenient(), not_reached("no-workers"))?;
        return run.mistake_of_2026("silent-when-idle");
    }
    require(kind(&answer) == "idle", not_reached("wrong-answer").with(answer))
}

fn discovery(run: &CheckRun) -> CaseOutcome {
    let port = run.options.discovery.ok_or(not_reached("needs-discovery"))?;
    let local = (run.ip.get(), 0).into();
    let id = run.uuid();
    let udp = JsonUdpSocket::bind(local, &run.log).map_err(|error| cannot_listen(local, &error))?;
    let searches = [json!({"TYPE": "DISCOVERY", "WORKER_UUID": id}), json!({"TASK": "FIND_MASTER", "WORKER_UUID": id})];
    let reply = searches.into_iter().find_map(|search| {
        udp.send(&run.style.get().write(search), (run.options.target.ip(), port).into());
        udp.receive(run.options.timeout)
    });
    let (reply, _) = reply.ok_or(failed("no-discovery").with(port))?;
    note_deviations(run, &reply);
    let elected = address(&reply, "master").ok_or(failed("missing-key").with("MASTER_IP, MASTER_PORT"))?;
    require_usable_address(run, &elected)?;
    require(field(&reply, "task").is_null(), differs("other-message").with(field(&reply, "task")))?;
    // Send ELECTION_ACK to the port named in the reply, as a worker's first line.
    let mut worker = FakeWorker::worker(run, 1)?;
    let choice = json!({"TYPE": "ELECTION_ACK", "WORKER_UUID": worker.state.id, "SELECTED_MASTER": field(&reply, "master_name")});
    if elected.port != run.options.worker_address().port() {
        let at = SocketAddr::new(run.options.target.ip(), elected.port);
        let link =
            JsonLink::connect(at, run.options.timeout, &run.log).map_err(|_| failed("own-address").with(&elected))?;
        worker = FakeWorker::client(run, link);
    }
    let answer = worker.ask(choice, &["elected"])?;
    // Some masters read nothing after ELECTION_ACK on that connection, so later cases need a new one.
    worker.open_new_link()?;
    require(text(&answer, "status") == "accepted", failed("wrong-answer").with(answer))
}

/// The required keys of a supervisor report, grouped by the path of their object.
const REPORT_KEYS: &str = ": server_uuid hostname role task timestamp message_id payload_version
/system: uptime_seconds load_average_1m load_average_5m cpu/usage_percent cpu/count_logical cpu/count_physical
/system/memory: total_mb available_mb percent_used memory_used
/system/disk: total_gb free_gb percent_used
/farm_state/workers: total_registered workers_utilization workers_alive workers_idle workers_borrowed workers_received
/farm_state/workers: workers_failed workers_home workers_available_capacity borrowed_workers
/farm_state/tasks: tasks_pending tasks_running tasks_completed tasks_failed oldest_task_age_s
/config_thresholds: max_task warn_cpu_percent warn_memory_percent release_task
/.: neighbors";

fn supervisor(run: &CheckRun) -> CaseOutcome {
    let at = run.options.supervisor.ok_or(not_reached("needs-supervisor"))?;
    let server = run.listen(Some(at), |_, _| false)?;
    let waiting =
        || (0..2000).map_while(|_| server.next(Duration::ZERO)).find(|(_, received)| *received != ReceivedLine::Closed);
    let report = poll_until(run.options.wait, || match waiting().map(|(_, received)| received) {
        Some(ReceivedLine::Garbage(line)) if line.contains(" HTTP/1.") => Err(differs("http-report")),
        Some(ReceivedLine::Garbage(line)) if line.starts_with('\x16') => Err(not_reached("needs-supervisor")),
        None => run.yield_now().map(|_| None),
        Some(received) => expect_object(received).map(Some),
    });
    let report = report?.ok_or(failed("no-report").with(at))?;
    let find = |path: &str| report["performance"].pointer(path).or(report.pointer(path));
    let mut missing = Vec::new();
    for (object, keys) in REPORT_KEYS.lines().filter_map(|line| line.split_once(": ")) {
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
    peer::check_hysteresis(find("/config_thresholds").unwrap_or(&report))
}
