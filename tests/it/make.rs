//! Compares `mutirao make` with plain GNU make.
#![cfg(target_os = "linux")]

use std::fs;

use super::lab::lab;

const MAKEFILE: &str = r#"SHELL = /usr/bin/env bash
.SHELLFLAGS = -eo pipefail -c
export SEED = 4 2
export CUDA_VISIBLE_DEVICES = 3
all: variables pipe below
variables: export OWN = it's
variables:
	echo "$$SEED $$CUDA_VISIBLE_DEVICES $$OWN" {1..2} $(SHELL) $(MAKEFILE_LIST) $(shell echo a) > $@
pipe:
	-false | true; touch unreached
below:
	$(MAKE) -C 'sub dir' VALUE=7
"#;

const BELOW: &str =
    "export\n.ONESHELL:\nresult:\n\tx=$$VALUE\n\techo $$x $$SEED > $@\n\techo $${JOB_ID:+job} > ~/place\n";

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn variables_shell_flags_and_recursion_give_the_files_of_plain_make() {
    let alpha = lab("alpha");
    alpha.ok("mkdir -p 'plain/sub dir'");
    fs::write(alpha.path("plain/Makefile"), MAKEFILE).unwrap();
    fs::write(alpha.path("plain/sub dir/Makefile"), BELOW).unwrap();
    alpha.ok("cp -r plain ours; make -C plain && node make -j 4 -C ours && diff -r plain ours");
    assert_eq!(alpha.ok("cat place 'ours/sub dir/result'"), "job\n7 4 2");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_stopped_line_leaves_no_target_even_if_it_writes_while_it_stops() {
    let alpha = lab("alpha");
    let line = "trap 'sleep 0.3; echo half >> $@; exit' TERM; touch $@ began; sleep 100 & wait";
    fs::write(alpha.path("Makefile"), format!("table:\n\t{line}\nkilled:\n\ttouch $@; kill -9 $$$$\n")).unwrap();
    alpha.ok("node make >log 2>&1 & echo $! >pid");
    alpha.until("test -e began");
    alpha.ok("kill $(cat pid)");
    alpha.until("test -e .table.incomplete");
    alpha.fails("node make killed", "Deleting file 'killed'");
    alpha.ok("test ! -e table && test ! -e killed");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_crash_leaves_the_same_targets_as_in_plain_make() {
    let alpha = lab("alpha");
    let makefile = "all: one two both.a kept precious local exits\n.PRECIOUS: precious\n\
        one precious:\n\t./solve \\\n\t$@\n\
        two: SHELL = /bin/bash\ntwo:\n\techo start > $@\n\t./solve\n\
        %.a %.b:\n\t./solve $*.a $*.b\n\
        kept:\n\t-./solve $@\n\
        local:\n\t./solve $@ /tmp/..\n\
        exits:\n\ttouch $@; exit 139\n";
    alpha.ok("mkdir plain; printf '#!/bin/sh\\ntouch $1 ${2#/*}; kill -SEGV $$' >plain/solve; chmod +x plain/solve");
    fs::write(alpha.path("plain/Makefile"), makefile).unwrap();
    alpha.ok("cp -r plain ours; ulimit -c 0; ! make -k -C plain && ! node make -k -j 4 -C ours && diff -r plain ours");
    assert_eq!(alpha.ok("echo $(LC_ALL=C ls ours)"), "Makefile exits kept precious solve");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn lines_keep_functions_the_umask_and_the_jobserver_despite_a_gpath() {
    let alpha = lab("alpha");
    let makefile = "GPATH = .\nall:\n\tbash script\n\t+echo $${JOB_ID:-here} >> out\n\tsleep 2.5\n\
        \techo $(shell echo $${JOB_ID:-here}) >> out\n";
    fs::write(alpha.path("Makefile"), makefile).unwrap();
    fs::write(alpha.path("script"), "echo $(greet) $(umask) ${JOB_ID:+job} > out").unwrap();
    alpha.ok("bash -c 'greet() { echo hello; }; export -f greet; umask 027; node make -s -j 2' >log 2>&1");
    assert_eq!(alpha.ok("cat log out"), "hello 0027 job\nhere\nhere");
}
