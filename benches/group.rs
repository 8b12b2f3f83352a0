//! Benchmarks consensus among three masters against etcd, in interleaved rounds. Linux only.
//!
//! ```text
//!   cargo bench --bench group                       all, about five minutes
//!   cargo bench --bench group -- --only commit      names that contain `commit`
//!   cargo bench --bench group -- --smoke            smoke test without etcd, a few seconds
//! ```
//!
//! | name | measurement | baseline |
//! |---|---|---|
//! | `commit 1x1` | a write until a majority has it on disk, one client at the leader | etcd, three members, PUT |
//! | `commit 100x1` | the same, 100 clients with one write in flight each | the same |
//! | `commit 100x1 spread` | the same, with clients on all three members, two of which forward to the leader | the same |
//! | `failover` | time from SIGKILL of the leader until a write succeeds at a survivor, 20 times | etcd with default timers, and with 50 ms and 500 ms |
//! | `busy` | elections during one minute with 100 writing clients and a spinning thread per core | etcd |
//!
//! Each side has three processes on loopback, with their state on one disk, and a majority syncs each write before it
//! is answered. Neither gets any tuning option. One thread drives all clients, with a connection for each. Our write is
//! `LEASE` with `ACTION` `TICK`, which claims the next number of a lease that the client holds and adds one ledger
//! entry. etcd's write is a PUT of the same number under a key of the same name, over gRPC, because its JSON gateway
//! would be slower (see `support/grpc`). Every answer is checked.
//!
//! The output is like that of `throughput`. Rounds are interleaved, and ratios are medians over pairs of rounds. `cpu`
//! is the time that all three processes spend per commit. Seven or more threads share two cores here, so nothing is
//! pinned, and a round only counts if other processes used less than a tenth of a core.
//!
//! `failover` is timed from just before the kill. A client that is already connected to each survivor retries every 20
//! ms once the process is gone, and may get its answer later on the open connection. The killed member is restarted,
//! and the next kill waits until it has caught up. A killed process closes its connections, but neither system treats
//! that as the loss of the leader: both wait for the election timeout, so a pulled cable takes just as long. With a
//! pulled cable, requests that were forwarded to the leader are only known to be lost later.

#[path = "support/mod.rs"]
mod support;

use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use support::cluster::{ClusterKind, ConsensusCluster};
use support::commits::CommitWorkload;
use support::options::BenchOptions;
use support::report::{Measurement, RoundPolicy, RoundResult, Targets, format_duration, median, rounded};
use support::{BenchError, failover, machine};

/// Three servers and the generator compete for the cores anyway, so only load from other processes disturbs a round.
const ROUNDS: RoundPolicy =
    RoundPolicy { count: 9, repeats: 9, smoke: 0.2, is_disturbed: |round, _| round.others > MAX_OTHER_LOAD };
/// The number of failovers in a full run.
const KILLS: usize = 20;
/// The maximum load from other processes in a valid round, in cores.
const MAX_OTHER_LOAD: f64 = 0.1;
/// How long the machine is kept busy in a full run.
const BUSY: Duration = Duration::from_secs(60);

fn main() -> ExitCode {
    support::main("group", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let node = options.node();
    let mut measured = Vec::new();
    let wanted: Vec<_> = [(1, false), (100, false), (100, true)]
        .into_iter()
        .filter(|(conns, spread)| options.selects(&name(*conns, *spread)))
        .collect();
    if !wanted.is_empty() {
        let mut clusters = clusters(options, node, &[ClusterKind::Etcd])?;
        for (conns, spread) in wanted {
            let measurement = commits(options, &mut clusters, conns, spread)?;
            measurement.print();
            check_targets(&measurement, targets);
            measured.push(measurement);
        }
    }
    let mut failovers = Vec::new();
    if options.selects("failover") {
        for kind in [ClusterKind::Node(node.to_owned()), ClusterKind::Etcd, ClusterKind::QuickEtcd] {
            failovers.extend(measure_failovers(options, kind, targets)?);
        }
    }
    let mut busy = Vec::new();
    if options.selects("busy") {
        for mut cluster in clusters(options, node, &[ClusterKind::Etcd])? {
            busy.push(keep_busy(options, &mut cluster, targets)?);
        }
    }
    let measurements: Vec<_> = measured.iter().map(Measurement::json).collect();
    Ok(json!({"measurements": measurements, "failover": failovers, "busy": busy}))
}

fn name(conns: usize, spread: bool) -> String {
    let name = Measurement::name("commit", conns, 1);
    if spread { format!("{name} spread") } else { name }
}

/// Starts our cluster, and those of `others` that are installed.
fn clusters(options: &BenchOptions, node: &Path, others: &[ClusterKind]) -> Result<Vec<ConsensusCluster>, BenchError> {
    let mut clusters: Vec<ConsensusCluster> =
        ConsensusCluster::start(ClusterKind::Node(node.to_owned()))?.into_iter().collect();
    if !options.no_yardsticks && !options.smoke {
        for kind in others {
            match ConsensusCluster::start(kind.clone())? {
                Some(cluster) => clusters.push(cluster),
                None => println!("etcd is not installed: no comparison with it\n"),
            }
        }
    }
    Ok(clusters)
}

fn commits(
    options: &BenchOptions,
    clusters: &mut [ConsensusCluster],
    conns: usize,
    spread: bool,
) -> Result<Measurement, BenchError> {
    let mut measurement = Measurement::new(if spread { "commit, spread" } else { "commit" }, conns, 1, false);
    let mut clients = Vec::new();
    for cluster in clusters.iter_mut() {
        measurement.add(cluster.name(), 0);
        let leader = cluster.leader()?;
        let members = if spread { vec![0, 1, 2] } else { vec![leader] };
        clients.push(CommitWorkload::connect(cluster, &members, conns)?);
    }
    measurement
        .interleave(options, ROUNDS, |nth, warm, length| clients[nth].round(&clusters[nth].pids(), warm, length))?;
    Ok(Measurement { name: name(conns, spread), ..measurement })
}

/// Records whether a commit measurement reaches its targets.
fn check_targets(measurement: &Measurement, targets: &mut Targets) {
    let (Some(node), Some(etcd)) = (measurement.series("node"), measurement.series("etcd")) else { return };
    let name = &measurement.name;
    if measurement.conns == 1 {
        let p50 = |round: &RoundResult| round.latency.value_at_quantile(0.5) as f64;
        let ratio = median(node.rounds.iter().zip(&etcd.rounds).map(|(ours, theirs)| p50(ours) / p50(theirs)));
        targets.record(format!("{name}: p50 below etcd's"), ratio < 1.0, format!("{ratio:.2}"));
    } else if measurement.task == "commit" {
        let rate = node.rate_ratio(etcd);
        targets.record(format!("{name}: 3 times etcd's rate"), rate >= 3.0, format!("{rate:.2}"));
    }
}

/// Measures failover by killing the leaders of a new cluster. `None` if the program is not installed or is skipped.
fn measure_failovers(
    options: &BenchOptions,
    kind: ClusterKind,
    targets: &mut Targets,
) -> Result<Option<Value>, BenchError> {
    let ours = matches!(kind, ClusterKind::Node(_));
    if !ours && (options.no_yardsticks || options.smoke) {
        return Ok(None);
    }
    let Some(mut cluster) = ConsensusCluster::start(kind)? else {
        println!("etcd is not installed: no comparison with it\n");
        return Ok(None);
    };
    let kills = if options.smoke { 1 } else { KILLS };
    let mut times = (0..kills).map(|_| failover::measure_once(&mut cluster)).collect::<Result<Vec<_>, _>>()?;
    times.sort();
    let middle = Duration::from_secs_f64(median(times.iter().map(Duration::as_secs_f64)));
    // p90 is the smallest time that nine in ten failovers do not exceed.
    let least = times[0];
    let most = times[kills - 1];
    let p90 = times[(kills * 9).div_ceil(10) - 1];
    println!(
        "failover, {kills} kills\n  {:<11} min {:>8}  median {:>8}  p90 {:>8}  max {:>8}",
        cluster.name(),
        format_duration(least),
        format_duration(middle),
        format_duration(p90),
        format_duration(most)
    );
    if ours {
        let wanted = "failover: below 0.6 s in the median and for nine in ten".to_owned();
        let below = p90 < Duration::from_millis(600);
        targets.record(wanted, below, format!("{} and {}", format_duration(middle), format_duration(p90)));
    }
    let ms = |time: Duration| rounded(time.as_secs_f64() * 1e3);
    Ok(Some(json!({
        "cluster": cluster.name(), "kills": kills,
        "min_ms": ms(least), "median_ms": ms(middle), "p90_ms": ms(p90), "max_ms": ms(most),
    })))
}

/// Writes with 100 clients while a spinning thread competes for every core.
fn keep_busy(
    options: &BenchOptions,
    cluster: &mut ConsensusCluster,
    targets: &mut Targets,
) -> Result<Value, BenchError> {
    let leader = cluster.leader()?;
    let term = |cluster: &ConsensusCluster| cluster.statuses().iter().flatten().map(|it| it.term).max().unwrap_or(0);
    let mut clients = CommitWorkload::connect(cluster, &[leader], 100)?;
    let length = if options.smoke { Duration::from_millis(500) } else { BUSY };
    let cores = machine::cores()?.len();
    let before = term(cluster);
    let end = AtomicBool::new(false);
    let round = thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while !end.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let round = clients.round(&cluster.pids(), Duration::ZERO, length);
        end.store(true, Ordering::Relaxed);
        round
    })
    .map_err(|why| format!("{} on a busy machine: {why}", cluster.name()))?;
    let elections = term(cluster) - before;
    let [p50, p99, most] = [0.5, 0.99, 1.0].map(|q| Duration::from_nanos(round.latency.value_at_quantile(q)));
    println!(
        "busy, {cores} threads that only turn, 100 clients, {:.0} s\n  {:<11} {:.0}/s  p50 {}  p99 {}  max {}  terms begun {elections}",
        length.as_secs_f64(),
        cluster.name(),
        round.rate,
        format_duration(p50),
        format_duration(p99),
        format_duration(most),
    );
    if !cluster.is_etcd() {
        targets.record("busy: no election".to_owned(), elections == 0, elections.to_string());
    }
    Ok(json!({
        "cluster": cluster.name(), "seconds": length.as_secs_f64(), "terms_begun": elections, "commits_per_s": round.rate.round(),
        "max_ms": rounded(most.as_secs_f64() * 1e3),
    }))
}
