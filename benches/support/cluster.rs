//! A three-member consensus cluster of nodes or of etcd. The processes are killed on drop.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;

use super::BenchError;
use super::grpc::{self, GrpcConnection, GrpcResponse};
use super::ports::free_port;
use super::process::{ChildGuard, command, query};

/// The timeout for electing a leader, and for a restarted member to catch up.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(30);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The program that the members run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClusterKind {
    /// The node at this path, with default settings.
    Node(PathBuf),
    /// etcd from the PATH, with default settings.
    Etcd,
    /// etcd with a heartbeat of 50 ms and an election time-out of 500 ms.
    QuickEtcd,
}

/// The Raft status that a member reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RaftMemberStatus {
    pub(crate) is_leader: bool,
    /// Whether the member knows the leader.
    pub(crate) has_leader: bool,
    pub(crate) term: u64,
    /// The index of the last applied log entry.
    pub(crate) applied: u64,
    /// The number of voters that the member reports.
    pub(crate) voters: usize,
}

/// Three members on loopback, with their state on one disk.
pub(crate) struct ConsensusCluster {
    kind: ClusterKind,
    ports: Vec<u16>,
    peer_ports: Vec<u16>,
    children: Vec<Option<ChildGuard>>,
    state: TempDir,
}

impl ConsensusCluster {
    /// Starts three members and waits until all are voters and one is the leader. Returns `None` if the program is not
    /// installed.
    pub(crate) fn start(kind: ClusterKind) -> Result<Option<ConsensusCluster>, BenchError> {
        let ports = (0..3).map(|_| free_port()).collect();
        let peer_ports = (0..3).map(|_| free_port()).collect();
        let state = tempfile::tempdir()?;
        let mut cluster = ConsensusCluster { kind, ports, peer_ports, children: vec![None, None, None], state };
        for nth in 0..3 {
            if !cluster.spawn(nth)? {
                return Ok(None);
            }
        }
        cluster.wait("a leader of three", |statuses| {
            let settled = statuses.iter().flatten().filter(|it| it.has_leader && it.voters == 3).count() == 3;
            settled && statuses.iter().flatten().all(|it| it.term == statuses[0].map_or(0, |first| first.term))
        })?;
        // The membership change may still be in progress, and it needs the first leader until it finishes. Once all
        // members have applied a later write, it is complete.
        let leader = cluster.leader()?;
        let index = cluster.write(leader)?;
        cluster.wait("a write at all", |statuses| {
            statuses.iter().flatten().filter(|it| it.applied >= index).count() == 3
        })?;
        Ok(Some(cluster))
    }

    /// The cluster's name in reports.
    pub(crate) fn name(&self) -> &'static str {
        match self.kind {
            ClusterKind::Node(_) => "node",
            ClusterKind::Etcd => "etcd",
            ClusterKind::QuickEtcd => "etcd 50/500",
        }
    }

    /// Whether the members are etcd, which uses gRPC instead of JSON lines.
    pub(crate) fn is_etcd(&self) -> bool {
        !matches!(self.kind, ClusterKind::Node(_))
    }

    /// The client address of a member.
    pub(crate) fn address(&self, nth: usize) -> SocketAddr {
        SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports[nth]))
    }

    /// The process ids of the running members.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.children.iter().flatten().map(|child| child.0.id()).collect()
    }

    /// The status of each member, or `None` for one that does not answer.
    pub(crate) fn statuses(&self) -> Vec<Option<RaftMemberStatus>> {
        (0..3).map(|nth| self.children[nth].as_ref().and_then(|_| self.status(nth).ok())).collect()
    }

    /// Waits until all running members agree on the term, and returns the leader's index.
    pub(crate) fn leader(&mut self) -> Result<usize, BenchError> {
        self.wait("a leader", |statuses| {
            let mut running = statuses.iter().flatten();
            let first = running.next().map_or(0, |it| it.term);
            running.all(|it| it.term == first) && statuses.iter().flatten().filter(|it| it.is_leader).count() == 1
        })?;
        let is_leader = |status: &Option<RaftMemberStatus>| status.is_some_and(|it| it.is_leader);
        self.statuses().iter().position(is_leader).ok_or_else(|| "the leader has just changed".into())
    }

    /// Kills a member with SIGKILL. Returns the time just before the kill.
    pub(crate) fn kill(&mut self, nth: usize) -> Result<Instant, BenchError> {
        let child = self.children[nth].take().ok_or("it does not run")?;
        let begin = Instant::now();
        drop(child);
        Ok(begin)
    }

    /// Restarts a member, and waits until it follows the leader and has caught up.
    pub(crate) fn restart(&mut self, nth: usize) -> Result<(), BenchError> {
        self.spawn(nth)?;
        let mut wanted = None;
        self.wait(&format!("return of member {nth}"), |statuses| {
            let leader = statuses.iter().flatten().find(|it| it.is_leader);
            wanted = wanted.or(leader.map(|it| it.applied));
            let (Some(own), Some(leader), Some(wanted)) = (statuses[nth], leader, wanted) else { return false };
            own.has_leader && own.term == leader.term && own.applied >= wanted && own.voters == 3
        })
    }

    fn wait(
        &mut self,
        what: &str,
        mut done: impl FnMut(&[Option<RaftMemberStatus>]) -> bool,
    ) -> Result<(), BenchError> {
        let begin = Instant::now();
        loop {
            let statuses = self.statuses();
            if done(&statuses) {
                return Ok(());
            }
            for child in self.children.iter_mut().flatten() {
                if let Some(status) = child.0.try_wait()? {
                    return Err(format!("{} ended ({status})", self.name()).into());
                }
            }
            if begin.elapsed() > CONVERGE_TIMEOUT {
                return Err(format!("{}: no {what} within {CONVERGE_TIMEOUT:?}: {statuses:?}", self.name()).into());
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Starts a member's process. Returns false if the program is not installed.
    fn spawn(&mut self, nth: usize) -> Result<bool, BenchError> {
        let data = self.state.path().join(format!("m{nth}"));
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let mut command = match &self.kind {
            ClusterKind::Node(path) => {
                let mut command =
                    command(path, &format!("--port {} --output text --expect 3 --cpu-threshold 0", self.ports[nth]));
                for other in (0..3).filter(|other| *other != nth) {
                    command.arg("--peer").arg(self.address(other).to_string());
                }
                command
            }
            ClusterKind::Etcd | ClusterKind::QuickEtcd => {
                let mut command = command("etcd", "--logger zap --initial-cluster-state new");
                let clients = url(self.ports[nth]);
                let peers = url(self.peer_ports[nth]);
                let all: Vec<String> =
                    self.peer_ports.iter().enumerate().map(|(nth, port)| format!("m{nth}={}", url(*port))).collect();
                command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
                command.args(["--listen-peer-urls", &peers, "--initial-advertise-peer-urls", &peers]);
                command.args(["--initial-cluster", &all.join(",")]).stderr(Stdio::null());
                if self.kind == ClusterKind::QuickEtcd {
                    command.args(["--heartbeat-interval", "50", "--election-timeout", "500"]);
                }
                command
            }
        };
        command.args(["--name", &format!("m{nth}"), "--log-level", "error", "--data-dir"]).arg(data);
        self.children[nth] = ChildGuard::spawn(&mut command, self.state.path(), self.is_etcd())?;
        Ok(self.children[nth].is_some())
    }

    /// Commits a write at the leader and returns its log index. Just returns 0 for etcd, which has no membership change
    /// in progress.
    fn write(&self, leader: usize) -> Result<u64, BenchError> {
        if self.is_etcd() {
            return Ok(0);
        }
        let set = json!({"TASK": "SETTINGS", "NAME": "capacity", "VALUE": 100});
        let answer = query(self.address(leader), &set)?;
        answer["INDEX"].as_u64().ok_or_else(|| format!("a wrong answer: {answer}").into())
    }

    fn status(&self, nth: usize) -> Result<RaftMemberStatus, BenchError> {
        let address = self.address(nth);
        if self.is_etcd() {
            let message = etcd_status(address)?;
            let field = |number| grpc::varint_field(&message, number).ok_or("a broken StatusResponse");
            let own = grpc::header(&message).and_then(|header| grpc::varint_field(header, 2)).ok_or("no header")?;
            // Protobuf field numbers: leader 4, raftTerm 6, raftAppliedIndex 7.
            let leader = field(4)?;
            let term = field(6)?;
            let applied = field(7)?;
            // etcd's voters are fixed at startup.
            return Ok(RaftMemberStatus {
                is_leader: leader == own,
                has_leader: leader != 0,
                term,
                applied,
                voters: 3,
            });
        }
        let ask = |task: &str| query(address, &json!({"TASK": task}));
        let elect = ask("ELECT")?;
        let agree = ask("AGREE")?;
        Ok(RaftMemberStatus {
            is_leader: elect["STATE"] == "LEADER",
            has_leader: elect["LEADER_RAFT_ID"].is_number() && elect["STATE"] != "LEARNER",
            term: elect["TERM"].as_u64().ok_or("ELECT: expected a TERM")?,
            applied: agree["APPLIED"].as_u64().ok_or("AGREE: expected APPLIED")?,
            voters: elect["VOTERS"].as_array().map_or(0, Vec::len),
        })
    }
}

/// Fetches the StatusResponse of an etcd member.
fn etcd_status(address: SocketAddr) -> Result<Vec<u8>, BenchError> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    let mut out = Vec::new();
    let mut answers = Vec::new();
    let mut connection = GrpcConnection::new();
    grpc::preface(&mut out);
    connection.call("/etcdserverpb.Maintenance/Status", &[], &mut out)?;
    let mut buffer = [0; 4096];
    while answers.is_empty() {
        stream.write_all(&out)?;
        out.clear();
        match stream.read(&mut buffer)? {
            0 => return Err("etcd closed the connection".into()),
            count => connection.receive(&buffer[..count], &mut out, &mut answers)?,
        }
    }
    match answers.pop() {
        Some(GrpcResponse { message: Some(message), .. }) => Ok(message),
        _ => Err("etcd does not say how it stands".into()),
    }
}
