//! Measures file transfers through a master, using the ordinary commands. The job runs `cat`, and every byte is
//! compared.

use std::fs::{self, File};
use std::io::{self, Read};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::options::BenchOptions;
use super::process::{BenchServer, ChildGuard, ServerProgram, ask};
use super::report::{Targets, median, rounded};
use super::{BenchError, machine};

const SMALL_JOB: &[u8] = b"{\"TASK\":\"SUBMIT\",\"SERVICE\":\"system\",\"METHOD\":\"echo\",\"WAIT_MS\":4000}\n";

/// Runs the selected measurements and returns their figures.
pub(crate) fn measure(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let dir = tempfile::tempdir()?;
    let large = options.selects("files large").then(|| large(options, node, dir.path(), targets)).transpose()?;
    let photo = options.selects("files photo").then(|| photo(options, node, dir.path(), targets)).transpose()?;
    Ok(json!({"large": large, "photo": photo}))
}

fn command(program: impl AsRef<Path>, dir: &Path, line: &str) -> Command {
    let mut command = Command::new(program.as_ref());
    command
        .args(line.split(' '))
        .current_dir(dir)
        .env("XDG_STATE_HOME", dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command
}

/// Starts a master and a worker. Also returns a command that copies the file `in` to `out` through them.
fn farm(node: &Path, dir: &Path, durability: &str) -> Result<(BenchServer, ChildGuard, Command), BenchError> {
    let master =
        BenchServer::required(ServerProgram::NodeWith(node, &["--durability", durability, "--cpu-threshold", "0"]))?;
    let worker = format!("worker --master {0} --name {durability} --port 0 --slots 2 --allow-exec", master.address);
    let client = format!("submit --to {} shell.run --input in --output out -- cp in out", master.address);
    Ok((master, ChildGuard(command(node, dir, &worker).spawn()?), command(node, dir, &client)))
}

fn write_input(dir: &Path, bytes: u64) -> io::Result<()> {
    let mut file = File::create(dir.join("in"))?;
    io::copy(&mut File::open("/dev/urandom")?.take(bytes), &mut file)?;
    file.sync_all()
}

fn check_output(dir: &Path) -> Result<(), BenchError> {
    if !command("cmp", dir, "in out").status()?.success() {
        return Err("the output of `cat` is missing, or differs from its input".into());
    }
    Ok(fs::remove_file(dir.join("out"))?)
}

fn milliseconds(since: Instant) -> f64 {
    rounded(since.elapsed().as_secs_f64() * 1000.0)
}

fn large(options: &BenchOptions, node: &Path, dir: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let mib = if options.smoke { 2 } else { 1024 };
    write_input(dir, mib << 20)?;
    let (master, _worker, mut client) = farm(node, dir, "fsync")?;
    let mut link = TcpStream::connect(master.address)?;
    let mut small_job = || -> Result<f64, BenchError> {
        let started = Instant::now();
        let answer: Value = serde_json::from_slice(&ask(&mut link, SMALL_JOB)?)?;
        if answer["STATUS"] == "OK" {
            Ok(milliseconds(started))
        } else {
            Err(format!("a small job gave {answer}").into())
        }
    };
    small_job()?;
    let started = Instant::now();
    let mut client = ChildGuard(client.spawn()?);
    let mut latencies = Vec::new();
    let mut rss = 0;
    while latencies.is_empty() || client.0.try_wait()?.is_none() {
        latencies.push(small_job()?);
        rss = rss.max(machine::rss_of(master.pid)?);
        std::thread::sleep(Duration::from_millis(2));
    }
    let seconds = rounded(started.elapsed().as_secs_f64());
    let mb = rounded(rss as f64 / 1e6);
    check_output(dir)?;
    latencies.sort_by(f64::total_cmp);
    let [p50, p99, most] = [50, 99, 100].map(|percent| latencies[(latencies.len() - 1) * percent / 100]);
    println!("files large: {mib} MiB to a worker and back in {seconds} s; the master has at most {mb} MB");
    println!(
        "  {} small jobs meanwhile, one at a time: p50 {p50} ms, p99 {p99} ms, longest {most} ms",
        latencies.len()
    );
    targets.record("a master that passes 1 GiB on has less than 50 MB", mb < 50.0, format!("{mb} MB"));
    targets.record("small jobs meanwhile have a p99 below 10 ms", p99 < 10.0, format!("{p99} ms"));
    Ok(json!({"mib": mib, "seconds": seconds, "rss_mb": mb, "p50_ms": p50, "p99_ms": p99, "max_ms": most}))
}

fn photo(options: &BenchOptions, node: &Path, dir: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    write_input(dir, 1 << 20)?;
    let mut farms = vec![("fsync", farm(node, dir, "fsync")?), ("memory", farm(node, dir, "memory")?)];
    if !options.no_yardsticks
        && let Some(server) = BenchServer::start(ServerProgram::Broker("gearmand"))?
    {
        let line = format!("-h 127.0.0.1 -p {} -f cat", server.address.port());
        // This worker reads the output only after it has written all input, so `cat` alone would block.
        if let Ok(worker) =
            command("gearman", dir, &line).args(["-w", "--", "sh", "-c", "cat > t; cat t; rm t"]).spawn()
        {
            farms.push(("gearman", (server, ChildGuard(worker), command("gearman", dir, &format!("{line} -t 20000")))));
        }
    }
    let mut times = vec![Vec::new(); farms.len()];
    for _ in 0..if options.smoke { 1 } else { 11 } {
        for ((name, (.., client)), times) in farms.iter_mut().zip(&mut times) {
            if *name == "gearman" {
                client.stdin(File::open(dir.join("in"))?).stdout(File::create(dir.join("out"))?);
            }
            let started = Instant::now();
            client.status()?;
            times.push(milliseconds(started));
            check_output(dir).map_err(|why| format!("{name}: {why}"))?;
        }
    }
    let medians: Vec<f64> = times.into_iter().map(|times| median(times.into_iter())).collect();
    if let [_, ours, theirs] = medians[..] {
        targets.record(
            "a photo without fsync is as fast as with gearman",
            ours <= theirs,
            format!("{ours} and {theirs} ms"),
        );
    }
    let figures: Value = farms.iter().map(|(name, _)| format!("{name}_ms")).zip(medians).collect();
    println!("files photo: 1 MiB to a worker and back, by --durability: {figures}");
    Ok(figures)
}
