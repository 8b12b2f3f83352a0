//! `node doctor`: runs read-only checks on a node and a sample of its peers, from this machine.
//!
//! The checks run concurrently under one deadline. The user's token is only sent to the node that the user named,
//! because a misconfigured peer address could belong to anyone. This module collects the data, and `findings` evaluates
//! it.

pub(super) mod findings;

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};
use findings::{DoctorFinding, FindingLevel};
use mutirao_cli_support::credentials;
use mutirao_client::ask::{self, AskError};
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_client::question::all_pages;
use mutirao_os::wall_clock;
use mutirao_sorted::SliceOrder;
use mutirao_wire::doctor::{DiskAnswer, DiskQuery, DoctorAnswer, Echo, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::gossip::Bits;
use mutirao_wire::node_notes::RegistryNotes;
use mutirao_wire::non_voters::NonVoters;
use mutirao_wire::{Address, Body, Message, NodeEntry, NodesAnswer, NodesQuery, Role, Status, decode, quote};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::cli::exit;
use crate::cli::lab::{circles, presence};
use crate::cli::member::gpus;
use crate::cli::node_args::NodeArgs;
use crate::cli::output::command_output::CommandOutput;

/// The size of a datagram that fits through any network. Every echo reply is shorter.
const SMALL_ECHO_BYTES: usize = 320;
const ECHO_TRIES: u32 = 4;

/// The maximum number of requests that a node forwards at a time, and so the most peers that are queried through it.
const MAX_FORWARDED: usize = 64;

/// Options of `node doctor`.
#[derive(Args, Debug)]
#[command(mut_arg("patience", |arg| arg.default_value("4.5").help("Time limit for all checks; a third per reply")))]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// Number of peers to check, up to 200: first those that are not ALIVE, then random ones
    #[arg(long, value_name = "COUNT", default_value = "8", value_parser = clap::value_parser!(u8).range(..=200))]
    peers: u8,

    /// Also exit with code 1 on warnings, such as an absent machine; for cron
    #[arg(long)]
    strict: bool,

    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
}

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
    /// The timeout for one answer.
    timeout: Duration,
    found: Sender<DoctorFinding>,
}

/// Runs the checks and prints the findings. The exit code is 1 if any finding is a problem or, with `--strict`, a
/// warning.
pub(crate) fn run(args: &DoctorArgs) -> u8 {
    let to = args.node.to();
    let sample = args.peers.into();
    let (found, receiver) = unbounded();
    let at = to.to.clone();
    let deadline = Instant::now() + to.timeout.0;
    Doctor { timeout: to.timeout.0 / 3, found }.spawn(move |doctor| doctor.check_node(&at, sample));
    let mut all = Vec::new();
    let end = loop {
        match receiver.recv_deadline(deadline) {
            Ok(finding) => all.push(finding),
            Err(end) => break end,
        }
    };
    let target = to.to.to_string();
    if end == RecvTimeoutError::Timeout {
        all.push(DoctorFinding { node: target.clone(), check: "time", ..findings::timed_out() });
    }
    all.push(DoctorFinding {
        node: target.clone(),
        check: "guests",
        ..findings::sandbox(&mutirao_supervisor::machine::sandbox())
    });
    let machine_findings = crate::cli::lab::health::findings().into_iter();
    all.extend(machine_findings.map(|finding| DoctorFinding { node: target.clone(), check: "machine", ..finding }));
    all.order_by_key(|it| (it.node != target, it.node.clone(), it.check));
    // Remove duplicates, because several masters may report the same expiring credential.
    let mut expiring = HashSet::new();
    all.retain(|it| it.check != "expiry" || expiring.insert(it.detail.clone()));
    let count = |level| all.iter().filter(|it| it.level == level).count();
    let problems = count(FindingLevel::Problem);
    let warnings = count(FindingLevel::Warning);
    let text = if args.json {
        json!({"PROBLEMS": problems, "WARNINGS": warnings, "FINDINGS": all}).to_string()
    } else {
        let nodes = all.chunk_by(|one, other| one.node == other.node);
        let nodes: String = nodes.map(|findings| describe(findings, findings[0].node == target)).collect();
        format!("{nodes}problems: {problems}, warnings: {warnings}")
    };
    let has_failed = problems > 0 || args.strict && warnings > 0;
    CommandOutput::line(text, if has_failed { exit::FAILURE } else { exit::OK }).print()
}

/// Formats the findings for one node. For peers, only warnings and problems are shown.
fn describe(findings: &[DoctorFinding], is_target: bool) -> String {
    let mut lines = String::new();
    for DoctorFinding { level, check, detail, solution, .. } in
        findings.iter().filter(|it| is_target || it.level != FindingLevel::Ok)
    {
        lines += &format!("  {:<7}  {check:<7}  {detail}\n", format!("{level:?}").to_uppercase());
        lines.extend(solution.iter().map(|solution| format!("{:20}solution: {solution}\n", "")));
    }
    let kind = if is_target { "node" } else { "peer" };
    let verdict = if lines.is_empty() { ": OK" } else { "" };
    format!("{kind} {}{verdict}\n{lines}", findings[0].node)
}

impl Doctor {
    fn spawn(&self, check: impl FnOnce(&Doctor) + Send + 'static) {
        let doctor = self.clone();
        thread::spawn(move || check(&doctor));
    }

    fn report(&self, at: &Address, check: &'static str, finding: DoctorFinding) {
        // Ignore a send error, which only means that the deadline has passed and the receiver was dropped.
        let _ = self.found.send(DoctorFinding {
            node: at.to_string(),
            check,
            detail: quote(&finding.detail, 500),
            ..finding
        });
    }

    fn connect_without_token(&self, at: &Address) -> Connection {
        Connection::new(at.clone(), self.timeout)
            .with_credentials(Credentials { login: None, ..credentials::current() })
    }

    /// Checks a node's disk. Reports nothing if the node has no storage or is too old to support the query.
    fn check_disk(&self, at: &Address) {
        let question = Body::Disk(Box::new(DiskQuery { disk: true }));
        let answer = ask::ask(&mut self.connect_without_token(at), question, Duration::ZERO);
        let Ok((_, disk)) = answer.and_then(|answer| answer.read::<DiskAnswer>(at)) else { return };
        for finding in findings::disk(&disk).into_iter().chain(findings::worker_disks(&disk)) {
            self.report(at, "disk", finding);
        }
        if let Some(finding) = findings::retention(&disk) {
            self.report(at, "results", finding);
        }
    }

    /// Checks credential expiry for the node `target` or its `peer`, and for that node's clients. A node lists its
    /// clients' credentials only to a caller with a token, and the token is only sent to `target`, so a peer is queried
    /// through `target`. Reports nothing for a node that is too old to support the query.
    fn check_expiry(&self, target: &Address, peer: Option<&NodeEntry>) {
        let at = peer.map_or(target, |peer| &peer.address);
        let line = self.query_via(target, peer, "doctor?expiry=true").or_else(|| {
            let is_reachable = !at.is_loopback() || target.is_loopback();
            is_reachable.then(|| self.connect_without_token(at).ask(r#"{"TASK":"DOCTOR","EXPIRY":true}"#).ok())?
        });
        if let Some(Ok(Message { body: Body::ExpiryAnswer(answer), .. })) = line.map(|line| decode(line.as_bytes())) {
            let found = findings::expiry(&answer.credentials, wall_clock().as_secs());
            for finding in found.into_iter().filter(|it| peer.is_none() || it.level != FindingLevel::Ok) {
                self.report(at, "expiry", finding);
            }
        }
    }

    /// Sends a query with the user's token to `target`, which forwards it to `peer` if one is given. Returns the
    /// response.
    fn query_via(&self, target: &Address, peer: Option<&NodeEntry>, question: &str) -> Option<String> {
        let id =
            peer.and_then(|peer| peer.server_id.as_ref()).map(|id| utf8_percent_encode(id.as_str(), NON_ALPHANUMERIC));
        let separator = if question.contains('?') { '&' } else { '?' };
        let url = format!("/tasks/{question}{}", id.map(|id| format!("{separator}at={id}")).unwrap_or_default());
        let mut connection = Connection::new(target.clone(), self.timeout).with_credentials(credentials::current());
        connection.post::<Value>(&url, &json!({})).ok().map(|answer| answer.to_string())
    }

    /// Reports workers on which jobs keep failing, for the master `target` or its `peer`.
    fn check_workers(&self, target: &Address, peer: Option<&NodeEntry>) {
        let answer = self.query_via(target, peer, "stats?failing=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::FailingAnswer(answer), .. })) = answer {
            for worker in answer.workers {
                self.report(
                    peer.map_or(target, |peer| &peer.address),
                    "workers",
                    findings::failing_worker(worker.reason),
                );
            }
        }
    }

    /// Reports the unavailable GPUs on the workers of the master `target` or its `peer`.
    fn check_gpus(&self, target: &Address, peer: Option<&NodeEntry>) {
        let mut question = "workers".to_owned();
        while let Some(line) = self.query_via(target, peer, &question)
            && let Ok(Message { body: Body::WorkersAnswer(page), .. }) = decode(line.as_bytes())
        {
            for (worker, gpus) in page.workers.iter().zip(gpus::of_workers(&[line], page.workers.len())) {
                for gpu in gpus.iter().filter(|gpu| !gpu.fault.is_empty()) {
                    let at = peer.map_or(target, |peer| &peer.address);
                    self.report(at, "gpus", findings::unavailable_gpu(&worker.name, gpu));
                }
            }
            let Some(last) = page.workers.last() else { return };
            let next = format!("workers?after={}", utf8_percent_encode(last.worker.as_str(), NON_ALPHANUMERIC));
            if !page.more || next == question {
                return;
            }
            question = next;
        }
    }

    /// Reports job outputs lost by the master `target` or its `peer`. The check covers all jobs, so the batch name in
    /// the query is arbitrary.
    fn check_outputs(&self, target: &Address, peer: Option<&NodeEntry>) {
        let answer = self.query_via(target, peer, "batch?name=any&check=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::BatchAnswer(answer), .. })) = answer
            && let Some(jobs @ 1..) = answer.lost
        {
            self.report(peer.map_or(target, |peer| &peer.address), "files", findings::lost_outputs(jobs));
        }
    }

    /// Reports on the neighbours of the master `target` or its `peer`.
    fn check_neighbours(&self, target: &Address, peer: Option<&NodeEntry>) {
        let answer = self.query_via(target, peer, "loans?guests=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::GuestsAnswer(answer), .. })) = answer {
            let invited = answer.neighbours.iter().filter(|view| view.circle.is_none()).flat_map(findings::neighbour);
            for finding in invited.chain(circles::connections(&answer.neighbours)) {
                self.report(peer.map_or(target, |peer| &peer.address), "lending", finding);
            }
        }
    }

    /// Reports live peers of the master `target` that do not vote in its consensus group.
    fn check_voters(&self, target: &Address) {
        for peer in NonVoters::from_line(&self.query_via(target, None, "elect").unwrap_or_default()) {
            self.report(target, "voters", findings::non_voter(&peer));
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

    fn check_node(&self, at: &Address, sample: usize) {
        let target = at.clone();
        self.spawn(move |doctor| {
            for finding in crate::cli::lab::health::gpus(doctor.timeout * 2) {
                doctor.report(&target, "gpus", finding);
            }
        });
        let node = match self.probe(at) {
            Ok(node) => node,
            Err(error) => return self.report(at, "tcp", findings::unanswered(&error)),
        };
        self.report(at, "clock", findings::clock(node.clock_offset, node.clock_uncertainty, "this machine"));
        self.report(at, "secret", findings::own_secrets(&node.answer.secrets));
        let mut peers = self
            .peers(at)
            .inspect_err(|it| self.report(at, "peers", findings::peer_list_failed(it)))
            .unwrap_or_default();
        let has_remote_peers = peers.iter().any(|peer| !peer.address.is_loopback());
        let random = RandomState::new();
        peers.sort_by_cached_key(|peer| (peer.status == Status::Alive, random.hash_one(&peer.key)));
        if !peers.is_empty() {
            self.report(at, "peers", findings::ok(format!("{} of {} checked", sample.min(peers.len()), peers.len())));
        }
        let alive = peers.iter().filter(|peer| peer.status == Status::Alive && peer.server_id.is_some());
        let asked = alive.take(if sample == 0 { 0 } else { MAX_FORWARDED }).cloned();
        for peer in asked.map(Some).chain([None]) {
            let at = at.clone();
            self.spawn(move |doctor| {
                doctor.check_expiry(&at, peer.as_ref());
                doctor.check_workers(&at, peer.as_ref());
                doctor.check_gpus(&at, peer.as_ref());
                doctor.check_neighbours(&at, peer.as_ref());
                doctor.check_outputs(&at, peer.as_ref());
            });
        }
        for peer in peers.into_iter().take(sample) {
            let node = node.clone();
            self.spawn(move |doctor| doctor.check_peer(&peer, &node));
        }
        let target = at.clone();
        self.spawn(move |doctor| {
            for (check, finding) in findings::lab(&presence::fetch(&target, doctor.timeout * 2)) {
                doctor.report(&target, check, finding);
            }
        });
        let target = at.clone();
        self.spawn(move |doctor| doctor.check_voters(&target));
        self.check_disk(at);
        self.check_network(&node, has_remote_peers);
    }

    /// The native masters in the registry that have not stopped cleanly, and the peers that have never answered.
    fn peers(&self, at: &Address) -> Result<Vec<NodeEntry>, AskError> {
        let mut connection = Connection::new(at.clone(), self.timeout).with_credentials(credentials::current());
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let (lines, pages) = all_pages::<NodesAnswer>(&mut connection, Duration::ZERO, page)?;
        let notes = RegistryNotes::from_lines(&lines);
        let entries = pages.into_iter().flat_map(|page| page.nodes);
        let entries = entries.filter(|it| !notes.of(it).stopped_cleanly && !it.is_second_address());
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
        self.report(
            at,
            "clock",
            findings::clock(
                peer.clock_offset - node.clock_offset,
                peer.clock_uncertainty + node.clock_uncertainty,
                &node.at,
            ),
        );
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
