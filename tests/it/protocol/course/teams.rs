//! Teams of generation 2026/2. Each node of a team can be our program, `fixtures/team.py`, or a script of the test.

use std::net::TcpStream;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};
use uuid::Uuid;

use crate::support::farm::Master;
use crate::support::ports::free_port;
use crate::support::process::{Process, command};
use crate::support::server::Server;
use crate::support::{Client, DEADLINE, Line};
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

/// The two keys that say where a worker is, as in `task_request` and `confirm_loan`.
pub(crate) fn place(loan: &Value) -> Value {
    pick(loan, &["assignment_epoch", "loan_id"])
}

pub(crate) fn home(epoch: u64) -> Value {
    json!({"assignment_epoch": epoch, "loan_id": null})
}

pub(crate) fn accepted(epoch: u64) -> Value {
    json!({"accepted": true, "assignment_epoch": epoch, "reason": null})
}

pub(crate) fn release(loan: &Value) -> Value {
    with(&place(loan), json!({"reason": "load_normalized"}))
}

/// The payload of `notify_worker_returned` after a worker's first loan.
pub(crate) fn returned(loan: &Value) -> Value {
    with(&pick(loan, &["loan_id", "loan_label", "worker"]), json!({"assignment_epoch": 2, "loan_state": "closed"}))
}

/// The right `task_result` for the payload of a `task_assignment`.
pub(crate) fn solved(task: &Value) -> Value {
    let [start, end] = ["start", "end"].map(|key| task["parameters"][key].as_u64().unwrap());
    let result = json!({"status": "ok", "result": {"sum": (start..=end).sum::<u64>()}, "error_code": null});
    with(&pick(task, &["task_id", "task_label", "attempt_id", "assignment_epoch", "loan_id"]), result)
}

/// The payload of a line, which must have this type.
#[track_caller]
pub(crate) fn payload(line: &str, kind: &str) -> Value {
    let mut message: Value = serde_json::from_str(line).unwrap();
    assert_has(&message, json!({"version": VERSION, "type": kind}));
    message["payload"].take()
}

/// Runs the cases at the same time, so that their waits overlap. A failure names its case.
pub(crate) fn together<T: std::fmt::Debug + Send>(cases: impl IntoIterator<Item = T>, run: impl Fn(T) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            thread::Builder::new().name(format!("case {case:?}")).spawn_scoped(scope, || run(case)).unwrap();
        }
    });
}

/// The deadline starts anew with each job that ends.
pub(crate) fn wait_done(master: &Master, jobs: u64) {
    let mut done = 0;
    while done < jobs {
        done =
            wait_for(&format!("more than {done} jobs to be done"), || Some(master.count("OK")).filter(|it| *it > done));
    }
    assert_eq!(done, jobs);
}

pub(crate) fn wait_no_loans(master: &Master) {
    wait_until("all loans to end", || has(&master.ask(&json!({"TASK": "LOANS"})), &json!({"LENT": 0, "BORROWED": 0})));
}

/// The states of the loans on a master's disk. `side` is `lent` or `borrowed`.
pub(crate) fn stored(master: &Master, side: &str) -> Vec<Value> {
    let file: Value = serde_json::from_slice(&fs::read(master.state("course.json")).unwrap()).unwrap();
    file["book"][side].as_array().unwrap().iter().map(|record| record["state"].clone()).collect()
}

/// The identities and the manifest of a master, two workers and a collector. Ids depend only on the group's number.
pub(crate) struct Team {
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

/// Groups 07, 08 and so on, which share a collector.
pub(crate) fn teams<const N: usize>() -> [Team; N] {
    let collector = json!({"group_label": "grupo_00", "node_id": "c011ec70-0000-4000-8000-000000000001",
        "node_label": "grupo_00_collector_01", "node_role": "collector", "host": "127.0.0.1", "port": free_port()});
    std::array::from_fn(|nth| Team::new(7 + nth, collector.clone()))
}

impl Team {
    fn new(number: usize, collector: Value) -> Team {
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
        Team { master, workers, collector, port, manifest, dir }
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Our program as this team's master, with the manifests of `others` and the thresholds of the course.
    pub(crate) fn our_master(&self, others: &[&Team], options: &[&str]) -> Master {
        let mut all = vec!["--name", label(&self.master), "--capacity", "10", "--release", "4", "--output", "none"];
        all.extend(others.iter().chain([&self]).flat_map(|team| ["--manifest", &team.manifest]));
        let options: Vec<String> = all.iter().chain(options).map(ToString::to_string).collect();
        let directory = tempfile::tempdir().unwrap();
        let node = Master::run(self.port, directory.path(), &options);
        // It listens before it has created its state.
        node.ask(r#"{"TASK":"HELLO"}"#);
        Master { node, options, directory }
    }

    /// Our program as a worker with the manifest. It finds its state again when it is started a second time.
    pub(crate) fn our_worker(&self, nth: usize) -> Process {
        self.start_worker(nth, ["--manifest", &self.manifest])
    }

    /// The same without the manifest, so that it speaks the native protocol with our master.
    pub(crate) fn native_worker(&self, nth: usize, work_ms: u32) -> Process {
        self.start_worker(nth, ["--work", &format!("{work_ms}ms")])
    }

    fn start_worker(&self, nth: usize, option: [&str; 2]) -> Process {
        let mut worker = command(["worker", "--master", &self.address(), "--name", label(&self.workers[nth])]);
        Process::spawn(worker.args(option).args(["--slots", "1", "--data-dir"]).arg(self.dir.path()))
    }

    /// `team.py` as this node, with short pauses and long timeouts, once it listens or has registered.
    pub(crate) fn python(&self, node: &Value, others: &[&Team], work_ms: u32) -> Python {
        let mut python = Command::new("/usr/bin/python3");
        python.args([concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/team.py"), label(node), &self.manifest]);
        python.args(others.iter().map(|team| &team.manifest));
        python.args(["--pace", "0.1", "--patience", "3", "--work-ms", &work_ms.to_string()]);
        let python = Python(Process::spawn(&mut python));
        python.wait(1, json!({"event": if node["node_role"] == "worker" { "registered" } else { "listening" }}));
        python
    }

    /// A connection from `node` to this team's master.
    pub(crate) fn dial(&self, node: &Value) -> Link {
        Link::new(Client::connect(self.port).unwrap(), node, &self.master)
    }

    /// The payload of `register_worker`.
    pub(crate) fn hello(&self, place: &Value) -> Value {
        with(place, json!({"home_master": self.master}))
    }

    /// A scripted worker that has registered with epoch 0.
    pub(crate) fn enrol(&self, nth: usize) -> Link {
        let mut worker = self.dial(&self.workers[nth]);
        assert_eq!(worker.ask("register_worker", self.hello(&home(0)), "registration_ack"), accepted(0));
        worker
    }

    /// A scripted worker that has registered on this loan.
    pub(crate) fn visit(&self, loan: &Value) -> Link {
        let mut guest = self.dial(&loan["worker"]);
        assert_eq!(guest.ask("register_temporary_worker", json!({"loan": loan}), "registration_ack"), accepted(1));
        guest
    }

    /// Submits this many new tasks, each for the sum from 1 to 1000.
    pub(crate) fn load(&self, tasks: usize) {
        let mut client = self.dial(&with(&self.workers[0], json!({"node_id": Uuid::new_v4()})));
        let task = json!({"task_kind": "sum_range", "parameters": {"start": 1, "end": 1000}});
        (0..tasks).for_each(|_| client.tell("task_submit", with(&task, json!({"task_id": Uuid::new_v4()}))));
        for _ in 0..tasks {
            assert_has(&client.expect("task_submit_ack"), json!({"accepted": true, "reason": "queued"}));
        }
    }

    /// The payload of this team's `request_help`.
    pub(crate) fn help(&self) -> Value {
        json!({"requester_master": self.master, "workers_needed": 1, "tasks_pending": 11})
    }

    /// Asks `lender` until it makes an offer, and returns the loan.
    pub(crate) fn offer_from(&self, lender: &Team) -> Value {
        let mut link = lender.dial(&self.master);
        wait_for("an offer", || link.try_ask("request_help", self.help())["payload"].get("loan").cloned())
    }

    pub(crate) fn confirm(&self, lender: &Team, loan: &Value) {
        let answer = lender.dial(&self.master).ask("confirm_loan", place(loan), "loan_committed");
        assert_eq!(answer, json!({"loan": loan, "loan_state": "committed"}));
    }

    pub(crate) fn state_at(&self, lender: &Team, loan: &Value) -> Value {
        lender.dial(&self.master).ask("get_loan_status", pick(loan, &["loan_id"]), "loan_status")["loan_state"].take()
    }

    /// A first loan of this team's first worker.
    pub(crate) fn loan_to(&self, borrower: &Team) -> Value {
        json!({"loan_id": Uuid::new_v4(), "loan_label": format!("{}_loan_000001", label(&self.master)),
            "worker": self.workers[0], "home_master": self.master, "target_master": borrower.master, "assignment_epoch": 1})
    }
}

/// A running `team.py`.
pub(crate) struct Python(Process);

impl Python {
    /// Its events so far that contain `part`.
    pub(crate) fn events(&self, part: &Value) -> Vec<Value> {
        let mut lines = self.0.stdout.lines();
        // Parsing every line at every poll would take the CPU from the nodes.
        for word in part.as_object().unwrap().values().filter_map(Value::as_str) {
            lines.retain(|line| line.contains(word));
        }
        lines.iter().filter_map(|line| serde_json::from_str(line).ok()).filter(|event| has(event, part)).collect()
    }

    /// Waits for the `nth` event that contains `part`, counted from 1.
    pub(crate) fn wait(&self, nth: usize, part: Value) -> Value {
        wait_for(&format!("{nth} times {part}"), || self.events(&part).into_iter().nth(nth - 1))
    }

    /// It has not refused or ignored any message, and none of its own was refused.
    pub(crate) fn assert_no_complaints(&self) {
        let complaints = ["violation", "ignored", "protocol_error"].map(|name| self.events(&json!({"event": name})));
        assert_eq!((complaints.concat(), self.0.stderr.text()), (vec![], String::new()));
    }
}

/// The scripted end of a connection.
pub(crate) struct Link {
    pub(crate) client: Client,
    source: Value,
    destination: Value,
    /// Lines that came while the script waited for another one.
    unread: Vec<String>,
    /// The message that the script has read last.
    pub(crate) last: Value,
}

impl Link {
    fn new(client: Client, source: &Value, destination: &Value) -> Link {
        Link { client, source: identity(source), destination: identity(destination), unread: vec![], last: json!({}) }
    }

    pub(crate) fn message(&self, kind: &str, payload: Value) -> Value {
        json!({"version": VERSION, "type": kind, "message_id": Uuid::new_v4(), "request_id": Uuid::new_v4(),
            "timestamp_ms": 1_790_000_000_000_u64, "source": self.source, "destination": self.destination, "payload": payload})
    }

    /// A message with the `request_id` of the last one that was read.
    pub(crate) fn follow_up(&self, kind: &str, payload: Value) -> Value {
        with(&self.message(kind, payload), pick(&self.last, &["request_id"]))
    }

    /// The other end may have been killed. The next read shows that.
    pub(crate) fn send(&mut self, message: &Value) {
        let _ = self.client.send(format!("{message}\n").as_bytes());
    }

    pub(crate) fn tell(&mut self, kind: &str, payload: Value) {
        self.send(&self.message(kind, payload));
    }

    pub(crate) fn answer(&mut self, kind: &str, payload: Value) {
        self.send(&self.follow_up(kind, payload));
    }

    /// Takes the first line that contains `part`.
    fn find(&mut self, part: &Value) -> String {
        let started = Instant::now();
        let mut nth = 0;
        loop {
            if nth == self.unread.len() {
                match self.client.line_within(DEADLINE.saturating_sub(started.elapsed())) {
                    Line::Text(line) => self.unread.push(line),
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

    /// The payload of the answer, which must have the type `expected`.
    #[track_caller]
    pub(crate) fn ask(&mut self, kind: &str, content: Value, expected: &str) -> Value {
        payload(&self.exchange(&self.message(kind, content)), expected)
    }

    #[track_caller]
    pub(crate) fn error_for(&mut self, kind: &str, payload: Value) -> Value {
        self.ask(kind, payload, "protocol_error")["error_code"].take()
    }

    /// Whether a message of this type has come that the script has not read.
    pub(crate) fn has_got(&mut self, kind: &str) -> bool {
        self.is_open();
        self.unread.iter().any(|line| line.contains(kind))
    }

    fn is_open(&mut self) -> bool {
        loop {
            match self.client.line_within(Duration::from_millis(5)) {
                Line::Text(line) => self.unread.push(line),
                other => return other == Line::Nothing,
            }
        }
    }

    /// As a worker: asks until it gets a task.
    pub(crate) fn take_task(&mut self, place: &Value) -> Value {
        wait_until("a task", || self.try_ask("task_request", place.clone())["type"] != "no_task");
        let task = payload(&self.last.to_string(), "task_assignment");
        assert_has(&task, place.clone());
        task
    }

    /// As a worker: does this many tasks.
    pub(crate) fn work(&mut self, place: &Value, tasks: usize) {
        for _ in 0..tasks {
            let task = self.take_task(place);
            let ack = self.exchange(&self.follow_up("task_result", solved(&task)));
            assert_has(&payload(&ack, "task_ack"), json!({"accepted": true, "reason": "completed"}));
        }
    }

    /// As a master: gives the worker a task and checks its result. Returns the `task_ack`, which is not sent yet.
    pub(crate) fn assign(&mut self, place: &Value) -> Value {
        assert_eq!(self.expect("task_request"), *place);
        let task = json!({"task_id": "t", "task_label": "task-0001", "attempt_id": format!("attempt-{}", Uuid::new_v4()),
            "task_kind": "sum_range", "parameters": {"start": 5, "end": 10_000}});
        let task = with(place, task);
        assert_eq!(
            payload(&self.exchange(&self.follow_up("task_assignment", task.clone())), "task_result"),
            solved(&task)
        );
        let verdict = json!({"accepted": true, "reason": "completed"});
        self.follow_up("task_ack", with(&pick(&task, &["task_id", "attempt_id"]), verdict))
    }
}

/// The port of a scripted master. It answers `get_loan_status` by itself and ignores other generations. A connection
/// with any other request waits until the script takes it.
pub(crate) struct Desk {
    inbox: Arc<Mutex<Inbox>>,
    _server: Server,
}

#[derive(Default)]
struct Inbox {
    calls: Vec<Link>,
    /// The `loan_status` of the one loan that it knows, and how often that was sent.
    status: Value,
    queries: usize,
}

impl Desk {
    pub(crate) fn open(team: &Team) -> Desk {
        let inbox = Arc::default();
        let shared = Arc::clone(&inbox);
        let master = team.master.clone();
        let serve = move |stream: &TcpStream, _| {
            Desk::receive(Link::new(Client::on(stream.try_clone().unwrap()), &master, &Value::Null), &shared);
        };
        Desk { inbox, _server: Server::on(team.port, Arc::new(serve)) }
    }

    fn receive(mut link: Link, inbox: &Mutex<Inbox>) {
        while let Line::Text(line) = link.client.line_within(DEADLINE) {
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
                Some(_) => return inbox.calls.push(link),
                None => {}
            }
        }
    }

    pub(crate) fn set_state(&self, loan: &Value, state: &str) {
        self.inbox.lock().unwrap().status = json!({"loan_id": loan["loan_id"], "loan_state": state, "loan": loan});
    }

    /// How often it was asked about its loan.
    pub(crate) fn queries(&self) -> usize {
        self.inbox.lock().unwrap().queries
    }

    /// A connection with a request of this type, if its caller is still there.
    pub(crate) fn poll(&self, kind: &str) -> Option<Link> {
        let calls = &mut self.inbox.lock().unwrap().calls;
        let nth = calls.iter_mut().position(|link| link.last["type"] == kind && link.is_open())?;
        Some(calls.remove(nth))
    }

    /// Waits for a request of this type, which must have exactly this payload.
    #[track_caller]
    pub(crate) fn take(&self, kind: &str, payload: Value) -> Link {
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

    /// Steps 1 to 4 of a loan, as the lender.
    pub(crate) fn grant(&self, loan: &Value) {
        self.offer(loan);
        let mut call = self.take("confirm_loan", place(loan));
        self.set_state(loan, "committed");
        call.answer("loan_committed", json!({"loan": loan, "loan_state": "committed"}));
    }

    /// Steps 10 and 11 of a loan, as the borrower.
    pub(crate) fn acknowledge_return(&self, loan: &Value) {
        let mut call = self.take("notify_worker_returned", returned(loan));
        call.answer("return_ack", pick(&returned(loan), &["loan_id", "loan_state"]));
    }
}
