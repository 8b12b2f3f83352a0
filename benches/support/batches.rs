//! What a large batch of `node each` costs: time for each command, bytes for its input, and memory in the client.
//!
//! Each figure comes from a script for bash, as in [`super::everyday`].

use std::path::Path;

use serde_json::{Value, json};

use super::Failure;
use super::everyday::{round, timed_round};
use super::options::Options;
use super::report::{Targets, median, rounded};

/// The workers of the sweep.
const WORKERS: usize = 3;

/// Runs the measurements that are wanted, and returns their figures.
pub(crate) fn measure(options: &Options, node: &Path, targets: &mut Targets) -> Result<Value, Failure> {
    let commands = options.wants("batches commands").then(|| commands(options, node, targets)).transpose()?;
    let sweep = options.wants("batches sweep").then(|| sweep(options, node, targets)).transpose()?;
    let client = options.wants("batches client").then(|| client(options, node, targets)).transpose()?;
    let update = options.wants("batches update").then(|| update(options, node, targets)).transpose()?;
    Ok(json!({"commands": commands, "sweep": sweep, "client": client, "update": update}))
}

/// The same line twice, on one farm. Both times it collects all results.
fn update(options: &Options, node: &Path, targets: &mut Targets) -> Result<Value, Failure> {
    const SCRIPT: &str = r#"farm
        run() { seq $N | "$NODE" each --batch b --update true 2>err; }
        begun=$(date +%s%N); run; between=$(date +%s%N); run; ended=$(date +%s%N)
        grep "^b: $N kept" err; grep "^$N OK" err
        echo 0 $((10000 * (ended - between) / (between - begun))) >&3"#;
    let jobs = if options.smoke { 20 } else { 100_000 };
    let percent = rounded(round(node, jobs, SCRIPT)? / 100.0);
    println!("batches update: {jobs} unchanged jobs take {percent} % of the time of their first run");
    targets.note(
        "an update of unchanged jobs takes at most a tenth of their run",
        percent <= 10.0,
        format!("{percent} %"),
    );
    Ok(json!({"jobs": jobs, "percent": percent}))
}

/// Both tools start `sh -c` for each input, four at a time.
fn commands(options: &Options, node: &Path, targets: &mut Targets) -> Result<Value, Failure> {
    let jobs = if options.smoke { 20 } else { 10_000 };
    let mut pairs = Vec::new();
    for _ in 0..if options.smoke { 1 } else { 5 } {
        let ours = timed_round(node, jobs, "farm", r#"seq $N | "$NODE" each true 2>err"#, r#"grep "^$N OK" err"#)?;
        let theirs = timed_round(node, jobs, "", "seq $N | xargs -P 4 -n 1 sh -c true", "")?;
        pairs.push((ours, theirs));
    }
    let ours = rounded(median(pairs.iter().map(|(ours, _)| *ours)));
    let theirs = rounded(median(pairs.iter().map(|(_, theirs)| *theirs)));
    let ratio = rounded(median(pairs.iter().map(|(ours, theirs)| ours / theirs)));
    println!("batches commands: {jobs} times `true` in {ours} s, with xargs in {theirs} s; time / xargs {ratio}");
    targets.note("short commands take at most 1.3 times as long as with xargs", ratio <= 1.3, format!("{ratio}"));
    Ok(json!({"jobs": jobs, "seconds": ours, "xargs_seconds": theirs, "ratio": ratio}))
}

/// Counts all bytes on the loopback interface, so other traffic on the machine raises the figure.
fn sweep(options: &Options, node: &Path, targets: &mut Targets) -> Result<Value, Failure> {
    let jobs = if options.smoke { 12 } else { 500 };
    let megabytes = if options.smoke { 2 } else { 100 };
    let script = format!(
        r#"master; head -c {megabytes}MB /dev/urandom >data
        for n in $(seq {WORKERS}); do
            "$NODE" worker --master $NODE_TO --name w$n --port 0 --slots 2 --allow-exec --log-level error &
            await sh -c '"$NODE" workers | grep "w$0 .*shell"' $n
        done
        sent() {{ awk '$1 == "lo:" {{ print $10 }}' /proc/net/dev; }}
        before=$(sent)
        seq $N | "$NODE" each --input data 'echo {{}} $(wc -c <data)' >out
        echo $before $(sent) >&3
        test $(grep -c ' {megabytes}000000$' out) = $N"#
    );
    let transfers = rounded(round(node, jobs, &script)? / f64::from(megabytes) / 1e6);
    println!("batches sweep: {jobs} jobs on {WORKERS} workers move their input of {megabytes} MB {transfers} times");
    let is_once = transfers < (1 + WORKERS) as f64 + 0.5;
    targets.note("an input goes once to the master and once to each worker", is_once, format!("{transfers} times"));
    Ok(json!({"jobs": jobs, "megabytes": megabytes, "workers": WORKERS, "transfers": transfers}))
}

/// The jobs are only submitted, because a million commands take a quarter of an hour.
fn client(options: &Options, node: &Path, targets: &mut Targets) -> Result<Value, Failure> {
    const SCRIPT: &str = r#"master; seq $N | "$NODE" each --detach --batch b true & client=$!
        while now=$(awk '$1 == "VmHWM:" { print $2 }' /proc/$client/status 2>/dev/null) && test "$now"; do
            peak=$now; sleep 0.02
        done
        wait $client; echo 0 ${peak:-0} >&3
        "$NODE" batch b | grep "of $N ended""#;
    let few = if options.smoke { 500 } else { 100_000 };
    let many = few * 10;
    let megabytes = |jobs: usize| round(node, jobs, SCRIPT).map(|kib| rounded(kib * 1024.0 / 1e6));
    let small = megabytes(few)?;
    let large = megabytes(many)?;
    println!("batches client: `each` has at most {small} MB for {few} inputs, and {large} MB for {many}");
    targets.note("ten times the inputs need no more memory", large <= small * 1.2, format!("{small} and {large} MB"));
    Ok(json!({"inputs": [few, many], "peak_mb": [small, large]}))
}
