//! Benchmarks gossip among real processes with default settings, and compares it with serf if installed. Linux only.
//!
//! ```text
//!   cargo bench --bench gossip                    all, about four minutes
//!   cargo bench --bench gossip -- --only idle     one of `spread`, `idle`, `memory`, `suspend`
//!   cargo bench --bench gossip -- --smoke         smoke test without serf, a few seconds
//! ```
//!
//! - *spread*: the time until all 50 members know of a change, as the median of three runs (one for SIGSTOP). False
//!   positives are then counted after 15 s with eight busy threads per core.
//! - *idle*: groups of 25 and 100 nodes. All loopback packets are counted, so nothing else should be running. The
//!   memory per group member is derived from the difference, and includes its connections and its share of the ledger.
//! - *memory*: a node's memory per member of another group. The benchmark simulates a peer that lists 10,000 of them.
//! - *suspend*: one of 20 nodes is suspended for 10 s, in 20 clusters, ten at a time.
//!
//! The last line of output lists the targets as JSON. They never fail a run.

#[path = "support/mod.rs"]
mod support;

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, UdpSocket};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};
use support::options::BenchOptions;
use support::ports::free_port;
use support::process::{BenchServer, ServerProgram, query};
use support::report::{Targets, median};
use support::swarm::{GossipCluster, MemberReport};
use support::{BenchError, machine};

type MeasureFn = fn(&BenchOptions, &Path, &mut Targets) -> Result<(), BenchError>;

fn main() -> ExitCode {
    support::main("gossip", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let all: [(_, MeasureFn); 4] = [("spread", spread), ("idle", idle), ("memory", memory), ("suspend", suspend)];
    for (name, measure) in all.into_iter().filter(|(name, _)| options.selects(name)) {
        measure(options, options.node(), targets).map_err(|why| format!("{name}: {why}"))?;
    }
    Ok(json!({}))
}

/// A duration of `seconds`, scaled down to almost nothing in a smoke run.
fn span(options: &BenchOptions, seconds: u32) -> Duration {
    options.round_duration(0.01) * seconds
}

fn spread(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<(), BenchError> {
    let ([value, join, _, kill, _], alarms) = measure_spread(options, Some(node))?;
    targets.record("a new node is known within 1 s", join < 1.0, format!("{join:.3} s"));
    targets.record("a value reaches all within 0.3 s", value < 0.3, format!("{value:.3} s"));
    if options.smoke || options.no_yardsticks || Command::new("serf").arg("version").output().is_err() {
        println!("serf is left out");
        return Ok(());
    }
    let ([_, _, _, serf, _], serf_alarms) = measure_spread(options, None)?;
    targets.record(
        "kill -9 is known in half of serf's time",
        kill < serf / 2.0,
        format!("{kill:.2} s, serf {serf:.2} s"),
    );
    targets.record("no more false alarms than serf", alarms <= serf_alarms, format!("{alarms}, serf {serf_alarms}"));
    Ok(())
}

/// Measures the seconds until all members know of a value, a join, a stop, a kill and a suspension. Also counts the
/// false alarms.
fn measure_spread(options: &BenchOptions, node: Option<&Path>) -> Result<([f64; 5], usize), BenchError> {
    let (size, rounds) = if options.smoke { (9, 1) } else { (50, 3) };
    let mut swarm = GossipCluster::start(node, size)?;
    let mut times = <[Vec<Duration>; 5]>::default();
    swarm.watch_values()?;
    // Wait until the gossip about the start-up has died down.
    sleep(span(options, 5));
    for nth in 1..=rounds {
        times[0].push(swarm.change(size - nth)?);
    }
    let ends = [(2, Signal::INT, MemberReport::Left), (3, Signal::KILL, MemberReport::Failed)].repeat(rounds);
    for (row, signal, event) in
        ends.into_iter().chain((!options.smoke).then_some((4, Signal::STOP, MemberReport::Failed)))
    {
        times[row].push(swarm.remove(signal, event)?);
        times[1].push(swarm.join()?);
        sleep(span(options, 1) / 2);
    }
    let until = Instant::now() + span(options, 15);
    let threads = 8 * machine::cores()?.len();
    std::thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(|| while Instant::now() < until {}))));
    let alarms = swarm.false_positives(&swarm.members);
    let medians = times.each_ref().map(|all| median(all.iter().map(Duration::as_secs_f64)));
    println!("{}, {size} members, until known to all", node.map_or("serf", |_| "node"));
    for (row, name) in ["value", "join", "stop", "kill -9", "SIGSTOP"].into_iter().enumerate() {
        if let Some(worst) = times[row].iter().max() {
            println!("  {name:8} {:6.3} s, at worst {:6.3} s", medians[row], worst.as_secs_f64());
        }
    }
    println!("  false alarms: {alarms}");
    Ok((medians, alarms))
}

fn idle(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<(), BenchError> {
    let (few, many) = if options.smoke { (2, 3) } else { (25, 100) };
    let [_, before, less] = measure_idle(options, node, few)?;
    let [cpu, packets, more] = measure_idle(options, node, many)?;
    println!("memory for a member of the own group: {:.0} bytes", (more - less) / (many - few) as f64);
    targets.record(format!("{many} idle nodes use under 10 % of a core"), cpu < 10.0, format!("{cpu:.1} %"));
    targets.record(
        "packets a node and second do not grow",
        packets <= before,
        format!("{before:.1}, then {packets:.1}"),
    );
    Ok(())
}

/// Measures an idle cluster: total CPU in percent of a core, packets per node and second, and median resident bytes.
fn measure_idle(options: &BenchOptions, node: &Path, size: usize) -> Result<[f64; 3], BenchError> {
    let swarm = GossipCluster::start(Some(node), size)?;
    let pids = || swarm.members.iter().map(|member| member.child.0.id());
    let counters = || -> Result<[f64; 2], BenchError> {
        let cpu = machine::total_sched_times(&Vec::from_iter(pids()))?.cpu;
        let devices = std::fs::read_to_string("/proc/net/dev")?;
        let packets = devices.split_once(" lo:").and_then(|(_, counts)| counts.split_whitespace().nth(1));
        Ok([cpu.as_secs_f64() * 100.0, packets.ok_or("no loopback device")?.parse::<f64>()? / size as f64])
    };
    // Start-up has raised the load of every node, and the drop in load is gossiped too, so wait for that.
    sleep(span(options, 8 + size as u32 / 5));
    let started = Instant::now();
    let before = counters()?;
    sleep(span(options, 10));
    let seconds = started.elapsed().as_secs_f64();
    let after = counters()?;
    let [cpu, packets] = [0, 1].map(|at| (after[at] - before[at]) / seconds);
    let rss = median(pids().map(machine::rss_of).collect::<Result<Vec<_>, _>>()?.into_iter().map(|it| it as f64));
    println!("{size} idle nodes: {cpu:.1} % of a core in total; each {packets:.1} packets/s and {:.1} MB", rss / 1e6);
    Ok([cpu, packets, rss])
}

fn memory(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<(), BenchError> {
    const PAGE: usize = 100;
    let pages = if options.smoke { 4 } else { 100 };
    let server = BenchServer::required(ServerProgram::Node(node))?;
    // All simulated members share this address, so the node sends its probes here.
    let address = format!("127.0.0.1:{}", free_port());
    let listener = TcpListener::bind(&address)?;
    let _probes = UdpSocket::bind(&address)?;
    let id = |nth: usize| format!("{nth:08x}-0000-4000-8000-000000000000");
    let member = |nth| {
        let profile = json!({"VERSION": 1, "RUN": format!("{nth:016x}"), "NAME": format!("master-{nth}"),
            "ADDRESS": address, "GROUP": "elsewhere", "SERVICES": ["primes", "sleep", "text"]});
        json!({"SERVER_ID": id(nth), "INCARNATION": 0, "STATE": "ALIVE", "PROFILE": profile})
    };
    let pull = json!({"TASK": "GOSSIP", "ACTION": "PULL", "SERVER_ID": id(0), "ADDRESS": address});
    if query(server.address, &pull)?["RESPONSE"] != "OK" {
        return Err("the node takes no part in gossip".into());
    }
    let stream = listener.accept()?.0;
    let mut resident = Vec::new();
    let requests = BufReader::new(&stream).lines().map_while(|line| serde_json::from_str::<Value>(&line.ok()?).ok());
    for (page, request) in (0..=pages).zip(requests.filter(|request| request["ACTION"] == "PULL")) {
        resident.push(machine::rss_of(server.pid)? as f64);
        let answer = json!({"TASK": "GOSSIP", "RESPONSE": "OK", "ID": request["ID"], "SERVER_ID": id(0), "MORE": true,
            "VALUES_DIGEST": "0".repeat(16), "MEMBERS": Vec::from_iter((page * PAGE..).take(PAGE).map(member))});
        (&stream).write_all(format!("{answer}\n").as_bytes())?;
    }
    // Ignore the first half, whose growth includes fixed-size buffers.
    let growth = resident.get(pages).ok_or("the node did not ask for all pages")? - resident[pages / 2];
    let bytes = growth / (pages / 2 * PAGE) as f64;
    println!("memory for a member of another group: {bytes:.0} bytes");
    targets.record("at most 1 KB for a node known by gossip", bytes <= 1000.0, format!("{bytes:.0} bytes"));
    Ok(())
}

fn suspend(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<(), BenchError> {
    let (size, at_once) = if options.smoke { (2, 2) } else { (20, 10) };
    let mut alarms = 0;
    let mut noticed = 0;
    for first in (0..size).step_by(at_once) {
        let mut swarms = (0..at_once).map(|_| GossipCluster::start(Some(node), size)).collect::<Result<Vec<_>, _>>()?;
        // Suspend a different member in each run, to cover the leader, voters and learners.
        swarms.iter_mut().zip(first..).for_each(|(swarm, nth)| swarm.members.swap(0, nth));
        for (signal, seconds) in [(Signal::STOP, 10), (Signal::CONT, 7)] {
            swarms.iter().try_for_each(|swarm| swarm.members[0].signal(signal))?;
            sleep(span(options, seconds));
        }
        for swarm in &swarms {
            alarms += swarm.false_positives(&swarm.members[1..]);
            noticed += usize::from(swarm.false_positives(&swarm.members[..1]) == size - 1);
        }
    }
    println!("one of {size} suspended, {size} runs: noticed by all in {noticed}, {alarms} others marked TIMEOUT");
    targets.record("a suspended node gets no other marked TIMEOUT", alarms == 0, format!("{alarms} in {size} runs"));
    Ok(())
}
