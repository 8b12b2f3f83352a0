//! Workers with NVIDIA GPUs, which the stand-in for `nvidia-smi` describes.
#![cfg(target_os = "linux")]

use std::fs;
use std::os::unix::fs::symlink;

use crate::lab::{LOCAL, lab};
use crate::support::account::Account;
use crate::support::farm::{TestMaster, worker_command};
use crate::support::process::TestProcess;
use crate::support::wait_until;
use crate::support::web::get;

/// The job's memory appears on its card, as it does for a CUDA program.
const TRAIN: &str = r#"echo "$NEEDS_GPU $$ 9000" >> ~/bin/apps
echo "$CUDA_VISIBLE_DEVICES $CUDA_DEVICE_ORDER $JOB_GPU_MEMORY" >> ~/started
while [ -e ~/started ]; do sleep 0.1; done"#;

fn add_gpus(account: &Account, gpus: &str) {
    symlink(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/nvidia-smi"), account.path("bin/nvidia-smi")).unwrap();
    fs::write(account.path("bin/gpus"), gpus).unwrap();
}

#[test]
fn jobs_share_the_card_that_no_colleague_fills_and_every_display_shows_it() {
    let ana = Account::new();
    add_gpus(&ana, "Small|4096\nBig|24576|0|97\nBig|24576|700|0|Enabled");
    fs::write(ana.path("bin/apps"), format!("1 {} 20000\n", std::process::id())).unwrap();
    fs::write(ana.path("train.sh"), TRAIN).unwrap();
    let report = ana.ok("CUDA_VISIBLE_DEVICES=1,2 node up --host 127.0.0.1 --port 0 --slots 3 --grace 1 --name pc");
    assert!(report.contains("can use 2 GPUs (1: Big, 24.0 GiB; 2: Big, 24.0 GiB)"), "{report}");

    let job =
        ana.ok("for _ in 1 2; do node submit --gpu-memory 10G -- sh ~/train.sh; done | cut -d ' ' -f 1 | tail -1");
    // The second card's use includes both jobs, and yet it does not count as used by others.
    ana.until(&format!("node member ls | grep -E ' 2 .* 18.3 GiB of 24.0 GiB .* shared .*{job}'"));
    assert_eq!(ana.ok("cat started"), ["2 PCI_BUS_ID 10737418240"; 2].join("\n"));
    ana.ok("node member ls | grep -E ' 1 .* 19.5 GiB of 24.0 GiB +97% +used by others'");
    ana.ok(r#"node member ls --json | grep '"RESERVED":21474836480'"#);
    ana.until(&format!("node top | grep -E 'GPU 2 .* 18.3 GiB of 24.0 GiB used; shared by .*, runs .*{job}'"));

    let whole = ana.ok("node submit --needs gpu -- sh -c 'echo $NEEDS_GPU > ~/whole' | cut -d ' ' -f 1");
    ana.ok(&format!("node job show {whole} | grep QUEUED; node up --use-busy-gpus"));
    assert_eq!(ana.ok(&format!("node job show --wait {whole} > /dev/null; cat whole")), "1");

    ana.ok("echo mismatch > bin/mode");
    ana.until("node doctor | grep 'GPU 2 of pc-worker gets no jobs: .* version mismatch'");
    ana.until("node top | grep 'pc-worker cannot use 2 of 2 GPUs: .* version mismatch'");
    ana.fails("node doctor --strict", "nvidia-smi fails: Failed to initialize NVML");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_job_without_a_gpu_sees_no_held_card_and_is_told_so() {
    let ana = Account::new();
    add_gpus(&ana, "Big|24576\nBig|24576");
    fs::write(ana.path("train.sh"), TRAIN).unwrap();
    ana.ok("node up --host 127.0.0.1 --port 0 --slots 3 --grace 1");
    let devices = "node submit --wait -- sh -c 'echo ${CUDA_VISIBLE_DEVICES-all}' 2>&1 | grep -v '^job '";
    assert_eq!(ana.ok(devices), "all");

    ana.ok("node submit --needs gpu -- sh ~/train.sh");
    ana.until("test -s started");
    let printed = ana.ok(devices);
    assert!(printed.starts_with("1\n") && printed.contains("hidden GPU 0 "), "{printed}");
    ana.ok("node why last | grep 'hidden GPU 0 .* --needs gpu'; node job show last 2>&1 | grep 'warning: .* hidden GPU 0 '");
    assert_eq!(ana.ok(&devices.replace("--wait", "--wait --env CUDA_VISIBLE_DEVICES=0")), "0");

    ana.ok("node submit --env NEEDS_GPU=1 -- sh ~/train.sh");
    ana.until("node why last | grep 'use GPU 1 without asking.* --needs gpu'");
    ana.ok("node job show last 2>&1 | grep 'warning: .* use GPU 1 '");
    ana.ok("rm started; node job show --wait last 2>&1 | grep 'warning: .* use GPU 1 '");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_free_card_starts_its_job_beside_a_sweep_that_fills_the_default_slots() {
    let ana = Account::new();
    add_gpus(&ana, "Big|24576");
    ana.ok("node up --host 127.0.0.1 --port 0 --grace 1");
    let cores = std::thread::available_parallelism().unwrap();
    ana.ok(&format!("node each --detach 'echo {{}} >> ~/sweep; sleep 600' ::: 0..{cores}"));
    ana.until(&format!("test $(wc -l < sweep) = {cores} && node member ls | grep Big"));
    assert_eq!(ana.ok("node submit --wait --needs gpu -- printenv NEEDS_GPU"), "0");
    assert_eq!(ana.ok("wc -l < sweep"), cores.to_string());
}

#[test]
fn a_failed_first_start_still_offers_the_gpus_and_jobs_get_uuids_while_one_is_lost() {
    let ana = Account::new();
    add_gpus(&ana, "lost\nBig|24576");
    ana.ok("mkdir services; echo 'echo $CUDA_DEVICE_ORDER > ~/order; exec cat' > services/order.sh");
    let manifest = "name = 'order'\ncommand = ['sh', 'order.sh']\nmethods = ['get']\n";
    fs::write(ana.path("services/order.toml"), manifest).unwrap();
    ana.fails(&format!("touch file; node up {LOCAL} --data-dir ~/file"), "Nothing is running");
    let report = ana.ok(&format!("node up {LOCAL} --services ~/services"));
    assert!(report.contains("can use 1 GPU (1: Big, 24.0 GiB)"), "{report}");

    let ids = ana.ok("node submit --wait --needs gpu -- sh -c 'echo $NEEDS_GPU $CUDA_VISIBLE_DEVICES'");
    assert_eq!(ids, "1 GPU-00000001-1111-2222-3333-444444444444");
    assert_eq!(ana.ok("node submit --wait -- printenv CUDA_DEVICE_ORDER"), "PCI_BUS_ID");
    ana.until("grep PCI_BUS_ID order");
    ana.until("node doctor | grep 'WARNING .* Unable to determine the device handle'");
    ana.ok("echo hang > bin/mode; node doctor | grep -A 1 'nvidia-smi has not answered' | grep -e --timeout");
}

#[test]
fn a_machine_that_is_up_already_offers_its_gpus_only_when_told_to() {
    let ana = lab("pc");
    add_gpus(&ana, "Big|24576");
    assert!(!ana.ok(&format!("node up {LOCAL}")).contains("detect-gpus=true"));
    ana.ok("node doctor | grep 'found 1 GPU .* up --detect-gpus'; ! node member ls | grep Big");
    let worker = ana.process("worker");
    ana.ok("node up --detect-gpus; node submit --wait --needs gpu -- true");
    ana.ok("node up --detect-gpus=false");
    ana.until("! node member ls | grep -i gpu");
    assert_eq!(ana.process("worker"), worker);
}

#[test]
fn a_declared_gpu_takes_jobs_while_the_tool_hangs_and_has_metrics_once_it_answers() {
    let ana = Account::new();
    add_gpus(&ana, "Big|24576|1024|40");
    ana.ok("echo hang > bin/mode");
    let master = TestMaster::start(&[]);
    let mut worker = worker_command(&master.address(), "w", &["--allow-exec", "--has", "gpu=1"]);
    worker.env("PATH", format!("{}:/usr/bin:/bin", ana.path("bin").display())).env_remove("CUDA_VISIBLE_DEVICES");
    let _worker = TestProcess::spawn(&mut worker);
    assert_eq!(ana.ok(&format!("node submit --to {} --wait --needs gpu -- printenv NEEDS_GPU", master.address())), "0");
    assert_eq!(ana.ok("wc -l < bin/calls"), "1");

    let page = get(master.node.port, "/metrics");
    assert!(page.text().contains("mutirao_gpu_jobs{") && !page.text().contains("mutirao_gpu_healthy{"));

    ana.ok("hanging=$(cat bin/calls); rm bin/mode; kill $hanging");
    let has_sample = |name: &str, value: &str| {
        let page = get(master.node.port, "/metrics");
        page.text().lines().any(|line| line.starts_with(name) && line.ends_with(&format!(r#"model="Big"}} {value}"#)))
    };
    wait_until("the memory", || has_sample("mutirao_gpu_memory_used_bytes{", "1073741824"));
    assert!(has_sample("mutirao_gpu_utilization_ratio{", "0.4"));
}
