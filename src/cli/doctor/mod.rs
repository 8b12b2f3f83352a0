//! `node doctor`: checks a node and a sample of its peers from this machine, and changes nothing.
//!
//! The checks run concurrently and share one deadline. Only the named node gets the user's token, because a wrong
//! address may belong to anybody. This module asks, and `findings` judges the answers.

pub(super) mod findings;

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use crossbeam_channel::{RecvTimeoutError, Sender, unbounded};
use findings::{Finding, Level};
use mutirao_cli_support::credentials;
use mutirao_client::ask::{self, AskError};
use mutirao_client::connection::Connection;
use mutirao_client::credentials::Credentials;
use mutirao_client::question::all_pages;
use mutirao_os::wall_clock;
use mutirao_sorted::Order;
use mutirao_wire::doctor::{DiskAnswer, DiskQuery, DoctorAnswer, Echo, MAX_DATAGRAM_BYTES, UdpState};
use mutirao_wire::gossip::Bits;
use mutirao_wire::non_voters::NonVoters;
use mutirao_wire::{Address, Body, Message, NodeEntry, NodesAnswer, NodesQuery, Role, Status, decode, quote};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use crate::cli::exit;
use crate::cli::lab::{attendance, circles};
use crate::cli::node_args::NodeArgs;
use crate::cli::output::command_output::CommandOutput;

/// Every network carries this, and every answer to an echo is shorter.
const SMALL_ECHO_BYTES: usize = 320;
const ECHO_TRIES: u32 = 4;

/// A node passes on this many requests at a time.
const MAX_PASSED_ON: usize = 64;

/// Options of `node doctor`.
#[derive(Args, Debug)]
#[command(mut_arg("patience", |arg| arg.default_value("4.5").help("Time for all checks; each answer may take a third of it")))]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    node: NodeArgs,

    /// How many of its peers to check, up to 200: first those that are not ALIVE, then random ones
    #[arg(long, value_name = "COUNT", default_value = "8", value_parser = clap::value_parser!(u8).range(..=200))]
    peers: u8,

    /// Print the findings as JSON
    #[arg(long)]
    json: bool,
}

/// The answer of a node to `DOCTOR`.
#[derive(Clone)]
struct Visit {
    at: Address,
    answer: DoctorAnswer,
    /// Seconds by which its clock is ahead of this machine's.
    ahead: f64,
    /// Seconds by which `ahead` may be wrong: half the round trip.
    error: f64,
}

#[derive(Clone)]
struct Doctor {
    /// Time for one answer.
    wait: Duration,
    found: Sender<Finding>,
}

/// Prints the findings. The exit code is 1 if one of them is a problem.
pub(crate) fn run(args: &DoctorArgs) -> u8 {
    let to = args.node.to();
    let sample = args.peers.into();
    let (found, told) = unbounded();
    let at = to.to.clone();
    let deadline = Instant::now() + to.patience.0;
    Doctor { wait: to.patience.0 / 3, found }.spawn(move |doctor| doctor.check_node(&at, sample));
    let mut all = Vec::new();
    let end = loop {
        match told.recv_deadline(deadline) {
            Ok(finding) => all.push(finding),
            Err(end) => break end,
        }
    };
    let named = to.to.to_string();
    if end == RecvTimeoutError::Timeout {
        all.push(Finding { node: named.clone(), check: "time", ..findings::unfinished() });
    }
    all.push(Finding {
        node: named.clone(),
        check: "guests",
        ..findings::sandbox(&crate::cli::lab::health::sandbox())
    });
    let of_machine = crate::cli::lab::health::findings().into_iter();
    all.extend(of_machine.map(|finding| Finding { node: named.clone(), check: "machine", ..finding }));
    all.order_by_key(|it| (it.node != named, it.node.clone(), it.check));
    // Several masters may know of the same credential.
    let mut expiring = HashSet::new();
    all.retain(|it| it.check != "expiry" || expiring.insert(it.detail.clone()));
    let count = |level| all.iter().filter(|it| it.level == level).count();
    let problems = count(Level::Problem);
    let warnings = count(Level::Warning);
    let text = if args.json {
        json!({"PROBLEMS": problems, "WARNINGS": warnings, "FINDINGS": all}).to_string()
    } else {
        let nodes = all.chunk_by(|one, other| one.node == other.node);
        let nodes: String = nodes.map(|findings| describe(findings, findings[0].node == named)).collect();
        format!("{nodes}problems: {problems}, warnings: {warnings}")
    };
    CommandOutput::line(text, if problems == 0 { exit::OK } else { exit::FAILURE }).print()
}

/// The findings of one node. Those of a peer are shown only if something is wrong.
fn describe(findings: &[Finding], is_named: bool) -> String {
    let mut lines = String::new();
    for Finding { level, check, detail, solution, .. } in findings.iter().filter(|it| is_named || it.level != Level::Ok)
    {
        lines += &format!("  {:<7}  {check:<7}  {detail}\n", format!("{level:?}").to_uppercase());
        lines.extend(solution.iter().map(|solution| format!("{:20}solution: {solution}\n", "")));
    }
    let kind = if is_named { "node" } else { "peer" };
    let verdict = if lines.is_empty() { ": OK" } else { "" };
    format!("{kind} {}{verdict}\n{lines}", findings[0].node)
}

impl Doctor {
    fn spawn(&self, check: impl FnOnce(&Doctor) + Send + 'static) {
        let doctor = self.clone();
        thread::spawn(move || check(&doctor));
    }

    fn report(&self, at: &Address, check: &'static str, finding: Finding) {
        // After the deadline nobody listens.
        let _ =
            self.found.send(Finding { node: at.to_string(), check, detail: quote(&finding.detail, 500), ..finding });
    }

    fn connect_without_token(&self, at: &Address) -> Connection {
        Connection::new(at.clone(), self.wait).showing(Credentials { login: None, ..credentials::current() })
    }

    /// Reports nothing about a node that stores nothing, or is too old to tell.
    fn check_disk(&self, at: &Address) {
        let question = Body::Disk(Box::new(DiskQuery { disk: true }));
        let answer = ask::ask(&mut self.connect_without_token(at), question, Duration::ZERO);
        let Ok((_, disk)) = answer.and_then(|answer| answer.read::<DiskAnswer>(at)) else { return };
        for finding in findings::disk(&disk).into_iter().chain(findings::disks_of_workers(&disk)) {
            self.report(at, "disk", finding);
        }
        if let Some(finding) = findings::retention(&disk) {
            self.report(at, "results", finding);
        }
    }

    /// Reports the credentials of the node `named` or of its `peer`, and those of their callers. Only a caller with a
    /// token is told the latter, so the named node passes the question on. Reports nothing about a node that is too old
    /// to tell.
    fn check_expiry(&self, named: &Address, peer: Option<&NodeEntry>) {
        let at = peer.map_or(named, |peer| &peer.address);
        let line = self.ask_through(named, peer, "doctor?expiry=true").or_else(|| {
            let is_in_reach = !at.is_loopback() || named.is_loopback();
            is_in_reach.then(|| self.connect_without_token(at).ask(r#"{"TASK":"DOCTOR","EXPIRY":true}"#).ok())?
        });
        if let Some(Ok(Message { body: Body::ExpiryAnswer(answer), .. })) = line.map(|line| decode(line.as_bytes())) {
            let found = findings::expiry(&answer.credentials, wall_clock().as_secs());
            for finding in found.into_iter().filter(|it| peer.is_none() || it.level != Level::Ok) {
                self.report(at, "expiry", finding);
            }
        }
    }

    /// Asks the node `named` with the user's token, or lets it pass the question on to its `peer`. Returns the answer.
    fn ask_through(&self, named: &Address, peer: Option<&NodeEntry>, question: &str) -> Option<String> {
        let id =
            peer.and_then(|peer| peer.server_id.as_ref()).map(|id| utf8_percent_encode(id.as_str(), NON_ALPHANUMERIC));
        let target = format!("/tasks/{question}{}", id.map(|id| format!("&at={id}")).unwrap_or_default());
        let mut talk = Connection::new(named.clone(), self.wait).showing(credentials::current());
        talk.post::<Value>(&target, &json!({})).ok().map(|answer| answer.to_string())
    }

    /// Reports the workers on which the jobs of the master `named` fail, or those of its `peer`.
    fn check_workers(&self, named: &Address, peer: Option<&NodeEntry>) {
        let answer = self.ask_through(named, peer, "stats?failing=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::FailingAnswer(answer), .. })) = answer {
            for worker in answer.workers {
                self.report(peer.map_or(named, |peer| &peer.address), "workers", findings::failing(worker.reason));
            }
        }
    }

    /// Reports the outputs that the master `named` has lost, or its `peer`. The check covers all jobs, whatever batch it names.
    fn check_outputs(&self, named: &Address, peer: Option<&NodeEntry>) {
        let answer = self.ask_through(named, peer, "batch?name=any&check=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::BatchAnswer(answer), .. })) = answer
            && let Some(jobs @ 1..) = answer.lost
        {
            self.report(peer.map_or(named, |peer| &peer.address), "files", findings::lost_outputs(jobs));
        }
    }

    /// Reports the neighbours of the master `named`, or those of its `peer`.
    fn check_neighbours(&self, named: &Address, peer: Option<&NodeEntry>) {
        let answer = self.ask_through(named, peer, "loans?guests=true").map(|line| decode(line.as_bytes()));
        if let Some(Ok(Message { body: Body::GuestsAnswer(answer), .. })) = answer {
            let invited = answer.neighbours.iter().filter(|view| view.circle.is_none()).flat_map(findings::neighbour);
            for finding in invited.chain(circles::connections(&answer.neighbours)) {
                self.report(peer.map_or(named, |peer| &peer.address), "lending", finding);
            }
        }
    }

    /// Reports the ALIVE peers of the master `named` that do not vote with it.
    fn check_voters(&self, named: &Address) {
        for peer in NonVoters::in_line(&self.ask_through(named, None, "elect").unwrap_or_default()) {
            self.report(named, "voters", findings::non_voter(&peer));
        }
    }

    fn visit(&self, at: &Address) -> Result<Visit, AskError> {
        let mut talk = self.connect_without_token(at);
        let before = wall_clock().as_secs_f64();
        let (_, answer) = ask::ask(&mut talk, Body::Doctor, Duration::ZERO)?.read::<DoctorAnswer>(at)?;
        let error = (wall_clock().as_secs_f64() - before) / 2.0;
        Ok(Visit { at: at.clone(), ahead: answer.clock.as_secs_f64() - before - error, error, answer })
    }

    fn check_node(&self, at: &Address, sample: usize) {
        let node = match self.visit(at) {
            Ok(node) => node,
            Err(error) => return self.report(at, "tcp", findings::unanswered(&error)),
        };
        self.report(at, "clock", findings::clock(node.ahead, node.error, "this machine"));
        self.report(at, "secret", findings::own_secrets(&node.answer.secrets));
        let mut peers =
            self.peers(at).inspect_err(|it| self.report(at, "peers", findings::unlisted(it))).unwrap_or_default();
        let has_remote_peers = peers.iter().any(|peer| !peer.address.is_loopback());
        let random = RandomState::new();
        peers.sort_by_cached_key(|peer| (peer.status == Status::Alive, random.hash_one(&peer.key)));
        if !peers.is_empty() {
            self.report(at, "peers", findings::ok(format!("{} of {} checked", sample.min(peers.len()), peers.len())));
        }
        let alive = peers.iter().filter(|peer| peer.status == Status::Alive && peer.server_id.is_some());
        let asked = alive.take(if sample == 0 { 0 } else { MAX_PASSED_ON }).cloned();
        for peer in asked.map(Some).chain([None]) {
            let at = at.clone();
            self.spawn(move |doctor| {
                doctor.check_expiry(&at, peer.as_ref());
                doctor.check_workers(&at, peer.as_ref());
                doctor.check_neighbours(&at, peer.as_ref());
                doctor.check_outputs(&at, peer.as_ref());
            });
        }
        for peer in peers.into_iter().take(sample) {
            let node = node.clone();
            self.spawn(move |doctor| doctor.check_peer(&peer, &node));
        }
        let named = at.clone();
        self.spawn(move |doctor| {
            for (check, finding) in findings::lab(&attendance::ask(&named, doctor.wait * 2)) {
                doctor.report(&named, check, finding);
            }
        });
        let named = at.clone();
        self.spawn(move |doctor| doctor.check_voters(&named));
        self.check_disk(at);
        self.check_network(&node, has_remote_peers);
    }

    /// The native masters in the registry, and the peers that have never answered.
    fn peers(&self, at: &Address) -> Result<Vec<NodeEntry>, AskError> {
        let mut talk = Connection::new(at.clone(), self.wait).showing(credentials::current());
        let page = |after| Body::Nodes(Box::new(NodesQuery { after, ..NodesQuery::default() }));
        let (_, pages) = all_pages::<NodesAnswer>(&mut talk, Duration::ZERO, page)?;
        let entries = pages.into_iter().flat_map(|page| page.nodes).filter(|it| it.status != Status::Left);
        Ok(entries.filter(|it| it.role == Some(Role::Master) || it.server_id.is_none()).collect())
    }

    fn check_peer(&self, entry: &NodeEntry, node: &Visit) {
        let at = &entry.address;
        if at.is_loopback() && !node.at.is_loopback() {
            return self.report(at, "tcp", findings::out_of_reach());
        }
        let peer = match self.visit(at) {
            Ok(peer) if peer.answer.server_id == node.answer.server_id => return,
            Ok(peer) => peer,
            Err(error) => return self.report(at, "tcp", findings::unanswered(&error)),
        };
        let secrets = findings::secrets(node, &peer);
        // Different secrets already explain why the two have no connection.
        if secrets.level == Level::Ok {
            self.report(at, "tcp", findings::link(entry, node, &peer));
        }
        self.report(at, "secret", secrets);
        self.report(at, "clock", findings::clock(peer.ahead - node.ahead, peer.error + node.error, &node.at));
        self.check_disk(at);
        self.check_network(&peer, false);
    }

    /// Checks the address that a node tells others, and then UDP at that address.
    fn check_network(&self, Visit { at, answer, .. }: &Visit, has_remote_peers: bool) {
        let is_on_network = has_remote_peers || !at.is_loopback();
        let address = findings::address(answer, is_on_network, |told| Ok(self.visit(told)?.answer.server_id));
        let is_reached = address.level == Level::Ok;
        let has_socket = matches!(answer.udp, UdpState::On | UdpState::Unanswered);
        self.report(at, "address", address);
        if !has_socket {
            self.report(at, "udp", findings::udp_state(answer.udp));
        } else if is_reached {
            self.report(at, "udp", findings::echoes(answer, || self.largest_echo(answer)));
        }
    }

    /// The length of the longest datagram that the node has answered.
    fn largest_echo(&self, node: &DoctorAnswer) -> Option<usize> {
        let to = node.address.socket()?;
        let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        // Not connected: a node with several addresses may answer from another one.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.set_read_timeout(Some(self.wait / ECHO_TRIES)).ok()?;
        let mut largest = None;
        let mut buffer = [0; SMALL_ECHO_BYTES];
        for _ in 0..ECHO_TRIES {
            for bytes in [SMALL_ECHO_BYTES, MAX_DATAGRAM_BYTES] {
                // A failure shows as a missing answer.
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
