//! Fixtures for student teams in protocol generation 2026/2. Each node of a team can be our program,
//! `fixtures/team.py`, or scripted by the test.

use std::net::TcpStream;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};
use uuid::Uuid;

use crate::support::farm::TestMaster;
use crate::support::ports::free_port;
use crate::support::process::{TestProcess, command};
use crate::support::server::TestServer;
use crate::support::{DEADLINE, LineClient, LineRead};
pub(crate) use crate::support::{wait_for, wait_until, with};

const VERSION: &str = "sd_2026_2_v1";

/// Options of a master that borrows and lends without delay, even its last worker.
pub(crate) const EAGER: [&str; 8] = ["--hold", "0.1", "--cooldown", "0.2", "--interval", "1", "--keep", "0"];

pub(crate) fn pick(object: &Value, keys: &[&str]) -> Value {
    keys.iter().map(|key| (*key, object[key].clone())).collect()
}

fn has(object: &Value, part: &Value) -> bool {
    part.as_object().unwrap().iter().all(|(key, value)| object.get(key) == Some(value))
}

#[track_caller]
pub(crate) fn assert_has(object: &Value, part: Value) {
    assert!(has(object, &part), "expected {part} in {object}");
}

fn identity(node: &Value) -> Value {
    pick(node, &["group_label", "node_id", "node_label", "node_role"])
}

/// Extracts the epoch and loan id that identify a worker's assignment, as sent in `task_request` and `confirm_loan`.
pub(crate) fn assignment_of(loan: &Value) -> Value {
    pick(loan, &["assignment_epoch", "loan_id"])
}

pub(crate) fn home(epoch: u64) -> Value {
    json!({"assignment_epoch": epoch, "loan_id": null})
}

pub(crate) fn accepted(epoch: u64) -> Value {
    json!({"accepted": true, "assignment_epoch": epoch, "reason": null})
}

pub(crate) fn release(loan: &Value) -> Value {
    with(&assignment_of(loan), json!({"reason": "load_normalized"}))
}

/// The payload of `notify_worker_returned` after a worker's first loan.
pub(crate) fn returned(loan: &Value) -> Value {
    with(&pick(loan, &["loan_id", "loan_label", "worker"]), json!({"assignment_epoch": 2, "loan_state": "closed"}))
}

/// Computes the correct `task_result` payload for a `task_assignment` payload.
pub(crate) fn task_result(task: &Value) -> Value {
    let [start, end] = ["start", "end"].map(|key| task["parameters"][key].as_u64().unwrap());
    let result = json!({"status": "ok", "result": {"sum": (start..=end).sum::<u64>()}, "error_code": null});
    with(&pick(task, &["task_id", "task_label", "attempt_id", "assignment_epoch", "loan_id"]), result)
}

/// Asserts that a line has the message type `kind`, and returns its payload.
#[track_caller]
pub(crate) fn payload(line: &str, kind: &str) -> Value {
    let mut message: Value = serde_json::from_str(line).unwrap();
    assert_has(&message, json!({"version": VERSION, "type": kind}));
    message["payload"].take()
}

/// Runs the cases concurrently, each on a thread named after it so that failures can be attributed.
pub(crate) fn run_concurrently<T: std::fmt::Debug + Send>(cases: impl IntoIterator<Item = T>, run: impl Fn(T) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            thread::Builder::new().name(format!("case {case:?}")).spawn_scoped(scope, || run(case)).unwrap();
        }
    });
}

/// Waits until `jobs` jobs are done. The deadline restarts whenever a job finishes.
pub(crate) fn wait_done(master: &TestMaster, jobs: u64) {
    let mut done = 0;
    while done < jobs {
        done =
            wait_for(&format!("more than {done} jobs to be done"), || Some(master.count("OK")).filter(|it| *it > done));
    }
    assert_eq!(done, jobs);
}

pub(crate) fn wait_no_loans(master: &TestMaster) {
    wait_until("all loans to end", || has(&master.ask(&json!({"TASK": "LOANS"})), &json!({"LENT": 0, "BORROWED": 0})));
}

/// The states of the loans on a master's disk. `side` is `lent` or `borrowed`.
pub(crate) fn stored(master: &TestMaster, side: &str) -> Vec<Value> {
    let file: Value = serde_json::from_slice(&fs::read(master.state("course.json")).unwrap()).unwrap();
    file["book"][side].as_array().unwrap().iter().map(|record| record["state"].clone()).collect()
}

/// The identities and the manifest of a master, two workers and a collector. Ids depend only on the group's number.
pub(crate) struct CourseTeam {
    pub(crate) master: Value,
    pub(crate) workers: [Value; 2],
    pub(crate) collector: Value,
    pub(crate) port: u16,
    pub(crate) manifest: String,
    dir: tempfile::TempDir,
}

pub(crate) fn label(node: &Value) -> &str {
    node["node_label"].as_str().unwrap()
}

/// Creates `N` teams with group numbers from 07 upwards, which share one collector.
pub(crate) fn teams<const N: usize>() -> [CourseTeam; N] {
    let collector = json!({"group_label": "grupo_00", "node_id": "c011ec70-0000-4000-8000-000000000001",
        "node_label": "grupo_00_collector_01", "node_role": "collector", "host": "127.0.0.1", "port": free_port()});
    std::array::from_fn(|nth| CourseTeam::new(7 + nth, collector.clone()))
}

impl CourseTeam {
    fn new(number: usize, collector: Value) -> CourseTeam {
        let group = format!("grupo_{number:02}");
        let port = free_port();
        let dir = tempfile::tempdir().unwrap();
        let node = |nth: u8, role: &str, suffix: &str| {
            json!({"group_label": group, "node_id": format!("{number:04}{nth:04}-0000-4000-8000-000000000001"),
                "node_label": format!("{group}_master_01{suffix}"), "node_role": role})
        };
        let master = with(&node(0, "master", ""), json!({"host": "127.0.0.1", "port": port}));
        let workers = [node(1, "worker", "_worker_01"), node(2, "worker", "_worker_02")];
        let entry = |node: &Value| with(node, json!({"version": VERSION}));
        let [first, second] = workers.each_ref().map(|it| with(&entry(it), json!({"home_master": master})));
        let content = json!({"version": VERSION, "group_label": group, "nodes": [entry(&master), first, second],
            "telemetry_destination": entry(&collector)});
        let manifest = dir.path().join("manifest.json").display().to_string();
        fs::write(&manifest, content.to_string()).unwrap();
        CourseTeam { master, workers, collector, port, manifest, dir }
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Starts our program as this team's master, with the manifests of `others` and the course's load thresholds.
    pub(crate) fn our_master(&self, others: &[&CourseTeam], options: &[&str]) -> TestMaster {
        let mut all = vec!["--name", label(&self.master), "--capacity", "10", "--release", "4", "--output", "none"];
        all.extend(others.iter().chain([&self]).flat_map(|team| ["--manifest", &team.manifest]));
        let options: Vec<String> = all.iter().chain(options).map(ToString::to_string).collect();
        let directory = tempfile::tempdir().unwrap();
        let node = TestMaster::run(self.port, directory.path(), &options);
        // The master listens before it has created its state, so wait for an answer.
        node.ask(r#"{"TASK":"HELLO"}"#);
        TestMaster { node, options, directory }
    }

    /// Starts our program as a worker with the team's manifest. Its state persists across restarts.
    pub(crate) fn our_worker(&self, nth: usize) -> TestProcess {
        self.start_worker(nth, ["--manifest", &self.manifest])
    }

    /// Our program as a worker without the manifest, so that it speaks the native protocol with our master.
    pub(crate) fn native_worker(&self, nth: usize, work_ms: u32) -> TestProcess {
        self.start_worker(nth, ["--work", &format!("{work_ms}ms")])
    }

    fn start_worker(&self, nth: usize, option: [&str; 2]) -> TestProcess {
        let mut worker = command(["worker", "--master", &self.address(), "--name", label(&self.workers[nth])]);
        TestProcess::spawn(worker.args(option).args(["--slots", "1", "--data-dir"]).arg(self.dir.path()))
    }

    /// Starts `team.py` as `node`, with short delays and long timeouts, and waits until it is listening or registered.
    pub(crate) fn python(&self, node: &Value, others: &[&CourseTeam], work_ms: u32) -> PythonNode {
        let mut python = Command::new("/usr/bin/python3");
        python.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/team.py"), label(node), &self.manifest]);
        python.args(others.iter().map(|team| &team.manifest));
        python.args(["--pace", "0.1", "--patience", "3", "--work-ms", &work_ms.to_string()]);
        let python = PythonNode(TestProcess::spawn(&mut python));
        python.wait(1, json!({"event": if node["node_role"] == "worker" { "registered" } else { "listening" }}));
        python
    }

    /// A connection from `node` to this team's master.
    pub(crate) fn connect(&self, node: &Value) -> ScriptedLink {
        ScriptedLink::new(LineClient::connect(self.port).unwrap(), node, &self.master)
    }

    /// The payload of `register_worker`.
    pub(crate) fn registration(&self, assignment: &Value) -> Value {
        with(assignment, json!({"home_master": self.master}))
    }

    /// Connects a scripted worker, and registers it with epoch 0.
    pub(crate) fn register_worker(&self, nth: usize) -> ScriptedLink {
        let mut worker = self.connect(&self.workers[nth]);
        assert_eq!(worker.ask("register_worker", self.registration(&home(0)), "registration_ack"), accepted(0));
        worker
    }

    /// Connects a scripted worker, and registers it as borrowed under `loan`.
    pub(crate) fn register_borrowed(&self, loan: &Value) -> ScriptedLink {
        let mut guest = self.connect(&loan["worker"]);
        assert_eq!(guest.ask("register_temporary_worker", json!({"loan": loan}), "registration_ack"), accepted(1));
        guest
    }

    /// Submits this many new tasks, each for the sum from 1 to 1000.
    pub(crate) fn load(&self, tasks: usize) {
        let mut client = self.connect(&with(&self.workers[0], json!({"node_id": Uuid::new_v4()})));
        let task = json!({"task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
        (0..tasks).for_each(|_| client.send_message("task_submit", with(&task, json!({"task_id": Uuid::new_v4()}))));
        for _ in 0..tasks {
            assert_has(&client.expect("task_submit_ack"), json!({"accepted": true, "reason": "queued"}));
        }
    }

    /// The payload of this team's `request_help`.
    pub(crate) fn help(&self) -> Value {
        json!({"requester_master": self.master, "workers_needed": 1, "tasks_pending": 11})
    }

    /// Asks `lender` until it makes an offer, and returns the loan.
    pub(crate) fn offer_from(&self, lender: &CourseTeam) -> Value {
        let mut link = lender.connect(&self.master);
        wait_for("an offer", || link.try_ask("request_help", self.help())["payload"].get("loan").cloned())
    }

    pub(crate) fn confirm(&self, lender: &CourseTeam, loan: &Value) {
        let answer = lender.connect(&self.master).ask("confirm_loan", assignment_of(loan), "loan_committed");
        assert_eq!(answer, json!({"loan": loan, "loan_state": "committed"}));
    }

    pub(crate) fn state_at(&self, lender: &CourseTeam, loan: &Value) -> Value {
        lender.connect(&self.master).ask("get_loan_status", pick(loan, &["loan_id"]), "loan_status")["loan_state"]
            .take()
    }

    /// Builds the record of the first loan of this team's first worker.
    pub(crate) fn loan_to(&self, borrower: &CourseTeam) -> Value {
        json!({"loan_id": Uuid::new_v4(), "loan_label": format!("{}_loan_000001", label(&self.master)),
            "worker": self.workers[0], "home_master": self.master, "target_master": borrower.master, "assignment_epoch": 1})
    }
}

/// A running `team.py`.
pub(crate) struct PythonNode(TestProcess);

impl PythonNode {
    /// The program's events so far that contain `part`.
    pub(crate) fn events(&self, part: &Value) -> Vec<Value> {
        let mut lines = self.0.stdout.lines();
        // Filter by substring first, because parsing every line on every poll would starve the nodes of CPU.
        for word in part.as_object().unwrap().values().filter_map(Value::as_str) {
            lines.retain(|line| line.contains(word));
        }
        lines.iter().filter_map(|line| serde_json::from_str(line).ok()).filter(|event| has(event, part)).collect()
    }

    /// Waits for the `nth` event that contains `part`, counted from 1.
    pub(crate) fn wait(&self, nth: usize, part: Value) -> Value {
        wait_for(&format!("{nth} times {part}"), || self.events(&part).into_iter().nth(nth - 1))
    }

    /// Asserts that the program has not refused or ignored any message, and that none of its own was refused.
    pub(crate) fn assert_no_complaints(&self) {
        let complaints = ["violation", "ignored", "protocol_error"].map(|name| self.events(&json!({"event": name})));
        assert_eq!((complaints.concat(), self.0.stderr.text()), (vec![], String::new()));
    }
}

/// A connection on which the test acts as a 2026/2 node.
pub(crate) struct ScriptedLink {
    pub(crate) client: LineClient,
    source: Value,
    destination: Value,
    /// Lines that arrived while the test was waiting for a different message.
    unread: Vec<String>,
    /// The most recently read message.
    pub(crate) last: Value,
}

impl ScriptedLink {
    fn new(client: LineClient, source: &Value, destination: &Value) -> ScriptedLink {
        ScriptedLink {
            client,
            source: identity(source),
            destination: identity(destination),
            unread: vec![],
            last: json!({}),
        }
    }

    pub(crate) fn message(&self, kind: &str, payload: Value) -> Value {
        json!({"version": VERSION, "type": kind, "message_id": Uuid::new_v4(), "request_id": Uuid::new_v4(),
            "timestamp_ms": 1_790_000_000_000_u64, "source": self.source, "destination": self.destination, "payload": payload})
    }

    /// Builds a message with the same `request_id` as the most recently read one.
    pub(crate) fn follow_up(&self, kind: &str, payload: Value) -> Value {
        with(&self.message(kind, payload), pick(&self.last, &["request_id"]))
    }

    /// Sends a message. Errors are ignored: the peer may have been killed, which the next read shows.
    pub(crate) fn send(&mut self, message: &Value) {
        let _ = self.client.send(format!("{message}\n").as_bytes());
    }

    pub(crate) fn send_message(&mut self, kind: &str, payload: Value) {
        self.send(&self.message(kind, payload));
    }

    pub(crate) fn answer(&mut self, kind: &str, payload: Value) {
        self.send(&self.follow_up(kind, payload));
    }

    /// Waits for the first message that has all fields of `part`, and consumes it.
    fn find(&mut self, part: &Value) -> String {
        let started = Instant::now();
        let mut nth = 0;
        loop {
            if nth == self.unread.len() {
                match self.client.line_within(DEADLINE.saturating_sub(started.elapsed())) {
                    LineRead::Text(line) => self.unread.push(line),
                    other => panic!("expected {part}, got {other:?} after {:?}", self.unread),
                }
            }
            self.last = serde_json::from_str(&self.unread[nth]).unwrap();
            if has(&self.last, part) {
                return self.unread.remove(nth);
            }
            nth += 1;
        }
    }

    /// The payload of the next message of this type.
    pub(crate) fn expect(&mut self, kind: &str) -> Value {
        payload(&self.find(&json!({"type": kind})), kind)
    }

    /// Sends a request, and returns the line that answers it.
    pub(crate) fn exchange(&mut self, request: &Value) -> String {
        self.send(request);
        self.find(&pick(request, &["request_id"]))
    }

    pub(crate) fn try_ask(&mut self, kind: &str, payload: Value) -> &Value {
        self.exchange(&self.message(kind, payload));
        &self.last
    }

    /// Sends a request, asserts that the answer has the type `expected`, and returns its payload.
    #[track_caller]
    pub(crate) fn ask(&mut self, kind: &str, content: Value, expected: &str) -> Value {
        payload(&self.exchange(&self.message(kind, content)), expected)
    }

    #[track_caller]
    pub(crate) fn error_for(&mut self, kind: &str, payload: Value) -> Value {
        self.ask(kind, payload, "protocol_error")["error_code"].take()
    }

    /// Whether an unread message of this type has arrived.
    pub(crate) fn has_received(&mut self, kind: &str) -> bool {
        self.is_open();
        self.unread.iter().any(|line| line.contains(kind))
    }

    fn is_open(&mut self) -> bool {
        loop {
            match self.client.line_within(Duration::from_millis(5)) {
                LineRead::Text(line) => self.unread.push(line),
                other => return other == LineRead::TimedOut,
            }
        }
    }

    /// Acting as a worker, requests work until a task is assigned.
    pub(crate) fn take_task(&mut self, assignment: &Value) -> Value {
        wait_until("a task", || self.try_ask("task_request", assignment.clone())["type"] != "no_task");
        let task = payload(&self.last.to_string(), "task_assignment");
        assert_has(&task, assignment.clone());
        task
    }

    /// Acting as a worker, completes `tasks` tasks.
    pub(crate) fn work(&mut self, assignment: &Value, tasks: usize) {
        for _ in 0..tasks {
            let task = self.take_task(assignment);
            let ack = self.exchange(&self.follow_up("task_result", task_result(&task)));
            assert_has(&payload(&ack, "task_ack"), json!({"accepted": true, "reason": "completed"}));
        }
    }

    /// Acting as a master, assigns a task and checks its result. Returns the `task_ack` without sending it.
    pub(crate) fn assign(&mut self, assignment: &Value) -> Value {
        assert_eq!(self.expect("task_request"), *assignment);
        let task = json!({"task_id": "t", "task_label": "task-0001", "attempt_id": format!("attempt-{}", Uuid::new_v4()),
            "task_kind": "sum_range", "parameters": {"start": 5, "end": 10_000}});
        let task = with(assignment, task);
        assert_eq!(
            payload(&self.exchange(&self.follow_up("task_assignment", task.clone())), "task_result"),
            task_result(&task)
        );
        let verdict = json!({"accepted": true, "reason": "completed"});
        self.follow_up("task_ack", with(&pick(&task, &["task_id", "attempt_id"]), verdict))
    }
}

/// A fake master driven by the test. It answers `get_loan_status` automatically and ignores other protocol generations.
/// Connections with any other request are queued for the test.
pub(crate) struct ScriptedMaster {
    inbox: Arc<Mutex<ScriptedInbox>>,
    _server: TestServer,
}

#[derive(Default)]
struct ScriptedInbox {
    pending: Vec<ScriptedLink>,
    /// The `loan_status` of the only loan that the master knows, and how often it was sent.
    status: Value,
    queries: usize,
}

impl ScriptedMaster {
    pub(crate) fn open(team: &CourseTeam) -> ScriptedMaster {
        let inbox = Arc::default();
        let shared = Arc::clone(&inbox);
        let master = team.master.clone();
        let serve = move |stream: &TcpStream, _| {
            ScriptedMaster::receive(
                ScriptedLink::new(LineClient::on(stream.try_clone().unwrap()), &master, &Value::Null),
                &shared,
            );
        };
        ScriptedMaster { inbox, _server: TestServer::on(team.port, Arc::new(serve)) }
    }

    fn receive(mut link: ScriptedLink, inbox: &Mutex<ScriptedInbox>) {
        while let LineRead::Text(line) = link.client.line_within(DEADLINE) {
            link.last = serde_json::from_str(&line).unwrap();
            link.destination = link.last["source"].clone();
            let mut inbox = inbox.lock().unwrap();
            let loan_id = link.last["payload"]["loan_id"].clone();
            match link.last["type"].as_str().filter(|_| link.last["version"] == VERSION) {
                Some("get_loan_status") if inbox.status["loan_id"] == loan_id => {
                    inbox.queries += 1;
                    link.answer("loan_status", inbox.status.clone());
                }
                Some("get_loan_status") => {
                    link.answer("loan_status", json!({"loan_id": loan_id, "loan_state": "unknown", "loan": null}));
                }
                Some(_) => return inbox.pending.push(link),
                None => {}
            }
        }
    }

    pub(crate) fn set_state(&self, loan: &Value, state: &str) {
        self.inbox.lock().unwrap().status = json!({"loan_id": loan["loan_id"], "loan_state": state, "loan": loan});
    }

    /// How often the master was asked for the status of its loan.
    pub(crate) fn queries(&self) -> usize {
        self.inbox.lock().unwrap().queries
    }

    /// Takes a queued connection with a request of this type, if it is still open.
    pub(crate) fn poll(&self, kind: &str) -> Option<ScriptedLink> {
        let pending = &mut self.inbox.lock().unwrap().pending;
        let nth = pending.iter_mut().position(|link| link.last["type"] == kind && link.is_open())?;
        Some(pending.remove(nth))
    }

    /// Waits for a request of this type, which must have exactly this payload.
    #[track_caller]
    pub(crate) fn take(&self, kind: &str, payload: Value) -> ScriptedLink {
        let link = wait_for(kind, || self.poll(kind));
        assert_eq!(link.last["payload"], payload);
        link
    }

    /// Answers the next `request_help` with this loan.
    pub(crate) fn offer(&self, loan: &Value) {
        self.set_state(loan, "offered");
        let mut call = wait_for("request_help", || self.poll("request_help"));
        call.answer("response_accepted", json!({"loan": loan, "reservation_timeout_ms": 15_000}));
    }

    /// Acting as the lender, offers and commits a loan (steps 1 to 4).
    pub(crate) fn grant(&self, loan: &Value) {
        self.offer(loan);
        let mut call = self.take("confirm_loan", assignment_of(loan));
        self.set_state(loan, "committed");
        call.answer("loan_committed", json!({"loan": loan, "loan_state": "committed"}));
    }

    /// Acting as the borrower, acknowledges the worker's return (steps 10 and 11).
    pub(crate) fn acknowledge_return(&self, loan: &Value) {
        let mut call = self.take("notify_worker_returned", returned(loan));
        call.answer("return_ack", pick(&returned(loan), &["loan_id", "loan_state"]));
    }
}
