//! Masters of one group as real processes.

use std::path::Path;

use mutirao::ServerId;
use mutirao::store::group::GroupStore;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::files::{copy_of_live_state, entries};
use super::ports::free_port;
use super::process::{NodeProcess, Process, command};
use super::timeouts::with_long_timeout;
use super::wait::poll;
use super::{DEADLINE, wait_for, wait_until};

/// Masters that know each other by `--peer`, some of them running.
pub(crate) struct Masters {
    ports: Vec<u16>,
    options: Vec<String>,
    state: TempDir,
    nodes: Vec<Option<NodeProcess>>,
}

impl Masters {
    /// So many masters, none of them started.
    pub(crate) fn new(count: usize, options: &[&str]) -> Masters {
        let ports = (0..count).map(|_| free_port()).collect();
        let options = options.iter().map(|option| (*option).to_owned()).collect();
        let state = tempfile::tempdir().expect("a directory");
        Masters { ports, options, state, nodes: (0..count).map(|_| None).collect() }
    }

    /// So many masters, all started, that have a leader and all vote.
    pub(crate) fn started(count: usize, options: &[&str]) -> Masters {
        let mut masters = Masters::new(count, options);
        (0..count).for_each(|nth| masters.start(nth));
        masters.wait_voters(count);
        masters
    }

    /// Options that are added for all that start from now on.
    pub(crate) fn options(&mut self, options: &[&str]) {
        self.options.extend(options.iter().map(|option| (*option).to_owned()));
    }

    /// Starts one.
    pub(crate) fn start(&mut self, nth: usize) {
        self.nodes[nth] = Some(self.run(nth, self.ports[nth], &self.state.path().join(format!("m{nth}"))));
    }

    /// Starts one without `--peer`.
    pub(crate) fn start_alone(&mut self, nth: usize) {
        self.nodes[nth] = Some(self.run_among(0, nth, self.ports[nth], &self.state.path().join(format!("m{nth}"))));
    }

    /// Starts a process in the place of one, at this port and with this state.
    fn run(&self, nth: usize, port: u16, data: &Path) -> NodeProcess {
        self.run_among(self.ports.len(), nth, port, data)
    }

    /// The same, with only the first `count` masters as its peers.
    fn run_among(&self, count: usize, nth: usize, port: u16, data: &Path) -> NodeProcess {
        let mut command = command(["--port", &port.to_string(), "--name", &format!("m{nth}")]);
        for other in (0..count).filter(|other| *other != nth) {
            command.args(["--peer", &self.address(other)]);
        }
        let options: Vec<&str> = self.options.iter().map(String::as_str).collect();
        command.arg("--data-dir").arg(data).args(with_long_timeout(&options));
        // The port may be in its last moments of a process that was killed.
        wait_for("the port to be free", || NodeProcess::listening(Process::spawn(&mut command), port))
    }

    /// Starts a second process with a copy of the state of one that does not run, at another port.
    pub(crate) fn twin(&self, nth: usize) -> NodeProcess {
        let port = free_port();
        let from = self.state.path().join(format!("m{nth}"));
        let to = self.state.path().join(format!("twin{nth}"));
        // The directory of a node is named after its address: a cloned machine has the same one, this machine another
        // port.
        let own = std::fs::read_dir(&from).expect("its state").next().expect("a directory").expect("readable");
        let name = own.file_name().into_string().expect("plain letters");
        let name = name.replace(&format!("-{}", self.ports[nth]), &format!("-{port}"));
        copy_all(&own.path(), &to.join(name));
        self.run(nth, port, &to)
    }

    /// Kills one, as a power cut would.
    pub(crate) fn kill(&mut self, nth: usize) {
        if let Some(mut node) = self.nodes[nth].take() {
            node.process.kill();
        }
    }

    /// Copies the state of one that does not run.
    pub(crate) fn copy(&self, nth: usize) -> TempDir {
        let copy = tempfile::tempdir().expect("a directory");
        copy_all(&self.state.path().join(format!("m{nth}")), &copy.path().join("state"));
        copy
    }

    /// Gives one that does not run an older state.
    pub(crate) fn restore(&self, nth: usize, copy: &TempDir) {
        self.discard(nth);
        copy_all(&copy.path().join("state"), &self.state.path().join(format!("m{nth}")));
    }

    /// Loses the state of one that does not run.
    pub(crate) fn discard(&self, nth: usize) {
        std::fs::remove_dir_all(self.state.path().join(format!("m{nth}"))).expect("its state");
    }

    /// One that runs.
    pub(crate) fn node(&self, nth: usize) -> &NodeProcess {
        self.nodes[nth].as_ref().expect("it was started")
    }

    /// Which run.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|nth| self.nodes[*nth].is_some()).collect()
    }

    /// `HOST:PORT` of one.
    pub(crate) fn address(&self, nth: usize) -> String {
        format!("127.0.0.1:{}", self.ports[nth])
    }

    /// Asks one.
    pub(crate) fn ask(&self, nth: usize, request: &Value) -> Value {
        self.node(nth).ask(&request.to_string())
    }

    /// Who leads, once all that run say so at the same term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let answers: Vec<Value> =
            self.running().into_iter().map(|nth| self.ask(nth, &json!({"TASK": "ELECT"}))).collect();
        let first = answers.first()?;
        let agreed = answers.iter().all(|it| it["LEADER"] == first["LEADER"] && it["TERM"] == first["TERM"]);
        let name = first["LEADER_NAME"].as_str().filter(|_| agreed)?;
        name.strip_prefix('m')?.parse().ok()
    }

    /// Waits until all that run say who leads, and that it is one of them.
    pub(crate) fn wait_leader(&self) -> usize {
        let running = self.running();
        wait_for("a leader", || self.leader().filter(|nth| running.contains(nth)))
    }

    /// Hands the leadership over to one, and waits until all that run say that it leads.
    pub(crate) fn hand_over_to(&self, nth: usize) {
        let mut lead = command(["lead", &format!("m{nth}"), "--to", &self.address(nth)]);
        wait_until("the leadership to be handed over", || {
            lead.output().expect("the program under test starts").status.success() && self.leader() == Some(nth)
        });
    }

    /// Waits until so many vote, and all that run know it.
    pub(crate) fn wait_voters(&self, count: usize) {
        // In the middle of a change of voters fewer can be lost than its end promises.
        let spare = count.saturating_sub(1) as u64 / 2;
        let vote = |nth: usize| {
            let answer = self.ask(nth, &json!({"TASK": "ELECT"}));
            let voters = answer["VOTERS"].as_array().map_or(0, Vec::len);
            voters == count && answer["SPARE"].as_u64().is_some_and(|told| told >= spare)
        };
        wait_until(&format!("{count} voters"), || self.leader().is_some() && self.running().into_iter().all(vote));
    }

    /// Waits until a master would know after a crash that all it has applied so far is committed.
    pub(crate) fn wait_until_commit_is_stored(&self, nth: usize) {
        let applied = self.ask(nth, &json!({"TASK": "AGREE"}))["APPLIED"].as_u64().expect("an index");
        let id = ServerId::new(self.node(nth).server_id()).expect("a valid id");
        let mut places = entries(&self.state.path().join(format!("m{nth}"))).into_iter();
        let state = places.find(|path| path.is_dir()).expect("a state directory");
        wait_until("the disk to have the commit index", || {
            let copy = copy_of_live_state(&state);
            GroupStore::open(copy.path(), &id).is_ok_and(|(_, stored, _)| stored.commit >= applied)
        });
    }

    /// The answer of the group to a request at one master. A busy machine can cause an election at any time, so this
    /// waits while the answer says that the group cannot decide now.
    pub(crate) fn decide(&self, nth: usize, request: &Value) -> Value {
        let decision = || {
            let answer = self.ask(nth, request);
            let is_undecided = answer["RETRY"] == true && answer["ERROR"] != "HELD";
            if is_undecided { Err(answer) } else { Ok(answer) }
        };
        poll(DEADLINE, decision).unwrap_or_else(|answer| panic!("the group does not decide {request}: {answer}"))
    }

    /// Sets a setting at one.
    pub(crate) fn set(&self, nth: usize, name: &str, value: u64) -> Value {
        self.decide(nth, &json!({"TASK": "SETTINGS", "NAME": name, "VALUE": value}))
    }

    /// The value of a setting, as the majority knows it.
    pub(crate) fn get(&self, nth: usize, name: &str) -> Value {
        self.decide(nth, &json!({"TASK": "SETTINGS", "NAME": name}))["SETTINGS"][0]["VALUE"].clone()
    }
}

/// Copies a directory and all in it.
fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).expect("a directory");
    for path in entries(from) {
        let to = to.join(path.file_name().expect("an entry has a name"));
        if path.is_dir() { copy_all(&path, &to) } else { _ = std::fs::copy(path, to).expect("a copy") }
    }
}
