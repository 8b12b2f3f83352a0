//! Simulates many viewers of a busy cluster's dashboard. Measures the bandwidth of each stream, and whether the masters
//! are disturbed.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::support::BenchError;
use crate::support::farms::BenchFarm;
use crate::support::http::metric;
use crate::support::options::BenchOptions;
use crate::support::report::Targets;

const JOB_DURATION: Duration = Duration::from_millis(200);
const STEP: Duration = Duration::from_millis(500);

/// Streams from the leader of `masters` masters with `workers` workers each. All masters get jobs, and each is
/// overloaded in turn.
pub(crate) fn measure(
    options: &BenchOptions,
    program: &Path,
    masters: usize,
    workers: usize,
    targets: &mut Targets,
) -> Result<Value, BenchError> {
    let (masters, count, steps) = if options.smoke { (2, 20, 2) } else { (masters, 1000, 60) };
    let mut farms: Vec<BenchFarm> = Vec::new();
    for nth in 0..masters {
        let peer = farms.first().map(|first| format!("--peer={}", first.address));
        let options: Vec<&str> = ["--capacity=10", "--keep=0"].into_iter().chain(peer.as_deref()).collect();
        farms.push(BenchFarm::start(program, &format!("m{nth}"), workers, &options)?);
        farms[nth]
            .wait("a leader", |farm| farm.ask(&json!({"TASK": "ELECT"})).is_ok_and(|it| it["LEADER"].is_string()))?;
    }
    let disturbances = || -> Result<u64, BenchError> {
        let samples = ["PEER_TIMEOUT", "LEADER"].map(|kind| format!("mutirao_events_total{{event=\"{kind}\"}}"));
        farms.iter().flat_map(|farm| samples.iter().map(|sample| metric(farm.address, sample))).sum()
    };
    let before = disturbances()?;
    let mut viewers = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(farms[0].address)?;
        stream.write_all(b"GET /cluster/stream HTTP/1.1\r\nHost: localhost\r\n\r\n")?;
        stream.set_nonblocking(true)?;
        viewers.push((stream, 0));
    }
    // The viewers receive their initial snapshots during the first steps.
    let snapshot = watch(&farms, workers, &mut viewers, steps / 6 + 1)?.1;
    let started = Instant::now();
    let (least, most) = watch(&farms, workers, &mut viewers, steps)?;
    let [least, most] = [least, most].map(|bytes| bytes as f64 / started.elapsed().as_secs_f64());
    let name = format!("viewers, {masters} masters with {workers} workers each");
    let disturbed = disturbances()? - before;
    println!("{name}: {count} viewers got {snapshot} B at first, then {least:.0} to {most:.0} B/s");
    targets.record(format!("{name}: below 5 KB/s"), least > 0.0 && most < 5000.0, format!("{most:.0} B/s"));
    targets.record(format!("{name}: no TIMEOUT and no election"), disturbed == 0, format!("{disturbed} such events"));
    Ok(json!({"name": name, "viewers": count, "bytes_per_s": most, "disturbances": disturbed}))
}

/// Keeps the farms busy and reads the streams. Returns the fewest and the most bytes that a viewer got.
fn watch(
    farms: &[BenchFarm],
    workers: usize,
    viewers: &mut [(TcpStream, usize)],
    steps: usize,
) -> Result<(usize, usize), BenchError> {
    let mut buffer = vec![0; 1 << 20];
    for step in 0..steps {
        let next = Instant::now() + STEP;
        for (nth, farm) in farms.iter().enumerate() {
            farm.submit(if step == 6 * nth { 30 * workers } else { (step + nth) % 3 * workers }, JOB_DURATION)?;
        }
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
        for (stream, bytes) in &mut *viewers {
            match stream.read(&mut buffer) {
                Ok(0) => return Err("a stream has ended".into()),
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                read => *bytes += read?,
            }
        }
    }
    let counts = viewers.iter_mut().map(|(_, bytes)| std::mem::take(bytes));
    Ok(counts.fold((usize::MAX, 0), |(least, most), bytes| (least.min(bytes), most.max(bytes))))
}
