//! Batches whose dependencies change or whose outputs are lost, and which jobs an update then reruns.

use std::fs;

use crate::batch::{CliFixture, assert_contains};
use crate::each::start;
use crate::support::wait_until;

fn write(fixture: &CliFixture, name: &str, text: &str) {
    fs::write(fixture.directory.path().join(name), text).unwrap();
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_mixed_or_outdated_batch_is_refused() {
    let mut fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    let prepare = |fixture: &CliFixture, text| {
        write(fixture, "raw", text);
        fixture.exits(0, "submit --batch prepare --update --wait --input raw -- cp raw clean", "").1
    };
    let fit = "each --batch fit --update --after prepare 'cat clean # {}'";
    prepare(&fixture, "old\n");
    let (mut each, mut input) = start(&fixture, fit, "1\n");
    wait_until("the first job", || each.stdout.text().contains("old"));
    assert_contains(&prepare(&fixture, "new\n"), "changed: raw");
    std::io::Write::write_all(&mut input, b"2\n").unwrap();
    drop(input);
    assert_eq!(each.wait().0.code(), Some(1));
    fixture.master.crash();
    for line in ["batch results fit", "submit --after fit -- true"] {
        assert_contains(&fixture.exits(1, line, "").1, "two versions");
    }
    assert_contains(&fixture.exits(0, fit, "1\n2\n").1, "1 kept");
    assert_eq!(fixture.node("submit --batch report --after fit --wait -- cat after/fit.stdout"), "new\nnew\n");
    prepare(&fixture, "newer\n");
    for line in ["batch results fit", "batch results report", "submit --after report -- true"] {
        assert_contains(&fixture.exits(1, line, "").1, "is outdated");
    }
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
#[cfg(target_os = "linux")]
fn a_job_runs_again_only_for_what_it_takes_or_reads() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    ["a", "b", "c"].into_iter().for_each(|name| write(&fixture, name, name));
    let run = |samples: &str, kept: [u8; 2]| {
        fixture.exits(0, "each --batch map --update --input {} 'cp {} {}.bam; date +%N > {}.log; echo {}'", samples);
        let output = [("sort", "{}.bam"), ("all", "{}.bam after/map.stdout")].map(|(name, files)| {
            fixture
                .exits(0, &format!("each --batch {name} --update --after map --take '{{}}.b*' 'cat {files}'"), samples)
                .1
        });
        output.iter().zip(kept).for_each(|(output, kept)| assert_contains(output, &format!("{kept} kept")));
        fixture.node("batch show sort --wait");
        output.concat()
    };
    run("a\nb\n", [0, 0]);
    run("c\na\nb\n", [2, 0]);
    run("a\nb\nc\n", [3, 0]);
    write(&fixture, "b", "edited");
    assert_contains(&run("a\nb\nc\n", [2, 2]), "changed: b.bam");
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn a_taken_file_beats_an_input_and_a_name_with_two_writers_is_not_overlooked() {
    let fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    write(&fixture, "b.out", "old\n");
    write(&fixture, "merge.sh", "cat *.out");
    fixture.node("each --batch b --input merge.sh 'echo {#} > {}.out' ::: a a b");
    assert_eq!(fixture.node("submit --after b --take b.out --input b.out --wait -- cat b.out"), "3\n");
    assert_contains(
        &fixture.exits(1, "submit --after b --input merge.sh --wait -- sh merge.sh", "").1,
        "a.several-writers.out",
    );
    fixture.node("each --batch c --input merge.sh 'echo {} > {/}.out' ::: x/a y/a b");
    assert_contains(
        &fixture.exits(1, "submit --after c --wait -- sh -c 'cat *.out | sort'", "").1,
        "cannot include that file",
    );
    assert_contains(
        &fixture.exits(2, &format!("each --after b --take {} cat ::: a", "*a".repeat(50_000)), "").1,
        "expected at most",
    );
}

#[test]
#[ignore = "extended suite: .ci/run ignored"]
fn lost_outputs_are_a_gap_until_an_update_makes_them_again() {
    let mut fixture = CliFixture::new(&[]);
    let _worker = fixture.worker("2");
    write(&fixture, "seed", "seed");
    let line = "each --batch b --update --input seed 'seq {} > out' ::: 1 5000";
    fixture.node(line);
    for restarts in [false, true] {
        fs::remove_dir_all(fixture.master.state("files")).unwrap();
        if restarts {
            fixture.master.crash();
        }
        assert_contains(&fixture.exits(1, "batch results b --output-dir saved", "").1, "no longer has the outputs");
        assert_contains(&fixture.exits(1, "submit --after b -- true", "").1, "has lost the outputs of 1 jobs");
        assert_contains(&fixture.exits(1, "doctor", "").0, "missing from the master's file store");
        assert_contains(&fixture.exits(0, line, "").1, "1 kept, 1 to run (1 with lost outputs)");
        fixture.node("batch results b --output-dir saved");
    }
}
