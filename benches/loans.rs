//! Measures worker loans: how soon they take effect, how much throughput they add, and what many workers cost a master.
//! Linux only.
//!
//! ```text
//!   cargo bench --bench loans                      all, about four minutes
//!   cargo bench --bench loans -- --only help       names that contain `help`
//!   cargo bench --bench loans -- --smoke           smoke test, a few seconds
//! ```
//!
//! | name | measurement | baseline |
//! |---|---|---|
//! | `help` | with default settings, time from `SATURATED` until a borrowed worker finishes a job, and from `RELEASED` until the first and last worker have returned | the job itself: 20 ms |
//! | `gain` | jobs/s that three borrowed workers add to one local worker | three extra local workers at another master, measured concurrently |
//! | `confinement` | duration of a sandboxed command on a lent slot; an owner's computation while guests fill all slots | the command without a sandbox; the computation alone |
//! | `crowd` | a master with 10,000 native workers: memory, idle CPU, job latency and loan request latency | a master with one worker |
//!
//! Masters and workers are processes on loopback, with their state on disk at the default durability. The jobs sleep,
//! because two cores cannot show how eight workers compute. The crowd is one thread that simulates many workers: each
//! has a connection, sends ALIVE every two seconds and completes its jobs immediately. All three masters of the gain
//! measurement run at the same time, so that noise affects them equally.

#[path = "support/mod.rs"]
mod support;

use std::net::TcpStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::crowd::WorkerCrowd;
use support::farms::BenchFarm;
use support::options::BenchOptions;
use support::report::{Targets, format_duration, median, rounded};
use support::{BenchError, machine};

/// The number of loans that are timed in a full run.
const LOANS: usize = 5;
/// The delay between two loans: the default cooldown plus a margin.
const LOAN_INTERVAL: Duration = Duration::from_secs(6);
/// The duration of each job in `time_to_help`.
const JOB_DURATION: Duration = Duration::from_millis(20);
/// The number of workers that are borrowed in `throughput_gain`.
const BORROWED: usize = 3;
/// The number of seconds that `throughput_gain` measures.
const SECONDS: usize = 15;
/// The number of simulated workers in `crowd_cost`.
const CROWD_SIZE: usize = 10_000;
/// The number of jobs that are timed in `crowd_cost`.
const JOBS: usize = 500;

fn main() -> ExitCode {
    support::main("loans", run)
}

fn run(options: &BenchOptions, targets: &mut Targets) -> Result<Value, BenchError> {
    let files = machine::raise_open_files()?;
    let node = options.node();
    let mut measured = serde_json::Map::new();
    if options.selects("help") {
        measured.insert("help".to_owned(), time_to_help(options, node, targets)?);
    }
    if options.selects("gain") {
        measured.insert("gain".to_owned(), throughput_gain(options, node, targets)?);
    }
    if options.selects("confinement") {
        measured.insert("confinement".to_owned(), support::sandbox::measure(options, node, targets)?);
    }
    if options.selects("crowd") {
        // Each worker needs one file descriptor here and one at the master. Leave some spare.
        let most = usize::try_from(files.saturating_sub(500)).unwrap_or(CROWD_SIZE);
        let size = if options.smoke { 200 } else { CROWD_SIZE }.min(most);
        measured.insert("crowd".to_owned(), crowd_cost(node, size, options.smoke)?);
    }
    Ok(json!({"measurements": measured}))
}

fn is_event<'a>(kinds: &'a [&str]) -> impl Fn(&Value) -> bool + 'a {
    move |event| kinds.iter().any(|kind| event["EVENT"] == **kind)
}

/// Measures how soon borrowed workers finish a job under the threshold rule, and how soon they return to the lender.
fn time_to_help(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let lender = BenchFarm::start(node, "lender", 3, &["--capacity", "100"])?;
    let peer = lender.address.to_string();
    let borrower = BenchFarm::start(node, "hungry", 1, &["--capacity", "100", "--peer", &peer])?;
    borrower.wait("the lender to be ALIVE", |farm| {
        farm.ask(&json!({"TASK": "NODES"})).is_ok_and(|nodes| nodes.to_string().contains("\"ALIVE\""))
    })?;
    let lender_events = lender.events()?;
    let here = borrower.events()?;
    let mut first = Vec::new();
    let mut home = Vec::new();
    let mut all = Vec::new();
    for nth in 0..if options.smoke { 1 } else { LOANS } {
        if nth > 0 {
            std::thread::sleep(LOAN_INTERVAL);
        }
        lender_events.clear();
        here.clear();
        borrower.submit(400, JOB_DURATION)?;
        let saturated = here.next("saturation", is_event(&["SATURATED"]))?;
        let done = here.next("a job done by a borrowed worker", |event| {
            event["EVENT"] == "JOB_ENDED" && event["DETAIL"].as_str().is_some_and(|text| text.contains("borrowed from"))
        })?;
        let released = here.next("release", is_event(&["RELEASED"]))?;
        let mut back = Vec::new();
        // The lender keeps one of its three workers.
        for _ in 0..2 {
            back.push(lender_events.next("a worker at home again", is_event(&["WORKER_RETURNED"]))?);
        }
        first.push((done - saturated).as_secs_f64());
        home.push(back[0].saturating_duration_since(released).as_secs_f64());
        all.push(back[1].saturating_duration_since(released).as_secs_f64());
        lender.wait("all workers at home", |farm| farm.worker_count().is_ok_and(|count| count == 3))?;
        borrower.wait("the queue to be empty", |farm| {
            farm.ask(&json!({"TASK": "LOAD"})).is_ok_and(|load| load["PENDING"] == 0 && load["SATURATED"] == false)
        })?;
    }
    let worst = first.iter().copied().fold(0.0, f64::max);
    let p50 = |values: &[f64]| median(values.iter().copied());
    let time = |seconds: f64| format_duration(Duration::from_secs_f64(seconds));
    let ours = (p50(&first) - JOB_DURATION.as_secs_f64()).max(0.0);
    println!("help, {} loans of two workers, default settings", first.len());
    println!(
        "  saturated until the first job done by a borrowed worker  p50 {}  worst {}",
        time(p50(&first)),
        time(worst)
    );
    println!("  of it beside the job itself                              p50 {}", time(ours));
    println!(
        "  released until the first worker is home, and the last    p50 {}, {}",
        time(p50(&home)),
        time(p50(&all))
    );
    targets.record("help: below 1 s from saturation to the first job", worst < 1.0, time(worst));
    targets.record("help: at most 50 ms of it beside the job, p50", ours <= 0.050, time(ours));
    let ms = |seconds: f64| rounded(seconds * 1e3);
    Ok(json!({
        "loans": first.len(), "first_ms": ms(p50(&first)), "first_worst_ms": ms(worst), "beside_the_job_ms": ms(ours),
        "first_home_ms": ms(p50(&home)), "last_home_ms": ms(p50(&all)),
    }))
}

/// Measures the throughput that borrowed workers add, compared with the same number of local workers.
fn throughput_gain(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let quick = ["--hold", "0", "--capacity", "10", "--release", "5", "--cooldown", "0"];
    let lender = BenchFarm::start(node, "lender", BORROWED, &[&quick[..], &["--keep", "0"]].concat())?;
    let peer = lender.address.to_string();
    let farms = [
        ("1 own", BenchFarm::start(node, "base", 1, &quick)?),
        ("4 own", BenchFarm::start(node, "own", 1 + BORROWED, &quick)?),
        ("1 own, 3 borrowed", BenchFarm::start(node, "borrower", 1, &[&quick[..], &["--peer", &peer]].concat())?),
    ];
    let seconds = if options.smoke { 1 } else { SECONDS };
    let job = Duration::from_millis(10);
    // Enough jobs for the whole measurement and for the time until the workers arrive. A worker runs at most 100 per
    // second.
    let jobs = (seconds + 10) * 100 * (1 + BORROWED);
    for (_, farm) in &farms {
        farm.submit(jobs, job)?;
    }
    farms[2].1.wait("all workers to come over", |farm| farm.worker_count().is_ok_and(|here| here == 1 + BORROWED))?;
    let mut rates: [Vec<f64>; 3] = Default::default();
    for _ in 0..seconds {
        let mut before = Vec::new();
        for (_, farm) in &farms {
            before.push((Instant::now(), farm.jobs_succeeded()?));
        }
        std::thread::sleep(Duration::from_secs(1));
        for (nth, (_, farm)) in farms.iter().enumerate() {
            let (at, count) = before[nth];
            rates[nth].push((farm.jobs_succeeded()? - count) as f64 / at.elapsed().as_secs_f64());
        }
    }
    let gains = (0..seconds).map(|at| (rates[2][at] - rates[0][at]) / (rates[1][at] - rates[0][at]));
    let gain = median(gains);
    println!("gain, {BORROWED} workers of one slot, jobs of {} ms", job.as_millis());
    let medians: Vec<f64> = rates.iter().map(|rates| median(rates.iter().copied())).collect();
    for ((name, _), rate) in farms.iter().zip(&medians) {
        println!("  {name:<18} {rate:>6.1} jobs/s");
    }
    println!("  borrowed workers add {gain:.3} of what as many own ones add");
    targets.record("gain: at least 0.95 of what as many own workers add", gain >= 0.95, format!("{gain:.3}"));
    let rates: Vec<f64> = medians.into_iter().map(rounded).collect();
    Ok(json!({"workers": BORROWED, "jobs_per_s": rates, "gain": rounded(gain)}))
}

/// Measures a master's memory, CPU use and latency with one worker and with `size` workers.
fn crowd_cost(node: &Path, size: usize, smoke: bool) -> Result<Value, BenchError> {
    println!("crowd, native workers at one master, played by one thread");
    let mut rows = Vec::new();
    for count in [1, size] {
        let farm = BenchFarm::start(node, "many", 0, &["--durability", "memory", "--keep", "0"])?;
        let empty = machine::rss_of(farm.pid)?;
        let started = Instant::now();
        let mut crowd = WorkerCrowd::join(farm.address, count)?;
        let joined = started.elapsed();
        let length = Duration::from_secs(if smoke { 1 } else { 10 });
        let spent = machine::sched_times(farm.pid)?;
        crowd.run(length)?;
        let idle = machine::sched_times(farm.pid)?.since(spent).cpu.as_secs_f64() / length.as_secs_f64();
        let each = machine::rss_of(farm.pid)?.saturating_sub(empty) / count as u64;
        let latency = job_latency(&farm, &mut crowd, if smoke { 50 } else { JOBS })?;
        let loan_latency = loan_request_latency(&farm, &mut crowd)?;
        println!(
            "  {count:>6} workers   joined in {:>8}   {each:>6} B each   idle {:>5.1} % of a core   job p50 {:>8}  p99 {:>8}   lends five in {}",
            format_duration(joined),
            idle * 100.0,
            format_duration(latency.0),
            format_duration(latency.1),
            format_duration(loan_latency),
        );
        rows.push(json!({
            "workers": count, "joined_ms": rounded(joined.as_secs_f64() * 1e3), "bytes_each": each, "idle_cores": rounded(idle),
            "job_p50_us": rounded(latency.0.as_secs_f64() * 1e6), "job_p99_us": rounded(latency.1.as_secs_f64() * 1e6),
            "lend_ms": rounded(loan_latency.as_secs_f64() * 1e3),
        }));
    }
    Ok(Value::Array(rows))
}

/// Runs jobs one at a time. Returns the median and the 99th percentile of their latency.
fn job_latency(farm: &BenchFarm, crowd: &mut WorkerCrowd, count: usize) -> Result<(Duration, Duration), BenchError> {
    let mut stream = TcpStream::connect(farm.address)?;
    stream.set_nodelay(true)?;
    let line = b"{\"TASK\":\"SUBMIT\",\"SERVICE\":\"crowd\",\"WAIT_MS\":60000}\n";
    let mut times = Vec::new();
    for _ in 0..count {
        times
            .push(timed_request(&mut stream, line, crowd, |answer| answer["STATUS"] == "OK" && answer["RESULT"] == 1)?);
    }
    times.sort_unstable();
    Ok((times[count / 2], times[(count * 99 / 100).min(count - 1)]))
}

/// Measures how long the master takes to answer a neighbour's request for five workers.
fn loan_request_latency(farm: &BenchFarm, crowd: &mut WorkerCrowd) -> Result<Duration, BenchError> {
    let mut stream = TcpStream::connect(farm.address)?;
    stream.set_nodelay(true)?;
    let line = json!({"type": "request_help", "request_id": "1", "payload": {
        "master_id": "Hungry", "current_load": 150, "capacity": 100, "workers_needed": 5, "master_address": "127.0.0.1:9",
    }});
    // A third-party master can only want the `query` service, which these workers lack. So the master scans them all
    // and refuses.
    let answered = |answer: &Value| answer["type"].as_str().is_some_and(|kind| kind.starts_with("response_"));
    timed_request(&mut stream, format!("{line}\n").as_bytes(), crowd, answered)
}

/// Sends a request, and keeps the simulated workers running until the answer arrives. Returns the elapsed time.
fn timed_request(
    stream: &mut TcpStream,
    line: &[u8],
    crowd: &mut WorkerCrowd,
    is_expected: impl Fn(&Value) -> bool,
) -> Result<Duration, BenchError> {
    use std::io::{ErrorKind, Read, Write};
    stream.set_nonblocking(true)?;
    let started = Instant::now();
    stream.write_all(line)?;
    let mut answer = Vec::new();
    let mut buffer = [0; 4096];
    while !answer.ends_with(b"\n") {
        match stream.read(&mut buffer) {
            Ok(0) => return Err("the master closed the connection of a client".into()),
            Ok(count) => answer.extend_from_slice(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => crowd.run(Duration::ZERO)?,
            Err(error) => return Err(error.into()),
        }
        if started.elapsed() > Duration::from_secs(10) {
            return Err("no answer within 10 s".into());
        }
    }
    let took = started.elapsed();
    let answer: Value = serde_json::from_slice(&answer)?;
    if is_expected(&answer) { Ok(took) } else { Err(format!("unexpected: {answer}").into()) }
}
