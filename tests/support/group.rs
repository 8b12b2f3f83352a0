//! Runs a consensus group of masters as real processes.

use std::path::Path;

use mutirao::ServerId;
use mutirao_store::group::GroupStore;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::files::{copy_of_live_state, entries};
use super::ports::free_port;
use super::process::{NodeProcess, TestProcess, command};
use super::timeouts::with_long_timeout;
use super::wait::poll;
use super::{DEADLINE, wait_for, wait_until};

/// A set of masters configured as each other's `--peer`, each of which may be running or stopped.
pub(crate) struct MasterGroup {
    ports: Vec<u16>,
    options: Vec<String>,
    state: TempDir,
    nodes: Vec<Option<NodeProcess>>,
}

impl MasterGroup {
    /// Prepares `count` masters without starting them.
    pub(crate) fn new(count: usize, options: &[&str]) -> MasterGroup {
        let ports = (0..count).map(|_| free_port()).collect();
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let state = tempfile::tempdir().expect("a directory");
        MasterGroup { ports, options, state, nodes: (0..count).map(|_| None).collect() }
    }

    /// Starts `count` masters, and waits until they have a leader and are all voters.
    pub(crate) fn started(count: usize, options: &[&str]) -> MasterGroup {
        let mut masters = MasterGroup::new(count, options);
        (0..count).for_each(|nth| masters.start(nth));
        masters.wait_voters(count);
        masters
    }

    /// Adds options for all masters that start from now on.
    pub(crate) fn options(&mut self, options: &[&str]) {
        self.options.extend(options.iter().map(|option| (*option).to_owned()));
    }

    /// Starts master `nth`.
    pub(crate) fn start(&mut self, nth: usize) {
        self.nodes[nth] = Some(self.run(nth, self.ports[nth], &self.state.path().join(format!("m{nth}"))));
    }

    /// Starts master `nth` without `--peer`.
    pub(crate) fn start_alone(&mut self, nth: usize) {
        self.nodes[nth] = Some(self.run_among(0, nth, self.ports[nth], &self.state.path().join(format!("m{nth}"))));
    }

    /// Starts a process as master `nth`, with this port and data directory.
    fn run(&self, nth: usize, port: u16, data: &Path) -> NodeProcess {
        self.run_among(self.ports.len(), nth, port, data)
    }

    /// Like `run`, with only the first `count` masters as peers.
    fn run_among(&self, count: usize, nth: usize, port: u16, data: &Path) -> NodeProcess {
        let mut command = command(["--port", &port.to_string(), "--name", &format!("m{nth}")]);
        for other in (0..count).filter(|other| *other != nth) {
            command.args(["--peer", &self.address(other)]);
        }
        let options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        command.arg("--data-dir").arg(data).args(with_long_timeout(&options));
        // A process that was just killed may still hold the port.
        wait_for("the port to be free", || NodeProcess::listening(TestProcess::spawn(&mut command), port))
    }

    /// Starts a second process on another port, with a copy of the state of the stopped master `nth`.
    pub(crate) fn start_clone(&self, nth: usize) -> NodeProcess {
        let port = free_port();
        let from = self.state.path().join(format!("m{nth}"));
        let to = self.state.path().join(format!("twin{nth}"));
        // A node's directory is named after its address. A cloned machine would have the same address, but here the
        // port differs.
        let own = std::fs::read_dir(&from).expect("its state").next().expect("a directory").expect("readable");
        let name = own.file_name().into_string().expect("plain letters");
        let name = name.replace(&format!("-{}", self.ports[nth]), &format!("-{port}"));
        copy_all(&own.path(), &to.join(name));
        self.run(nth, port, &to)
    }

    /// Kills master `nth`, as a power cut would.
    pub(crate) fn kill(&mut self, nth: usize) {
        if let Some(mut node) = self.nodes[nth].take() {
            node.process.kill();
        }
    }

    /// Copies the state of a stopped master.
    pub(crate) fn copy(&self, nth: usize) -> TempDir {
        let copy = tempfile::tempdir().expect("a directory");
        copy_all(&self.state.path().join(format!("m{nth}")), &copy.path().join("state"));
        copy
    }

    /// Replaces the state of a stopped master with an older copy.
    pub(crate) fn restore(&self, nth: usize, copy: &TempDir) {
        self.discard(nth);
        copy_all(&copy.path().join("state"), &self.state.path().join(format!("m{nth}")));
    }

    /// Deletes the state of a stopped master.
    pub(crate) fn discard(&self, nth: usize) {
        std::fs::remove_dir_all(self.state.path().join(format!("m{nth}"))).expect("its state");
    }

    /// The process of master `nth`, which must be running.
    pub(crate) fn node(&self, nth: usize) -> &NodeProcess {
        self.nodes[nth].as_ref().expect("it was started")
    }

    /// The indices of the running masters.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|nth| self.nodes[*nth].is_some()).collect()
    }

    /// The `HOST:PORT` of master `nth`.
    pub(crate) fn address(&self, nth: usize) -> String {
        format!("127.0.0.1:{}", self.ports[nth])
    }

    /// Sends a request to master `nth`, and returns the answer.
    pub(crate) fn ask(&self, nth: usize, request: &Value) -> Value {
        self.node(nth).ask(&request.to_string())
    }

    /// The leader's index, if all running masters agree on the leader and the term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let answers: Vec<Value> =
            self.running().into_iter().map(|nth| self.ask(nth, &json!({"TASK": "ELECT"}))).collect();
        let first = answers.first()?;
        let agreed = answers.iter().all(|it| it["LEADER"] == first["LEADER"] && it["TERM"] == first["TERM"]);
        let name = first["LEADER_NAME"].as_str().filter(|_| agreed)?;
        name.strip_prefix('m')?.parse().ok()
    }

    /// Waits until all running masters agree on a leader that is itself running.
    pub(crate) fn wait_leader(&self) -> usize {
        let running = self.running();
        wait_for("a leader", || self.leader().filter(|nth| running.contains(nth)))
    }

    /// Transfers the leadership to master `nth`, and waits until all running masters report it as the leader.
    pub(crate) fn hand_over_to(&self, nth: usize) {
        let mut lead = command(["member", "lead", &format!("m{nth}"), "--to", &self.address(nth)]);
        wait_until("the leadership to be handed over", || {
            lead.output().expect("the program under test starts").status.success() && self.leader() == Some(nth)
        });
    }

    /// Waits until all running masters report `count` voters.
    pub(crate) fn wait_voters(&self, count: usize) {
        // During a membership change, the group tolerates fewer failures than it will afterwards.
        let spare = count.saturating_sub(1) as u64 / 2;
        let vote = |nth: usize| {
            let answer = self.ask(nth, &json!({"TASK": "ELECT"}));
            let voters = answer["VOTERS"].as_array().map_or(0, Vec::len);
            voters == count && answer["SPARE"].as_u64().is_some_and(|reported| reported >= spare)
        };
        wait_until(&format!("{count} voters"), || self.leader().is_some() && self.running().into_iter().all(vote));
    }

    /// Waits until master `nth` has persisted a commit index that covers all entries it has applied so far.
    pub(crate) fn wait_until_commit_is_stored(&self, nth: usize) {
        let applied = self.ask(nth, &json!({"TASK": "AGREE"}))["APPLIED"].as_u64().expect("an index");
        let id = ServerId::new(self.node(nth).server_id()).expect("a valid id");
        let mut dirs = entries(&self.state.path().join(format!("m{nth}"))).into_iter();
        let state = dirs.find(|path| path.is_dir()).expect("a state directory");
        wait_until("the disk to have the commit index", || {
            let copy = copy_of_live_state(&state);
            GroupStore::open(copy.path(), &id).is_ok_and(|(_, stored, _)| stored.commit >= applied)
        });
    }

    /// Sends a request that needs consensus to master `nth`. Retries while the group is unavailable, because a busy
    /// machine can trigger an election at any time.
    pub(crate) fn decide(&self, nth: usize, request: &Value) -> Value {
        let decision = || {
            let answer = self.ask(nth, request);
            let is_undecided = answer["RETRY"] == true && answer["ERROR"] != "HELD";
            if is_undecided { Err(answer) } else { Ok(answer) }
        };
        poll(DEADLINE, decision).unwrap_or_else(|answer| panic!("the group does not decide {request}: {answer}"))
    }

    /// Changes a setting through master `nth`.
    pub(crate) fn set(&self, nth: usize, name: &str, value: u64) -> Value {
        self.decide(nth, &json!({"TASK": "SETTINGS", "NAME": name, "VALUE": value}))
    }

    /// Reads a setting with a quorum read.
    pub(crate) fn get(&self, nth: usize, name: &str) -> Value {
        self.decide(nth, &json!({"TASK": "SETTINGS", "NAME": name}))["SETTINGS"][0]["VALUE"].clone()
    }
}

/// Copies a directory recursively.
fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for path in entries(from) {
        let to = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() { copy_all(&path, &to) } else { _ = std::fs::copy(path, to).expect("a copy") }
    }
}
