//! Runs gossip clusters of nodes or serf agents, with default settings and one seed peer per member.
//!
//! Both are observed passively: a thread timestamps each line of a member's log.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tempfile::TempDir;

use super::BenchError;
use super::ports::free_port;
use super::process::{ChildGuard, exchange, query, wait};

/// The interval at which the members' reports are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An event that one member reports about another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MemberReport {
    Alive,
    Left,
    Failed,
    Changed,
}

/// For each event, the text that precedes the other member's port in the output of a node and of serf.
const MARKERS: [(MemberReport, [&str; 2]); 4] = [
    (MemberReport::Alive, ["] ALIVE 127.0.0.1:", "EventMemberJoin: "]),
    (MemberReport::Left, ["] LEFT 127.0.0.1:", "EventMemberLeave: "]),
    (MemberReport::Failed, ["] TIMEOUT 127.0.0.1:", "EventMemberFailed: "]),
    (MemberReport::Changed, ["\"KEY\":\"", "EventMemberUpdate: "]),
];

/// The last time that a member reported each event about each port.
type ReportTimes = Arc<Mutex<BTreeMap<(MemberReport, u16), Instant>>>;

/// A member's process, which is killed on drop.
pub(crate) struct SwarmMember {
    pub(crate) child: ChildGuard,
    address: SocketAddr,
    rpc: String,
    reports: ReportTimes,
    _directory: TempDir,
}

impl SwarmMember {
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), BenchError> {
        Ok(kill_process(Pid::from_child(&self.child.0), signal)?)
    }

    fn reported_at(&self, report: MemberReport, about: &SwarmMember) -> Option<Instant> {
        self.reports.lock().expect("no reader panics").get(&(report, about.address.port())).copied()
    }

    fn observe(&self, lines: impl Read + Send + 'static) {
        let reports = Arc::clone(&self.reports);
        std::thread::spawn(move || {
            for line in BufReader::new(lines).lines().map_while(Result::ok) {
                let port = |marker| line.split_once(marker)?.1.split([' ', '"']).next()?.parse().ok();
                let key = MARKERS.into_iter().find_map(|(report, all)| Some((report, all.into_iter().find_map(port)?)));
                reports.lock().expect("no reader panics").extend(key.map(|key| (key, Instant::now())));
            }
        });
    }
}

pub(crate) struct GossipCluster<'a> {
    /// The path of the node, or `None` for serf from the PATH.
    node: Option<&'a Path>,
    pub(crate) members: Vec<SwarmMember>,
}

impl GossipCluster<'_> {
    /// Starts a cluster, and waits until all members know each other and nodes have formed their group.
    pub(crate) fn start(node: Option<&Path>, size: usize) -> Result<GossipCluster<'_>, BenchError> {
        let mut swarm = GossipCluster { node, members: Vec::new() };
        (0..size).try_for_each(|_| swarm.add())?;
        for member in &swarm.members {
            swarm.known_to_all(MemberReport::Alive, member)?;
            let grouped = || {
                let group = query(member.address, &json!({"TASK": "ELECT"})).ok()?;
                let all = ["VOTERS", "LEARNERS"].into_iter().filter_map(|key| group[key].as_array()).flatten();
                (all.filter(|it| it["STATUS"] == "ALIVE").count() == size).then_some(())
            };
            node.map_or(Ok(()), |_| wait("the group to form", POLL_INTERVAL, grouped))?;
        }
        Ok(swarm)
    }

    fn add(&mut self) -> Result<(), BenchError> {
        let port = free_port();
        let rpc = format!("-rpc-addr=127.0.0.1:{}", free_port());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let directory = tempfile::tempdir()?;
        let seed = self.members.first().map(|first| first.address);
        let (log, writer) = std::io::pipe()?;
        let mut command = Command::new(self.node.unwrap_or(Path::new("serf")));
        if self.node.is_some() {
            command.arg(format!("--port={port}")).arg("--data-dir").arg(directory.path());
            command.args(seed.map(|seed| format!("--peer={seed}"))).stdout(Stdio::null()).stderr(writer);
        } else {
            command.args(["agent", &format!("-node={port}"), &format!("-bind={address}"), &rpc]);
            command.args(seed.map(|seed| format!("-join={seed}"))).stdout(writer).stderr(Stdio::null());
        }
        let child = ChildGuard(command.stdin(Stdio::null()).spawn()?);
        let member = SwarmMember { child, address, rpc, reports: ReportTimes::default(), _directory: directory };
        member.observe(log);
        self.members.push(member);
        wait("a member to listen", POLL_INTERVAL, || TcpStream::connect(address).ok().map(drop))
    }

    /// Starts another member, and measures the time until it knows all the others and they all know it.
    pub(crate) fn join(&mut self) -> Result<Duration, BenchError> {
        let started = Instant::now();
        self.add()?;
        let times = self.members.iter().map(|member| self.known_to_all(MemberReport::Alive, member));
        Ok(times.collect::<Result<Vec<_>, _>>()?.into_iter().fold(started, Instant::max) - started)
    }

    /// Signals the newest member, and measures the time until all the others report the given event about it.
    pub(crate) fn remove(&mut self, signal: Signal, report: MemberReport) -> Result<Duration, BenchError> {
        let member = self.members.pop().ok_or("no member is left")?;
        let started = Instant::now();
        member.signal(signal)?;
        Ok(self.known_to_all(report, &member)? - started)
    }

    /// Subscribes to the shared values of all nodes. Serf logs changed tags by itself.
    pub(crate) fn watch_values(&self) -> Result<(), BenchError> {
        for member in self.members.iter().filter(|_| self.node.is_some()) {
            let mut stream = TcpStream::connect(member.address)?;
            stream.write_all(b"{\"TASK\":\"WATCH\"}\n")?;
            stream.read_exact(&mut [0])?;
            member.observe(stream);
        }
        Ok(())
    }

    /// Changes a member's value, and measures the time from its own report to the last member's, which excludes client
    /// startup. Call this only once per member.
    pub(crate) fn change(&self, nth: usize) -> Result<Duration, BenchError> {
        let member = &self.members[nth];
        if self.node.is_some() {
            let line = format!("{{\"TASK\":\"PUBLISH\",\"KEY\":\"{}\",\"VALUE\":\"1\"}}\n", member.address.port());
            exchange(member.address, line.as_bytes())?;
        } else {
            Command::new("serf").args(["tags", &member.rpc, "-set", "value=1"]).output()?;
        }
        let started =
            wait("a change to be accepted", POLL_INTERVAL, || member.reported_at(MemberReport::Changed, member))?;
        Ok(self.known_to_all(MemberReport::Changed, member)? - started)
    }

    /// How often a member has declared one of the `healthy` members failed. Each pair counts once.
    pub(crate) fn false_positives(&self, healthy: &[SwarmMember]) -> usize {
        self.members
            .iter()
            .flat_map(|by| healthy.iter().filter_map(|it| by.reported_at(MemberReport::Failed, it)))
            .count()
    }

    fn known_to_all(&self, report: MemberReport, about: &SwarmMember) -> Result<Instant, BenchError> {
        let others = || self.members.iter().filter(|member| member.address != about.address);
        let last = || others().map(|it| it.reported_at(report, about)).collect::<Option<Vec<_>>>()?.into_iter().max();
        wait(&format!("all to report {report:?} of {}", about.address), POLL_INTERVAL, last)
    }
}

impl Drop for GossipCluster<'_> {
    fn drop(&mut self) {
        // Kill all members at once, or the survivors would be busy handling each failure.
        for member in &self.members {
            drop(member.signal(Signal::KILL));
        }
    }
}
