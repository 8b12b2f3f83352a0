//! Tests workers that exit on their own, and workers that run in a time-limited allocation.
#![cfg(target_os = "linux")]

use crate::lab::{LOCAL, invited, lab};
use crate::support::account::Account;

#[test]
fn a_worker_that_has_never_reached_a_master_ends_with_the_reason() {
    Account::new().fails("node worker --master 127.0.0.1:1 --end-when-idle 1", "without ever reaching a master");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_member_that_has_ended_is_not_absent_and_can_come_back() {
    let alpha = lab("alpha");
    let desk = invited(&alpha, "", "--name desk --has far");
    desk.ok("node up --end-when-idle 1");
    desk.until("grep '\"is_up\": false' .local/state/mutirao/lab/machine.json");
    alpha.until("node member ls > members && ! grep desk members");
    desk.ok("node up --unset end-when-idle");
    alpha.ok("node submit --wait --needs far -- true");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_worker_in_an_allocation_takes_only_what_fits_from_its_own_master_and_from_another() {
    let alpha = lab("alpha");
    let beta = invited(&alpha, "--master", &format!("{LOCAL} --name beta"));
    let node = Account::new();
    node.ok(&format!(
        "mkdir slurm; printf '#!/bin/sh\\necho 30:00' > slurm/squeue; chmod +x slurm/squeue
         export PATH=$PWD/slurm:$PATH SLURM_JOB_ID=7 SLURM_CPUS_ON_NODE=3 SLURM_MEM_PER_CPU=100 SLURM_JOB_GPUS=5
         {} --autostart=false",
        alpha.invite("")
    ));
    for master in [&alpha, &beta] {
        master.ok("node submit --needs gpu --job-timeout 1h -- true | cut -d ' ' -f 1 > long");
        master.ok("node submit --wait --needs gpu --job-timeout 20m -- true");
        master.until("node why $(cat long) | grep 'enough time left for its time limit of 1 h'");
    }
    alpha.ok("node submit --wait --needs gpu --job-timeout 1h --checkpoint state -- touch state");
    let seen = "sh -c 'echo $SLURM_CPUS_PER_TASK $CUDA_VISIBLE_DEVICES $SLURM_CPUS_ON_NODE'";
    assert_eq!(alpha.ok(&format!("node submit --wait --needs gpu --slots 2 --memory 300M -- {seen}")), "2 5 2");
    node.ok("node up --end-after 2h");
    alpha.ok("node job show --wait=60 $(cat long)");
}
