//! Measures the overhead of the sandbox per command, and how much guest jobs slow down a machine's owner.
//!
//! Each measurement is a bash script, as in [`super::everyday`].

use std::path::Path;

use serde_json::{Value, json};

use super::BenchError;
use super::everyday::run_script;
use super::options::BenchOptions;
use super::report::{Targets, median, rounded};

/// `lend SLOTS OPTION` starts a lender with one worker, and a neighbour that has no workers.
const LEND: &str = r#"
lend() {
    export NODE_NEIGHBOURS=1
    "$NODE" admin secret secret
    "$NODE" admin token --secret-file secret --role neighbour --method shell.run $2 >token
    "$NODE" master --port $DESK --secret-file secret --cpu-threshold 0 --log-level error &
    await "$NODE" job ls --local --summary --to 127.0.0.1:$DESK --secret-file secret
    "$NODE" worker --master 127.0.0.1:$DESK --secret-file secret --slots $1 --allow-exec --grace 0 --log-level error &
    NODE_NEIGHBOUR=127.0.0.1:$DESK,token-file=token master
    "$NODE" submit --wait=60 shell.run -- true
}
"#;

const COMMANDS: &str = r#"began=$EPOCHREALTIME; seq $N | "$NODE" each --workdir . true 2>err
    echo $began $EPOCHREALTIME >&3; grep "^$N OK" err"#;

/// The owner computes on all cores in a separate process session: before, during and after guest jobs that try to
/// escape their own session.
const OWNER: &str = r#"
compute() {
    local began=$(date +%s%N)
    seq $(nproc) | setsid -w xargs -P 0 -I {} awk "BEGIN { for (i = 0; i < $N; i++) sum += i }"
    echo $(($(date +%s%N) - began))
}
spinning() { test $(pgrep -cf "^awk .* guest-$PORT") = $1; }
lend $(nproc) --confined
before=$(compute)
spin="awk 'BEGIN { while (1); }' guest-$PORT"
guests=$(for n in $(seq $(nproc)); do "$NODE" submit --workdir . shell.run -- sh -c "setsid -w $spin || $spin"; done | cut -d " " -f 1)
await spinning $(nproc)
beside=$(compute)
spinning $(nproc)
for guest in $guests; do "$NODE" job cancel $guest; done
await spinning 0
echo 0 $((2000 * beside / (before + $(compute)))) >&3"#;

/// Runs both measurements, and returns their figures.
pub(crate) fn measure(options: &BenchOptions, node: &Path, targets: &mut Targets) -> Result<Value, BenchError> {
    let run = |size, script: &str| run_script(node, size, &format!("DESK={}{LEND}{script}", super::ports::free_port()));
    let jobs = if options.smoke { 20 } else { 1000 };
    let each_ms = |option| run(jobs, &format!("lend 1 {option}\n{COMMANDS}")).map(|all| all * 1000.0 / jobs as f64);
    let mut pairs = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..if options.smoke { 1 } else { 5 } {
        pairs.push((each_ms("")?, each_ms("--confined")?));
        ratios.push(run(if options.smoke { 1_000_000 } else { 50_000_000 }, OWNER)? / 1000.0);
    }
    let unsandboxed = rounded(median(pairs.iter().map(|(unsandboxed, _)| *unsandboxed)));
    let added = rounded(median(pairs.iter().map(|(unsandboxed, sandboxed)| sandboxed - unsandboxed)));
    let ratio = rounded(median(ratios.iter().copied()));
    println!("confinement: a command on a lent slot takes {unsandboxed} ms, and {added} ms more if it is confined");
    println!("confinement: beside guests, the owner's computation takes {ratio} times as long; rounds: {ratios:?}");
    targets.record("confinement adds at most 6 ms to a command", added <= 6.0, format!("{added} ms"));
    targets.record("guests slow an owner down by at most 1.05", ratio <= 1.05, format!("{ratio}"));
    Ok(json!({"unconfined_ms": unsandboxed, "added_ms": added, "owner_ratio": ratio}))
}
