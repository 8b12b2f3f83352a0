//! Clusters of nodes or of serf agents with default settings, each member started with one peer.
//!
//! Both are observed in the same way, which costs them nothing: a thread notes when each line of a member's log
//! arrives.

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

use super::Failure;
use super::ports::free_port;
use super::process::{Owned, exchange, query, wait};

/// Between two looks at what was heard.
const PAUSE: Duration = Duration::from_millis(20);

/// What one member says about another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum News {
    Alive,
    Left,
    Failed,
    Changed,
}

/// What stands before the port of that other member.
const MARKERS: [(News, [&str; 2]); 4] = [
    (News::Alive, ["] ALIVE 127.0.0.1:", "EventMemberJoin: "]),
    (News::Left, ["] LEFT 127.0.0.1:", "EventMemberLeave: "]),
    (News::Failed, ["] TIMEOUT 127.0.0.1:", "EventMemberFailed: "]),
    (News::Changed, ["\"KEY\":\"", "EventMemberUpdate: "]),
];

/// When a member last said this about each port.
type Heard = Arc<Mutex<BTreeMap<(News, u16), Instant>>>;

/// A process. It is killed when it is dropped.
pub(crate) struct Member {
    pub(crate) child: Owned,
    address: SocketAddr,
    rpc: String,
    heard: Heard,
    _directory: TempDir,
}

impl Member {
    pub(crate) fn signal(&self, signal: Signal) -> Result<(), Failure> {
        Ok(kill_process(Pid::from_child(&self.child.0), signal)?)
    }

    fn heard(&self, news: News, about: &Member) -> Option<Instant> {
        self.heard.lock().expect("no reader panics").get(&(news, about.address.port())).copied()
    }

    fn observe(&self, lines: impl Read + Send + 'static) {
        let heard = Arc::clone(&self.heard);
        std::thread::spawn(move || {
            for line in BufReader::new(lines).lines().map_while(Result::ok) {
                let port = |marker| line.split_once(marker)?.1.split([' ', '"']).next()?.parse().ok();
                let said = MARKERS.into_iter().find_map(|(news, all)| Some((news, all.into_iter().find_map(port)?)));
                heard.lock().expect("no reader panics").extend(said.map(|said| (said, Instant::now())));
            }
        });
    }
}

pub(crate) struct Swarm<'a> {
    /// `None`: serf from the PATH.
    node: Option<&'a Path>,
    pub(crate) members: Vec<Member>,
}

impl Swarm<'_> {
    /// Starts a cluster, and waits until all members know each other and nodes have formed their group.
    pub(crate) fn start(node: Option<&Path>, size: usize) -> Result<Swarm<'_>, Failure> {
        let mut swarm = Swarm { node, members: Vec::new() };
        (0..size).try_for_each(|_| swarm.add())?;
        for member in &swarm.members {
            swarm.known_to_all(News::Alive, member)?;
            let grouped = || {
                let group = query(member.address, &json!({"TASK": "ELECT"})).ok()?;
                let all = ["VOTERS", "LEARNERS"].into_iter().filter_map(|key| group[key].as_array()).flatten();
                (all.filter(|it| it["STATUS"] == "ALIVE").count() == size).then_some(())
            };
            node.map_or(Ok(()), |_| wait("the group to form", PAUSE, grouped))?;
        }
        Ok(swarm)
    }

    fn add(&mut self) -> Result<(), Failure> {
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
        let child = Owned(command.stdin(Stdio::null()).spawn()?);
        let member = Member { child, address, rpc, heard: Heard::default(), _directory: directory };
        member.observe(log);
        self.members.push(member);
        wait("a member to listen", PAUSE, || TcpStream::connect(address).ok().map(drop))
    }

    /// From the start of one more process until it knows all, and all know it.
    pub(crate) fn join(&mut self) -> Result<Duration, Failure> {
        let begun = Instant::now();
        self.add()?;
        let times = self.members.iter().map(|member| self.known_to_all(News::Alive, member));
        Ok(times.collect::<Result<Vec<_>, _>>()?.into_iter().fold(begun, Instant::max) - begun)
    }

    /// From a signal to the newest member until all others tell this about it.
    pub(crate) fn remove(&mut self, signal: Signal, news: News) -> Result<Duration, Failure> {
        let member = self.members.pop().ok_or("no member is left")?;
        let begun = Instant::now();
        member.signal(signal)?;
        Ok(self.known_to_all(news, &member)? - begun)
    }

    /// Subscribes to the shared values of all nodes. Serf logs changed tags by itself.
    pub(crate) fn watch_values(&self) -> Result<(), Failure> {
        for member in self.members.iter().filter(|_| self.node.is_some()) {
            let mut stream = TcpStream::connect(member.address)?;
            stream.write_all(b"{\"TASK\":\"WATCH\"}\n")?;
            stream.read_exact(&mut [0])?;
            member.observe(stream);
        }
        Ok(())
    }

    /// From a member's report of its own change until the last member's, so that no client's start counts. Once for
    /// each.
    pub(crate) fn change(&self, nth: usize) -> Result<Duration, Failure> {
        let member = &self.members[nth];
        if self.node.is_some() {
            let line = format!("{{\"TASK\":\"PUBLISH\",\"KEY\":\"{}\",\"VALUE\":\"1\"}}\n", member.address.port());
            exchange(member.address, line.as_bytes())?;
        } else {
            Command::new("serf").args(["tags", &member.rpc, "-set", "value=1"]).output()?;
        }
        let begun = wait("a change to be accepted", PAUSE, || member.heard(News::Changed, member))?;
        Ok(self.known_to_all(News::Changed, member)? - begun)
    }

    /// How often a member has declared one of `innocent` failed. Each pair counts once.
    pub(crate) fn accusations(&self, innocent: &[Member]) -> usize {
        self.members.iter().flat_map(|by| innocent.iter().filter_map(|it| by.heard(News::Failed, it))).count()
    }

    fn known_to_all(&self, news: News, about: &Member) -> Result<Instant, Failure> {
        let others = || self.members.iter().filter(|member| member.address != about.address);
        let last = || others().map(|it| it.heard(news, about)).collect::<Option<Vec<_>>>()?.into_iter().max();
        wait(&format!("all to report {news:?} of {}", about.address), PAUSE, last)
    }
}

impl Drop for Swarm<'_> {
    fn drop(&mut self) {
        // All at once, or the rest would be busy with each loss.
        for member in &self.members {
            drop(member.signal(Signal::KILL));
        }
    }
}
