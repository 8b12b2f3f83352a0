//! A loan between two real master processes, which a test can pause at any stage. Jobs block until a *gate* file
//! exists, and each party can be suspended, killed and restarted. [`LoanFixture::settle`] checks the final state.
//!
//! The borrower has its own worker `b1`. The owner has only `w`, which it lends. Each worker runs one job at a time.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::client::LineClient;
use super::netns::{NetnsMachine, PORT};
use super::ports::free_port;
use super::process::{CapturedOutput, NodeProcess, TestProcess, command};
use super::timeouts::{LONG, NO_TIMEOUTS, QUICK};
use super::wait::{DEADLINE, sleep, wait_for, wait_ok, wait_until};

/// The number of jobs needed to saturate a master: one runs, and the rest exceed its queue capacity.
const JOBS: usize = 7;

/// How long a resumed master may take to notice that a worker left while it was suspended.
const DETECTION_TIME: Duration = Duration::from_secs(1);

/// The options of every master, apart from its address and directory.
const MASTER_OPTIONS: [&str; 14] = [
    "--cpu-threshold",
    "0",
    "--expect",
    "2",
    "--hold",
    "0.1",
    "--capacity",
    "4",
    "--release",
    "2",
    "--cooldown",
    "0.2",
    "--grace",
    "1",
];

/// Which timeouts are only seconds long, because the test waits for them. All others outlast the test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShortTimeouts {
    Nothing,
    /// The borrower's timeout for an unresponsive worker is short.
    Guest,
    /// The lease is short, so that it is renewed every second.
    Lease,
    /// The lease and the timeouts of all parties are short.
    Everything,
}

impl ShortTimeouts {
    fn lease(self) -> [&'static str; 2] {
        // A lease counts from the request, so a short one may expire before a busy group has agreed on the loan.
        let seconds = match self {
            ShortTimeouts::Nothing | ShortTimeouts::Guest => LONG,
            ShortTimeouts::Lease => "3",
            ShortTimeouts::Everything => "1.5",
        };
        ["--lease", seconds]
    }

    fn timeout_of(self, party: LoanParty) -> [&'static str; 4] {
        match (self, party) {
            (ShortTimeouts::Everything, _) | (ShortTimeouts::Guest, LoanParty::Borrower) => QUICK,
            _ => NO_TIMEOUTS,
        }
    }
}

/// A participant in a loan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LoanParty {
    Borrower,
    Owner,
    Worker,
}

/// The stage that a loan has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LoanStage {
    /// The request has reached the owner, which has not read it yet.
    Asked,
    /// The owner has answered the borrower, but the worker has not read its redirect yet.
    Agreed,
    /// The worker has left its owner and is connecting to the borrower, which has not noticed yet.
    Redirected,
    /// The worker is running a job of the borrower.
    Working,
    /// Like `Working`, and the lease has been renewed more than once.
    Renewing,
    /// The worker has been released, and is finishing its job.
    Leaving,
    /// The owner has recalled the worker, which is finishing its job.
    Recalled,
    /// The worker is back with its owner.
    Home,
}

/// A node that can be killed and restarted with the same state. The field order matters: the process must be dropped
/// before its machine.
pub(crate) struct LoanNode {
    name: &'static str,
    process: Option<TestProcess>,
    suspended: bool,
    /// The log of each start of the node.
    logs: Vec<CapturedOutput>,
    args: Vec<String>,
    /// The listening port. `None` for a worker.
    port: Option<u16>,
    machine: Option<Arc<NetnsMachine>>,
}

impl LoanNode {
    /// Starts the node. For a master, waits until it listens.
    pub(crate) fn start(&mut self) {
        assert!(self.process.is_none(), "{} runs", self.name);
        let spawn = || TestProcess::spawn(&mut command(&self.args));
        let process = self.within(|| match self.port {
            // The process that was just killed may still hold the port.
            Some(port) => wait_for("the port to be free", || NodeProcess::listening(spawn(), port)).process,
            None => spawn(),
        });
        self.logs.push(process.stderr.clone());
        self.process = Some(process);
    }

    /// Kills the node with `kill -9`.
    pub(crate) fn kill(&mut self) {
        self.process.take().expect("it runs").kill();
        self.suspended = false;
    }

    /// Suspends the node with SIGSTOP. Its connections stay open.
    pub(crate) fn suspend(&mut self) {
        self.process.as_ref().expect("it runs").signal(Signal::STOP);
        self.suspended = true;
    }

    /// Resumes the node with SIGCONT, if it was suspended.
    pub(crate) fn resume(&mut self) {
        if std::mem::take(&mut self.suspended) {
            self.process.as_ref().expect("it runs").signal(Signal::CONT);
        }
    }

    /// Whether the node is running and not suspended.
    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some() && !self.suspended
    }

    /// All lines that the node has logged so far.
    fn lines(&self) -> Vec<String> {
        self.logs.iter().flat_map(CapturedOutput::lines).collect()
    }

    /// The number of logged lines that contain all of `parts`.
    pub(crate) fn logged(&self, parts: &[&str]) -> usize {
        self.lines().iter().filter(|line| parts.iter().all(|part| line.contains(part))).count()
    }

    /// The total time for which the node has logged that it was suspended. Its timeouts do not count that time.
    fn time_lost(&self) -> Duration {
        let lost = |line: &String| {
            let (_, rest) = line.split_once("this process was suspended for ")?;
            let (seconds, _) = rest.split_once(' ')?;
            seconds.parse().ok().map(Duration::from_secs_f64)
        };
        self.lines().iter().filter_map(lost).sum()
    }

    /// Waits until `count` logged lines contain all of `parts`.
    pub(crate) fn wait_logged(&self, count: usize, parts: &[&str]) {
        wait_until(&format!("{} to log {parts:?} {count} times", self.name), || self.logged(parts) >= count);
    }

    /// Runs `action` in this node's network namespace.
    fn within<T: Send>(&self, action: impl FnOnce() -> T + Send) -> T {
        match &self.machine {
            Some(machine) => machine.within(action),
            None => action(),
        }
    }

    /// A master's answer to one request. `None` if it cannot be reached.
    pub(crate) fn try_ask(&self, request: &Value) -> Option<Value> {
        self.within(|| LineClient::try_ask(self.port.expect("only masters are asked"), request))
    }

    /// Like `try_ask`, but panics if there is no answer.
    pub(crate) fn ask(&self, request: &Value) -> Value {
        self.try_ask(request).unwrap_or_else(|| panic!("{} does not answer {request}", self.name))
    }

    /// The list under `key` in the master's answer to `task`.
    fn list(&self, task: &str, key: &str) -> Vec<Value> {
        let answer = self.ask(&json!({ "TASK": task }));
        answer[key].as_array().unwrap_or_else(|| panic!("no {key} in {answer}")).clone()
    }

    /// A worker's entry in this master's WORKERS list.
    pub(crate) fn worker(&self, name: &str) -> Option<Value> {
        self.list("WORKERS", "WORKERS").into_iter().find(|worker| worker["NAME"] == name)
    }

    /// The loans that this master reports as not ended.
    pub(crate) fn live_loans(&self) -> Vec<Value> {
        self.list("LOANS", "LOANS").into_iter().filter(|loan| loan["STATUS"] != "ENDED").collect()
    }

    /// Whether a worker is currently connected to this master.
    pub(crate) fn is_connected(&self, name: &str) -> bool {
        self.worker(name).is_some_and(|worker| worker["STATUS"] != "AWAY")
    }

    /// Submits one job for each of these gates, and returns the job ids.
    fn submit(&self, gates: &[&str]) -> Vec<String> {
        let port = self.port.expect("a master");
        let lines: String = (gates.iter())
            .map(|gate| json!({"TASK": "SUBMIT", "SERVICE": "gate", "METHOD": "run", "PARAMS": {"gate": gate}}))
            .map(|request| format!("{request}\n"))
            .collect();
        let answers: Vec<Value> = self.within(|| {
            let mut client = LineClient::connect(port).expect("it listens");
            client.send(lines.as_bytes()).expect("it reads");
            gates.iter().map(|_| client.json()).collect()
        });
        let id = |answer: &Value| {
            assert_eq!(answer["RESPONSE"], "OK", "{answer}");
            answer["JOB_ID"].as_str().expect("an accepted job has an id").to_owned()
        };
        answers.iter().map(id).collect()
    }
}

/// Two masters with one worker each, and jobs that block until the test creates their gate file.
pub(crate) struct LoanFixture {
    pub(crate) borrower: LoanNode,
    pub(crate) owner: LoanNode,
    /// The worker that is lent.
    pub(crate) worker: LoanNode,
    /// The borrower's own worker.
    own: LoanNode,
    /// Whether the network is cut, so that a master may wrongly consider a worker connected.
    pub(crate) is_cut: bool,
    /// Since when both masters have been listing the worker as connected.
    at_both_since: Option<Instant>,
    /// Jobs that were accepted by the borrower and by the owner.
    jobs: [Vec<String>; 2],
    dir: TempDir,
}

/// Writes a service whose jobs finish once a file named after their gate exists. It records the start and end of each
/// job.
fn write_service(dir: &Path, worker: &str) -> PathBuf {
    let services = dir.join(format!("services-{worker}"));
    fs::create_dir(&services).expect("a directory");
    let manifest = "name = \"gate\"\ncommand = [\"sh\", \"run.sh\"]\nmethods = [\"run\"]\n";
    fs::write(services.join("gate.toml"), manifest).expect("a file");
    let dir = dir.display();
    // A job that outlives its worker exits when the directory is deleted.
    let program = format!(
        "field() {{ rest=${{line#*\\\"$1\\\":\\\"}}; printf '%s' \"${{rest%%\\\"*}}\"; }}\n\
         while IFS= read -r line; do\n\
         id=$(field ID); job=$(field JOB_ID); gate=$(field gate)\n\
         echo \"begin $job\" >> '{dir}/{worker}.runs'\n\
         while [ -d '{dir}/gates' ] && [ ! -e '{dir}/gates/'\"$gate\" ]; do sleep 0.02; done\n\
         echo \"end $job\" >> '{dir}/{worker}.runs'\n\
         printf '{{\"ID\":\"%s\",\"RESULT\":\"%s\"}}\\n' \"$id\" \"$job\"\n\
         done\n"
    );
    fs::write(services.join("run.sh"), program).expect("a file");
    services
}

/// Merges two lists of name and value pairs. Entries of `options` replace those in `usual` with the same name.
fn overridden(usual: &[&str], options: &[&str]) -> Vec<String> {
    let kept = usual.chunks(2).filter(|pair| !options.contains(&pair[0]));
    kept.flatten().chain(options).map(|word| (*word).to_owned()).collect()
}

impl LoanFixture {
    /// Starts all nodes on this machine, and waits until the masters see each other and all workers have joined.
    pub(crate) fn start(expiry: ShortTimeouts) -> LoanFixture {
        LoanFixture::start_at([const { None }; 3], expiry, &[])
    }

    /// Like `start`, with one machine each for the borrower and its own worker, the owner, and the lent worker. Both
    /// masters get `options`.
    pub(crate) fn start_at(
        machines: [Option<Arc<NetnsMachine>>; 3],
        expiry: ShortTimeouts,
        options: &[&str],
    ) -> LoanFixture {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("gates")).expect("a directory");
        let [at_borrower, at_owner, at_worker] = machines;
        let port = |machine: &Option<Arc<NetnsMachine>>| if machine.is_some() { PORT } else { free_port() };
        let borrower = port(&at_borrower);
        let owner = port(&at_owner);
        let address = |machine: &Option<Arc<NetnsMachine>>, port: u16| {
            machine.as_ref().map_or_else(|| format!("127.0.0.1:{port}"), |machine| machine.address())
        };
        let addresses = (address(&at_borrower, borrower), address(&at_owner, owner));
        let master = |party: LoanParty, port: u16, peer: &str, machine: Option<Arc<NetnsMachine>>| {
            let (name, keep) = if party == LoanParty::Borrower { ("borrower", "1") } else { ("owner", "0") };
            let state = dir.path().join(name).display().to_string();
            let mut args = vec!["--port".to_owned(), port.to_string(), "--name".into(), name.into()];
            args.extend(["--data-dir".into(), state, "--peer".into(), peer.to_owned(), "--keep".into(), keep.into()]);
            args.extend(overridden(
                &[&MASTER_OPTIONS[..], &expiry.lease(), &expiry.timeout_of(party)].concat(),
                options,
            ));
            if let Some(machine) = &machine {
                let open = ["--host", "0.0.0.0", "--insecure", "--advertise", &machine.address()];
                args.extend(open.map(str::to_owned));
            }
            LoanNode { name, process: None, suspended: false, logs: Vec::new(), args, port: Some(port), machine }
        };
        let worker = |name: &'static str, home: &str, machine: Option<Arc<NetnsMachine>>| {
            let state = dir.path().join(name).display().to_string();
            let services = write_service(dir.path(), name).display().to_string();
            let args: Vec<String> = ["worker", "--master", home, "--name", name, "--port", "0", "--slots", "1"]
                .iter()
                .chain(&["--grace", "1", "--data-dir", &state, "--services", &services])
                .chain(&expiry.timeout_of(LoanParty::Worker))
                .map(|word| (*word).to_owned())
                .collect();
            LoanNode { name, process: None, suspended: false, logs: Vec::new(), args, port: None, machine }
        };
        let mut lab = LoanFixture {
            own: worker("b1", &addresses.0, at_borrower.clone()),
            borrower: master(LoanParty::Borrower, borrower, &addresses.1, at_borrower),
            worker: worker("w", &addresses.1, at_worker),
            owner: master(LoanParty::Owner, owner, &addresses.0, at_owner),
            is_cut: false,
            at_both_since: None,
            jobs: Default::default(),
            dir,
        };
        lab.open("free");
        for node in [&mut lab.borrower, &mut lab.owner, &mut lab.worker, &mut lab.own] {
            node.start();
        }
        wait_ok("all to be ready", || {
            lab.check_idle_state()?;
            let quorum = |node: &LoanNode| node.ask(&json!({"TASK": "ELECT"}))["QUORUM"] == true;
            let ready = quorum(&lab.borrower) && quorum(&lab.owner);
            ready.then_some(()).ok_or_else(|| "no quorum".to_owned())
        });
        lab
    }

    /// The node of this party.
    pub(crate) fn party(&mut self, party: LoanParty) -> &mut LoanNode {
        match party {
            LoanParty::Borrower => &mut self.borrower,
            LoanParty::Owner => &mut self.owner,
            LoanParty::Worker => &mut self.worker,
        }
    }

    /// Creates a gate file, which unblocks the jobs that are waiting for it.
    pub(crate) fn open(&self, gate: &str) {
        fs::write(self.dir.path().join("gates").join(gate), "").expect("a file");
    }

    /// Opens all gates.
    pub(crate) fn open_all(&self) {
        ["own", "guest", "owner"].into_iter().for_each(|gate| self.open(gate));
    }

    /// Saturates the borrower. The first job occupies its own worker, and the second occupies the borrowed one.
    pub(crate) fn saturate_borrower(&mut self) {
        let gates = [&["own", "guest"][..], &["free"; JOBS - 2]].concat();
        self.jobs[0].extend(self.borrower.submit(&gates));
    }

    /// Saturates the owner with jobs.
    pub(crate) fn saturate_owner(&mut self) {
        self.jobs[1].extend(self.owner.submit(&["owner"; JOBS]));
    }

    /// Submits a non-blocking job to the lender, and waits for it to succeed.
    pub(crate) fn run_lender_job(&mut self) {
        let job = self.owner.submit(&["free"]).remove(0);
        let done = |job: &str| self.owner.ask(&json!({"TASK": "RESULT", "JOB_ID": job}))["STATUS"] == "OK";
        wait_until("the owner's job to be done", || done(&job));
        self.jobs[1].push(job);
    }

    /// The jobs that this worker has started and finished, oldest first, as `begin JOB` and `end JOB`.
    pub(crate) fn runs(&self, worker: &str) -> Vec<String> {
        let text = fs::read_to_string(self.dir.path().join(format!("{worker}.runs"))).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// The id of the borrower's job that should run on the borrowed worker.
    pub(crate) fn borrowed_worker_job(&self) -> &str {
        &self.jobs[0][1]
    }

    /// Advances the loan to the given stage, and pauses it there.
    pub(crate) fn reach(&mut self, step: LoanStage) {
        match step {
            LoanStage::Asked => self.owner.suspend(),
            LoanStage::Agreed | LoanStage::Redirected => self.worker.suspend(),
            _ => {}
        }
        self.saturate_borrower();
        match step {
            LoanStage::Asked => return self.borrower.wait_logged(1, &["LOAN_ASKED"]),
            LoanStage::Agreed => return self.owner.wait_logged(1, &["WORKER_LENT"]),
            LoanStage::Redirected => {
                self.owner.wait_logged(1, &["WORKER_LENT"]);
                self.borrower.suspend();
                self.worker.resume();
                self.owner.wait_logged(1, &["WORKER_LEFT"]);
                return self.worker.wait_logged(2, &["CONNECTING"]);
            }
            _ => {}
        }
        let begin_line = format!("begin {}", self.borrowed_worker_job());
        wait_until("the guest to work", || self.runs("w").contains(&begin_line));
        match step {
            LoanStage::Renewing => self.owner.wait_logged(3, &["loan message loans_renew from"]),
            LoanStage::Leaving => {
                self.open("own");
                self.borrower.wait_logged(1, &["loan message command_release to"]);
                self.worker.wait_logged(1, &["once its running jobs (1) are done: returned to its own master"]);
            }
            LoanStage::Recalled => {
                self.saturate_owner();
                self.owner.wait_logged(1, &["WORKER_RECALLED"]);
                self.worker.wait_logged(1, &["once its running jobs (1) are done: returned to its own master"]);
            }
            LoanStage::Home => {
                self.open_all();
                self.owner.wait_logged(1, &["WORKER_RETURNED"]);
            }
            _ => {}
        }
    }

    /// Asserts that all running nodes are alive, and that the worker does not serve two masters.
    pub(crate) fn check_invariants(&mut self) {
        for master in [&self.borrower, &self.owner] {
            if master.is_up() {
                assert_eq!(master.ask(&json!({"TASK": "HEARTBEAT"}))["RESPONSE"], "ALIVE");
            }
        }
        for worker in [&mut self.worker, &mut self.own] {
            let ended = worker.process.as_mut().and_then(TestProcess::ended);
            assert_eq!(ended, None, "{} has ended by itself", worker.name);
        }
        let both = self.borrower.is_up() && self.owner.is_up() && !self.is_cut;
        // Ask the owner both before and after the borrower, so that a worker in transit is not counted twice.
        if !(both && self.owner.is_connected("w") && self.borrower.is_connected("w") && self.owner.is_connected("w")) {
            self.at_both_since = None;
            return;
        }
        let since = *self.at_both_since.get_or_insert_with(Instant::now);
        assert!(since.elapsed() < DETECTION_TIME, "w has been with two masters for {:?}", since.elapsed());
    }

    /// Waits for a condition, and checks the invariants meanwhile. An `Err` from `probe` describes what is still
    /// missing.
    pub(crate) fn wait(&mut self, what: &str, mut probe: impl FnMut(&mut LoanFixture) -> Result<(), String>) {
        let started = Instant::now();
        loop {
            self.check_invariants();
            let Err(missing) = probe(self) else { return };
            // The borrower waits 10 s of its own running time for a promised worker. On a busy machine that takes
            // longer.
            let waited = started.elapsed();
            let has_time = waited < DEADLINE || waited < DEADLINE + self.borrower.time_lost();
            assert!(has_time, "waited {waited:?} in vain for {what}: {missing}");
            sleep(Duration::from_millis(20));
        }
    }

    /// Waits until the worker is back with the lender, whether idle or busy, and the lender has no open loans.
    pub(crate) fn wait_home(&mut self) {
        self.wait("w to be at home", |lab| {
            let own = lab.owner.worker("w").filter(|worker| worker["STATUS"] != "AWAY" && worker["OWNER"].is_null());
            let own = own.ok_or("the owner does not have it")?;
            require_empty(&lab.owner.live_loans()).map_err(|loans| format!("{loans}, {own}"))
        });
    }

    /// Waits until all jobs of the borrower are done and it has no open loans.
    pub(crate) fn wait_borrower_done(&mut self) {
        self.wait("the borrower to be done", |lab| {
            lab.jobs_done(0)?;
            require_empty(&lab.borrower.live_loans())
        });
    }

    /// Opens all gates and checks the final state: every job has finished once, no loan is open, all workers are at
    /// home, both masters are ALIVE, and their counters agree.
    pub(crate) fn settle(&mut self) {
        self.open_all();
        self.wait("all to be well", |lab| {
            (0..2).try_for_each(|nth| lab.jobs_done(nth))?;
            lab.check_idle_state()
        });
        for (nth, master) in [&self.borrower, &self.owner].into_iter().enumerate() {
            for job in &self.jobs[nth] {
                let result = master.ask(&json!({"TASK": "RESULT", "JOB_ID": job}));
                assert_eq!((&result["STATUS"], &result["RESULT"]), (&json!("OK"), &json!(job)), "{result}");
                let logged = master.logged(&["JOB_ENDED", job]);
                assert!(logged <= 1, "the end of {job} is recorded {logged} times");
            }
        }
    }

    /// Succeeds if all jobs of a master are done. The error shows the job counts.
    fn jobs_done(&self, nth: usize) -> Result<(), String> {
        let master = [&self.borrower, &self.owner][nth];
        let answer = master.try_ask(&json!({"TASK": "JOBS"})).ok_or("it does not answer")?;
        let others = ["DELAYED", "QUEUED", "RUNNING", "NOK", "CANCELLED", "BURIED"];
        let done = answer["OK"] == self.jobs[nth].len() && others.iter().all(|status| answer[status] == 0);
        if done { Ok(()) } else { Err(format!("{}: {answer}", master.name)) }
    }

    /// Checks that each master sees the other as ALIVE, has only its own worker, and has no open loans.
    fn check_idle_state(&self) -> Result<(), String> {
        for (master, worker) in [(&self.borrower, "b1"), (&self.owner, "w")] {
            let bad = |what: &str, seen: &dyn std::fmt::Display| Err(format!("{}: {what}: {seen}", master.name));
            let workers = master.list("WORKERS", "WORKERS");
            let well = |it: &Value| it["NAME"] == worker && it["STATUS"] == "IDLE" && it["OWNER"].is_null();
            if workers.len() != 1 || !well(&workers[0]) {
                return bad("its workers", &json!(workers));
            }
            require_empty(&master.live_loans())?;
            let loans = master.ask(&json!({"TASK": "LOANS"}));
            if (&loans["LOCAL"], &loans["LENT"], &loans["BORROWED"]) != (&json!(1), &json!(0), &json!(0)) {
                return bad("LOANS", &loans);
            }
            let load = master.ask(&json!({"TASK": "LOAD"}));
            if (&load["PENDING"], &load["RUNNING"], &load["WORKERS"]) != (&json!(0), &json!(0), &json!(1)) {
                return bad("LOAD", &load);
            }
            let peers = master.list("NODES", "NODES");
            if !peers.iter().any(|peer| peer["ROLE"] == "master" && peer["STATUS"] == "ALIVE") {
                return bad("NODES", &json!(peers));
            }
        }
        Ok(())
    }
}

/// Succeeds if the list of loans is empty.
fn require_empty(loans: &[Value]) -> Result<(), String> {
    if loans.is_empty() { Ok(()) } else { Err(json!(loans).to_string()) }
}
