//! Measures the cost of a large `mutirao each` batch: time per command, bytes transferred for its input, and client
//! memory.
//!
//! Each measurement is a bash script, as in [`super::everyday`].

use std::path::Path;

use serde_json::{Value, json};

use super::BenchError;
use super::everyday::{run_script, time_script};
use super::options::BenchOptions;
use super::report::{Targets, median, rounded};

/// The number of workers in the parameter sweep.
const WORKERS: usize = 3;

/// Runs the selected measurements and returns their figures.
pub(crate) fn measure(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let commands = options.selects("batches commands").then(|| commands(options, node, targets)).transpose()?;
    let sweep = options.selects("batches sweep").then(|| sweep(options, node, targets)).transpose()?;
    let client = options.selects("batches client").then(|| client(options, node, targets)).transpose()?;
    let update = options.selects("batches update").then(|| update(options, node, targets)).transpose()?;
    Ok(json!({"commands": commands, "sweep": sweep, "client": client, "update": update}))
}

/// Times the same `each --update` command twice on one farm. Both runs collect all results.
fn update(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    const SCRIPT: &str = r#"farm
        run() { seq $N | "$NODE" each --batch b --update true 2>err; }
        begun=$(date +%s%N); run; between=$(date +%s%N); run; ended=$(date +%s%N)
        grep "^b: $N kept" err; grep "^$N OK" err
        echo 0 $((10000 * (ended - between) / (between - begun))) >&3"#;
    let jobs = if options.smoke { 20 } else { 100_000 };
    let percent = rounded(run_script(node, jobs, SCRIPT)? / 100.0);
    println!("batches update: {jobs} unchanged jobs take {percent} % of the time of their first run");
    targets.record(
        "an update of unchanged jobs takes at most a tenth of their run",
        percent <= 10.0,
        format!("{percent} %"),
    );
    Ok(json!({"jobs": jobs, "percent": percent}))
}

/// Compares `mutirao each` with xargs. Both start `bash -c` for each input, four at a time.
fn commands(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let jobs = if options.smoke { 20 } else { 10_000 };
    let mut pairs = Vec::new();
    for _ in 0..if options.smoke { 1 } else { 5 } {
        let ours = time_script(node, jobs, "farm", r#"seq $N | "$NODE" each true 2>err"#, r#"grep "^$N OK" err"#)?;
        let theirs = time_script(node, jobs, "", "seq $N | xargs -P 4 -n 1 bash -c true", "")?;
        pairs.push((ours, theirs));
    }
    let ours = rounded(median(pairs.iter().map(|(ours, _)| *ours)));
    let theirs = rounded(median(pairs.iter().map(|(_, theirs)| *theirs)));
    let ratio = rounded(median(pairs.iter().map(|(ours, theirs)| ours / theirs)));
    println!("batches commands: {jobs} times `true` in {ours} s, with xargs in {theirs} s; time / xargs {ratio}");
    targets.record("short commands take at most 1.3 times as long as with xargs", ratio <= 1.3, format!("{ratio}"));
    Ok(json!({"jobs": jobs, "seconds": ours, "xargs_seconds": theirs, "ratio": ratio}))
}

/// Measures how often a shared input is transferred. It counts all bytes on the loopback interface, so other traffic
/// raises the figure.
fn sweep(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let jobs = if options.smoke { 12 } else { 500 };
    let megabytes = if options.smoke { 2 } else { 100 };
    let script = format!(
        r#"master; head -c {megabytes}MB /dev/urandom >data
        for n in $(seq {WORKERS}); do
            "$NODE" worker --master $NODE_TO --name w$n --port 0 --slots 2 --allow-exec --log-level error &
            await sh -c '"$NODE" member ls --local | grep "w$0 .*shell"' $n
        done
        sent() {{ awk '$1 == "lo:" {{ print $10 }}' /proc/net/dev; }}
        before=$(sent)
        seq $N | "$NODE" each --input data 'echo {{}} $(wc -c <data)' >out
        echo $before $(sent) >&3
        test $(grep -c ' {megabytes}000000$' out) = $N"#
    );
    let transfers = rounded(run_script(node, jobs, &script)? / f64::from(megabytes) / 1e6);
    println!("batches sweep: {jobs} jobs on {WORKERS} workers move their input of {megabytes} MB {transfers} times");
    let is_once = transfers < (1 + WORKERS) as f64 + 0.5;
    targets.record("an input goes once to the master and once to each worker", is_once, format!("{transfers} times"));
    Ok(json!({"jobs": jobs, "megabytes": megabytes, "workers": WORKERS, "transfers": transfers}))
}

/// Measures the client's peak memory. The jobs are only submitted, because running a million commands takes a quarter
/// of an hour.
fn client(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    const SCRIPT: &str = r#"master; seq $N | "$NODE" each --detach --batch b true & client=$!
        while now=$(awk '$1 == "VmHWM:" { print $2 }' /proc/$client/status 2>/dev/null) && test "$now"; do
            peak=$now; sleep 0.02
        done
        wait $client; echo 0 ${peak:-0} >&3
        "$NODE" batch show b | grep "of $N ended""#;
    let few = if options.smoke { 500 } else { 100_000 };
    let many = few * 10;
    let megabytes = |jobs: usize| run_script(node, jobs, SCRIPT).map(|kib| rounded(kib * 1024.0 / 1e6));
    let small = megabytes(few)?;
    let large = megabytes(many)?;
    println!("batches client: `each` has at most {small} MB for {few} inputs, and {large} MB for {many}");
    targets.record("ten times the inputs need no more memory", large <= small * 1.2, format!("{small} and {large} MB"));
    Ok(json!({"inputs": [few, many], "peak_mb": [small, large]}))
}
