//! The read-only checks of `mutirao doctor`, on this machine, on a node (the *target*) and on a sample of its peers.
//!
//! The checks run concurrently under one deadline. The user's token is only sent to the target, because a misconfigured
//! peer address could belong to anyone. This module collects the data, and `findings` evaluates it. `machine` checks
//! this machine. Nothing here fails or prints: whatever goes wrong is a finding.

mod caches;
mod findings;
mod machine;

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};
use mutirao_cli_support::credentials;
use mutirao_client::ask::{self, AskError};
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_client::project::workers_by_own_path;
use mutirao_client::question::all_pages;
use mutirao_dashboard::GpuOverview;
use mutirao_dashboard::health::FindingLevel;
use mutirao_os::wall_clock;
use mutirao_supervisor::machine::sandbox;
use mutirao_supervisor::presence;
use mutirao_wire::doctor::{DiskAnswer, DiskQuery, DoctorAnswer, Echo, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::gossip::Bits;
use mutirao_wire::{Address, Body, HelloAnswer, NodeEntry, NodesAnswer, NodesQuery, Role, Status, decode, quote};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

pub use self::findings::DoctorFinding;

/// The size of a datagram that fits through any network. Every echo reply is shorter.
const SMALL_ECHO_BYTES: usize = 320;
const ECHO_TRIES: u32 = 4;

/// The maximum number of requests that a node forwards at a time, and so the most peers that are queried through it.
const MAX_FORWARDED: usize = 64;

/// A node's response to `DOCTOR`, with an estimate of its clock offset.
#[derive(Clone)]
struct NodeProbe {
    at: Address,
    answer: DoctorAnswer,
    /// How far the node's clock is ahead of this machine's, in seconds.
    clock_offset: f64,
    /// The uncertainty of the clock offset in seconds, which is half the round-trip time.
    clock_uncertainty: f64,
}

#[derive(Clone)]
struct Doctor {
    target: Address,
    /// The timeout for one answer.
    timeout: Duration,
    found: Sender<DoctorFinding>,
}

/// Checks `target` and `sample` of its peers within `time_limit`, and this machine. Returns the findings ordered by
/// node and check, those of the target first. This machine's count as the target's.
pub fn examine(target: &Address, sample: usize, time_limit: Duration) -> Vec<DoctorFinding> {
    let (found, receiver) = unbounded();
    let deadline = Instant::now() + time_limit;
    Doctor { target: target.clone(), timeout: time_limit / 3, found }.spawn(move |doctor| doctor.check_target(sample));
    let mut all = Vec::new();
    let end = loop {
        match receiver.recv_deadline(deadline) {
            Ok(finding) => all.push(finding),
            Err(end) => break end,
        }
    };
    let target = target.to_string();
    let mut add = |check, finding| all.push(DoctorFinding { node: target.clone(), check, ..finding });
    if end == RecvTimeoutError::Timeout {
        add("time", findings::timed_out());
    }
    add("guests", findings::sandbox(&sandbox()));
    machine::processes_and_circles().into_iter().for_each(|finding| add("machine", finding));
    caches::of_user().into_iter().for_each(|finding| add("caches", finding));
    all.sort_by_key(|it| (it.node != target, it.node.clone(), it.check));
    // Remove duplicates, because several masters may report the same expiring credential.
    let mut expiring = HashSet::new();
    all.retain(|it| it.check != "expiry" || expiring.insert(it.detail.clone()));
    all
}

fn body(line: &str) -> Option<Body> {
    Some(decode(line.as_bytes()).ok()?.body)
}

impl Doctor {
    fn spawn(&self, check: impl FnOnce(&Doctor) + Send + 'static) {
        let doctor = self.clone();
        thread::spawn(move || check(&doctor));
    }

    fn report(&self, at: &Address, check: &'static str, finding: DoctorFinding) {
        let detail = quote(&finding.detail, 500);
        // Ignore a send error, which only means that the deadline has passed and the receiver was dropped.
        let _ = self.found.send(DoctorFinding { node: at.to_string(), check, detail, ..finding });
    }

    fn report_all(&self, at: &Address, check: &'static str, findings: impl IntoIterator<Item = DoctorFinding>) {
        findings.into_iter().for_each(|finding| self.report(at, check, finding));
    }

    fn connect_with_token(&self) -> Connection {
        Connection::new(self.target.clone(), self.timeout).with_credentials(credentials::current()).with_any_protocol()
    }

    fn connect_without_token(&self, at: &Address) -> Connection {
        Connection::new(at.clone(), self.timeout)
            .with_credentials(Credentials { login: None, ..credentials::current() })
            .with_any_protocol()
    }

    /// Checks a node's disk. Reports nothing if the node has no storage.
    fn check_disk(&self, at: &Address) {
        let question = Body::Disk(Box::new(DiskQuery { disk: true }));
        let answer = ask::ask(&mut self.connect_without_token(at), question, Duration::ZERO);
        let Ok((_, disk)) = answer.and_then(|answer| answer.read::<DiskAnswer>(at)) else { return };
        self.report_all(at, "disk", findings::disk(&disk).into_iter().chain(findings::worker_disks(&disk)));
        self.report_all(at, "results", findings::retention(&disk));
        self.report_all(at, "caches", disk.caches.map(|sizes| caches::of_node("this node", &sizes)));
    }

    /// Checks a node's protocol number. It is asked directly, because a master forwards nothing to another number.
    fn check_protocol(&self, at: &Address) {
        let answer = ask::ask(&mut self.connect_without_token(at), Body::Hello, Duration::ZERO);
        let Ok((_, hello)) = answer.and_then(|answer| answer.read::<HelloAnswer>(at)) else { return };
        self.report_all(at, "protocol", findings::node_protocol(&hello));
    }

    /// Sends a query with the user's token to the target, which forwards it to `peer` if one is given. Returns the
    /// response.
    fn query(&self, peer: Option<&NodeEntry>, question: &str) -> Option<String> {
        let id =
            peer.and_then(|peer| peer.server_id.as_ref()).map(|id| utf8_percent_encode(id.as_str(), NON_ALPHANUMERIC));
        let separator = if question.contains('?') { '&' } else { '?' };
        let url = format!("/tasks/{question}{}", id.map(|id| format!("{separator}at={id}")).unwrap_or_default());
        self.connect_with_token().post::<Value>(&url, &json!({})).ok().map(|answer| answer.to_string())
    }

    /// Runs the checks that need the user's token, on the target or its `peer`.
    fn check_with_token(&self, peer: Option<&NodeEntry>) {
        let at = peer.map_or(&self.target, |peer| &peer.address);
        let ask = |question| self.query(peer, question).and_then(|line| body(&line));
        self.check_expiry(at, peer);
        if let Some(Body::FailingAnswer(answer)) = ask("stats?failing=true") {
            self.report_all(at, "workers", answer.workers.into_iter().map(|it| findings::failing_worker(it.reason)));
        }
        self.check_workers(at, peer);
        if let Some(Body::GuestsAnswer(answer)) = ask("loans?guests=true") {
            let invited = answer.neighbours.iter().filter(|view| view.circle.is_none()).flat_map(findings::neighbour);
            self.report_all(at, "lending", invited.chain(findings::circle_connections(&answer.neighbours)));
        }
        // The search for lost outputs covers all jobs, so the batch name is arbitrary.
        if let Some(Body::BatchAnswer(answer)) = ask("batch?name=any&check=true")
            && let Some(jobs @ 1..) = answer.lost
        {
            self.report(at, "files", findings::lost_outputs(jobs));
        }
    }

    /// Checks when the credentials of the node `at` and of its clients expire. Without a token, a node lists only its
    /// own.
    fn check_expiry(&self, at: &Address, peer: Option<&NodeEntry>) {
        let line = self.query(peer, "doctor?expiry=true").or_else(|| {
            let is_reachable = !at.is_loopback() || self.target.is_loopback();
            is_reachable.then(|| self.connect_without_token(at).ask(r#"{"TASK":"DOCTOR","EXPIRY":true}"#).ok())?
        });
        if let Some(Body::ExpiryAnswer(answer)) = line.and_then(|line| body(&line)) {
            let found = findings::expiry(&answer.credentials, wall_clock().as_secs()).into_iter();
            self.report_all(at, "expiry", found.filter(|it| peer.is_none() || it.level != FindingLevel::Ok));
        }
    }

    /// Reports the workers of the master `at` that have another protocol number or unavailable GPUs, and their caches.
    fn check_workers(&self, at: &Address, peer: Option<&NodeEntry>) {
        let mut question = "workers".to_owned();
        let mut sizes = Vec::new();
        while let Some(line) = self.query(peer, &question)
            && let Some(Body::WorkersAnswer(page)) = body(&line)
        {
            self.report_all(at, "protocol", page.workers.iter().filter_map(findings::worker_protocol));
            for worker in &page.workers {
                sizes.extend(worker.resources.as_ref().and_then(|has| Some((worker.name.clone(), has.caches?))));
                let gpus = GpuOverview::of_worker(worker);
                let faulty = gpus.iter().filter(|gpu| !gpu.fault.is_empty());
                self.report_all(at, "gpus", faulty.map(|gpu| findings::unavailable_gpu(&worker.name, gpu)));
            }
            let Some(last) = page.workers.last() else { break };
            let next = format!("workers?after={}", utf8_percent_encode(last.worker.as_str(), NON_ALPHANUMERIC));
            if !page.more || next == question {
                break;
            }
            question = next;
        }
        self.report_all(at, "caches", caches::of_workers(sizes));
    }

    /// Reports live peers of the target that do not vote in its consensus group.
    fn check_voters(&self) {
        let Some(Body::ElectAnswer(answer)) = self.query(None, "elect").and_then(|line| body(&line)) else { return };
        for peer in &answer.non_voters {
            self.report(&self.target, "voters", findings::non_voter(peer));
        }
    }

    fn probe(&self, at: &Address) -> Result<NodeProbe, AskError> {
        let mut connection = self.connect_without_token(at);
        let before = wall_clock().as_secs_f64();
        let (_, answer) = ask::ask(&mut connection, Body::Doctor, Duration::ZERO)?.read::<DoctorAnswer>(at)?;
        let clock_uncertainty = (wall_clock().as_secs_f64() - before) / 2.0;
        Ok(NodeProbe {
            at: at.clone(),
            clock_offset: answer.clock.as_secs_f64() - before - clock_uncertainty,
            clock_uncertainty,
            answer,
        })
    }

    fn check_target(&self, sample: usize) {
        let at = &self.target;
        self.spawn(|doctor| doctor.report_all(&doctor.target, "gpus", machine::gpus(doctor.timeout * 2)));
        let node = match self.probe(at) {
            Ok(node) => node,
            Err(error) => return self.report(at, "tcp", findings::unanswered(&error)),
        };
        self.report(at, "clock", findings::clock(node.clock_offset, node.clock_uncertainty, "this machine"));
        self.report(at, "secret", findings::own_secrets(&node.answer.secrets));
        let mut peers =
            self.peers().inspect_err(|it| self.report(at, "peers", findings::peer_list_failed(it))).unwrap_or_default();
        let has_remote_peers = peers.iter().any(|peer| !peer.address.is_loopback());
        let random = RandomState::new();
        peers.sort_by_cached_key(|peer| (peer.status == Status::Alive, random.hash_one(&peer.key)));
        if !peers.is_empty() {
            self.report(at, "peers", findings::ok(format!("{} of {} checked", sample.min(peers.len()), peers.len())));
        }
        let alive = peers.iter().filter(|peer| peer.status == Status::Alive && peer.server_id.is_some());
        let asked = alive.take(if sample == 0 { 0 } else { MAX_FORWARDED }).cloned();
        for peer in asked.map(Some).chain([None]) {
            self.spawn(move |doctor| doctor.check_with_token(peer.as_ref()));
        }
        for peer in peers.into_iter().take(sample) {
            let node = node.clone();
            self.spawn(move |doctor| doctor.check_peer(&peer, &node));
        }
        self.spawn(|doctor| {
            for (check, finding) in findings::lab(&presence::fetch(&doctor.target, doctor.timeout * 2)) {
                doctor.report(&doctor.target, check, finding);
            }
        });
        self.spawn(Doctor::check_voters);
        self.spawn(|doctor| {
            let workers = workers_by_own_path(&doctor.connect_with_token()).unwrap_or_default();
            doctor.report_all(&doctor.target, "project", findings::own_paths(&workers));
        });
        self.spawn(|doctor| doctor.check_protocol(&doctor.target));
        self.check_disk(at);
        self.check_network(&node, has_remote_peers);
    }

    /// The native masters in the registry that have not stopped cleanly, and the peers that have never answered.
    fn peers(&self) -> Result<Vec<NodeEntry>, AskError> {
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let (_, pages) = all_pages::<NodesAnswer>(&mut self.connect_with_token(), Duration::ZERO, page)?;
        let entries = pages.into_iter().flat_map(|page| page.nodes);
        let entries = entries.filter(|it| !it.stopped_cleanly && !it.is_second_address());
        Ok(entries.filter(|it| it.role == Some(Role::Master) || it.server_id.is_none()).collect())
    }

    fn check_peer(&self, entry: &NodeEntry, node: &NodeProbe) {
        let at = &entry.address;
        if at.is_loopback() && !node.at.is_loopback() {
            return self.report(at, "tcp", findings::remote_loopback());
        }
        let peer = match self.probe(at) {
            Ok(peer) if peer.answer.server_id == node.answer.server_id => return,
            Ok(peer) => peer,
            Err(error) => return self.report(at, "tcp", findings::unanswered(&error)),
        };
        let secrets = findings::secrets(node, &peer);
        // Skip the link check if the secrets differ, because that already explains a missing connection.
        if secrets.level == FindingLevel::Ok {
            self.report(at, "tcp", findings::link(entry, node, &peer));
        }
        self.report(at, "secret", secrets);
        let uncertainty = peer.clock_uncertainty + node.clock_uncertainty;
        self.report(at, "clock", findings::clock(peer.clock_offset - node.clock_offset, uncertainty, &node.at));
        self.spawn({
            let at = at.clone();
            move |doctor| doctor.check_protocol(&at)
        });
        self.check_disk(at);
        self.check_network(&peer, false);
    }

    /// Checks the address that a node advertises, and then UDP at that address.
    fn check_network(&self, NodeProbe { at, answer, .. }: &NodeProbe, has_remote_peers: bool) {
        let is_on_network = has_remote_peers || !at.is_loopback();
        let address =
            findings::address(answer, is_on_network, |advertised| Ok(self.probe(advertised)?.answer.server_id));
        let is_reached = address.level == FindingLevel::Ok;
        let has_socket = matches!(answer.udp, UdpState::On | UdpState::Unanswered);
        self.report(at, "address", address);
        if !has_socket {
            self.report(at, "udp", findings::udp_state(answer.udp));
        } else if is_reached {
            self.report(at, "udp", findings::echoes(answer, || self.largest_echo(answer)));
        }
    }

    /// Sends UDP echo requests, and returns the size of the largest one that the node answered.
    fn largest_echo(&self, node: &DoctorAnswer) -> Option<usize> {
        let to = node.address.socket()?;
        let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Leave the socket unconnected, because a node with several addresses may reply from a different one.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.set_read_timeout(Some(self.timeout / ECHO_TRIES)).ok()?;
        let mut largest = None;
        let mut buffer = [0; SMALL_ECHO_BYTES];
        for _ in 0..ECHO_TRIES {
            for bytes in [SMALL_ECHO_BYTES, MAX_DATAGRAM_BYTES] {
                // Ignore send errors, which show up as a missing reply.
                let _ = socket.send_to(&Echo { number: Bits(bytes as u64), server_id: None }.encode(bytes), to);
            }
            while let Ok((count, _)) = socket.recv_from(&mut buffer) {
                let echo = Echo::decode(&buffer[..count]).filter(|it| it.server_id.as_ref() == Some(&node.server_id));
                largest = largest.max(echo.map(|echo| echo.number.0 as usize));
                if largest == Some(MAX_DATAGRAM_BYTES) {
                    return largest;
                }
            }
        }
        largest
    }
}
